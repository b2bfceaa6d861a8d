"""The kv-server's snapshots: which one it loads, when it takes one, and which ones it retains."""

from pathlib import Path

import pytest
from kv_snapshots import encode_snapshot
from snapshot_store import flip_bit
from stepped_kv import (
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

from danube_raft.errors import DiskFailed, NoLeader, StateLost
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.kv_server.admission import FIRST_ROUND_ID
from danube_raft.node.system.forked_job import JobFailure
from danube_raft.storage.entry_format import ZERO_CHAIN
from danube_raft.storage.snapshot_file import MAGIC
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from tests.simulator.memory_files import READ, MemoryFolder, MemorySnapshots

# ---------------------------------------------------------------- beginning


def test_it_says_first_what_is_there_and_nothing_else_before_consensus_has_chosen(tmp_path):
    """An Applied before that would mean that the state machine is loaded."""
    node = SteppedKv(tmp_path)
    assert [message for edge, message in node.sent if edge == CONSENSUS] == [local.SnapshotsFound(())]
    node.sent.clear()
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    assert node.sent == [(CONSENSUS, local.Applied(0))]


def test_a_fresh_node_has_no_directory_of_snapshots_yet(tmp_path):
    node = SteppedKv(tmp_path / "snapshots")
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(())]


def test_a_node_begins_with_the_snapshot_that_consensus_chose(tmp_path):
    """With the next entries, it reaches the same state as a replay of the whole log."""
    done = [kv_with_snapshots(tmp_path, 10, 20).stored_snapshots(), [(20, 1), (10, 1)]]
    assert done[0] == done[1]
    node = SteppedKv(tmp_path, boot_epoch=2)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((20, 1), (10, 1)))]
    node.receive_from_consensus(local.LoadSnapshot(20, 1))
    assert [type(message) for _, message in node.sent] == [local.SnapshotDone, local.Applied]
    (loaded,) = node.pop_sent(local.SnapshotDone)
    assert (loaded.index, loaded.term, loaded.chain, loaded.stamp_ms) == (20, 1, chain(20), 200)
    assert node.pop_sent(local.Applied) == [local.Applied(20)]
    assert node.settled == 1
    node.commit(*puts(21, 25))
    assert encode_snapshot(node.machine) == encode_snapshot(machine_after(*puts(1, 25)))


def test_entries_that_the_snapshot_holds_are_left_out(tmp_path):
    """Consensus may have sent them before the snapshot was loaded."""
    kv_with_snapshots(tmp_path, 10)
    node = SteppedKv(tmp_path, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(10, 1), local.Committed(tuple(puts(8, 12))))
    assert node.machine.applied_index == 12
    assert encode_snapshot(node.machine) == encode_snapshot(machine_after(*puts(1, 12)))


def test_a_damaged_snapshot_is_named_and_the_one_before_it_loaded(tmp_path, caplog):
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
    again = SteppedKv(tmp_path, boot_epoch=3)
    again.receive_from_consensus(local.LoadSnapshot(30, 1))
    assert again.machine.applied_index == 30


def test_a_file_that_is_damaged_at_its_end_is_not_offered(tmp_path, caplog):
    kv_with_snapshots(tmp_path, 10, 20)
    (newest,) = tmp_path.glob("*-*20.snap")
    newest.write_bytes(newest.read_bytes()[:-1])
    node = SteppedKv(tmp_path, boot_epoch=2)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((10, 1),))]
    assert newest.name in caplog.text


def test_one_that_a_later_version_has_written_is_named_as_such(tmp_path):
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


def test_one_that_the_disk_could_not_read_is_named_as_such():
    """The next start may be able to read it."""
    folder = MemoryFolder()
    store = MemorySnapshots(folder, CLUSTER_ID)
    for index in (10, 20):
        writer = store.writer(index, 1, ZERO_CHAIN)
        writer.write(encode_snapshot(machine_after(*puts(1, index))))
        writer.commit()
    name = store.list_snapshots().candidates[0].name
    folder.fail_next(READ)
    node = SteppedKv(Path(), boot_epoch=2, store=store)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((10, 1),), unreadable_name=name)]
    node = SteppedKv(Path(), boot_epoch=3, store=store)
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((20, 1), (10, 1)))]
    folder.fail_next(READ)
    node.receive_from_consensus(local.LoadSnapshot(20, 1))
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((10, 1),), unreadable_name=name)]
    assert node.counters["snapshots_damaged"] == 0


def test_a_snapshot_of_another_entry_than_its_name_says_is_damaged(tmp_path):
    """The checksums are valid, so only the decoded state reveals the problem."""
    plant_snapshot(tmp_path, machine_after(*puts(1, 10)), encode_snapshot(machine_after(*puts(1, 9))))
    node = SteppedKv(tmp_path)
    node.pop_sent(local.SnapshotsFound)
    node.receive_from_consensus(local.LoadSnapshot(10, 1))
    assert node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(())]


def test_reads_are_refused_until_a_snapshot_is_loaded_and_caught_up_with(tmp_path):
    kv_with_snapshots(tmp_path, 10)
    node = SteppedKv(tmp_path, boot_epoch=2)
    node.send_and_run("get", 1, "/k0")
    node.receive_from_consensus(local.LoadSnapshot(10, 1), FOLLOWER)
    node.receive_from_consensus(local.ReadReady(FIRST_ROUND_ID, 11))
    node.send_and_run("get", 2, "/k0")
    assert [node.replies(number)[0][0] for number in (1, 2)] == [NoLeader.code] * 2
    node.commit(put(11, "/k0", b"new"))
    node.send_and_run("get", 3, "/k0")
    assert node.replies(3)[0][2][1] == b"new"


# ---------------------------------------------------------------- making


def test_a_snapshot_is_of_the_index_where_it_began_though_the_state_goes_on(tmp_path):
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*puts(1, 10))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms)
    assert node.pop_sent(local.GetChain) == [local.GetChain(10)]
    node.commit(*puts(11, 12))
    node.advance(300)
    assert node.pop_sent(local.SnapshotDone) == [], "without its point it cannot be written"
    node.receive_from_consensus(local.Chain(10, 1, chain(10)))
    node.commit(*puts(13, 14))
    node.advance(20)
    (done,) = node.pop_sent(local.SnapshotDone)
    (meta,) = node.store.list_snapshots().candidates
    assert done == local.SnapshotDone(10, 1, chain(10), meta.size, meta.sha256, 100, b"")
    assert b"".join(node.store.read(meta)) == encode_snapshot(machine_after(*puts(1, 10)))


def test_one_is_due_by_the_log_since_the_last_and_not_before_its_time(tmp_path):
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*puts(1, 20))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms - 1)
    assert node.pop_sent(local.GetChain) == [], "the node has only just started"
    node.advance(1)
    size = node.complete_snapshot().size_bytes
    assert size > SMALL_LIMITS.snapshot_log_bytes, "or the next line proves nothing"
    node.advance(10 * SMALL_LIMITS.snapshot_backoff_max_ms)
    assert node.pop_sent(local.GetChain) == [], "nothing was written"
    node.commit(*puts(21, 26))
    assert node.pop_sent(local.GetChain) == [], "that was more than the least, and less than the last snapshot"
    node.commit(*puts(27, 50))
    node.complete_snapshot()
    assert node.stored_snapshots() == [(50, 1), (20, 1)]


@pytest.mark.parametrize(("node_id", "wait_ms"), [(1, 0), (5, 200), (9, 400)])
def test_the_nodes_take_turns(tmp_path, node_id, wait_ms):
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


def test_nothing_is_made_of_a_state_that_is_in_a_snapshot(tmp_path):
    node = kv_with_snapshots(tmp_path, 10)
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    assert node.pop_sent(local.GetChain) == []
    assert node.kv.next_timer() > node.now


def test_two_are_kept(tmp_path):
    assert kv_with_snapshots(tmp_path, 10, 20, 30, 40).stored_snapshots() == [(40, 1), (30, 1)]


def test_one_that_does_not_belong_to_the_log_counts_for_nothing_and_goes(tmp_path):
    """A crash during an installation may leave such a file. If it counted, it would evict the snapshot that a restart
    needs.
    """
    kv_with_snapshots(tmp_path, 10, 20)
    plant_snapshot(tmp_path, machine_after(*puts(1, 90)), term=5)
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(20, 1))
    assert len(list(tmp_path.iterdir())) == 3, "it may be all that is left of what a log has lost"
    node.commit(*puts(21, 30))
    node.take_snapshot()
    assert node.stored_snapshots() == [(90, 5), (30, 1), (20, 1)], "or the leader's, on its way into the log"
    for index in (31, 32):
        node.commit(put(index, "/k", term=6))
        node.take_snapshot(term=6)
    assert node.stored_snapshots() == [(32, 6), (31, 6)]


def test_a_refused_snapshot_that_is_installed_after_all_stays(tmp_path):
    kv_with_snapshots(tmp_path, 10)
    plant_snapshot(tmp_path, machine_after(*puts(1, 90)))
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(10, 1))
    node.receive_from_consensus(local.SnapshotInstalled(90, 1))
    assert node.stored_snapshots() == [(90, 1)]


# ---------------------------------------------------------------- failing


class FullDisk(SnapshotDir):
    """Accepts nothing while it is full."""

    full = True

    def writer(self, index, term, chain):
        if self.full:
            raise DiskFailed("no space left on device")
        return super().writer(index, term, chain)


def test_a_full_disk_costs_the_snapshot_and_not_the_node(tmp_path, caplog):
    store = FullDisk(tmp_path, CLUSTER_ID)
    node = SteppedKv(tmp_path, store=store)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms)
    node.commit(*puts(1, 20))
    (asked,) = node.pop_sent(local.GetChain)
    node.receive_from_consensus(local.Chain(asked.index, 1, chain(asked.index)))
    node.advance(1)
    assert "no space left" in caplog.text
    assert node.kv.report(node.now)["snapshots_failed"] == 1
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms - 1)
    assert node.pop_sent(local.GetChain) == []
    node.advance(1)
    store.full = False
    assert node.complete_snapshot().index == 20
    assert [path.suffix for path in tmp_path.iterdir()] == [".snap"]


def test_where_the_disk_was_found_full_none_is_made(tmp_path):
    node = SteppedKv(tmp_path, SMALL_LIMITS, read_only=True)
    node.serve()
    node.commit(*puts(1, 30))
    node.advance(60_000)
    assert node.pop_sent(local.GetChain) == []
    assert list(tmp_path.glob("*")) == []


def test_one_that_takes_too_long_is_given_up_and_tried_again(tmp_path):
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


def test_old_ones_that_cannot_be_deleted_do_no_harm(tmp_path, caplog, monkeypatch):
    node = kv_with_snapshots(tmp_path, 10, 20)

    def fail(*_, **__):
        raise DiskFailed("input/output error")

    monkeypatch.setattr(node.store, "delete_before", fail)
    node.commit(*puts(21, 30))
    assert node.take_snapshot().index == 30
    assert "input/output error" in caplog.text


def test_a_node_starts_again_without_a_snapshot_of_the_leaders_that_is_not_there(tmp_path):
    """The log starts after the snapshot, so a restart requests another."""
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    with pytest.raises(StateLost, match="index 5, term 2"):
        node.receive_from_consensus(local.SnapshotInstalled(5, 2))


def test_closing_gives_up_what_is_being_made(tmp_path):
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*puts(1, 2))
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    job = node.kv.snapshots._worker._job
    node.kv.close()
    assert isinstance(job.poll(), JobFailure)
