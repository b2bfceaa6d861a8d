"""Random stores in etcd's format, compared with a model.

`tests/etcd/api/test_migration.py` repeats this with a real etcd.
"""

import pytest

from danube_raft.etcd.files import buckets, revisions, supplement
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from tests.support.etcd.etcd_files import EditableFile, extract_real_file, write_snapshot_file
from tests.support.kv.random_stores import KEY_MARK, VALUE_MARK, RandomStore, as_model

SEEDS = range(40)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_exported_file_has_every_event_that_etcd_lets_clients_watch(tmp_path, seed):
    store = RandomStore(seed)
    file = EditableFile(write_snapshot_file(tmp_path, store.driver.machine))
    compaction_revision = int.from_bytes(file[buckets.META].get(buckets.FINISHED_COMPACTION_KEY, b"")[:8])
    assert compaction_revision <= store.compacted + 1
    actual = [int.from_bytes(revision_key[:8]) for revision_key, data in file[buckets.KEYS].items() if data]
    expected = [event[3] for event in store.events_from(max(1, compaction_revision))]
    assert [each for each in actual if each >= compaction_revision] == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_supplement_bucket_contains_no_keys_or_values(tmp_path, seed):
    file = EditableFile(write_snapshot_file(tmp_path, RandomStore(seed).driver.machine))
    data = b"".join(file[supplement.BUCKET].values())
    assert KEY_MARK not in data
    assert VALUE_MARK not in data


@pytest.mark.slow
@pytest.mark.parametrize("through_etcd", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_round_trip_preserves_reads_events_and_leases(tmp_path, seed, through_etcd):
    store = RandomStore(seed)
    file = write_snapshot_file(tmp_path, store.driver.machine)
    machine = load_native_or_etcd_snapshot(EditableFile(file).save() if through_etcd else file).machine
    history = machine.history
    skips_revision = through_etcd and store.compacted == store.revision
    assert history.revision == store.revision + skips_revision
    for revision in range(max(1, store.compacted + through_etcd), history.revision + 1):
        history.check_revision(revision)
        actual = filter(None, (history.record_at(key, revision) for key in history.retained_keys("", None)))
        assert list(map(as_model, actual)) == store.records(revision)
    assert list(map(as_model, history.events)) == store.events_from(store.compacted + 1)
    leases = [[(x.id, x.private, *x.keys) for x in each.leases.all()] for each in (machine, store.driver.machine)]
    assert leases[0] == leases[1]


def test_tombstone_dropped_by_etcd_3_4_compaction_counts_as_compacted(tmp_path):
    """etcd 3.4.23 was compacted at the delete of revision 5, and did not keep it."""
    file = write_snapshot_file(
        tmp_path, load_native_or_etcd_snapshot(extract_real_file(tmp_path, "3.4.23.snapshot")).machine
    )
    assert EditableFile(file)[buckets.META][buckets.FINISHED_COMPACTION_KEY] == buckets.pack_revision(6)
    assert load_native_or_etcd_snapshot(file).machine.history.oldest_revision == 5


def test_imported_history_gap_is_exported_as_compacted(tmp_path, monkeypatch):
    monkeypatch.setattr(revisions, "MAX_VALUE_BYTES", 10_000)
    edited_file = EditableFile(extract_real_file(tmp_path))
    for value in (bytes(10_001), b"small", b"last"):
        edited_file.put(b"/a", value)
    file = write_snapshot_file(tmp_path, load_native_or_etcd_snapshot(edited_file.save()).machine)
    assert EditableFile(file)[buckets.META][buckets.FINISHED_COMPACTION_KEY] == buckets.pack_revision(13)
    assert load_native_or_etcd_snapshot(file).machine.history.oldest_revision == 13
