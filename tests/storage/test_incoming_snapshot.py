"""A snapshot received in chunks is accepted only if it is complete and matches the announcement."""

import errno
import os

import pytest

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage import snapshot_file
from tests.support.storage.disk_calls import DiskCalls
from tests.support.storage.snapshot_store import (
    add_snapshot,
    file_names,
    open_store,
    payload,
    stored_payloads,
    transfer,
)


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(snapshot_file, "MAX_FRAME_BYTES", 20)
    monkeypatch.setattr(snapshot_file, "FSYNC_INTERVAL_BYTES", 60)


@pytest.fixture
def store(tmp_path):
    return open_store(tmp_path / "snapshots")


@pytest.fixture
def source(tmp_path):
    return open_store(tmp_path / "source")


@pytest.mark.parametrize("size", [1, 37, 10_000])
def test_received_snapshot_equals_source(source, store, size):
    meta = add_snapshot(source, 5)
    assert transfer(source, store, meta, size) == meta
    assert store.path(meta).read_bytes() == source.path(meta).read_bytes()
    assert file_names(store) == [meta.name]


def test_out_of_order_chunk_returns_expected_offset(source, store):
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


def test_snapshot_transfer_resumes_from_another_peer(tmp_path, source, store):
    """A snapshot of a given state is byte-identical on every node."""
    meta = add_snapshot(source, 5)
    other = open_store(tmp_path / "other")
    assert add_snapshot(other, 5) == meta
    data = source.path(meta).read_bytes()
    receiver = store.start_receiving(meta)
    receiver.receive(0, data[:99])
    receiver.release()
    resumed = store.start_receiving(meta)
    assert resumed.next_offset == 99
    resumed.release()
    assert transfer(other, store, meta) == meta
    assert stored_payloads(store.directory) == [payload(5)]


def test_snapshot_transfers_with_different_hashes_do_not_mix(source, store):
    meta = add_snapshot(source, 5)
    receiver = store.start_receiving(meta)
    receiver.receive(0, b"x" * 50)
    other = store.start_receiving(meta._replace(sha256=bytes(32)))
    assert other.next_offset == 0


def test_oversized_partial_file_is_discarded(source, store):
    meta = add_snapshot(source, 5)
    store.start_receiving(meta).release()
    (temp_file,) = store.directory.iterdir()
    temp_file.write_bytes(bytes(meta.size + 1))
    assert transfer(source, store, meta) == meta


@pytest.mark.parametrize("offset", range(0, 220, 7))
def test_corrupt_received_snapshot_is_rejected_and_deleted(source, store, offset):
    old = add_snapshot(store, 1)
    meta = add_snapshot(source, 5)
    data = bytearray(source.path(meta).read_bytes())
    data[offset] ^= 4
    receiver = store.start_receiving(meta)
    receiver.receive(0, bytes(data))
    with pytest.raises((Corrupt, NewerFormat)):
        receiver.finish()
    assert file_names(store) == [old.name]
    with pytest.raises(AssertionError):
        receiver.receive(receiver.next_offset, b"")
    assert transfer(source, store, meta) == meta


@pytest.mark.parametrize("change", [{"index": 6}, {"term": 2}, {"chain": bytes(16)}, {"sha256": bytes(32)}])
def test_snapshot_differing_from_announced_metadata_is_rejected(source, store, change):
    meta = add_snapshot(source, 5)
    receiver = store.start_receiving(meta._replace(**change))  # one field of its own type
    receiver.receive(0, source.path(meta).read_bytes())
    with pytest.raises(Corrupt, match="index"):
        receiver.finish()
    assert file_names(store) == []


def test_data_beyond_announced_size_is_rejected(source, store):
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
def test_invalid_announced_snapshot_metadata_is_rejected(source, store, change):
    meta = add_snapshot(source, 5)
    with pytest.raises(Corrupt):
        store.start_receiving(meta._replace(**change))  # as above
    assert file_names(store) == []


def test_finish_of_incomplete_snapshot_raises_assertion(source, store):
    receiver = store.start_receiving(add_snapshot(source, 5))
    with pytest.raises(AssertionError):
        receiver.finish()


def test_abort_deletes_received_snapshot_only_if_unfinished(source, store):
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


def record_transfer_calls(patch, source, target, meta):
    calls = DiskCalls(patch)
    transfer(source, target, meta)
    return calls.calls


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_disk_error_while_receiving_leaves_no_partial_file(tmp_path, monkeypatch, source, code):
    meta = add_snapshot(source, 5)
    with monkeypatch.context() as patch:
        count = len(record_transfer_calls(patch, source, open_store(tmp_path / "whole"), meta))
    assert count > 10
    for failing_call in range(count):
        store = open_store(tmp_path / f"target{failing_call}")
        with monkeypatch.context() as patch:
            calls = DiskCalls(patch, failing_call, OSError(code, os.strerror(code)))
            with pytest.raises(DiskFailed, match=os.strerror(code)):
                transfer(source, store, meta)
        assert not list(store.directory.glob("*.tmp"))
        assert stored_payloads(store.directory) == ([payload(5)] if "replace" in calls.calls[:failing_call] else [])


def test_received_snapshot_is_synced_before_rename(monkeypatch, source, store):
    meta = add_snapshot(source, 5)
    with monkeypatch.context() as patch:
        calls = record_transfer_calls(patch, source, store, meta)
    non_write_calls = [name for name in calls if name != "pwrite"]
    assert non_write_calls == ["open", *["fdatasync"] * 4, "close", "replace", "open", "fsync", "close"]
