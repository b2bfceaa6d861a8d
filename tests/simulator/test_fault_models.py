"""The simulated disks, links and processes fail as real ones do: disks lose writes, links drop frames and processes
stop.

A simulator whose disks kept everything, or whose cut links delivered frames, would pass every seed and prove nothing.
"""

import itertools
import random
from collections import Counter

import pytest

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, DiskFailed
from danube_raft.node.handler import Handler
from danube_raft.node.kv_server.background.jobs import Job
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles, decode_snapshot_meta, write_snapshot
from danube_raft.storage.durable_mark import DurableMark, decode, encode
from danube_raft.storage.entry_format import ZERO_CHAIN_HASH
from danube_raft.storage.recovery import LogBase
from danube_raft.wire import local
from danube_raft.wire.entry import KIND_NOOP, NO_ORIGIN, Entry, HardState
from tests.simulator.disk import Disk, LogStartChange
from tests.simulator.memory_files import MemoryDirectory, MemorySnapshots
from tests.simulator.memory_log import AFTER, BEFORE
from tests.simulator.network import Network
from tests.simulator.process import MonotonicClock, Process
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.settings import Options
from tests.simulator.simulation import Simulation
from tests.simulator.slow_jobs import make_job_factory
from tests.support.kv.kv_snapshots import populated_machine


def make_log_write(seq):
    entry = Entry(seq, 1, KIND_NOOP, 0, 0, NO_ORIGIN, b"")
    return local.Write(seq, 0, (entry,), HardState(1, 0) if seq == 1 else None)


# ---------------------------------------------------------------- disk


def test_disk_reports_writes_durable_only_after_fsync():
    synced_write_seqs = []
    disk = Disk(random.Random(1), lambda change: synced_write_seqs.append(change[0]))
    disk.open()
    disk.write((make_log_write(1), make_log_write(2)))
    assert synced_write_seqs == []
    assert len(disk.read(1, 2, 1_000)) == 2, "an unsynced write must be readable"
    disk.finish_sync()
    assert synced_write_seqs == [1, 2]


def test_disk_crash_keeps_prefix_of_unsynced_writes_and_reports_it_durable():
    surviving_counts = set()
    for seed in range(40):
        synced = []
        disk = Disk(random.Random(seed), lambda change, synced=synced: synced.append(change.seq))
        disk.open()
        disk.write((make_log_write(1),))
        disk.finish_sync()
        for seq in (2, 3, 4):
            disk.write((make_log_write(seq),))
        disk.crash()
        assert disk.open().last.index == len(synced)
        assert synced == list(range(1, len(synced) + 1))
        surviving_counts.add(len(synced))
    assert surviving_counts == {1, 2, 3, 4}


def test_disk_crash_can_tear_a_group_of_writes():
    surviving_counts = set()
    for seed in range(40):
        disk = Disk(random.Random(seed), lambda change: None)
        disk.open()
        disk.write((make_log_write(1), make_log_write(2), make_log_write(3)))
        disk.crash()
        last_index = disk.open().last.index
        surviving_counts.add(last_index)
        assert disk.counts["unsynced_torn"] == (last_index in (1, 2))
    assert surviving_counts == {0, 1, 2, 3}


def test_failed_log_write_may_or_may_not_survive_a_crash():
    outcomes = set()
    for seed in range(40):
        disk = Disk(random.Random(seed), lambda change: None)
        disk.open()
        disk.fail_next_write()
        with pytest.raises(DiskFailed):
            disk.write((make_log_write(1),))
        disk.crash()
        outcomes.add(disk.open().last.index)
    assert outcomes == {0, 1}


@pytest.mark.parametrize(("when", "surviving_counts"), [(BEFORE, {0}), (AFTER, {0, 1})])
def test_failed_durable_mark_write_may_or_may_not_survive_a_crash(when, surviving_counts):
    outcomes = set()
    for seed in range(40):
        disk = Disk(random.Random(seed), lambda change: None)
        disk.open()
        disk.write((make_log_write(1),))
        disk.fail_next_write(when)
        with pytest.raises(DiskFailed):
            disk.mark.write(0, encode(7, DurableMark()))
        assert disk.has_failed()
        disk.crash()
        slots = disk.mark.read_slots()
        has_survived = decode(slots[0]) == (7, DurableMark())
        assert not has_survived or disk.open().last.index == 1, "the mark survived without the earlier log write"
        outcomes.add(int(has_survived))
    assert outcomes == surviving_counts


# ---------------------------------------------------------------- network


class TwoNodeNetwork:
    """A network of two nodes that records delivered frames and closed connections."""

    def __init__(self, seed=1):
        self.schedule = Schedule()
        self.delivered = []
        self.closed_links = []
        self.network = Network(
            self.schedule,
            random.Random(seed),
            (1, 2),
            lambda receiver, frame: self.delivered.append((receiver, frame)),
            lambda sender, receiver: self.closed_links.append((sender, receiver)),
        )

    def send(self, count, lane=0):
        return [self.network.send(1, 2, b"%d" % number, lane) for number in range(count)]

    def drain(self):
        self.schedule.run_until(self.schedule.now + 10 * SECOND)
        delivered, self.delivered = self.delivered, []
        return [int(frame) for _, frame in delivered]


def test_cut_link_silently_drops_new_and_in_flight_frames():
    net = TwoNodeNetwork()
    net.send(5)
    net.network.isolate(2, inward=True, outward=False, reset=False)
    assert all(net.send(5))
    assert net.drain() == []
    assert net.network.send(2, 1, b"0"), "the other direction must still work"
    assert net.drain() == [0]
    net.network.heal()
    net.send(1)
    assert net.drain() == [0]


def test_reset_link_reports_disconnects_to_sender_until_healed():
    """Like ZeroMQ, the network reports the close immediately, and then every failed connection attempt."""
    net = TwoNodeNetwork()
    net.network.cut(1, 2, reset=True)
    net.schedule.run_until(SECOND)
    assert 5 < len(net.closed_links) < 10
    assert set(net.closed_links) == {(1, 2)}
    net.network.heal()
    net.closed_links.clear()
    net.drain()
    assert net.closed_links == []
    net.network.cut(1, 2, reset=False)
    net.drain()
    assert net.closed_links == [], "a silent cut must not be reported"
    net.network.heal()
    net.network.interrupt([(2, 1)], 30 * MS)
    net.drain()
    assert set(net.closed_links) == {(2, 1)}
    assert net.send(1) == [True]


def test_vanished_host_does_not_close_its_connections():
    vanished_count = 0
    for seed in range(50):
        net = TwoNodeNetwork(seed)
        net.network.stop(2)
        net.drain()
        vanished_count += not net.closed_links
    assert 0 < vanished_count < 25


# ---------------------------------------------------------------- process


class EchoHandler(Handler):
    """A handler that echoes every message, and has one timer at `wake_at`."""

    def __init__(self):
        self.outbox = []
        self.received = []
        self.iteration_times = []
        self.wake_at = NEVER

    def start(self, now):
        self.wake_at = now + 100

    def receive(self, edge, message, now):
        self.received.append((now, message))
        self.outbox.append((edge, message))

    def tick(self, now):
        self.iteration_times.append(now)
        if now >= self.wake_at:
            self.wake_at = NEVER

    def next_timer(self):
        return self.wake_at


class ProcessHarness:
    def __init__(self):
        self.schedule = Schedule()
        self.sent = []
        self.send_failures = []
        self.echo = EchoHandler()
        clock = MonotonicClock(self.schedule, random.Random(1))
        self.process = Process(self.schedule, random.Random(1), clock, self.echo, "echo", self._record_outbox)
        self.process.start(0)

    def _record_outbox(self, name, outbox):
        self.sent += [message for _, message in outbox]
        send_failures, self.send_failures = self.send_failures, []
        return send_failures

    def run_for(self, ms):
        self.schedule.run_until(self.schedule.now + ms * MS)


def test_resumed_process_handles_queued_messages_before_timers():
    harness = ProcessHarness()
    harness.run_for(50)
    harness.process.pause()
    harness.process.deliver([("edge", "a")])
    harness.run_for(5_000)
    assert (harness.sent, len(harness.echo.iteration_times)) == ([], 1)
    harness.process.resume()
    harness.run_for(1)
    assert harness.sent == ["a"]
    assert len(harness.echo.iteration_times) == 2
    assert harness.echo.wake_at == NEVER


def test_outgoing_messages_wait_for_fsync_and_are_lost_on_process_exit():
    harness = ProcessHarness()
    sync_times = []
    harness.process.iteration_duration_us = lambda now: 500 * MS
    harness.process.finish_sync = lambda: sync_times.append(harness.schedule.now)
    harness.run_for(1)
    harness.process.deliver([("edge", "a")])
    harness.run_for(400)
    assert (harness.sent, sync_times) == ([], [])
    harness.run_for(200)
    assert harness.sent == ["a"]
    assert len(sync_times) == 1
    harness.process.deliver([("edge", "b")])
    harness.run_for(100)
    harness.process.is_alive = False
    harness.run_for(1_000)
    assert harness.sent == ["a"]
    assert len(sync_times) == 1


@pytest.mark.parametrize("method_name", ["tick", "receive"])
@pytest.mark.parametrize("error", [DiskFailed("worn out"), Corrupt("bad bytes")])
def test_handler_error_fails_the_simulation_unless_injected(error, method_name):
    def raise_error(*_):
        raise error

    harness = ProcessHarness()
    exit_calls = []
    harness.run_for(1)
    setattr(harness.echo, method_name, raise_error)
    harness.process.on_exit = lambda: exit_calls.append(True)
    harness.process.deliver([("edge", "a")])
    with pytest.raises(type(error)):
        harness.run_for(1)
    harness.process.is_disk_failure_expected = lambda: True
    harness.process.deliver([("edge", "b")])
    if isinstance(error, DiskFailed):
        harness.run_for(1)
        assert exit_calls == [True]
        assert not harness.process.is_alive
    else:
        with pytest.raises(Corrupt):
            harness.run_for(1)


# ---------------------------------------------------------------- snapshots


def disk_with_entries(entry_count, seed=1):
    durable_changes = []
    disk = Disk(random.Random(seed), durable_changes.append)
    disk.open()
    log_entries = tuple(Entry(index, 1, KIND_NOOP, 0, 0, NO_ORIGIN, b"") for index in range(1, entry_count + 1))
    disk.write((local.Write(1, 0, log_entries, HardState(1, 0)),))
    disk.finish_sync()
    durable_changes.clear()
    return disk, durable_changes


def write_test_snapshot(disk, index):
    writer = MemorySnapshots(disk.directory, 77).writer(index, 1, ZERO_CHAIN_HASH)
    writer.write(b"state" * 50)
    return writer.commit()


def test_disk_crash_can_revert_a_log_purge():
    """Nothing waits for the fsync of a purge, so purged entries can reappear after a crash."""
    outcomes = set()
    for seed in range(20):
        disk, durable_changes = disk_with_entries(5, seed)
        disk.purge(3, LogBase())
        assert disk.log_bounds == (3, 5)
        assert durable_changes == []
        disk.crash()
        purged_index = disk.open().purged.index
        assert durable_changes == ([LogStartChange(3, 0, installed=False)] if purged_index else [])
        outcomes.add(purged_index)
    assert outcomes == {0, 3}


def test_snapshot_install_point_is_durable_only_after_fsync():
    outcomes = set()
    for seed in range(20):
        disk, durable_changes = disk_with_entries(5, seed)
        disk.install_snapshot(9, 2, ZERO_CHAIN_HASH, LogBase())
        assert durable_changes == []
        if seed % 2:
            disk.finish_sync()
            assert durable_changes == [LogStartChange(9, 2, installed=True)]
        disk.crash()
        last_index = disk.open().last.index
        assert last_index == 9 or not seed % 2
        outcomes.add(last_index)
    assert outcomes == {5, 9}


def loadable_snapshot_indexes(disk):
    """Return the indexes of the snapshots that a starting node can read."""
    store = MemorySnapshots(disk.directory, 77)
    store.open()
    return [meta.index for meta in store.list_snapshots().candidates]


def test_read_error_is_never_injected_into_the_only_usable_snapshot():
    """A snapshot from before the start of the log is not usable, and neither is one that conflicts with the log."""
    disk, _ = disk_with_entries(9)
    write_test_snapshot(disk, 4)
    write_test_snapshot(disk, 8)
    disk.purge(6, LogBase())
    disk.finish_sync()
    writer = MemorySnapshots(disk.directory, 77).writer(9, 2, ZERO_CHAIN_HASH)
    writer.write(b"of another log")
    writer.commit()
    for successes_before_failure in range(3):
        disk.fail_snapshot_read(successes_before_failure)
        assert loadable_snapshot_indexes(disk) == [9, 8, 4]
    assert not disk.has_failed()
    write_test_snapshot(disk, 9)
    disk.fail_snapshot_read(0)
    assert loadable_snapshot_indexes(disk) == [9, 8, 4]
    assert disk.has_failed()


def test_slowing_a_snapshot_job_does_not_change_the_written_file():
    """The simulator tests the product's snapshots only if its slow jobs write identical files."""
    machine = populated_machine()

    def run_job(create_job):
        files = SnapshotFiles(MemorySnapshots(MemoryDirectory(), 77), Counter())
        job = create_job(write_snapshot(files, machine.applied_index, machine.applied_term), machine)
        job.worker.put(ZERO_CHAIN_HASH)
        for polls in itertools.count(1):
            job.step()
            outcome = job.worker.poll()
            if outcome is not None:
                return decode_snapshot_meta(outcome), polls
        raise AssertionError

    expected, _ = run_job(Job)
    poll_counts = set()
    for seed in range(20):
        outcome, polls = run_job(make_job_factory(random.Random(seed), []))
        assert outcome == expected
        poll_counts.add(polls)
    assert max(poll_counts) > 1


# ---------------------------------------------------------------- partial partitions


def nodes_that_can_reach(links, node):
    return {
        sender for (sender, receiver), link in links.items() if receiver == node and not (link.is_cut or link.is_down)
    }


@pytest.mark.parametrize("nodes", [4, 5, 6, 7])
def test_ring_partition_gives_each_node_a_different_majority(nodes):
    """A minority would be an ordinary partition, and reaching all nodes would be no partition at all."""
    simulation = Simulation(Options(1, nodes))
    assert simulation.nemesis._ring()
    reachable_nodes_by_node = {
        node: nodes_that_can_reach(simulation.network.links, node) | {node} for node in simulation.nodes
    }
    assert all(nodes < 2 * len(reachable_nodes) < 2 * nodes for reachable_nodes in reachable_nodes_by_node.values())
    assert len({frozenset(reachable_nodes) for reachable_nodes in reachable_nodes_by_node.values()}) == nodes
    assert all(
        node in reachable_nodes_by_node[other]
        for node in reachable_nodes_by_node
        for other in reachable_nodes_by_node[node]
    )


@pytest.mark.parametrize("nodes", [3, 4, 5, 7])
def test_bridge_partition_joins_two_sides_through_one_node(nodes):
    simulation = Simulation(Options(1, nodes))
    assert simulation.nemesis._bridge()
    senders = {node: nodes_that_can_reach(simulation.network.links, node) for node in simulation.nodes}
    (bridge_node,) = [node for node in senders if len(senders[node]) == nodes - 1]
    for node in senders.keys() - {bridge_node}:
        assert bridge_node in senders[node]
        assert all(
            senders[other] - {other, node} == senders[node] - {node, other} for other in senders[node] - {bridge_node}
        )
