"""Installing a snapshot from the leader, and its effect on the requests and watches that are pending on the node."""

import weakref
from collections import Counter

import pytest

from danube_raft.errors import Compacted, DiskFailed, StateLost, Uncertain
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.catch_up import FIRST_READ_INDEX_ID
from danube_raft.storage.entry_format import ZERO_CHAIN_HASH
from danube_raft.wire import local
from danube_raft.wire.commands import EMPTY_BATCH
from tests.simulator.memory_files import READ, MemoryDirectory, MemorySnapshots
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import SteppedKv, batch, machine_after, plant_snapshot, put, puts


def plant_leader_snapshot(directory, *entries):
    """The leader's state after these entries, whose snapshot has arrived in the directory."""
    machine = machine_after(*entries)
    plant_snapshot(directory, machine)
    return machine


def serving_follower(directory):
    """A node that has applied five entries, and serves."""
    node = SteppedKv(directory)
    node.serve()
    node.commit(*puts(1, 5))
    node.sent.clear()
    return node


def install(node, machine):
    node.receive_from_consensus(local.SnapshotInstalled(machine.applied_index, machine.applied_term))


def test_install_replaces_state_and_later_entries_apply(tmp_path):
    """The snapshot contains the entries that were in flight."""
    node = serving_follower(tmp_path)
    machine = plant_leader_snapshot(tmp_path, *puts(1, 20))
    install(node, machine)
    assert [type(message) for _, message in node.sent[:2]] == [local.SnapshotDone, local.Applied]
    assert node.pop_sent(local.SnapshotDone)[0].index == 20
    assert node.pop_sent(local.Applied)[0] == local.Applied(20, FEATURE_LEVEL)
    node.commit(*puts(19, 22))
    for entry in puts(21, 22):
        machine.apply(entry)
    assert encode_snapshot(node.machine) == encode_snapshot(machine)
    assert node.settled == 2, "called at startup and after the install"


def test_install_frees_old_state_without_garbage_collection(tmp_path):
    """A garbage collection would scan the whole new state too, which takes seconds with millions of keys."""
    node = serving_follower(tmp_path)
    machine = plant_leader_snapshot(tmp_path, *puts(1, 20))
    old_users_ref = weakref.ref(node.machine.users)
    with gc_paused():
        install(node, machine)
        assert old_users_ref() is None


def test_old_state_is_freed_before_the_leaders_is_read(tmp_path, monkeypatch):
    node = serving_follower(tmp_path)
    machine = plant_leader_snapshot(tmp_path, *puts(1, 20))
    old_history, read, old_sizes = node.machine.history, node.store.read, []
    monkeypatch.setattr(node.store, "read", lambda meta: old_sizes.append(len(old_history.records)) or read(meta))
    assert old_history.records
    install(node, machine)
    assert old_sizes == [0]


def test_read_error_during_install_is_not_treated_as_corruption():
    """If the snapshot counted as corrupt, the node would request it from the leader again."""
    directory, machine = MemoryDirectory(), machine_after(*puts(1, 20))
    store = MemorySnapshots(directory, 77)
    writer = store.writer(machine.applied_index, machine.applied_term, ZERO_CHAIN_HASH)
    writer.write(encode_snapshot(machine))
    meta = writer.commit()
    files = SnapshotFiles(store, Counter())
    for successful_reads in range(3):
        directory.fail_next(READ, successes_before_failure=successful_reads)
        with pytest.raises(DiskFailed):
            files.install(meta.index, meta.term)
    assert not directory.operations_set_to_fail
    assert encode_snapshot(files.install(meta.index, meta.term)) == encode_snapshot(machine)
    with pytest.raises(StateLost, match="is missing"):
        files.install(meta.index + 1, meta.term)
    directory.flip_bit(meta.name, 0)
    with pytest.raises(StateLost, match="header"):
        files.install(meta.index, meta.term)


def test_install_of_older_snapshot_keeps_newer_state(tmp_path):
    """More entries may be applied by the time that the snapshot is installed. A restart may still load it."""
    node = serving_follower(tmp_path)
    node.commit(*puts(6, 30))
    node.sent.clear()
    install(node, plant_leader_snapshot(tmp_path, *puts(1, 20)))
    (snapshot_done,) = node.pop_sent(local.SnapshotDone)
    assert (snapshot_done.index, snapshot_done.stamp_ms) == (20, 200)
    assert set(node.pop_sent(local.Applied)) == {local.Applied(30, FEATURE_LEVEL)}
    node.commit(*puts(31, 31))
    assert encode_snapshot(node.machine) == encode_snapshot(plant_leader_snapshot(tmp_path / "other", *puts(1, 31)))


def test_install_completes_pending_writes_from_session_results(tmp_path):
    """A batch that the snapshot covers was applied, or never can be. The next batch may be lost."""
    node = serving_follower(tmp_path)
    node.send_and_run("put", 1, "/a", b"a", client_id=8, serial=3)
    node.send_and_run("put", 2, "/b", b"b")
    node.send_and_run("put", 3, "/c", b"c", client_id=8, serial=5, low_water=3)
    first, second, third = node.pop_sent(local.Propose)
    install(
        node,
        plant_leader_snapshot(
            tmp_path,
            *puts(1, 6),
            batch(7, first.payload, (1, 1, first.seq)),
            batch(8, second.payload, (1, 1, second.seq)),
            *puts(9, 20),
        ),
    )
    assert node.replies(1) == [(0, 8, 8, 1, None)]
    assert node.replies(2)[0][0] == Uncertain.code
    assert node.replies(3) == []
    node.advance(node.kv.replica.config.propose_retry_ms)
    assert node.pop_sent(local.Propose) == [local.Propose(third.seq + 1, EMPTY_BATCH)]
    assert node.kv.writes.batches.waiting_commands == 1
    node.commit(batch(21, third.payload, (1, 1, third.seq)))
    assert node.replies(3)[0][0] == 0
    assert [len(node.replies(number)) for number in (1, 2, 3)] == [1, 1, 1]


def test_pending_write_without_result_in_installed_snapshot_is_uncertain(tmp_path):
    """The batch's seq is below the highest, and its session has no result: it was skipped, or the result expired."""
    node = serving_follower(tmp_path)
    node.send_and_run("put", 1, "/a", b"a", client_id=8, serial=3)
    node.send_and_run("put", 2, "/b", b"b", client_id=9, serial=1)
    _, second = node.pop_sent(local.Propose)
    install(node, plant_leader_snapshot(tmp_path, *puts(1, 6), batch(7, second.payload, (1, 1, second.seq))))
    assert node.replies(1)[0][0] == Uncertain.code
    assert node.replies(2)[0][0] == 0


def test_install_ignores_batches_of_earlier_boot_epoch(tmp_path):
    """Seqs restart with each boot epoch."""
    node = SteppedKv(tmp_path, boot_epoch=3)
    node.serve()
    node.send_and_run("put", 1, "/a", b"a")
    (proposal,) = node.pop_sent(local.Propose)
    install(node, plant_leader_snapshot(tmp_path, put(1, "/x", origin=(1, 2, 50))))
    assert node.replies(1) == []
    node.commit(batch(2, proposal.payload, (1, 3, proposal.seq)))
    assert node.replies(1)[0][0] == 0


def test_snapshot_install_does_not_block_later_lease_expiry_proposals(tmp_path):
    """No client waits for the command, but the leader's kv-server keeps only one of each kind in flight."""
    node = serving_follower(tmp_path)
    node.receive_from_consensus(local.Role("leader", 2, 1, 0, node.now, 0))
    node.send_and_run("put_with_ttl", 1, "/t", b"v", 100)
    node.commit(batch(6, node.pop_sent(local.Propose)[0].payload, (1, 1, 1)))
    node.advance(3_000)
    (expire,) = node.pop_sent(local.Propose)[:1]
    node.receive_from_consensus(local.Role("follower", 3, 9, 0, node.now, 0))
    node.sent.clear()
    machine = plant_leader_snapshot(tmp_path, *puts(1, 5), batch(6, payload("put_with_ttl", "/t", b"v", 100)),
                     batch(7, expire.payload, (1, 1, expire.seq)))  # fmt: skip
    install(node, machine)
    assert len(node.machine.leases) == len(machine.leases)
    node.receive_from_consensus(local.Role("leader", 4, 1, machine.cluster_ms, node.now, 0))
    node.advance(3_000)
    assert any(b"expire" in proposal.payload for proposal in node.pop_sent(local.Propose))


# ---------------------------------------------------------------- watches and reads


def event_revisions(node, number):
    frames = [reply for reply in node.replies(number) if reply[0] == 0 and reply[2] == 0]
    return [record[3] for frame in frames for _, record, _ in frame[3]]


def test_lock_queue_is_read_from_new_state_after_install(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.commit(*[put(index, f"/q/{index}") for index in range(1, 31)])
    node.send_and_run("lock_waiter", 1, "/q/", "/q/10", consistency="stale")
    install(node, plant_leader_snapshot(tmp_path, *[put(index, f"/q/{50 - index}") for index in range(1, 45)]))
    node.send_and_run("lock_waiter", 2, "/q/", "/q/10", consistency="stale")
    assert [node.replies(request_id)[0][3] for request_id in (1, 2)] == ["/q/9", "/q/11"]


def test_watches_resume_without_gap_after_install(tmp_path):
    """The watches get every event once, as if the entries had been applied one by one."""
    node = serving_follower(tmp_path)
    node.send_and_run("watch", 1, "/", 2, 1 << 20, False, False, True, True)
    node.send_and_run("watch_poll", 2, "/", 6, 60_000, False, False, True, True)
    assert event_revisions(node, 1) == [2, 3, 4, 5, 6]
    install(node, plant_leader_snapshot(tmp_path, *puts(1, 20)))
    assert event_revisions(node, 1) == list(range(2, 22))
    assert [record[3] for _, record, _ in node.replies(2)[0][2]] == list(range(7, 22))
    node.commit(*puts(21, 22))
    assert event_revisions(node, 1) == list(range(2, 24))


def test_watches_fail_as_compacted_if_install_skips_events(tmp_path):
    """The watches fail with an error, and never have a gap."""
    node = serving_follower(tmp_path)
    node.send_and_run("watch", 1, "/", 2, 1 << 20, False, False, True, True)
    node.send_and_run("watch_poll", 2, "/", 6, 60_000, False, False, True, True)
    compact_entry = batch(20, payload("compact", 15))
    install(node, plant_leader_snapshot(tmp_path, *puts(1, 19), compact_entry))
    assert node.replies(1)[-1][0] == Compacted.code
    assert node.replies(2)[-1][0] == Compacted.code


@pytest.mark.parametrize("level", ["linearizable", "session"])
def test_pending_reads_are_served_from_installed_state(tmp_path, level):
    node = serving_follower(tmp_path)
    session_header = {"min_revision": (7, 18)} if level == "session" else {}
    node.send_and_run("get", 1, "/k0", consistency=level, **session_header)
    for consensus_request in node.pop_sent(local.ReadIndex):
        node.receive_from_consensus(local.ReadReady(consensus_request.id, 20))
    assert node.replies(1) == []
    install(node, plant_leader_snapshot(tmp_path, *puts(1, 20)))
    assert node.replies(1)[0][2][3] == 21


def test_node_becomes_ready_through_installed_snapshot(tmp_path):
    """The snapshot may cover everything that the leader had committed."""
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0), local.Role("follower", 1, 9, 0, 0, 0))
    node.receive_from_consensus(local.ReadReady(FIRST_READ_INDEX_ID, 20))
    assert not node.kv.ready
    install(node, plant_leader_snapshot(tmp_path, *puts(1, 20)))
    assert node.kv.ready


# ---------------------------------------------------------------- local snapshots


def test_install_aborts_local_snapshot_in_progress(tmp_path):
    """The log no longer reaches back to the local snapshot's state."""
    node = serving_follower(tmp_path)
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    (consensus_request,) = node.pop_sent(local.GetChain)
    install(node, plant_leader_snapshot(tmp_path, *puts(1, 20)))
    node.pop_sent(local.SnapshotDone)
    node.receive_from_consensus(local.Chain(consensus_request.index, 1, bytes(16)))
    node.advance(100)
    assert node.pop_sent(local.SnapshotDone) == []
    assert node.stored_snapshots() == [(20, 1)]
    node.commit(*puts(21, 40))
    assert node.take_snapshot().index == 40
    assert node.stored_snapshots() == [(40, 1), (20, 1)]


def test_aborted_snapshot_keeps_installed_file_of_same_index(tmp_path):
    """Both snapshots may cover the same entry, and so have the same name."""
    node = serving_follower(tmp_path)
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    install(node, plant_leader_snapshot(tmp_path, *puts(1, 5)))
    node.advance(100)
    assert node.stored_snapshots() == [(5, 1)]
