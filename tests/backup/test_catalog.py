"""Listing, the latest backup and retention, against a model, with nodes whose clocks are wrong."""

import random

import pytest

from danube_raft.backup import catalog
from danube_raft.backup.catalog import backup_name, find_backups, find_expired_names, unfinished_name
from danube_raft.backup.location import StoredFile
from tests.support.suite.seeds import series

CLUSTER, HOUR, YEAR, START = 47, 3_600, 365 * 86_400, 1_800_000_000
FOREIGN_NAMES = (
    backup_name(CLUSTER * 10 + 1, 0),
    backup_name(4, START + YEAR),
    backup_name(CLUSTER, 0) + ".kept",
    backup_name(CLUSTER, 0) + "\n",
    backup_name(CLUSTER, 0).replace("-47-", "-047-"),
    backup_name(CLUSTER, 0).replace("1970", "١٩٧٠"),
    f"danube-raft-{CLUSTER}-20261399T000000Z.snap",
    unfinished_name(CLUSTER + 1, 1),
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(20, long=1_000))
def test_retention_and_latest_match_model_with_wrong_clocks(seed):
    rng = random.Random(seed)
    files = {name: StoredFile(name, 1, 0) for name in FOREIGN_NAMES}
    dates, leftovers = {}, {}
    for step in range(60):
        true_time, keep_count = START + step * HOUR, rng.choice((1, 3, 3, 8, 8))
        now = true_time + rng.choice((0, 0, 0, 0, 20, YEAR, -YEAR, 5 * HOUR + 100))
        if rng.random() < 0.2:
            name = unfinished_name(CLUSTER, rng.randrange(3))
            files[name], leftovers[name] = StoredFile(name, 1, true_time), true_time
            continue
        name = backup_name(CLUSTER, now, is_encrypted=rng.random() < 0.5)
        files[name], dates[name] = StoredFile(name, 1, true_time), now
        listing = rng.sample(list(files.values()), len(files))
        expired = find_expired_names(listing, now, CLUSTER, name, keep_count)

        newest_first = sorted(dates.keys() - {name}, key=lambda other: (dates[other], other), reverse=True)
        plausible = [other for other in newest_first if dates[other] <= now + catalog.CLOCK_TOLERANCE_S]
        kept = [name, *plausible, *(other for other in newest_first if other not in plausible)][:keep_count]
        abandoned = {other for other, time in leftovers.items() if now - time > catalog.ABANDONED_FILE_AGE_S}
        assert sorted(expired) == sorted(dates.keys() - set(kept) | abandoned), f"seed {seed}, step {step}"
        for other in expired:
            del files[other], (dates if other in dates else leftovers)[other]
        backups = find_backups(files.values(), now, CLUSTER)
        assert {backup.name for backup in backups} == set(kept), f"seed {seed}, step {step}"
        assert 0 <= backups[-1].started_at - now <= catalog.CLOCK_TOLERANCE_S, f"seed {seed}, step {step}"
    assert files.keys() >= set(FOREIGN_NAMES)


def test_future_dated_backup_is_not_latest_and_expires_first():
    future, old, new = (backup_name(CLUSTER, START + offset) for offset in (YEAR, -HOUR, 0))
    files = [StoredFile(name, 1, START) for name in (future, old, new)]
    assert [backup.name for backup in find_backups(files, START)] == [future, old, new]
    assert find_expired_names(files, START, CLUSTER, new, 2) == [future]


@pytest.mark.parametrize("keep_count", [1, 2])
def test_concurrent_writers_never_delete_the_latest_backup(keep_count):
    names = [backup_name(CLUSTER, START - age_s) for age_s in (HOUR, 2, 1, 0)]
    files = [StoredFile(name, 1, START) for name in names]
    expired = {name for new in names[1:] for name in find_expired_names(files, START, CLUSTER, new, keep_count)}
    assert sorted(expired) == names[:-keep_count]


def test_retention_deletes_no_backup_if_new_backup_is_gone():
    files = [StoredFile(backup_name(CLUSTER, START - HOUR), 1, START)]
    assert find_expired_names(files, START, CLUSTER, backup_name(CLUSTER, START), 1) == []
