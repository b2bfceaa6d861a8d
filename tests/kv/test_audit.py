"""The audit records of the state machine, against a dictionary with one row per revision."""

import random
import sys

import pytest

from danube_raft.kv import limits, snapshot
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.wire import features
from danube_raft.wire.audit_operations import REQUEST
from danube_raft.wire.commands import pack_sender
from tests.support.kv.kv_driver import WALL_MS, Driver
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.kv.payloads import command
from tests.support.suite.seeds import series

SENDERS = [("", ""), ("", "local"), ("app (host7)", "10.0.0.7"), (" é <b>\n", "::1"), ("app", "")]
CAUSE_BY_OPERATION = {"expire": "expiry", "lease_revoke": "revocation"}


def draw_command(rng, driver):
    machine, key = driver.machine, f"/k{rng.randrange(9)}"
    lease = rng.choice([lease.id for lease in machine.leases.all() if not lease.private] or [999])
    choices = [
        ("put", key, b"v"), ("put", key, b"v", False, lease), ("put_with_ttl", key, b"v", 20), ("delete", key),
        ("lease_grant", 500), ("lease_revoke", lease), ("allocate_id", "ids", 1),
        ("expire", tuple(machine.leases.find_expired(driver.now, 9))),
    ]  # fmt: skip
    rare_choices = [
        ("compact", max(1, machine.revision + rng.choice((-30, -9, 0, 1, 2)))),
        ("raise_feature_level", features.AUDIT),
    ]
    return command(*rng.choice(rare_choices if rng.random() < 0.05 else choices))


def expected_revisions_before(rows, time_ms):
    older = [revision for revision, row_time_ms, *_ in rows if row_time_ms < time_ms]
    newer = [revision for revision, row_time_ms, *_ in rows if row_time_ms >= time_ms]
    before_all_newer = [revision for revision in older if not newer or revision < newer[0]]
    return max(before_all_newer, default=None), max(older, default=None)


@pytest.mark.parametrize("seed", series(4, long=200))
def test_records_match_model(seed, monkeypatch):
    """The level rises, the clock jumps, and one replica keeps loading snapshots."""
    rng, driver, rows, is_audited, causes = random.Random(seed), Driver(features.AUDIT - 1), [], False, set()
    monkeypatch.setattr(limits, "AUDIT_BLOCK_RUNS", (1, 3, 7, 256)[seed % 4])
    for _ in range(200):
        driver.now = max(1, driver.now + rng.choice((0, 10, 30, 60, -70)))
        items, writes, sender, revision = [], [], SENDERS[0], driver.machine.revision
        for _ in range(rng.randint(1, 8)):
            if is_audited and rng.random() < 0.4:
                sender = rng.choice(SENDERS)
                items.append(pack_sender(*sender))
            items.append(draw_command(rng, driver))
            writes.append((items[-1], sender))
        for ((name, *fields), sender), (status, new_revision, _) in zip(writes, driver.apply(items), strict=True):
            is_audited |= name == "raise_feature_level"
            if is_audited:
                record = WALL_MS + driver.now, CAUSE_BY_OPERATION.get(name, "request"), *sender
                rows += [(each + 1, *record) for each in range(revision, new_revision)]
            if name == "compact" and not status:
                rows = [row for row in rows if row[0] >= fields[3]]
            revision = new_revision
        causes |= {row[2] for row in rows}
        if rng.random() < 0.15:
            driver.twin = restore(snapshot.encode(driver.twin))
            driver.check_equal()
            assert driver.twin.audit.find_all(range(revision + 3)) == rows
        time_ms = WALL_MS + driver.now + rng.randrange(-200, 100, 10)
        assert driver.machine.audit.find_revisions_before(time_ms) == expected_revisions_before(rows, time_ms)
    assert driver.machine.audit.find_all(range(revision + 3)) == rows
    assert encode_snapshot(driver.machine) == encode_snapshot(driver.twin)
    assert causes == {"request", "expiry", "revocation"}


def test_compaction_drops_names_but_not_from_a_running_snapshot():
    driver = Driver()
    for number in range(limits.AUDIT_BLOCK_RUNS + 9):
        driver.apply([pack_sender("bob" if number else "alice", "local"), command("put", "/k", b"v")])
    before, chunks = encode_snapshot(driver.machine), snapshot.encode(driver.machine)
    driver.apply([command("put", "/k", b"v"), command("compact", 3)])
    assert b"".join(chunks) == before
    assert b"alice" in before
    assert b"alice" not in encode_snapshot(driver.machine)


def test_recovery_drops_the_records_with_the_history():
    driver = Driver()
    driver.execute("put", "/k", b"v")
    relocate(driver.machine, b"", RecoveryJump(1 << 40, 1 << 40))
    assert driver.machine.audit.find_revisions_before(2 * WALL_MS) == (None, None)


@pytest.mark.parametrize("host_count", [1, 1_000])
def test_size_in_memory_covers_the_records_and_the_quota_does_not(host_count):
    machine = Driver().machine
    for revision in range(2, 3 + 10 * limits.AUDIT_BLOCK_RUNS):
        machine.audit.append((revision, revision, WALL_MS + revision, REQUEST, b"%9d" % (revision % host_count)))
    objects = [part for block in machine.audit.export() for part in (block, *block, *block.senders)]
    assert 1 <= machine.memory_bytes / sum(map(sys.getsizeof, objects)) < 1.3
    assert machine.quota_used_bytes == 0
