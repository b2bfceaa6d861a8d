"""`snapshot save` either writes a complete, verified file or leaves the previous file in place."""

import pytest

from danube_raft.client.core.operation import SnapshotInfo
from danube_raft.errors import Corrupt, DiskFailed, DiskFull, NoLeader, NoSpace, PermissionDenied, Timeout
from danube_raft.storage.snapshot_file import read_meta
from danube_raft_cli.commands import snapshot_download
from tests.support.host.fake_resolver import FakeResolver
from tests.support.storage.saved_snapshots import save_snapshot


class FakeStore:
    """A node whose snapshot is ready after `polls_until_ready` requests."""

    def __init__(self, file, polls_until_ready=1):
        meta = read_meta(file)
        self.data = file.read_bytes()
        self.meta = SnapshotInfo(meta.index, meta.term, meta.size, meta.sha256)
        self.requests = []
        self.polls_until_ready = polls_until_ready
        self.replacement_count = 0
        """The number of downloads during which the snapshot disappears after the first chunk."""
        self.chunk_bytes = 1_000
        self.is_permitted = True

    def snapshot_take(self, index=0, consistency=None):
        """Return the index, and the metadata once the snapshot is ready."""
        if not self.is_permitted:
            raise PermissionDenied("user app may not use snapshot_take")
        self.requests.append((index, consistency))
        self.polls_until_ready -= 1
        return self.meta.index, self.meta if self.polls_until_ready < 0 else None

    def snapshot_chunk(self, meta, offset):
        """Return a chunk, or None to simulate a replaced snapshot."""
        assert meta == self.meta
        if offset and self.replacement_count:
            self.replacement_count -= 1
            return None
        return self.data[offset : offset + self.chunk_bytes]


@pytest.fixture
def store(tmp_path):
    return FakeStore(save_snapshot(tmp_path))


@pytest.fixture
def failures(store, monkeypatch):
    """The errors that successive downloads raise, last item first. Downloads succeed once the list is empty."""
    errors = []

    def save(client, file, wait_ms, progress, consistency):
        if errors:
            raise errors.pop()
        file.write_bytes(store.data)
        return read_meta(file)

    monkeypatch.setattr(snapshot_download, "save", save)
    return errors


def test_save_requires_permission(store, tmp_path):
    store.is_permitted = False
    with pytest.raises(PermissionDenied, match="may not use snapshot_take"):
        snapshot_download.save(store, tmp_path / "out.snap", 1_000)
    assert not store.requests


def test_save_writes_private_file_and_leaves_no_temp_file(store, tmp_path):
    file = tmp_path / "out.snap"
    meta = snapshot_download.save(store, file, 1_000)
    assert file.read_bytes() == store.data
    assert meta == read_meta(file)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup.snap", "out.snap"]
    assert file.stat().st_mode & 0o077 == 0, "a backup contains all data of the store"


def test_save_requests_linearizable_snapshot_by_default(store, tmp_path):
    """Each later poll names the index that the first poll returned."""
    store.polls_until_ready = 2
    snapshot_download.save(store, tmp_path / "out", 1_000)
    index = store.meta.index
    assert store.requests == [(0, "linearizable"), (index, None), (index, None)]


@pytest.mark.parametrize("corruption", ["flip", "short", "other"])
def test_corrupt_download_is_rejected_and_old_file_is_kept(store, tmp_path, corruption):
    file = tmp_path / "out"
    file.write_bytes(b"last week's")
    if corruption == "flip":
        store.data = store.data[:300] + bytes((store.data[300] ^ 1,)) + store.data[301:]
    elif corruption == "short":
        store.meta = store.meta._replace(size_bytes=store.meta.size_bytes - 1)
        store.data = store.data[:-1]
    else:
        store.meta = store.meta._replace(sha256=b"x" * 32)
    with pytest.raises(Corrupt):
        snapshot_download.save(store, file, 1_000)
    assert file.read_bytes() == b"last week's"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup.snap", "out"]


def test_snapshot_replaced_during_download_is_fetched_again(store, tmp_path):
    store.replacement_count = 2
    snapshot_download.save(store, tmp_path / "out", 1_000)
    assert (tmp_path / "out").read_bytes() == store.data
    store.replacement_count = 99
    with pytest.raises(Timeout, match="replaced"):
        snapshot_download.save(store, tmp_path / "other", 1_000)
    assert not (tmp_path / "other").exists()


def test_save_times_out_if_node_takes_no_snapshot(store, tmp_path):
    store.polls_until_ready = 1 << 60
    with pytest.raises(Timeout, match="did not take a snapshot within 20 ms"):
        snapshot_download.save(store, tmp_path / "out", 20)


def test_unwritable_path_raises_disk_failed(store, tmp_path):
    with pytest.raises(DiskFailed, match="cannot write"):
        snapshot_download.save(store, tmp_path / "none" / "out", 1_000)


def test_unwritable_path_fails_before_contacting_a_node(run, tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_download, "save", lambda *_: pytest.fail("asked"))
    result = run("snapshot", "save", str(tmp_path / "none" / "out"), "--endpoints", "127.0.0.1:1,127.0.0.1:2")
    assert result.code == DiskFailed.exit_code
    assert "cannot write" in result.err
    snapshot_download.check_writable(tmp_path / "out")
    assert list(tmp_path.iterdir()) == []


def test_save_fails_over_to_next_endpoint_and_reports_it(run, node, store, tmp_path, monkeypatch):
    monkeypatch.setattr(
        snapshot_download, "save", lambda client, file, *_: (client.status(), write_snapshot(store, file))[1]
    )

    def write_snapshot(store, file):
        file.write_bytes(store.data)
        return read_meta(file)

    endpoints = ("--endpoints", f"127.0.0.1:1,{node.endpoint}", "--timeout", "1s")
    result = run("snapshot", "save", str(tmp_path / "out"), *endpoints, "-o", "json")
    assert (result.code, result.err) == (0, "")
    assert result.json["endpoint"] == node.endpoint
    assert result.json["sha256"] == store.meta.sha256.hex()
    unreachable_result = run(
        "snapshot", "save", str(tmp_path / "out"), "--endpoints", "127.0.0.1:1", "--timeout", "300ms"
    )
    assert unreachable_result.code == 4


@pytest.mark.parametrize("error", [NoLeader("not caught up"), NoSpace("the disk is full"), Timeout("made none")])
def test_save_skips_node_that_cannot_take_a_snapshot(run, tmp_path, failures, error):
    """Another node may have disk space and a leader. The command fails with the error of the last node."""
    failures.append(error)
    command = ("snapshot", "save", str(tmp_path / "out"), "-o", "json", "--endpoints")
    result = run(*command, "127.0.0.1:1,127.0.0.1:2")
    assert (result.code, result.err) == (0, "")
    assert result.json["endpoint"] == "127.0.0.1:2"
    failures += [error, error]
    assert run(*command, "127.0.0.1:1,127.0.0.1:2").code != 0
    assert failures == []


def test_stale_save_tries_every_address_of_a_name(run, tmp_path, failures, monkeypatch):
    FakeResolver(monkeypatch).addresses["service"] = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    command = ("snapshot", "save", str(tmp_path / "out"), "-o", "json", "--consistency=stale", "--endpoints=service:1")
    assert run(*command).json["endpoint"] == "service:1"
    failures += [NoLeader("this node is not a member of the cluster yet")] * 3
    assert run(*command).json["endpoint"] == "127.0.0.3:1"


@pytest.mark.parametrize("error", [Corrupt("a checksum is wrong"), DiskFailed("cannot read it")])
def test_save_warns_about_and_skips_node_with_bad_snapshot(run, tmp_path, failures, error):
    """The other nodes have their own snapshots, but the operator must still learn about the bad one."""
    failures.append(error)
    command = ("snapshot", "save", str(tmp_path / "out"), "-o", "json", "--endpoints")
    result = run(*command, "127.0.0.1:1,127.0.0.1:2")
    assert (result.code, result.json["endpoint"]) == (0, "127.0.0.1:2")
    expected_warning = f"warning: cannot save the snapshot of 127.0.0.1:1: {error.message}; trying 127.0.0.1:2\n"
    assert result.err == expected_warning
    failures += [error, error]
    assert run(*command, "127.0.0.1:1,127.0.0.1:2").code == error.exit_code
    assert failures == []


def test_snapshot_save_does_not_fail_over_if_local_disk_is_full(run, tmp_path, failures):
    failures += [NoLeader("never asked"), DiskFull("no room for it")]
    endpoints = ("--endpoints", "127.0.0.1:1,127.0.0.1:2")
    assert run("snapshot", "save", str(tmp_path / "out"), *endpoints).code == DiskFull.exit_code
    assert len(failures) == 1


def test_timeout_of_a_chunk_is_not_reported_as_a_disk_failure(store, tmp_path):
    def time_out(_meta, _offset):
        raise Timeout("no response")

    store.snapshot_chunk = time_out
    with pytest.raises(Timeout, match="no response"):
        snapshot_download.save(store, tmp_path / "out.snap", 1_000)
