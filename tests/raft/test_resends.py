"""The leader sends an entry again only if it was lost, and once per loss, however slowly the link delivers."""

import random
from collections import Counter, deque

import pytest

from danube_raft.wire import peer
from tests.support.suite.seeds import series

from .cluster import Cluster, cluster_with_leader

PAYLOAD = bytes(10_000)


def count_sends(cluster, receiver):
    appends = [
        each for header, each in cluster.sent if header.receiver == receiver and type(each) is peer.AppendEntries
    ]
    return Counter(entry.index for append in appends for entry in append.entries)


class SlowLinkCluster(Cluster):
    """Appends for node 3 wait in `queue`, and heartbeats pass them."""

    def __init__(self):
        super().__init__(append_max_bytes=len(PAYLOAD))
        self.queue = None
        self.elect(1)
        self.run(200)
        self.queue = deque()
        self.pop_sent()

    def deliver(self):
        messages, self.world.inflight = self.world.inflight, []
        for header, message in messages:
            is_queued = self.queue is not None and header.receiver == 3 and type(message) is peer.AppendEntries
            (self.queue if is_queued else self.world.inflight).append((header, message))
        return super().deliver()

    def drain(self, ms_per_entry):
        for _ in range(2_000):
            if self[3].log.last_index == self[1].log.last_index:
                return
            self.run(ms_per_entry * len(self.queue[0][1].entries) if self.queue else 10)
            if self.queue:
                self.process_output(self.world.deliver(*self.queue.popleft()))
        raise AssertionError("node 3 does not catch up")


@pytest.mark.parametrize("seed", series(3, long=100))
@pytest.mark.parametrize(("fault", "max_sends"), [("full queue", 1), ("lost message", 2)])
def test_slow_link_carries_an_entry_once_per_loss(seed, fault, max_sends):
    rng, cluster = random.Random(seed), SlowLinkCluster()
    for _ in range(rng.randint(4, 10)):
        cluster.propose(1, PAYLOAD)
        cluster.settle()
    if fault == "full queue":
        cluster[1].report_unreachable(3, cluster.now)
    else:
        assert cluster.queue.popleft()[1].entries
    cluster.drain(rng.randint(200, 600))
    assert max(count_sends(cluster, 3).values()) == max_sends


def test_follower_with_full_disk_gets_no_payloads():
    cluster = cluster_with_leader()
    cluster[3].become_passive(cluster.now)
    for _ in range(5):
        cluster.propose(1, PAYLOAD)
        cluster.run(400)
    assert count_sends(cluster, 3).total() <= 1


def test_catch_up_reads_more_at_once_while_fsync_is_slow():
    cluster = Cluster(
        append_max_bytes=len(PAYLOAD),
        log_cache_bytes=4 * len(PAYLOAD),
        inflight_max_bytes=30 * len(PAYLOAD),
        inflight_max_messages=4,
    )
    cluster.elect(1)
    cluster.isolate(3)
    for _ in range(100):
        cluster.propose(1, PAYLOAD)
        cluster.settle()
    cluster.stalled_disks = {1}
    cluster.propose(1)
    cluster.run(600)
    disk, reads = cluster.world.nodes[1].disk, []
    read = disk.read
    disk.read = lambda request: reads.append(request) or read(request)
    cluster.cut_links.clear()
    cluster.run(400)
    assert cluster[3].log.last_index == cluster[1].log.last_index
    assert len(reads) == 4
