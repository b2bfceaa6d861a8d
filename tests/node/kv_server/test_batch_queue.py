"""Batches in flight: loss checks, the window, fencing, deadlines, and the outcome that may be reported for each."""

import random
from collections import Counter, deque
from contextlib import suppress
from dataclasses import replace

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.errors import NoLeader, Overloaded, Timeout, Uncertain
from danube_raft.node.kv_server.clients.requests import ClientRequest, SlowRequestLog
from danube_raft.node.kv_server.data.batch_queue import BatchQueue
from danube_raft.node.kv_server.data.proposal_window import INITIAL_WINDOW_BYTES
from danube_raft.wire.client import VERSION
from danube_raft.wire.commands import EMPTY_BATCH, pack_batch
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.local import Propose
from tests.support.kv.payloads import command, payload
from tests.support.suite.line_counter import count_executed_lines
from tests.support.suite.seeds import series

CONFIG = Config()


def add_put(batches, number, deadline=5_000, size=10, client=b"client"):
    waiter = ClientRequest((VERSION, "put", number), (client, b""), size, deadline, user=client)
    batches.add(command("put", f"/k{number}", b"v" * size), size, waiter)
    return waiter


class RecordingQueue(BatchQueue):
    def __init__(self, config=CONFIG):
        self.failures = []
        super().__init__(config, SlowRequestLog(config), lambda each, error: self.failures.append((each, type(error))))


def queue_with_leader(config=CONFIG):
    batches = RecordingQueue(config)
    batches.leader_changed(1, has_leader=True, now=0)
    assert batches.tick(0) == []
    return batches


def test_requests_of_one_iteration_form_one_batch():
    batches = queue_with_leader()
    add_put(batches, 1)
    add_put(batches, 2)
    (proposal_message,) = batches.tick(0)
    assert proposal_message == Propose(
        1, pack_batch((command("put", "/k1", b"v" * 10), command("put", "/k2", b"v" * 10)))
    )
    assert batches.tick(1) == []


def test_batches_split_at_size_limit_and_oversized_command_gets_own_batch():
    batches = queue_with_leader(replace(CONFIG, batch_max_bytes=2_048))
    for number in range(4):
        add_put(batches, number, size=900)
    add_put(batches, 9, size=5_000)
    sizes = [len(proposal.payload) for proposal in batches.tick(0)]
    assert len(sizes) == 3
    assert all(size <= 2_048 for size in sizes[:2])
    assert sizes[2] > 5_000


def test_timer_sends_only_loss_checks_until_the_loss_is_certain():
    batches = queue_with_leader()
    add_put(batches, 1)
    (proposal,) = batches.tick(0)
    assert batches.next_tick_at == CONFIG.propose_retry_ms
    assert batches.tick(CONFIG.propose_retry_ms - 1) == []
    for count in (1, 2, 3):
        assert batches.tick(count * CONFIG.propose_retry_ms) == [Propose(2, EMPTY_BATCH)]
    assert batches.pop_applied(2, 1_600) is None
    assert batches.tick(1_600) == [Propose(3, proposal.payload)]


def test_new_leader_gets_a_loss_check_and_then_the_lost_batches_in_order():
    batches = queue_with_leader()
    for number in (1, 2, 3):
        add_put(batches, number)
        batches.tick(number)
    batches.leader_changed(2, has_leader=True, now=4)
    add_put(batches, 4)
    assert batches.tick(4) == [Propose(4, EMPTY_BATCH)]
    assert batches.pop_applied(1, 5) is not None
    assert batches.tick(5) == []
    batches.pop_applied(4, 6)
    assert [each.payload for each in batches.tick(6)] == [payload("put", f"/k{n}", b"v" * 10) for n in (2, 3, 4)]


def test_repeated_role_sends_nothing():
    """Consensus repeats the role whenever a fault changes, as when a disk stalls."""
    batches = queue_with_leader()
    add_put(batches, 1)
    batches.tick(0)
    batches.leader_changed(1, has_leader=True, now=1)
    assert batches.tick(1) == []


def test_batch_overtaken_by_later_batch_gets_new_sequence_number():
    """The state machine accepts only increasing seqs, so it would never apply the old seq."""
    batches = queue_with_leader()
    add_put(batches, 1)
    (first_proposal,) = batches.tick(0)
    add_put(batches, 2)
    batches.tick(0)
    assert batches.pop_applied(2, 1) is not None
    assert batches.tick(1) == [Propose(3, first_proposal.payload)]
    assert batches.pop_applied(1, 1) is None
    assert batches.pop_applied(3, 1) is not None
    assert batches.waiting_commands == batches.waiting_bytes == 0


def test_leaderless_request_expires_and_leaves_its_batch():
    batches = RecordingQueue()
    early_waiter, late_waiter = add_put(batches, 1, deadline=100), add_put(batches, 2, deadline=900)
    assert batches.tick(0) == []
    assert batches.next_tick_at == 100
    assert batches.tick(100) == []
    assert batches.failures == [(early_waiter, NoLeader)]
    batches.leader_changed(1, has_leader=True, now=200)
    (proposal,) = batches.tick(200)
    assert proposal.payload == payload("put", "/k2", b"v" * 10), "the expired write has left the batch"
    assert batches.pop_applied(proposal.seq, 201).waiters == [late_waiter]


def test_proposed_request_expires_as_uncertain_and_stays_in_batch():
    batches = queue_with_leader()
    waiter = add_put(batches, 1, deadline=100)
    (proposal,) = batches.tick(0)
    batches.tick(100)
    assert batches.failures == [(waiter, Uncertain)]
    batch = batches.pop_applied(1, 101)
    assert (batch.waiters, pack_batch(batch.commands)) == ([None], proposal.payload)


def test_lost_write_is_not_resent_after_its_deadline():
    batches = queue_with_leader()
    add_put(batches, 1, deadline=100)
    add_put(batches, 2)
    batches.tick(0)
    (loss_check,) = batches.tick(500)
    batches.pop_applied(loss_check.seq, 501)
    assert batches.tick(501) == [Propose(3, payload("put", "/k2", b"v" * 10))]


def test_locally_rejected_proposal_expires_as_timeout():
    batches = queue_with_leader()
    waiter = add_put(batches, 1, deadline=100)
    (proposal,) = batches.tick(0)
    batches.on_rejected(1, False, 10)
    assert batches.tick(10 + CONFIG.retry_min_ms - 1) == []
    assert batches.tick(10 + CONFIG.retry_min_ms) == [Propose(2, EMPTY_BATCH)]
    batches.pop_applied(2, 65)
    assert batches.tick(65) == [Propose(3, proposal.payload)]
    batches.on_rejected(3, False, 70)
    batches.tick(100)
    assert batches.failures == [(waiter, Timeout)]
    assert batches.waiting_commands == 0
    assert batches.tick(10_000) == []


def test_remotely_rejected_proposal_expires_as_uncertain():
    """The network may duplicate a proposal, so that one copy is rejected while another is in a log."""
    batches = queue_with_leader()
    waiter = add_put(batches, 1, deadline=2_000)
    batches.tick(0)
    for now in (10, 11):
        batches.on_rejected(1, True, now)
    assert batches.tick(11 + CONFIG.retry_min_ms) == [Propose(2, EMPTY_BATCH)]
    batches.tick(2_000)
    assert batches.failures == [(waiter, Uncertain)]


def test_write_expires_as_uncertain_if_only_its_loss_check_was_rejected():
    batches = queue_with_leader()
    waiter = add_put(batches, 1, deadline=2_000)
    batches.tick(0)
    (loss_check,) = batches.tick(500)
    batches.on_rejected(loss_check.seq, False, 501)
    batches.tick(2_000)
    assert batches.failures == [(waiter, Uncertain)]


def test_full_queue_rejects_writes_until_batch_is_applied():
    batches = queue_with_leader(replace(CONFIG, waiting_max_commands=2))
    add_put(batches, 1, client=b"1")
    add_put(batches, 2, client=b"2")
    with pytest.raises(Overloaded, match="2 commands"):
        add_put(batches, 3, client=b"1")
    batches.tick(0)
    batches.pop_applied(1, 1)
    add_put(batches, 3, client=b"3")


def test_one_client_is_limited_to_quarter_of_queue():
    batches = queue_with_leader(replace(CONFIG, waiting_max_commands=12))
    for number in range(3):
        add_put(batches, number)
    with pytest.raises(Overloaded, match="3 of your commands"):
        add_put(batches, 3)
    for number in range(9):
        add_put(batches, number, client=b"%d" % number)
    batches.tick(0)
    with pytest.raises(Overloaded, match="12 commands"):
        add_put(batches, 9, client=b"1")
    batches.pop_applied(1, 1)
    add_put(batches, 3)


def test_full_queue_admits_first_small_request_of_new_client():
    """Four clients can fill the queue with a quarter each."""
    batches = queue_with_leader(replace(CONFIG, waiting_max_commands=12))
    for client in (b"a", b"b", b"c", b"d"):
        for number in range(3):
            add_put(batches, number, client=client)
    with pytest.raises(Overloaded):
        add_put(batches, 1, size=5_000, client=b"other")
    add_put(batches, 1, client=b"other")
    with pytest.raises(Overloaded):
        add_put(batches, 2, client=b"other")


def test_per_client_byte_quota_exempts_first_request():
    batches = queue_with_leader(replace(CONFIG, waiting_max_bytes=4_000))
    add_put(batches, 1, size=1_500)
    with pytest.raises(Overloaded):
        add_put(batches, 2, size=10)
    add_put(batches, 2, size=900, client=b"other")


@pytest.mark.parametrize("is_fenced", [False, True])
def test_batch_older_than_longest_timeout_is_dropped(is_fenced):
    """The sessions may have expired by then, so a duplicate would go undetected and restore an old value."""
    batches = queue_with_leader()
    batches.add(command("put", "/k", b"v"), INITIAL_WINDOW_BYTES, lambda: None)
    batches.tick(0)
    (loss_check,) = batches.tick(MAX_REQUEST_DURATION_MS - 1)
    if is_fenced:
        batches.pop_applied(loss_check.seq, MAX_REQUEST_DURATION_MS)
    batches.leader_changed(2, has_leader=True, now=MAX_REQUEST_DURATION_MS)
    assert batches.tick(MAX_REQUEST_DURATION_MS) == []
    assert (batches.waiting_commands, batches.waiting_bytes, batches.next_tick_at) == (0, 0, NEVER)
    add_put(batches, 1, deadline=2 * MAX_REQUEST_DURATION_MS)
    assert len(batches.tick(MAX_REQUEST_DURATION_MS)) == 1


def run_behind_bottleneck(arrivals, bytes_per_ms, delay_ms, timeout_ms):
    """Serve (time, size) arrivals through one link and a disk. Returns (time, size) of each success."""
    batches, arrivals, in_flight, successes, link_free_at = queue_with_leader(), deque(arrivals), deque(), [], 0
    batches.window.disk_latency_ms = delay_ms
    for now in range(0, int(arrivals[-1][0]) + timeout_ms, 5):
        while arrivals and arrivals[0][0] <= now:
            _, size = arrivals.popleft()
            add_put(batches, 1, now + timeout_ms, size, b"%d" % len(arrivals))
        while in_flight and in_flight[0][0] <= now:
            if batch := batches.pop_applied(in_flight.popleft()[1], now):
                successes += [(now, waiter.size) for waiter in batch.waiters if waiter]
        for proposal in batches.tick(now):
            link_free_at = max(link_free_at, now) + len(proposal.payload) / bytes_per_ms
            in_flight.append((link_free_at + delay_ms, proposal.seq))
    return successes


@pytest.mark.parametrize("seed", series(6, long=200))
def test_overload_keeps_the_link_busy_with_writes_that_succeed(seed):
    rng = random.Random(seed)
    bytes_per_ms, timeout_ms, factor = rng.randint(300, 800), rng.choice((2_000, 5_000)), rng.uniform(1.1, 10)
    size = bytes_per_ms * rng.randint(30, 150)
    puts = [(rng.uniform(0, 30_000), size) for _ in range(int(30_000 * factor * bytes_per_ms / size))]
    small_puts = [(now, 50) for now in range(10_000, 30_000, 1_000)]
    successes = run_behind_bottleneck(sorted(puts + small_puts), bytes_per_ms, rng.randint(1, 300), timeout_ms)
    assert sum(size for now, size in successes if 10_000 <= now < 30_000) >= 0.9 * 20_000 * bytes_per_ms
    assert sum(size == 50 for _, size in successes) >= 0.9 * len(small_puts)


@pytest.mark.parametrize(("delay_ms", "count"), [(1, 400), (300, 200), (600, 100)])
def test_burst_that_can_meet_its_deadline_is_served_whole(delay_ms, count):
    assert len(run_behind_bottleneck([(0, 100_000)] * count, 12_000, delay_ms, 5_000)) == count


@pytest.mark.parametrize(
    ("size", "per_s", "delay_ms"), [(600_000, 2, 1_000), (100_000, 10, 2_000), (1_000, 200, 2_500)]
)
def test_slow_disk_does_not_limit_the_rate_once_the_window_has_grown(size, per_s, delay_ms):
    arrivals = [(number * 1_000 / per_s, size) for number in range(30 * per_s)]
    successes = run_behind_bottleneck(arrivals, 100_000, delay_ms, 5_000)
    assert sum(now >= 15_000 + delay_ms for now, _ in successes) >= 15 * per_s


@pytest.mark.parametrize(
    ("received_at", "is_measured", "has_grown"), [(100, False, True), (100, True, False), (3_000, False, False)]
)
def test_timely_receipt_grows_the_window_until_a_batch_is_applied(received_at, is_measured, has_grown):
    batches = queue_with_leader()
    for number in range(20):
        add_put(batches, number, size=50_000)
    first, *_, last = batches.tick(0)
    if is_measured:
        batches.pop_applied(first.seq, received_at)
    batches.on_received(last.seq, received_at)
    assert batches.window.limit == (900_000 if has_grown else INITIAL_WINDOW_BYTES)


def test_lease_renewal_passes_a_backlog():
    batches = queue_with_leader()
    for number in range(3):
        add_put(batches, number, size=CONFIG.batch_max_bytes)
    assert len(batches.tick(0)) == 1
    renewal = ("lease_keep_alive", 0, 0, 0, 7)
    batches.add(renewal, 10, lambda: None)
    add_put(batches, 3)
    assert batches.tick(1) == [Propose(2, pack_batch([renewal]))]


@pytest.mark.parametrize("stalled_round", range(3))
def test_one_stall_rejects_nothing_of_a_burst(stalled_round):
    batches, now = queue_with_leader(), 0
    for number in range(200):
        add_put(batches, number, size=64 << 10)
    for round_number in range(10):
        proposals = batches.tick(now)
        now += 3_000 if round_number == stalled_round else 10
        for proposal in proposals:
            batches.pop_applied(proposal.seq, now)
    assert (batches.failures, batches.waiting_commands) == ([], 0)


def test_retries_that_are_about_to_expire_do_not_fill_the_window():
    batches = queue_with_leader()
    for number in range(10):
        add_put(batches, number, deadline=100, size=50_000)
    add_put(batches, 10, size=50_000)
    assert len(batches.tick(0)) == 1
    assert batches.tick(100) == [Propose(2, payload("put", "/k10", b"v" * 50_000))]


def test_expiry_apply_and_admission_cost_the_same_in_a_long_queue():
    def measure(count):
        batches = queue_with_leader(replace(CONFIG, waiting_max_commands=2 * count))
        for number in range(count):
            add_put(batches, number, deadline=100 + number, client=b"%d" % number)
            batches.tick(0)
        lines = count_executed_lines(lambda: (batches.tick(100), batches.pop_applied(1, 100), add_put(batches, 0)))
        assert len(batches.failures) == 1
        return lines

    assert measure(500) == measure(20)


@pytest.mark.parametrize("seed", series(10, long=300))
def test_deadlines_and_owner_counts_stay_exact(seed):
    rng, batches = random.Random(seed), queue_with_leader(replace(CONFIG, waiting_max_commands=16))
    for now in range(0, 6_000, 10):
        seq, choice = batches.last_seq - rng.randrange(4), rng.random()
        if choice < 0.7:
            with suppress(Overloaded):
                add_put(batches, now, now + rng.randrange(600), rng.choice((10, 40_000)), b"%d" % rng.randrange(6))
                if choice < 0.3:
                    batches.hold_last_command(min(now + 25, *(each.deadline for each in batches.waiters())))
        elif choice < 0.9:
            if (batch := batches.pop_applied(seq, now)) and choice < 0.73:
                batches.requeue_unapplied(batch)
        elif choice < 0.96:
            batches.on_rejected(seq, choice < 0.93, now)
        elif choice < 0.99:
            batches.pop_covered(seq)
        else:
            batches.expire_all(now)
        batches.tick(now)
        assert all(now < batches.next_tick_at <= each.deadline for each in batches.waiters())
        if (usage := batches._limit.usage_by_owner) is not None:
            owner_counts = Counter(each.owner for each in batches.waiters())
            assert {owner: count for owner, (count, _) in usage.items()} == owner_counts
    batches.tick(2 * MAX_REQUEST_DURATION_MS)
    assert (batches.waiting_commands, batches.window.used, batches.unapplied()) == (0, 0, [])
