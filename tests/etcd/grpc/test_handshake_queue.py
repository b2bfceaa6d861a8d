"""The order and pace of handshakes, in virtual time."""

import random
from types import SimpleNamespace

import pytest

from danube_raft.etcd.grpc.handshake_queue import MAX_HANDSHAKES, SLOT_TIMEOUT_S, HandshakeQueue, HostShard

HANDSHAKE_S = 0.001


class SteppedLoop:
    """A clock that work advances, and timers that run once per `iterate`."""

    def __init__(self):
        self.now, self.timers, self.started = 0, {}, []

    def time(self):
        return self.now

    def call_later(self, delay_s, callback, *arguments):
        key = object()
        self.timers[key] = self.now + delay_s, callback, arguments
        return SimpleNamespace(cancel=lambda: self.timers.pop(key, None))

    def iterate(self, other_work_s):
        """Returns the handshakes that have started."""
        self.now += other_work_s
        self.started = []
        for key in [key for key, timer in self.timers.items() if timer[0] <= self.now]:
            _, callback, arguments = self.timers.pop(key)
            callback(*arguments)
        return self.started


class Handshake:
    def __init__(self, loop, queue, host=""):
        self.loop, self.host = loop, host
        queue.add(self)

    def start_handshake(self):
        self.loop.now += HANDSHAKE_S
        self.loop.started.append(self)
        return True


@pytest.mark.parametrize("seed", range(5))
def test_storm_progresses_newest_first_within_its_share_of_time(seed):
    rng, loop = random.Random(seed), SteppedLoop()
    queue, waiters = HandshakeQueue(loop, HostShard()), []
    for _ in range(100):
        waiters += [Handshake(loop, queue) for _ in range(rng.randint(2, 60))]
        queue.discard(waiters.pop(rng.randrange(len(waiters))))
        other_work_s = rng.choice([0, 0.01, 0.1])
        started = loop.iterate(other_work_s)
        assert 1 <= len(started) <= 11 + other_work_s / 4 / HANDSHAKE_S
        for handshake in started:
            assert handshake is waiters.pop()
            queue.discard(handshake)
        assert not waiters or len(started) >= other_work_s / 5 / HANDSHAKE_S


def test_stalled_handshakes_are_bounded_and_lose_their_slots():
    loop = SteppedLoop()
    queue = HandshakeQueue(loop, HostShard())
    handshakes = [Handshake(loop, queue) for _ in range(MAX_HANDSHAKES + 1)]
    assert sum(len(loop.iterate(0)) for _ in handshakes) == MAX_HANDSHAKES
    assert loop.iterate(SLOT_TIMEOUT_S) + loop.iterate(0) == handshakes[:1]


@pytest.mark.parametrize("node_count", [3, 5])
def test_every_host_has_a_connection_after_half_of_the_handshakes(node_count):
    node_ids = random.Random(node_count).sample(range(1 << 50), node_count)
    hosts, connected_hosts = [f"10.1.{number >> 8}.{number & 255}" for number in range(600)], set()
    for node_id in node_ids:
        loop, shard, order = SteppedLoop(), HostShard(), []
        shard.update(node_id, node_ids)
        queue = HandshakeQueue(loop, shard)
        for host in hosts:
            Handshake(loop, queue, host)
        while loop.timers:
            order += [handshake.host for handshake in loop.iterate(SLOT_TIMEOUT_S)]
        assert sorted(order) == sorted(hosts)
        assert any(host not in shard for host in order[:10])
        connected_hosts.update(order[:300])
    assert connected_hosts == set(hosts)
