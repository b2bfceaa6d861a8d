"""Users take turns in the write queue, and the work in flight is bounded. The cluster is a model in virtual time."""

import random
from collections import defaultdict, deque
from contextlib import suppress
from itertools import count

import pytest

from danube_raft.config import Config
from danube_raft.errors import Overloaded
from danube_raft.node.kv_server.clients.requests import ClientRequest, SlowRequestLog
from danube_raft.node.kv_server.data.batch_queue import BatchQueue
from danube_raft.wire.client import VERSION
from tests.support.kv.payloads import command
from tests.support.stepped.stepped_kv import SteppedKv
from tests.support.suite.seeds import series

CONFIG = Config()
TIMEOUT_MS = 30_000
RENEWAL = "lease_keep_alive", 0, 0, 0, 7


class Cluster:
    """Nodes with one log. A link carries the entries, and then each node applies them at its own speed."""

    def __init__(self, ns_per_work=(1_000,), commit_ms=3, bytes_per_ms=50_000):
        self.now, self.failures = 0, []
        self.queues = [self._create_queue() for _ in ns_per_work]
        self.latencies_ms, self.applied_numbers = defaultdict(list), defaultdict(list)
        self._ns_per_work, self._commit_ms, self._bytes_per_ms = ns_per_work, commit_ms, bytes_per_ms
        self._link_free_at, self._numbers, self._real_work, self._on_done = 0, count(), {}, {}
        self._unapplied = [deque() for _ in ns_per_work]
        self._busy_until = [0] * len(ns_per_work)
        self._carried_ns = [0] * len(ns_per_work)

    def _create_queue(self):
        queue = BatchQueue(CONFIG, SlowRequestLog(CONFIG), lambda request, _: self.failures.append(request))
        queue.leader_changed(1, has_leader=True, now=0)
        return queue

    def write(self, user, node=0, size=100, work=0, real_work=None, is_renewal=False, on_done=None):
        number = next(self._numbers)
        self._real_work[number], self._on_done[number] = work if real_work is None else real_work, on_done
        request = ClientRequest((VERSION, "put", number), (user, b""), size, self.now + TIMEOUT_MS, user=user)
        request = request._replace(arrived_at=self.now)
        self.queues[node].add(RENEWAL if is_renewal else command("put", "/k", b""), size, request, work=work)

    def repeat(self, user, **options):
        self.write(user, on_done=lambda: self.repeat(user, **options), **options)

    def run(self, duration_ms):
        for self.now in range(self.now, self.now + duration_ms):  # noqa: B020
            for node, queue in enumerate(self.queues):
                if self.now >= self._busy_until[node]:
                    self._propose(node, queue)
                    self._apply(node, queue)

    def _propose(self, node, queue):
        for proposal in queue.tick(self.now):
            batch = queue._in_flight.get(proposal.seq)
            requests = [request for _, request in batch.list_requests()] if batch else []
            size = sum(request.size for request in requests)
            self._link_free_at = max(self._link_free_at, self.now) + size / self._bytes_per_ms
            work = sum(self._real_work[request.fields[2]] for request in requests)
            for entries in self._unapplied:
                entries.append((int(self._link_free_at) + self._commit_ms, node, proposal.seq, work))

    def _apply(self, node, queue):
        entries = self._unapplied[node]
        while entries and max(entries[0][0], self._busy_until[node]) <= self.now:
            committed_at, origin, seq, work = entries.popleft()
            duration_ns = work * self._ns_per_work[node]
            duration_ms, self._carried_ns[node] = divmod(self._carried_ns[node] + duration_ns, 1_000_000)
            self._busy_until[node] = ended_at = self.now + duration_ms
            queue.work_window.record_busy_time(self.now, ended_at)
            if origin == node and (batch := queue.pop_applied(seq, self.now)):
                batch.apply_ns = duration_ns
                queue.record_latencies([batch], committed_at, ended_at)
                if batch.work:
                    queue.record_work(batch, ended_at, len(self.queues))
                for _, request in batch.list_requests():
                    self._complete(request, ended_at)

    def _complete(self, request, ended_at):
        user, number = request.envelope[0], request.fields[2]
        self.latencies_ms[user].append(ended_at - request.arrived_at)
        self.applied_numbers[user].append(number)
        if on_done := self._on_done.pop(number):
            on_done()


@pytest.mark.slow
@pytest.mark.parametrize("seed", series((*range(8), 1799162507, 1799162612, 1799162714), long=200))
def test_light_user_is_served_at_every_node_beside_heavy_work(seed):
    rng = random.Random(seed)
    ns_per_work = rng.randint(300, 2_000)
    cluster = Cluster((ns_per_work, ns_per_work, ns_per_work * 11 // 10), commit_ms=rng.choice((2, 20, 100)))
    work, heavy_node_count = rng.choice((3_000, 20_000, 50_000, 100_000)), rng.choice((1, 3))
    is_anonymous = rng.random() < 0.5
    for caller in range(100):
        cluster.repeat(b"a%d" % (caller * is_anonymous), node=caller % heavy_node_count, work=work)
    for _ in range(40):
        for node in range(3):
            cluster.write(b"b", node, work=rng.choice((0, 0, 300)))
        cluster.run(500)

    assert len(cluster.latencies_ms[b"b"]) >= 36 * 3
    assert max(cluster.latencies_ms[b"b"]) < 2_000


@pytest.mark.parametrize("user_count", [1, 60])
def test_light_user_does_not_wait_for_a_queue_of_large_writes(user_count):
    cluster = Cluster(bytes_per_ms=2_000)
    for caller in range(60):
        cluster.repeat(b"a%d" % (caller % user_count), size=250_000)
    cluster.run(10)
    cluster.write(b"b", size=10_000)
    cluster.run(1_000)
    assert len(cluster.latencies_ms[b"b"]) == 1


@pytest.mark.parametrize("commit_ms", [2, 50, 400])
@pytest.mark.parametrize(("work", "real_work"), [(5_000, 5_000), (50_000, 50_000), (50_000, 5_000)])
def test_lone_user_keeps_the_node_busy(commit_ms, work, real_work):
    cluster = Cluster(commit_ms=commit_ms)
    for _ in range(200):
        cluster.repeat(b"a", work=work, real_work=real_work)
    cluster.run(8_000)
    assert len(cluster.latencies_ms[b"a"]) * real_work / 1_000 >= 0.68 * 8_000


def test_large_write_gets_its_turn_among_smaller_ones_of_many_users():
    cluster = Cluster(bytes_per_ms=2_000)
    for caller in range(20):
        cluster.repeat(b"a%d" % caller, size=100_000)
    cluster.run(100)
    cluster.write(b"b", size=500_000)
    cluster.run(12_000)
    assert len(cluster.latencies_ms[b"b"]) == 1


def test_flood_of_large_renewals_does_not_delay_another_user():
    cluster = Cluster()
    for _ in range(2_000):
        cluster.repeat(b"a", size=3_000, work=2_000, is_renewal=True)
    cluster.run(1_000)
    cluster.write(b"b")
    cluster.write(b"b", is_renewal=True)
    cluster.run(500)
    assert len(cluster.latencies_ms[b"b"]) == 2


def test_large_renewals_do_not_wait_for_other_writes_of_their_user():
    cluster = Cluster()
    for _ in range(100):
        cluster.write(b"a", work=100_000)
    cluster.run(10)
    for _ in range(50):
        cluster.write(b"a", size=3_000, work=2_000, is_renewal=True)
    cluster.run(1_500)
    assert set(range(100, 150)) <= set(cluster.applied_numbers[b"a"])


def test_renewals_of_50_000_leases_pass_the_queue_on_a_slow_cluster():
    cluster = Cluster(commit_ms=400)
    for _ in range(100):
        cluster.repeat(b"a", size=150_000)
    cluster.run(500)
    for _ in range(50):
        cluster.write(b"a", size=9_000, work=2_000, is_renewal=True)
    first_seq = cluster.queues[0].last_seq
    cluster.run(1)
    assert len(cluster.queues[0]._in_flight[first_seq + 1].commands) == 50


def test_burst_after_idle_time_does_not_pause():
    cluster = Cluster()
    cluster.now = 1_000
    for _ in range(80):
        cluster.write(b"a", work=10_000)
    cluster.run(830)
    assert len(cluster.latencies_ms[b"a"]) == 80


def test_replay_at_the_start_causes_no_pause(tmp_path):
    writes = SteppedKv(tmp_path).kv.writes
    writes.record_latencies(committed_at=0, started_at=0, ended_at=20_000)
    writes.batches.work_window.start_pause(50_000_000, member_count=3, now=20_000)
    assert not writes.batches.work_window.is_paused(50_000, now=20_000)


@pytest.mark.parametrize("seed", series(20, long=2_000))
def test_each_user_keeps_its_order_through_losses_and_expiries(seed):
    rng, applied_numbers = random.Random(seed), defaultdict(list)
    queue = BatchQueue(CONFIG, SlowRequestLog(CONFIG), lambda *_: None)
    queue.leader_changed(1, has_leader=True, now=0)
    log, numbers = deque(), count()
    for now in range(0, 4_000, 10):
        for _ in range(rng.choice((0, 0, 1, 5)) if now < 3_000 else 0):
            size, work = rng.choice((10, 10, 30_000, 300_000)), rng.choice((0, 0, 0, 500, 50_000))
            deadline = now + rng.choice((50, 500, 900))
            user = b"%d" % rng.randrange(4)
            request = ClientRequest((VERSION, "put", next(numbers)), (user, b""), size, deadline, user=user)
            with suppress(Overloaded):
                queue.add(command("put", "/k", b""), size, request, work=work)
        if rng.random() < 0.02:
            # A new leader has only a prefix of the log.
            log = deque(list(log)[: rng.randint(0, len(log))])
            queue.leader_changed(now + 2, has_leader=True, now=now)
        log += [proposal.seq for proposal in queue.tick(now)]
        while log and rng.random() < 0.5:
            batch = queue.pop_applied(log.popleft(), now)
            for _, request in batch.list_requests() if batch else ():
                applied_numbers[request.envelope[0]].append(request.fields[2])

    assert len(applied_numbers) == 4
    assert all(each == sorted(each) for each in applied_numbers.values())
    queue.tick(100_000)
    assert (queue.unapplied(), queue.work_window.used, queue._turns._writes_by_user) == ([], 0, {})
