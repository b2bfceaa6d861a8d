"""A snapshot received in chunks is accepted only if it is complete and matches the announcement."""

import errno
import os

import pytest
from disk_calls import DiskCalls
from snapshot_store import add_snapshot, file_names, open_store, payload, stored_payloads, transfer

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage import snapshot_file


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(snapshot_file, "FRAME_BYTES", 20)
    monkeypatch.setattr(snapshot_file, "SYNC_BYTES", 60)


@pytest.fixture
def store(tmp_path):
    return open_store(tmp_path / "snapshots")


@pytest.fixture
def source(tmp_path):
    return open_store(tmp_path / "source")


@pytest.mark.parametrize("size", [1, 37, 10_000])
def test_a_snapshot_arrives_as_it_is(source, store, size):
    meta = add_snapshot(source, 5)
    assert transfer(source, store, meta, size) == meta
    assert store.path(meta).read_bytes() == source.path(meta).read_bytes()
    assert file_names(store) == [meta.name]


def test_a_chunk_at_another_offset_is_answered_with_the_one_that_is_wanted(source, store):
    meta = add_snapshot(source, 5)
    data = source.path(meta).read_bytes()
    receiver = store.start_receiving(meta)
    assert receiver.receive(10, data[10:20]) == 0
    assert receiver.receive(0, data[:10]) == 10
    assert receiver.receive(0, data[:10]) == 10
    assert receiver.receive(11, data[11:]) == 10
    assert receiver.receive(10, b"") == 10
    assert not receiver.is_complete
    assert receiver.receive(10, data[10:]) == len(data)
    assert receiver.is_complete
    assert receiver.finish() == meta


def test_a_transfer_goes_on_where_it_was_with_another_peer(tmp_path, source, store):
    """The same snapshot is the same file on every node."""
    meta = add_snapshot(source, 5)
    other = open_store(tmp_path / "other")
    assert add_snapshot(other, 5) == meta
    data = source.path(meta).read_bytes()
    receiver = store.start_receiving(meta)
    receiver.receive(0, data[:99])
    receiver.release()
    again = store.start_receiving(meta)
    assert again.next_offset == 99
    again.release()
    assert transfer(other, store, meta) == meta
    assert stored_payloads(store.directory) == [payload(5)]


def test_two_transfers_of_one_index_do_not_mix(source, store):
    meta = add_snapshot(source, 5)
    receiver = store.start_receiving(meta)
    receiver.receive(0, b"x" * 50)
    other = store.start_receiving(meta._replace(sha256=bytes(32)))
    assert other.next_offset == 0


def test_chunks_that_were_left_longer_than_the_snapshot_are_forgotten(source, store):
    meta = add_snapshot(source, 5)
    store.start_receiving(meta).release()
    (stage,) = store.directory.iterdir()
    stage.write_bytes(bytes(meta.size + 1))
    assert transfer(source, store, meta) == meta


@pytest.mark.parametrize("place", range(0, 220, 7))
def test_a_byte_that_changed_on_the_way_is_noticed_and_nothing_stays(source, store, place):
    old = add_snapshot(store, 1)
    meta = add_snapshot(source, 5)
    data = bytearray(source.path(meta).read_bytes())
    data[place] ^= 4
    receiver = store.start_receiving(meta)
    receiver.receive(0, bytes(data))
    with pytest.raises((Corrupt, NewerFormat)):
        receiver.finish()
    assert file_names(store) == [old.name]
    with pytest.raises(AssertionError):
        receiver.receive(receiver.next_offset, b"")
    assert transfer(source, store, meta) == meta


@pytest.mark.parametrize("change", [{"index": 6}, {"term": 2}, {"chain": bytes(16)}, {"sha256": bytes(32)}])
def test_another_snapshot_than_the_announced_one_is_refused(source, store, change):
    meta = add_snapshot(source, 5)
    receiver = store.start_receiving(meta._replace(**change))  # one field of its own type
    receiver.receive(0, source.path(meta).read_bytes())
    with pytest.raises(Corrupt, match="index"):
        receiver.finish()
    assert file_names(store) == []


def test_more_than_was_announced_is_refused(source, store):
    meta = add_snapshot(source, 5)
    receiver = store.start_receiving(meta)
    with pytest.raises(Corrupt, match="longer than"):
        receiver.receive(0, bytes(meta.size + 1))
    assert file_names(store) == []


@pytest.mark.parametrize(
    "change",
    [
        {"cluster_id": 98}, {"size": 5}, {"size": 1 << 64}, {"sha256": b""}, {"index": 0}, {"index": 1 << 70},
        {"term": -1},
    ],
)  # fmt: skip
def test_an_announcement_that_cannot_be_true_is_refused(source, store, change):
    meta = add_snapshot(source, 5)
    with pytest.raises(Corrupt):
        store.start_receiving(meta._replace(**change))  # as above
    assert file_names(store) == []


def test_an_incomplete_snapshot_is_not_finished(source, store):
    receiver = store.start_receiving(add_snapshot(source, 5))
    with pytest.raises(AssertionError):
        receiver.finish()


def test_a_finished_snapshot_is_not_thrown_away_and_a_given_up_one_is(source, store):
    meta = add_snapshot(source, 5)
    receiver = store.start_receiving(meta)
    receiver.receive(0, source.path(meta).read_bytes())
    receiver.finish()
    receiver.abort()
    assert file_names(store) == [meta.name]
    other = store.start_receiving(meta._replace(index=6))
    other.receive(0, b"half")
    other.abort()
    other.abort()
    assert file_names(store) == [meta.name]


def calls_of_transfer(patch, source, target, meta):
    calls = DiskCalls(patch)
    transfer(source, target, meta)
    return calls.calls


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_an_error_of_the_disk_while_receiving_leaves_no_part(tmp_path, monkeypatch, source, code):
    meta = add_snapshot(source, 5)
    with monkeypatch.context() as patch:
        count = len(calls_of_transfer(patch, source, open_store(tmp_path / "whole"), meta))
    assert count > 10
    for failing in range(count):
        store = open_store(tmp_path / f"target{failing}")
        with monkeypatch.context() as patch:
            calls = DiskCalls(patch, failing, OSError(code, os.strerror(code)))
            with pytest.raises(DiskFailed, match=os.strerror(code)):
                transfer(source, store, meta)
        assert not list(store.directory.glob("*.tmp"))
        assert stored_payloads(store.directory) == ([payload(5)] if "replace" in calls.calls[:failing] else [])


def test_a_received_snapshot_is_durable_before_it_has_its_name(monkeypatch, source, store):
    meta = add_snapshot(source, 5)
    with monkeypatch.context() as patch:
        calls = calls_of_transfer(patch, source, store, meta)
    end = [name for name in calls if name != "pwrite"]
    assert end == ["open", *["fdatasync"] * 4, "close", "replace", "open", "fsync", "close"]
