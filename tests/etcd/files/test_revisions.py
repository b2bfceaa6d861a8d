"""Reads of a history that was imported from etcd."""

import pytest

from danube_raft.errors import Compacted
from danube_raft.etcd.files import protobuf, revisions
from danube_raft.etcd.files.buckets import TOMBSTONE_SUFFIX, pack_revision
from danube_raft.kv.events import EventOptions
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import encode
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from tests.support.etcd import etcd_files
from tests.support.kv.kv_driver import Driver


def put(key, create_revision, revision, version, value=b"v"):
    return pack_revision(revision), protobuf.encode(key, create_revision, revision, version, value, 0)


def delete(key, revision):
    return pack_revision(revision) + TOMBSTONE_SUFFIX, protobuf.encode(key)


def imported_store(items, compaction_revision=4, level=4):
    """A store that has loaded the snapshot of an import. Release 0.3.0 wrote that snapshot at level 3."""
    store = Driver(level)
    items = [put(b"/a", 2, 2, 1), *items, put(b"/z", 6, 6, 1)]
    store.machine.history = revisions.RevisionReader(0, {}, 1 << 30).read(items, compaction_revision)
    store.machine, store.twin = restore(encode(store.machine)), restore(encode(store.machine))
    store.watches.attach(store.machine.history)
    return store


def range_step(revision):
    return "range", "/", None, False, None, None, revision


UPDATE = [put(b"/k", 3, 5, 3)]
CREATION = [put(b"/k", 5, 5, 1)]
OVERSIZED = [put(b"/k", 3, 3, 1), put(b"/k", 3, 4, 2, b"too large")]


@pytest.mark.parametrize(
    ("compaction_revision", "items", "levels"),
    [
        pytest.param(4, UPDATE, (3, 4), id="update"),
        pytest.param(4, [delete(b"/k", 5)], (3, 4), id="delete"),
        pytest.param(4, [], (3, 4), id="dropped delete"),
        pytest.param(4, CREATION, (4,), id="creation that may hide a dropped delete"),
        pytest.param(0, [*OVERSIZED, *UPDATE], (3, 4), id="oversized value, then an update"),
        pytest.param(0, [*OVERSIZED, delete(b"/k", 5)], (4,), id="oversized value, then a delete"),
    ],
)
def test_read_in_imported_history_gap_raises_compacted(monkeypatch, compaction_revision, items, levels):
    monkeypatch.setattr(revisions, "MAX_VALUE_BYTES", 5)
    reads = (
        lambda store, revision: store.read("get", "/k", revision),
        lambda store, revision: store.read("range", "/", None, None, revision),
        lambda store, revision: store.read("range", "/", None, None, revision, False, True),
        lambda store, revision: store.read("get_children", "/", None, None, revision),
        lambda store, revision: store.read("get_bulk", "/", None, None, revision),
        lambda store, revision: store.read("read_txn", (), (range_step(revision),), ()),
        lambda store, revision: store.poll("/", revision, EventOptions(prev=True)),
    )
    for store in (imported_store(items, compaction_revision, level) for level in levels):
        for read in reads:
            with pytest.raises(Compacted) as raised:
                read(store, 4)
            assert raised.value.details == 5
            read(store, 5)
        assert reads[2](store, 5)[3] == len(reads[1](store, 5)[0])


def test_txn_read_of_missing_history_raises_compacted_from_feature_level_4():
    store = imported_store(UPDATE, level=3)
    steps = (("put", "/new", b""), range_step(4))
    assert store.execute("txn", (), steps, ())[0]
    for machine in (store.machine, store.twin):
        machine.set_feature_level(4)
    with pytest.raises(Compacted):
        store.execute("txn", (), steps, ())


def test_watch_from_etcd_compaction_revision_needs_its_events_in_the_file():
    assert len(imported_store(UPDATE).poll("/", 4)[0]) == 2
    with pytest.raises(Compacted):
        imported_store([]).poll("/", 4)


@pytest.mark.parametrize("items", [UPDATE, []])
@pytest.mark.parametrize("revision", [2, 3, 4, 5, 6])
def test_restarted_replica_computes_the_same_history_gap(monkeypatch, items, revision):
    monkeypatch.setattr(revisions, "MAX_VALUE_BYTES", 5)
    store = imported_store([*OVERSIZED, *items], 0, level=3)
    store.execute("compact", revision)
    restarted = restore(encode(store.machine))
    for machine in (store.machine, restarted):
        machine.set_feature_level(4)
    assert list(encode(restarted)) == list(encode(store.machine))


def test_history_gap_survives_backup_in_etcd_format(tmp_path):
    file = etcd_files.write_snapshot_file(tmp_path, imported_store(CREATION).machine)
    assert load_native_or_etcd_snapshot(file).machine.history.oldest_revision == 5


def test_compaction_revision_stays_readable_after_etcd_file_round_trip(tmp_path):
    store = Driver()
    for key in ("/a", "/b", "/c"):
        store.execute("put", key, b"")
    store.execute("compact", 3)
    assert (
        load_native_or_etcd_snapshot(
            etcd_files.write_snapshot_file(tmp_path, store.machine)
        ).machine.history.oldest_revision
        == 3
    )
