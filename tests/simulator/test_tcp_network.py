"""The faults of the TCP model have the effects that they claim."""

import random

import pytest

from danube_raft.node.transport.dealer import MAX_SEND_QUEUE_MESSAGES
from danube_raft.wire.peer import BULK
from tests.simulator.bottleneck import Bottleneck
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.tcp_network import TcpNetwork


class TwoNodes:
    def __init__(self):
        self.schedule, self.frames, self.notifications = Schedule(), [], []
        self.network = TcpNetwork(
            self.schedule,
            random.Random(0),
            (1, 2),
            lambda _receiver, frame: self.frames.append(frame),
            lambda *pair: self.notifications.append(pair),
        )
        self.network.start(1)
        self.network.start(2)
        self.run_for(SECOND)
        self.notifications.clear()

    def run_for(self, duration_us):
        self.schedule.run_until(self.schedule.now + duration_us)


@pytest.fixture
def nodes():
    return TwoNodes()


def test_loss_delays_frames_and_keeps_their_order(nodes):
    nodes.network.paths[1, 2].loss_chance = 0.2
    frames = [b"%d" % number for number in range(50)]
    assert all(nodes.network.send(1, 2, frame) for frame in frames)
    nodes.run_for(100 * MS)
    assert len(nodes.frames) < len(frames)
    nodes.run_for(5 * SECOND)
    assert nodes.frames == frames


def test_large_frame_blocks_only_its_lane_until_the_reset(nodes):
    nodes.network.paths[1, 2].max_frame_bytes = 1_400
    nodes.network.send(1, 2, bytes(1_401), BULK)
    nodes.network.send(1, 2, b"queued", BULK)
    nodes.network.send(1, 2, b"control")
    nodes.run_for(6 * SECOND)
    nodes.network.send(1, 2, b"reconnected", BULK)
    nodes.run_for(SECOND)
    assert (nodes.frames, nodes.notifications) == ([b"control", b"reconnected"], [])


@pytest.mark.parametrize("reset", [False, True])
def test_cut_is_reported_at_once_only_with_a_reset(nodes, reset):
    nodes.network.cut(1, 2, reset)
    nodes.run_for(SECOND)
    assert bool(nodes.notifications) == reset
    assert nodes.network.send(1, 2, b"lost") != reset
    nodes.run_for(5 * SECOND)
    assert set(nodes.notifications) == {(1, 2)}
    nodes.network.heal()
    nodes.run_for(3 * SECOND)
    nodes.network.send(1, 2, b"healed")
    nodes.run_for(SECOND)
    assert nodes.frames == [b"healed"]


@pytest.mark.parametrize("seed", range(5))
def test_bottleneck_shares_its_rate_equally(seed):
    schedule, finished_at = Schedule(), {}
    bottleneck = Bottleneck(schedule, SECOND, lambda size: finished_at.update({size: schedule.now}))
    sizes = random.Random(seed).sample(range(1, 100_000), 6)
    for size in sizes:
        bottleneck.start_transfer(size, size)
    schedule.run_until(SECOND)
    assert finished_at == pytest.approx({size: sum(min(size, other) for other in sizes) for size in sizes}, abs=10)


def test_slow_frame_delays_only_its_lane_and_does_not_time_out(nodes):
    nodes.network.add_bottleneck([(1, 2)], 1_000)
    nodes.network.send(1, 2, bytes(10_000), BULK)
    nodes.network.send(1, 2, b"queued", BULK)
    nodes.network.send(1, 2, b"control")
    nodes.run_for(8 * SECOND)
    nodes.network.paths[1, 2].bottleneck.set_rate(2_000)
    nodes.run_for(SECOND)
    assert nodes.frames == [b"control"]
    nodes.run_for(100 * MS)
    assert nodes.frames == [b"control", bytes(10_000), b"queued"]


def test_full_queue_rejects_frames_and_does_not_count_them(nodes):
    nodes.network.add_bottleneck([(1, 2)], 1_000_000)
    assert sum(nodes.network.send(1, 2, bytes(20_000), BULK) for _ in range(200)) == MAX_SEND_QUEUE_MESSAGES
    nodes.run_for(3 * SECOND)
    assert nodes.network.sent_bytes[1, 2] == sum(map(len, nodes.frames)) == MAX_SEND_QUEUE_MESSAGES * 20_000


@pytest.mark.parametrize(("reset", "frame_count"), [(False, 3), (True, 0)])
def test_queue_does_not_drain_during_a_cut(nodes, reset, frame_count):
    nodes.network.add_bottleneck([(1, 2)], 1_000)
    for _ in range(10):
        nodes.network.send(1, 2, bytes(1_000), BULK)
    nodes.network.cut(1, 2, reset)
    nodes.run_for(4 * SECOND - MS)
    nodes.network.heal()
    assert not nodes.network.are_all_connections_working()
    nodes.run_for(2_700 * MS)
    assert nodes.network.are_all_connections_working()
    assert len(nodes.frames) == frame_count
