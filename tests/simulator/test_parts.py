"""The simulated disks, links and processes fail as real ones do: disks lose writes, links drop frames and processes
stop.

A simulator whose disks kept everything, or whose cut links delivered frames, would pass every seed and prove nothing.
"""

import itertools
import random
from collections import Counter
from functools import partial

import pytest
from kv_snapshots import populated_machine

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, DiskFailed
from danube_raft.node.handler import Handler
from danube_raft.node.kv_server.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.snapshot_scheduler import SNAPSHOT_CHILD, decode_snapshot_meta, write_snapshot
from danube_raft.node.system.forked_job import SlicedJob
from danube_raft.storage.durable_mark import DurableMark, decode, encode
from danube_raft.storage.entry_format import ZERO_CHAIN
from danube_raft.storage.recovery import LogBase
from danube_raft.wire import local
from danube_raft.wire.entry import KIND_NOOP, NO_ORIGIN, Entry, HardState
from tests.simulator.disk import Begun, Disk
from tests.simulator.memory_files import MemoryFolder, MemorySnapshots
from tests.simulator.memory_log import AFTER, BEFORE
from tests.simulator.network import Network
from tests.simulator.process import Clock, Process
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.settings import Options
from tests.simulator.unhurried import beginner
from tests.simulator.world import World


def write(seq):
    entry = Entry(seq, 1, KIND_NOOP, 0, 0, NO_ORIGIN, b"")
    return local.Write(seq, 0, (entry,), HardState(1, 0) if seq == 1 else None)


# ---------------------------------------------------------------- disk


def test_a_write_is_told_to_be_durable_when_its_sync_is_over():
    synced = []
    disk = Disk(random.Random(1), lambda each: synced.append(each[0]))
    disk.open()
    disk.write((write(1), write(2)))
    assert synced == []
    assert len(disk.read(1, 2, 1_000)) == 2, "it can be read at once"
    disk.finish()
    assert synced == [1, 2]


def test_a_crash_keeps_a_prefix_of_what_was_not_synced_and_says_which():
    kept = set()
    for seed in range(40):
        synced = []
        disk = Disk(random.Random(seed), lambda each, synced=synced: synced.append(each.seq))
        disk.open()
        disk.write((write(1),))
        disk.finish()
        for seq in (2, 3, 4):
            disk.write((write(seq),))
        disk.crash()
        assert disk.open().last.index == len(synced)
        assert synced == list(range(1, len(synced) + 1))
        kept.add(len(synced))
    assert kept == {1, 2, 3, 4}


def test_what_is_synced_together_may_be_torn_apart():
    kept = set()
    for seed in range(40):
        disk = Disk(random.Random(seed), lambda each: None)
        disk.open()
        disk.write((write(1), write(2), write(3)))
        disk.crash()
        last = disk.open().last.index
        kept.add(last)
        assert disk.counts["unsynced_torn"] == (last in (1, 2))
    assert kept == {0, 1, 2, 3}


def test_a_write_that_fails_may_be_there_after_the_crash_or_not():
    found = set()
    for seed in range(40):
        disk = Disk(random.Random(seed), lambda each: None)
        disk.open()
        disk.fail_next_write()
        with pytest.raises(DiskFailed):
            disk.write((write(1),))
        disk.crash()
        found.add(disk.open().last.index)
    assert found == {0, 1}


@pytest.mark.parametrize(("when", "kept"), [(BEFORE, {0}), (AFTER, {0, 1})])
def test_a_mark_that_fails_may_be_there_after_the_crash_or_not(when, kept):
    found = set()
    for seed in range(40):
        disk = Disk(random.Random(seed), lambda each: None)
        disk.open()
        disk.write((write(1),))
        disk.fail_next_write(when)
        with pytest.raises(DiskFailed):
            disk.mark.write(0, encode(7, DurableMark()))
        assert disk.has_failed()
        disk.crash()
        slots = disk.mark.read_slots()
        there = decode(slots[0]) == (7, DurableMark())
        assert not there or disk.open().last.index == 1, "the log was written before"
        found.add(int(there))
    assert found == kept


# ---------------------------------------------------------------- network


class Wire:
    """Two nodes and what arrived where."""

    def __init__(self, seed=1):
        self.schedule = Schedule()
        self.arrived = []
        self.closed = []
        self.network = Network(
            self.schedule,
            random.Random(seed),
            (1, 2),
            lambda to, frame: self.arrived.append((to, frame)),
            lambda sender, receiver: self.closed.append((sender, receiver)),
        )

    def send(self, count, lane=0):
        return [self.network.send(1, 2, b"%d" % number, lane) for number in range(count)]

    def settle(self):
        self.schedule.run_until(self.schedule.now + 10 * SECOND)
        arrived, self.arrived = self.arrived, []
        return [int(frame) for _, frame in arrived]


def test_a_cut_link_loses_without_a_word_even_what_is_under_way():
    wire = Wire()
    wire.send(5)
    wire.network.isolate(2, inward=True, outward=False, down=False)
    assert all(wire.send(5))
    assert wire.settle() == []
    assert wire.network.send(2, 1, b"0"), "the other direction is sound"
    assert wire.settle() == [0]
    wire.network.heal()
    wire.send(1)
    assert wire.settle() == [0]


def test_a_connection_that_closes_is_reported_until_it_is_back():
    """As ZeroMQ does: at once, and then with every refused attempt."""
    wire = Wire()
    wire.network.cut(1, 2, down=True)
    wire.schedule.run_until(SECOND)
    assert 5 < len(wire.closed) < 10
    assert set(wire.closed) == {(1, 2)}
    wire.network.heal()
    wire.closed.clear()
    wire.settle()
    assert wire.closed == []
    wire.network.cut(1, 2, down=False)
    wire.settle()
    assert wire.closed == [], "no packet tells of it"
    wire.network.heal()
    wire.network.interrupt([(2, 1)], 30 * MS)
    wire.settle()
    assert set(wire.closed) == {(2, 1)}
    assert wire.send(1) == [True]


def test_a_host_that_vanishes_closes_no_connection():
    silent = 0
    for seed in range(50):
        wire = Wire(seed)
        wire.network.stop(2)
        wire.settle()
        silent += not wire.closed
    assert 0 < silent < 25


# ---------------------------------------------------------------- process


class Echo(Handler):
    """A handler that says what it hears, and wants a turn at `wake_at`."""

    def __init__(self):
        self.outbox = []
        self.heard = []
        self.turned = []
        self.wake_at = NEVER

    def start(self, now):
        self.wake_at = now + 100

    def receive(self, edge, message, now):
        self.heard.append((now, message))
        self.outbox.append((edge, message))

    def tick(self, now):
        self.turned.append(now)
        if now >= self.wake_at:
            self.wake_at = NEVER

    def next_timer(self):
        return self.wake_at


class Stage:
    def __init__(self):
        self.schedule = Schedule()
        self.said = []
        self.trouble = []
        self.echo = Echo()
        clock = Clock(self.schedule, random.Random(1))
        self.process = Process(self.schedule, random.Random(1), clock, self.echo, "echo", self._emit)
        self.process.start(0)

    def _emit(self, name, said):
        self.said += [message for _, message in said]
        trouble, self.trouble = self.trouble, []
        return trouble

    def run(self, ms):
        self.schedule.run_until(self.schedule.now + ms * MS)


def test_a_paused_process_hears_everything_when_it_goes_on_before_its_timer_is_looked_at():
    stage = Stage()
    stage.run(50)
    stage.process.pause()
    stage.process.deliver([("edge", "a")])
    stage.run(5_000)
    assert (stage.said, len(stage.echo.turned)) == ([], 1)
    stage.process.resume()
    stage.run(1)
    assert stage.said == ["a"]
    assert len(stage.echo.turned) == 2
    assert stage.echo.wake_at == NEVER


def test_what_waits_for_a_sync_is_said_after_it_and_not_by_the_dead():
    stage = Stage()
    finished = []
    stage.process.lasts_us = lambda now: 500 * MS
    stage.process.finish = lambda: finished.append(stage.schedule.now)
    stage.run(1)
    stage.process.deliver([("edge", "a")])
    stage.run(400)
    assert (stage.said, finished) == ([], [])
    stage.run(200)
    assert stage.said == ["a"]
    assert len(finished) == 1
    stage.process.deliver([("edge", "b")])
    stage.run(100)
    stage.process.alive = False
    stage.run(1_000)
    assert stage.said == ["a"]
    assert len(finished) == 1


@pytest.mark.parametrize("where", ["turn", "receive"])
@pytest.mark.parametrize("error", [DiskFailed("worn out"), Corrupt("bad bytes")])
def test_an_error_of_a_handler_ends_the_run_unless_its_disk_was_made_to_fail(error, where):
    def broken(*_):
        raise error

    stage = Stage()
    ended = []
    stage.run(1)
    setattr(stage.echo, where, broken)
    stage.process.failed = lambda: ended.append(True)
    stage.process.deliver([("edge", "a")])
    with pytest.raises(type(error)):
        stage.run(1)
    stage.process.may_fail = lambda: True
    stage.process.deliver([("edge", "b")])
    if isinstance(error, DiskFailed):
        stage.run(1)
        assert ended == [True]
        assert not stage.process.alive
    else:
        with pytest.raises(Corrupt):
            stage.run(1)


# ---------------------------------------------------------------- snapshots


def disk_of(entries, seed=1):
    safe = []
    disk = Disk(random.Random(seed), safe.append)
    disk.open()
    rows = tuple(Entry(index, 1, KIND_NOOP, 0, 0, NO_ORIGIN, b"") for index in range(1, entries + 1))
    disk.write((local.Write(1, 0, rows, HardState(1, 0)),))
    disk.finish()
    safe.clear()
    return disk, safe


def keep(disk, index):
    writer = MemorySnapshots(disk.folder, 77).writer(index, 1, ZERO_CHAIN)
    writer.write(b"state" * 50)
    return writer.commit()


def test_a_crash_may_bring_back_what_was_purged():
    """Nobody waits for its sync; who took it for done would miss the entries that come back."""
    found = set()
    for seed in range(20):
        disk, safe = disk_of(5, seed)
        disk.purge(3, LogBase())
        assert disk.bounds == (3, 5)
        assert safe == []
        disk.crash()
        purged = disk.open().purged.index
        assert safe == ([Begun(3, 0, installed=False)] if purged else [])
        found.add(purged)
    assert found == {0, 3}


def test_an_installed_point_is_safe_when_its_sync_is_over():
    found = set()
    for seed in range(20):
        disk, safe = disk_of(5, seed)
        disk.install_snapshot(9, 2, ZERO_CHAIN, LogBase())
        assert safe == []
        if seed % 2:
            disk.finish()
            assert safe == [Begun(9, 2, installed=True)]
        disk.crash()
        last = disk.open().last.index
        assert last == 9 or not seed % 2
        found.add(last)
    assert found == {5, 9}


def reads(disk):
    """Which snapshots can be read by a node that starts."""
    store = MemorySnapshots(disk.folder, 77)
    store.open()
    return [meta.index for meta in store.list_snapshots().candidates]


def test_the_only_way_back_can_be_read():
    """One from before the log begins is none, nor one of an entry that the log does not hold."""
    disk, _ = disk_of(9)
    keep(disk, 4)
    keep(disk, 8)
    disk.purge(6, LogBase())
    disk.finish()
    writer = MemorySnapshots(disk.folder, 77).writer(9, 2, ZERO_CHAIN)
    writer.write(b"of another log")
    writer.commit()
    for before in range(3):
        disk.fail_reading(before)
        assert reads(disk) == [9, 8, 4]
    assert not disk.has_failed()
    keep(disk, 9)
    disk.fail_reading(0)
    assert reads(disk) == [9, 8, 4]
    assert disk.has_failed()


def test_an_unhurried_is_the_product_s_in_more_steps():
    """A world that made other files than a node would show nothing of them."""
    machine = populated_machine()

    def made(begin):
        job = begin(
            SNAPSHOT_CHILD,
            partial(write_snapshot, SnapshotFiles(MemorySnapshots(MemoryFolder(), 77), Counter()), machine),
        )
        job.send_input(ZERO_CHAIN)
        for polls in itertools.count(1):
            outcome = job.poll()
            if outcome is not None:
                return decode_snapshot_meta(outcome), polls
        raise AssertionError

    expected, _ = made(SlicedJob)
    steps = set()
    for seed in range(20):
        outcome, polls = made(beginner(random.Random(seed), []))
        assert outcome == expected
        steps.add(polls)
    assert max(steps) > 1


# ---------------------------------------------------------------- shapes of partitions


def hears(links, node):
    return {sender for (sender, receiver), link in links.items() if receiver == node and not (link.cut or link.down)}


@pytest.mark.parametrize("nodes", [4, 5, 6, 7])
def test_in_a_ring_each_node_hears_a_majority_of_its_own(nodes):
    """With less it would be cut off like anybody else, and with everybody there would be no ring."""
    made = World(Options(1, nodes))
    assert made.nemesis._ring()
    heard = {node: hears(made.network.links, node) | {node} for node in made.nodes}
    assert all(nodes < 2 * len(each) < 2 * nodes for each in heard.values())
    assert len({frozenset(each) for each in heard.values()}) == nodes
    assert all(node in heard[other] for node in heard for other in heard[node])


@pytest.mark.parametrize("nodes", [3, 4, 5, 7])
def test_a_bridge_is_the_only_one_that_hears_both_sides(nodes):
    made = World(Options(1, nodes))
    assert made.nemesis._bridge()
    heard = {node: hears(made.network.links, node) for node in made.nodes}
    (middle,) = [node for node in heard if len(heard[node]) == nodes - 1]
    for node in heard.keys() - {middle}:
        assert middle in heard[node]
        assert all(heard[other] - {other, node} == heard[node] - {node, other} for other in heard[node] - {middle})
