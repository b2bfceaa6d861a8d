"""The snapshot directory keeps two good snapshots, never deletes the last, and has the old or new set after a crash."""

import pytest

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage import snapshot_file
from danube_raft.storage.snapshot_file import SnapshotMeta, SnapshotWriter
from danube_raft.storage.snapshot_store import SnapshotDir
from tests.support.storage.disk_calls import DiskCalls
from tests.support.storage.snapshot_store import (
    CHAIN,
    CLUSTER,
    add_snapshot,
    file_names,
    flip_bit,
    open_store,
    payload,
    stored_payloads,
    transfer,
)


class Crash(Exception):
    """The node crashes at this call."""


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(snapshot_file, "MAX_FRAME_BYTES", 20)
    monkeypatch.setattr(snapshot_file, "FSYNC_INTERVAL_BYTES", 60)


@pytest.fixture
def store(tmp_path):
    return open_store(tmp_path / "snapshots")


# ---------------------------------------------------------------- the set


def test_open_creates_empty_directory(tmp_path):
    store = SnapshotDir(tmp_path / "snapshots", CLUSTER)
    assert store.open() == []
    assert store.list_snapshots() == ([], [])


def test_snapshots_are_listed_newest_first_by_term_and_index(store):
    metas = [
        add_snapshot(store, 10, 2),
        add_snapshot(store, 900, 1),
        add_snapshot(store, 9, 2),
        add_snapshot(store, 8, 10),
    ]
    listing = store.list_snapshots()
    assert listing.candidates == [metas[3], metas[0], metas[2], metas[1]]
    assert listing.skipped == []


def test_delete_before_removes_only_older_snapshots(store):
    metas = [add_snapshot(store, index) for index in (1, 2, 3, 4, 5)]
    for meta in (metas[1], metas[4]):
        flip_bit(store.path(meta))
    store.delete_before(metas[3])
    assert file_names(store) == [metas[3].name, metas[4].name]
    store.delete_before(metas[3])
    assert file_names(store) == [metas[3].name, metas[4].name]


def test_snapshot_with_corrupt_frame_is_listed_but_fails_verification(store):
    meta, other = add_snapshot(store, 1), add_snapshot(store, 2)
    flip_bit(store.path(other), 63)
    assert store.list_snapshots().candidates == [other, meta]
    snapshot_file.verify(store.path(meta))
    with pytest.raises(Corrupt):
        snapshot_file.verify(store.path(other))


def test_find_returns_snapshot_or_raises_if_it_is_unusable(store):
    meta, other = add_snapshot(store, 1), add_snapshot(store, 2)
    assert store.find(1, meta.term) == meta
    assert store.find(1, meta.term + 1) is None
    flip_bit(store.path(other), 0)
    with pytest.raises(Corrupt, match="header"):
        store.find(2, other.term)
    store.path(other).unlink()
    store.path(other).mkdir()
    with pytest.raises(DiskFailed):
        store.find(2, other.term)
    with pytest.raises(DiskFailed):
        SnapshotDir(store.directory / "none", CLUSTER).find(1, 1)


def test_snapshot_listing_reports_unusable_files_with_reason(store):
    intact = add_snapshot(store, 1)
    truncated, foreign, renamed, newer = (add_snapshot(store, index) for index in (2, 3, 4, 5))
    path = store.path(truncated)
    path.write_bytes(path.read_bytes()[:-1])
    store.path(foreign).unlink()
    writer = SnapshotWriter(store.directory, foreign._replace(cluster_id=98))
    writer.commit()
    misnamed = SnapshotMeta(7, 1, CLUSTER)
    store.path(renamed).rename(store.path(misnamed))
    data = bytearray(store.path(newer).read_bytes())
    data[8] = 9
    store.path(newer).write_bytes(data)
    (store.directory / "notes.txt").write_text("mine")
    empty = SnapshotMeta(8, 1, CLUSTER)
    store.path(empty).touch()
    directory = SnapshotMeta(9, 1, CLUSTER)
    store.path(directory).mkdir()
    listing = store.list_snapshots()
    assert listing.candidates == [intact]
    reasons = {name: error.message for name, error in listing.skipped}
    for name, reason in (
        (truncated.name, "truncated"),
        (foreign.name, "belongs to cluster 98"),
        (misnamed.name, "has the wrong name: it contains the snapshot at index 4"),
        (newer.name, "format 9"),
        ("notes.txt", "not a valid snapshot file name"),
        (empty.name, "has 0 bytes"),
        (directory.name, "Is a directory"),
    ):
        assert reason in reasons.pop(name)
    assert reasons == {}
    assert [name for name, error in listing.skipped if isinstance(error, NewerFormat)] == [newer.name]
    assert (store.directory / "notes.txt").exists()


def test_open_deletes_unfinished_snapshots(store):
    intact = add_snapshot(store, 1)
    writer = store.writer(2, 1, CHAIN)
    writer.write(payload(2))
    writer.release()
    receiver = store.start_receiving(intact._replace(index=3))
    receiver.receive(0, b"half")
    receiver.release()
    assert store.list_snapshots().candidates == [intact]
    assert len(open_store(store.directory).list_snapshots().candidates) == 1
    assert file_names(store) == [intact.name]
    (store.directory / "x.tmp").touch()
    assert SnapshotDir(store.directory, CLUSTER).open() == ["x.tmp"]


def test_unusable_directory_raises_disk_failed(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(DiskFailed, match="file"):
        SnapshotDir(tmp_path / "file" / "snapshots", CLUSTER).open()
    with pytest.raises(DiskFailed, match="No such file"):
        SnapshotDir(tmp_path / "none", CLUSTER).list_snapshots()


# ---------------------------------------------------------------- crashes


def crash_at_every_call(tmp_path, monkeypatch, prepare, action):
    """Crash at each disk-changing call of `action`. Gives (calls made before the crash, what the next start finds)."""
    outcomes = []
    failing_call, has_crashed = 0, True
    while has_crashed:
        path = tmp_path / str(failing_call)
        store = open_store(path)
        prepare(store)
        with monkeypatch.context() as patch:
            calls = DiskCalls(patch, failing_call, Crash())
            has_crashed = False
            try:
                action(store)
            except Crash:
                has_crashed = True
        outcomes.append((calls.calls[:failing_call], stored_payloads(path)))
        failing_call += 1
    return outcomes


def test_crash_while_writing_leaves_old_or_new_set_of_snapshots(tmp_path, monkeypatch):
    def prepare(store):
        add_snapshot(store, 1)
        add_snapshot(store, 2)

    outcomes = crash_at_every_call(tmp_path, monkeypatch, prepare, lambda store: add_snapshot(store, 3))
    assert len(outcomes) > 20
    old = [payload(2), payload(1)]
    for calls, content in outcomes:
        assert content == ([payload(3), *old] if "replace" in calls else old), calls
    assert outcomes[-1][1] == [payload(3), *old]


def test_crash_while_deleting_keeps_newest_snapshots(tmp_path, monkeypatch):
    def prepare(store):
        for index in (1, 2, 3, 4):
            add_snapshot(store, index)

    newest_two = SnapshotMeta(3, 1, CLUSTER)
    outcomes = crash_at_every_call(tmp_path, monkeypatch, prepare, lambda store: store.delete_before(newest_two))
    payloads = [payload(index) for index in (4, 3, 2, 1)]
    assert [content for _, content in outcomes[:3]] == [payloads, payloads[:3], payloads[:2]]
    assert all(content == payloads[:2] for _, content in outcomes[3:])


def test_crash_while_receiving_leaves_old_or_new_set_of_snapshots(tmp_path, monkeypatch):
    source = open_store(tmp_path / "source")
    meta = add_snapshot(source, 3)

    outcomes = crash_at_every_call(
        tmp_path, monkeypatch, lambda store: add_snapshot(store, 1), lambda store: transfer(source, store, meta)
    )
    assert len(outcomes) > 10
    for calls, content in outcomes:
        assert content == ([payload(3), payload(1)] if "replace" in calls else [payload(1)]), calls
