"""The faults of the TCP model have the effects that they claim."""

import random

import pytest

from danube_raft.wire.peer import BULK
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
