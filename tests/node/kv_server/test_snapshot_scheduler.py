"""The kv-server's snapshots: which one it loads, when it takes one, and which ones it retains."""

from pathlib import Path

import pytest

from danube_raft.errors import DiskFailed, NoLeader, StateLost
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.kv_server.background.job_worker import JobFailure
from danube_raft.node.kv_server.catch_up import FIRST_READ_INDEX_ID
from danube_raft.storage.entry_format import ZERO_CHAIN_HASH
from danube_raft.storage.snapshot_file import MAGIC
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from tests.simulator.memory_files import READ, MemoryDirectory, MemorySnapshots
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.stepped.stepped_kv import (
    CLUSTER_ID,
    FOLLOWER,
    NO_AUTOMATIC_SNAPSHOTS,
    SMALL_LIMITS,
    SteppedKv,
    chain,
    kv_with_snapshots,
    machine_after,
    members,
    plant_snapshot,
    put,
    puts,
)
from tests.support.storage.snapshot_store import flip_bit

# ---------------------------------------------------------------- startup


def test_startup_only_lists_snapshots_until_consensus_chooses_one(tmp_path):
    """An earlier Applied would mean that the state machine is loaded."""
    node = SteppedKv(tmp_path)
    assert [message for edge, message in node.sent if edge == CONSENSUS] == [local.SnapshotsFound(())]
    node.sent.clear()
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    assert node.sent == [(CONSENSUS, local.Applied(0, FEATURE_LEVEL))]


def test_missing_snapshot_directory_yields_no_candidates(tmp_path):
    node = SteppedKv(tmp_path / "snapshots")
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(())]


def test_node_loads_snapshot_chosen_by_consensus(tmp_path):
    """With the next entries, the node reaches the same state as a replay of the whole log."""
    actual_and_expected = [kv_with_snapshots(tmp_path, 10, 20).stored_snapshots(), [(20, 1), (10, 1)]]
    assert actual_and_expected[0] == actual_and_expected[1]
    node = SteppedKv(tmp_path, boot_epoch=2)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((20, 1), (10, 1)))]
    node.receive_from_consensus(local.LoadSnapshot(20, 1))
    assert [type(message) for _, message in node.sent] == [local.SnapshotDone, local.Applied]
    (snapshot_done,) = node.pop_sent(local.SnapshotDone)
    assert (snapshot_done.index, snapshot_done.term, snapshot_done.chain, snapshot_done.stamp_ms) == (
        20,
        1,
        chain(20),
        200,
    )
    assert node.pop_sent(local.Applied) == [local.Applied(20, FEATURE_LEVEL)]
    assert node.settled == 1
    node.commit(*puts(21, 25))
    assert encode_snapshot(node.machine) == encode_snapshot(machine_after(*puts(1, 25)))


def test_entries_covered_by_snapshot_are_skipped(tmp_path):
    """Consensus may have sent these entries before the snapshot was loaded."""
    kv_with_snapshots(tmp_path, 10)
    node = SteppedKv(tmp_path, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(10, 1), local.Committed(tuple(puts(8, 12))))
    assert node.machine.applied_index == 12
    assert encode_snapshot(node.machine) == encode_snapshot(machine_after(*puts(1, 12)))


def test_corrupt_snapshot_is_logged_and_predecessor_loaded(tmp_path, caplog):
    """The file is verified only when its end is reached. If it is corrupt, consensus chooses again."""
    kv_with_snapshots(tmp_path, 10, 20)
    (newest,) = tmp_path.glob("*-*20.snap")
    flip_bit(newest, newest.stat().st_size // 2)
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, boot_epoch=2)
    node.pop_sent(local.SnapshotsFound)
    node.receive_from_consensus(local.LoadSnapshot(20, 1))
    assert [message for _, message in node.sent] == [local.SnapshotsFound(((10, 1),))]
    assert newest.name in caplog.text
    assert "checksum" in caplog.text
    assert node.counters["snapshots_damaged"] == 1
    node.receive_from_consensus(local.LoadSnapshot(10, 1))
    node.commit(*puts(11, 30))
    assert encode_snapshot(node.machine) == encode_snapshot(machine_after(*puts(1, 30)))
    node.take_snapshot()
    assert node.store.path(node.store.list_snapshots().candidates[0]).exists()
    restarted_node = SteppedKv(tmp_path, boot_epoch=3)
    restarted_node.receive_from_consensus(local.LoadSnapshot(30, 1))
    assert restarted_node.machine.applied_index == 30


def test_truncated_snapshot_is_not_offered_for_loading_at_startup(tmp_path, caplog):
    kv_with_snapshots(tmp_path, 10, 20)
    (newest,) = tmp_path.glob("*-*20.snap")
    newest.write_bytes(newest.read_bytes()[:-1])
    node = SteppedKv(tmp_path, boot_epoch=2)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((10, 1),))]
    assert newest.name in caplog.text


def test_newer_format_snapshot_is_not_counted_as_corrupt(tmp_path):
    """A newer file format is detected immediately, and a newer state format when the snapshot is loaded."""
    kv_with_snapshots(tmp_path, 10, 20)
    (newest,) = tmp_path.glob("*-*20.snap")
    data = bytearray(newest.read_bytes())
    data[len(MAGIC)] += 1
    newest.write_bytes(data)
    node = SteppedKv(tmp_path, boot_epoch=2)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((10, 1),), newest.name)]
    assert node.counters["snapshots_damaged"] == 0
    encoded = encode_snapshot(machine_after(*puts(1, 30)))
    plant_snapshot(tmp_path, machine_after(*puts(1, 30)), bytes((encoded[0] + 1,)) + encoded[1:])
    node = SteppedKv(tmp_path, boot_epoch=3)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((30, 1), (10, 1)), newest.name)]
    node.receive_from_consensus(local.LoadSnapshot(30, 1))
    (newest,) = tmp_path.glob("*-*30.snap")
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((10, 1),), newest.name)]
    assert node.counters["snapshots_damaged"] == 0


def test_unreadable_snapshot_is_not_counted_as_corrupt():
    """The next start may be able to read the snapshot."""
    directory = MemoryDirectory()
    store = MemorySnapshots(directory, CLUSTER_ID)
    for index in (10, 20):
        writer = store.writer(index, 1, ZERO_CHAIN_HASH)
        writer.write(encode_snapshot(machine_after(*puts(1, index))))
        writer.commit()
    name = store.list_snapshots().candidates[0].name
    directory.fail_next(READ)
    node = SteppedKv(Path(), boot_epoch=2, store=store)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((10, 1),), unreadable_name=name)]
    node = SteppedKv(Path(), boot_epoch=3, store=store)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((20, 1), (10, 1)))]
    directory.fail_next(READ)
    node.receive_from_consensus(local.LoadSnapshot(20, 1))
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((10, 1),), unreadable_name=name)]
    assert node.counters["snapshots_damaged"] == 0


def test_snapshot_with_wrong_index_in_name_is_rejected(tmp_path):
    """The checksums are valid, so only the decoded state reveals the problem."""
    plant_snapshot(tmp_path, machine_after(*puts(1, 10)), encode_snapshot(machine_after(*puts(1, 9))))
    node = SteppedKv(tmp_path)
    node.pop_sent(local.SnapshotsFound)
    node.receive_from_consensus(local.LoadSnapshot(10, 1))
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(())]


def test_reads_are_rejected_until_loaded_and_caught_up(tmp_path):
    kv_with_snapshots(tmp_path, 10)
    node = SteppedKv(tmp_path, boot_epoch=2)
    node.send_and_run("get", 1, "/k0")
    node.receive_from_consensus(local.LoadSnapshot(10, 1), FOLLOWER)
    node.receive_from_consensus(local.ReadReady(FIRST_READ_INDEX_ID, 11))
    node.send_and_run("get", 2, "/k0")
    assert [node.replies(number)[0][0] for number in (1, 2)] == [NoLeader.code] * 2
    node.commit(put(11, "/k0", b"new"))
    node.send_and_run("get", 3, "/k0")
    assert node.replies(3)[0][2][1] == b"new"


# ---------------------------------------------------------------- taking snapshots


def test_snapshot_captures_state_at_its_start_index(tmp_path):
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*puts(1, 10))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms)
    assert node.pop_sent(local.GetChain) == [local.GetChain(10)]
    node.commit(*puts(11, 12))
    node.advance(300)
    assert node.pop_sent(local.SnapshotDone) == [], "the snapshot needs its chain hash"
    node.receive_from_consensus(local.Chain(10, 1, chain(10)))
    node.commit(*puts(13, 14))
    node.advance(20)
    (snapshot_done,) = node.pop_sent(local.SnapshotDone)
    (meta,) = node.store.list_snapshots().candidates
    assert snapshot_done == local.SnapshotDone(10, 1, chain(10), meta.size, meta.sha256, 100, b"")
    assert b"".join(node.store.read(meta)) == encode_snapshot(machine_after(*puts(1, 10)))


def test_snapshot_is_taken_only_after_enough_log_growth_and_time(tmp_path):
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*puts(1, 20))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms - 1)
    assert node.pop_sent(local.GetChain) == [], "the node has only just started"
    node.advance(1)
    size = node.complete_snapshot().size_bytes
    assert size > SMALL_LIMITS.snapshot_log_bytes, "the snapshot size must determine the next threshold"
    node.advance(10 * SMALL_LIMITS.snapshot_backoff_max_ms)
    assert node.pop_sent(local.GetChain) == [], "nothing was written"
    node.commit(*puts(21, 26))
    assert node.pop_sent(local.GetChain) == [], "the log exceeds the minimum, but not the size of the last snapshot"
    node.commit(*puts(27, 50))
    node.complete_snapshot()
    assert node.stored_snapshots() == [(50, 1), (20, 1)]


@pytest.mark.parametrize(("node_id", "wait_ms"), [(1, 0), (5, 200), (9, 400)])
def test_snapshots_are_staggered_in_member_order(tmp_path, node_id, wait_ms):
    """All nodes apply the same log at the same time, and encoding occupies a core on each machine."""
    node = SteppedKv(tmp_path, node_id=node_id)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.advance(2 * SMALL_LIMITS.snapshot_backoff_max_ms)
    node.commit(members(1, 5, 1, 9), *puts(2, 20))
    if wait_ms:
        node.advance(wait_ms - 1)
        assert node.pop_sent(local.GetChain) == []
        node.advance(1)
    node.complete_snapshot()
    # The backoff is measured from when this snapshot was due, so the nodes stay staggered.
    node.commit(*puts(21, 60))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms - 21)
    assert node.pop_sent(local.GetChain) == []
    node.advance(1)
    assert node.pop_sent(local.GetChain) == [local.GetChain(60)]


def test_no_snapshot_is_taken_of_unchanged_state(tmp_path):
    node = kv_with_snapshots(tmp_path, 10)
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    assert node.pop_sent(local.GetChain) == []
    assert node.kv.next_timer() > node.now


def test_two_newest_snapshots_are_retained(tmp_path):
    assert kv_with_snapshots(tmp_path, 10, 20, 30, 40).stored_snapshots() == [(40, 1), (30, 1)]


def test_snapshot_not_matching_log_is_ignored_then_deleted(tmp_path):
    """A crash during an installation may leave such a file. If it counted, it would evict the snapshot that a restart
    needs.
    """
    kv_with_snapshots(tmp_path, 10, 20)
    plant_snapshot(tmp_path, machine_after(*puts(1, 90)), term=5)
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(20, 1))
    assert len(list(tmp_path.iterdir())) == 3, "the file may be the only copy of lost entries"
    node.commit(*puts(21, 30))
    node.take_snapshot()
    assert node.stored_snapshots() == [(90, 5), (30, 1), (20, 1)], "the file may be a snapshot that is being installed"
    for index in (31, 32):
        node.commit(put(index, "/k", term=6))
        node.take_snapshot(term=6)
    assert node.stored_snapshots() == [(32, 6), (31, 6)]


def test_snapshot_skipped_at_startup_is_retained_if_installed_later(tmp_path):
    kv_with_snapshots(tmp_path, 10)
    plant_snapshot(tmp_path, machine_after(*puts(1, 90)))
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(10, 1))
    node.receive_from_consensus(local.SnapshotInstalled(90, 1))
    assert node.stored_snapshots() == [(90, 1)]


# ---------------------------------------------------------------- failures


class FullDisk(SnapshotDir):
    """Accepts nothing while it is full."""

    full = True

    def writer(self, index, term, chain):
        if self.full:
            raise DiskFailed("no space left on device")
        return super().writer(index, term, chain)


def test_full_disk_fails_snapshot_and_node_retries(tmp_path, caplog):
    store = FullDisk(tmp_path, CLUSTER_ID)
    node = SteppedKv(tmp_path, store=store)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms)
    node.commit(*puts(1, 20))
    (chain_request,) = node.pop_sent(local.GetChain)
    node.receive_from_consensus(local.Chain(chain_request.index, 1, chain(chain_request.index)))
    node.advance(1)
    assert "no space left" in caplog.text
    assert node.kv.report(node.now)["snapshots_failed"] == 1
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms - 1)
    assert node.pop_sent(local.GetChain) == []
    node.advance(1)
    store.full = False
    assert node.complete_snapshot().index == 20
    assert [path.suffix for path in tmp_path.iterdir()] == [".snap"]


def test_read_only_node_takes_no_snapshots(tmp_path):
    node = SteppedKv(tmp_path, SMALL_LIMITS, read_only=True)
    node.serve()
    node.commit(*puts(1, 30))
    node.advance(60_000)
    assert node.pop_sent(local.GetChain) == []
    assert list(tmp_path.glob("*")) == []


def test_timed_out_snapshot_is_aborted_and_retried(tmp_path):
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms)
    node.commit(*puts(1, 20))
    assert node.pop_sent(local.GetChain) == [local.GetChain(20)]
    node.commit(*puts(21, 22))
    node.advance(SMALL_LIMITS.snapshot_max_ms + 1)
    assert node.pop_sent(local.GetChain) == []
    node.receive_from_consensus(local.Chain(20, 1, chain(20)))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms)
    assert node.pop_sent(local.SnapshotDone) == []
    assert node.complete_snapshot().index == 22
    assert node.stored_snapshots() == [(22, 1)]


def test_failure_to_delete_old_snapshots_is_only_logged(tmp_path, caplog, monkeypatch):
    node = kv_with_snapshots(tmp_path, 10, 20)

    def fail(*_, **__):
        raise DiskFailed("input/output error")

    monkeypatch.setattr(node.store, "delete_before", fail)
    node.commit(*puts(21, 30))
    assert node.take_snapshot().index == 30
    assert "input/output error" in caplog.text


def test_missing_leader_snapshot_raises_state_lost(tmp_path):
    """The log starts after the snapshot, so a restart requests another."""
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    with pytest.raises(StateLost, match="index 5, term 2"):
        node.receive_from_consensus(local.SnapshotInstalled(5, 2))


def test_close_aborts_snapshot_in_progress(tmp_path):
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*puts(1, 2))
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    job = node.kv.snapshots._job
    node.kv.close()
    assert isinstance(job.worker.poll(), JobFailure)
