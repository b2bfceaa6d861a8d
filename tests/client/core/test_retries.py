"""Slowness causes few duplicates, and a failed node is still left in time. All tests run in virtual time."""

import math
import random

import pytest

from danube_raft import errors
from danube_raft.client.core import multiplexer
from danube_raft.client.core.link import BYPASS_LINK_PREFIX
from danube_raft.client.core.multiplexer import Multiplexer
from danube_raft.wire import client as wire
from tests.support.client.model_cluster import ADDRESSES, A, B, C, World
from tests.support.suite.seeds import series

LARGE_PUT, RENEWAL = ("put", ("/k", bytes(500_000))), ("lease_keep_alive", ((1,),))


@pytest.fixture(autouse=True)
def short_attempt_timeout():
    """Override the fixture to keep the default timeout."""


@pytest.fixture
def world(monkeypatch):
    world = World()
    monkeypatch.setattr(multiplexer, "now_ms", lambda: world.now)
    return world


@pytest.mark.parametrize("seed", series(6, long=300))
def test_busy_cluster_receives_few_duplicates(world, seed):
    """All nodes share one queue, in which a duplicate costs as much as a new write. The queue stalls once."""
    rng = random.Random(seed)
    sizes = rng.choice(([20_000], [50_000], [100_000], [100, 100_000]))
    values = [bytes(rng.choice(sizes)) for _ in range(300)]
    useful_bytes, received_bytes, free_at = sum(map(len, values)), 0, 0
    bytes_per_ms = useful_bytes / 15_000 / rng.choice((0.3, 0.7, 2, 10))
    stall_at, stall_ms = rng.uniform(0, 12_000), rng.uniform(1_000, 4_000)

    def serve(endpoint, request):
        nonlocal received_bytes, free_at
        size = len(request[wire.ARGS + 1])
        received_bytes += size
        free_at = max(free_at, world.now) + size / bytes_per_ms
        if stall_at <= free_at < stall_at + stall_ms:
            free_at = stall_at + stall_ms
        world.reply(free_at - world.now, endpoint, request, 0, 1, 1, None)

    def start(number):
        if len(world.multiplexer.pending_calls) >= 24:
            world.after(50, start, number)
        elif number < len(values):
            world.start("put", ("/k", values[number]), 120_000)
            world.after(50, start, number + 1)

    world.serve = serve
    start(0)
    world.run()
    assert not any(pending.error for pending in world.calls)
    assert received_bytes <= 1.2 * useful_bytes


def test_many_small_writes_are_sent_once_in_a_stall(world):
    world.latency_ms = lambda _: 4_000
    for _ in range(1_000):
        world.start("put", ("/k", bytes(100)))
    world.run()
    assert len(world.sent_to) == 1_000


@pytest.mark.parametrize("has_quorum", [True, False])
def test_new_client_sends_large_write_once_in_a_stall(world, has_quorum):
    world.latency_ms = lambda _: 3_200
    world.canary_latency_ms = lambda endpoint, level: (
        5 if has_quorum or level == wire.STALE else max(0, 3_000 - world.now) + (60 if endpoint == A else 5)
    )
    world.start(*LARGE_PUT)
    world.run()
    assert (world.sent_to, world.calls[0].error) == ([A], None)


@pytest.mark.parametrize(("count", "size"), [(1, 500_000), (24, 500_000), (500, 200)])
@pytest.mark.parametrize("is_paused", [True, False], ids=["paused", "partitioned"])
@pytest.mark.parametrize("failed_endpoints", [[A], [A, B]])
def test_writes_leave_failed_node_after_one_second(world, failed_endpoints, is_paused, count, size):
    world.latency_ms = lambda endpoint: math.inf if endpoint in failed_endpoints else 5
    world.canary_latency_ms = lambda endpoint, level: (
        world.latency_ms(endpoint) if is_paused or level == wire.LINEARIZABLE else 5
    )
    for _ in range(count):
        world.start("put", ("/k", bytes(size)))
    world.run()
    assert world.max_latency_ms() <= 1_005


def test_canary_that_loses_a_packet_on_congested_link_causes_no_retry(world):
    world.latency_ms = lambda _: 4_000
    world.canary_latency_ms = lambda endpoint, _: 1_400 if endpoint == A else 400
    world.start(*LARGE_PUT)
    world.run()
    assert world.sent_to == [A]


def test_writes_leave_node_that_completes_only_canaries(world):
    world.latency_ms = lambda endpoint: math.inf if endpoint == A else 5
    for number in range(40):
        world.after(number * 300, world.start, *LARGE_PUT)
    world.run()
    assert not any(pending.error for pending in world.calls[1:])


def test_writes_stay_at_overloaded_node_that_completes_some(world):
    world.latency_ms = lambda _: 2_000 if len(world.sent_to) % 3 == 0 else math.inf
    for number in range(60):
        world.after(number * 200, world.start, *LARGE_PUT)
    world.run()
    assert world.sent_to[:60] == [A] * 60


def test_large_writes_of_a_new_client_in_a_slow_cluster_are_sent_once(world):
    world.latency_ms = lambda _: (2_500, 400)[len(world.sent_to) % 2 == 0]
    for number in range(10):
        world.after(number * 3_000, world.start, *LARGE_PUT)
    world.run()
    assert world.sent_to == [A] * 10


def test_node_that_completes_recent_writes_is_neither_tested_nor_left(world):
    world.latency_ms = lambda _: 3_000 if len(world.sent_to) == 1 else 100
    world.canary_latency_ms = lambda endpoint, _: math.inf if endpoint == A else 5
    for number in range(15):
        world.after(number * 200, world.start, *LARGE_PUT)
    world.run()
    assert (world.sent_to, world.canary_links) == ([A] * 15, [])


@pytest.mark.parametrize(("size", "interval_ms"), [(10, 4), (2_000, 10), (30_000, 33), (100_000, 100)])
@pytest.mark.parametrize("lag_factor", [0.5, 2])
def test_writes_leave_node_that_falls_ever_further_behind(world, size, interval_ms, lag_factor):
    world.latency_ms = lambda endpoint: 5 + lag_factor * world.now * (endpoint == A)
    world.canary_latency_ms = lambda endpoint, level: 5 if level == wire.STALE else world.latency_ms(endpoint)
    for start_ms in range(0, 5_000, interval_ms):
        world.after(start_ms, world.start, "put", ("/k", bytes(size)))
    world.run()
    assert world.max_latency_ms() < 2_000


def test_writes_stay_at_busy_node_if_the_others_are_slow_too(world):
    world.latency_ms = lambda _: 150 * len(world.sent_to)
    world.canary_latency_ms = lambda endpoint, level: 5 if level == wire.STALE else (3_000 if endpoint == A else 200)
    for _ in range(20):
        world.start(*LARGE_PUT)
    world.run()
    assert world.sent_to == [A] * 20


def test_small_writes_leave_slow_node_despite_a_debt(world):
    world.endpoints.retry_budget.spend(1 << 20, 0)
    world.latency_ms = lambda endpoint: 800 if endpoint == A and world.now > 500 else 5
    world.run(60)
    assert world.max_latency_ms() < 200


@pytest.mark.parametrize("request_fields", [RENEWAL, ("put", ("/k", b"v"))], ids=lambda fields: fields[0])
def test_request_within_the_budget_sends_no_canary(world, request_fields):
    world.latency_ms = lambda _: 4_000
    world.start(*request_fields)
    world.run()
    assert (world.calls[0].error, world.canary_links) == (None, [])


@pytest.mark.parametrize("balance_bytes", [0, math.inf])
@pytest.mark.parametrize("request_fields", [LARGE_PUT, ("lease_revoke", (1,))], ids=lambda fields: fields[0])
def test_earlier_slow_write_does_not_delay_a_failover(world, request_fields, balance_bytes):
    world.endpoints.record_success(0, 0, True, 2_000, 0)
    world.endpoints.retry_budget.deposit(balance_bytes)
    world.latency_ms = world.canary_latency_ms = lambda endpoint, *_: math.inf if endpoint == A else 5
    world.start(*request_fields)
    world.run()
    assert world.max_latency_ms() == 1_005


@pytest.mark.parametrize("request_fields", [RENEWAL, LARGE_PUT, ("get", ("/k",))], ids=lambda fields: fields[0])
@pytest.mark.parametrize("endpoint_count", [1, 3])
def test_retry_after_a_forgotten_connection_uses_a_new_one(world, request_fields, endpoint_count):
    world.endpoints.addresses, world.latency_ms = ADDRESSES[:endpoint_count], lambda _: 5
    for link in world.links.values():
        link.is_forgotten = True
    for number in range(1, 10):
        world.after(number * 10, world.start, *request_fields)
    world.run()
    assert world.max_latency_ms() == 1_005
    assert len(world.replaced_links) == 1


@pytest.mark.parametrize("endpoint_count", [1, 3])
@pytest.mark.parametrize(("latency_ms", "expected_ms"), [(math.inf, 2_505), (3_000, 3_000)])
def test_unanswered_renewal_tries_a_new_connection_and_keeps_the_old(world, endpoint_count, latency_ms, expected_ms):
    world.endpoints.addresses = ADDRESSES[:endpoint_count]
    world.latency_ms = lambda name: 5 if latency_ms == math.inf and name in world.replaced_links else latency_ms
    world.after(60_000, world.start, *RENEWAL)
    world.run()
    assert world.max_latency_ms() == expected_ms
    assert world.replaced_links == [BYPASS_LINK_PREFIX + world.endpoints.addresses[-1]]


@pytest.mark.parametrize("request_fields", [RENEWAL, ("put", ("/k", b"v"))], ids=lambda fields: fields[0])
@pytest.mark.parametrize("has_download", [False, True])
def test_links_that_deliver_nothing_are_replaced_unless_an_older_call_waits(world, request_fields, has_download):
    world.latency_ms = lambda name: 5 if name in world.replaced_links else math.inf
    world.canary_latency_ms = lambda *_: math.inf
    if has_download:
        world.after(59_000, world.start, "get", ("/k",), 20_000)
    for start_ms in (60_000, 66_000):
        world.after(start_ms, world.start, *request_fields)
    world.run()
    assert (world.latency_by_start[66_000] == 5) != has_download
    assert set(world.replaced_links).isdisjoint(ADDRESSES) == has_download


def test_renewal_fails_over_without_a_budget(world):
    world.endpoints.retry_budget.spend(1 << 20, 0)
    world.endpoints.hedging.try_spend = lambda *_, **__: False
    world.latency_ms = lambda endpoint: math.inf if endpoint == A else 5
    world.start(*RENEWAL)
    world.run()
    assert world.max_latency_ms() == 1_005


def test_renewal_succeeds_at_nodes_that_need_more_than_a_second(world):
    def serve(endpoint, request):
        if request[wire.TIMEOUT_MS] > 1_800:
            world.reply(1_800, endpoint, request, 0, [1])
        else:
            world.reply(request[wire.TIMEOUT_MS], endpoint, request, errors.Uncertain.code, "", None)

    world.serve = serve
    world.start(*RENEWAL)
    world.run()
    assert (world.max_latency_ms(), world.calls[0].error) == (1_800, None)


def test_waiting_lock_request_leaves_a_replaced_connection_at_once(world):
    world.endpoints.addresses = (A,)
    world.latency_ms = lambda _: 5 if world.replaced_links else math.inf
    world.start("lock", ("/l", 1, 20_000))
    world.after(100, setattr, world.links[A], "is_forgotten", True)
    world.after(200, world.start, *RENEWAL)
    world.run()
    assert world.max_latency_ms() == 1_205


@pytest.mark.parametrize(
    ("count", "size", "prefix"), [(3, 100, ""), (100, 100, BYPASS_LINK_PREFIX), (1, 100_000, BYPASS_LINK_PREFIX)]
)
def test_renewal_passes_a_backlog_on_its_own_connection(world, count, size, prefix):
    world.latency_ms = lambda link_name: 5 if link_name.startswith(BYPASS_LINK_PREFIX) else 40
    for _ in range(count):
        world.start("put", ("/k", bytes(size)))
    world.start(*RENEWAL)
    world.run()
    assert world.sent_to == [A] * count + [prefix + A]


@pytest.mark.parametrize("has_descriptors", [True, False])
@pytest.mark.parametrize("working_link", [A, B])
def test_renewal_uses_the_first_connection_if_no_other_opens(world, working_link, has_descriptors):
    def ensure_link(name, _min_active_at):
        if name.startswith(BYPASS_LINK_PREFIX) and not has_descriptors:
            raise errors.Overloaded("cannot create a socket")

    world.multiplexer = Multiplexer(ensure_link)
    for name, link in world.links.items():
        link.is_connected = name == working_link
    world.serve = lambda name, request: world.reply(4_000 if request[wire.OP] == "put" else 5, name, request, 0, 1)
    world.start("put", ("/k", bytes(100_000)))
    world.after(1, world.start, *RENEWAL)
    world.run()
    assert world.calls[1].error is None
    assert world.latency_by_start[1] < 2_000


def test_requests_stay_at_a_serving_node_whose_second_connection_fails(world):
    for name, link in world.links.items():
        link.is_connected = name == A
    world.latency_ms = lambda _endpoint: 200
    world.after(1_001, world.start, *RENEWAL)
    world.run(300, 10)
    assert world.latency_by_start.pop(1_001) < 1_000
    assert world.max_latency_ms() == 200


def test_earned_budget_retries_large_write_without_evidence(world):
    world.latency_ms = lambda endpoint: math.inf if endpoint == A and world.now >= 200 else 5
    for number in range(21):
        world.after(number * 10, world.start, *LARGE_PUT)
    world.run()
    assert world.max_latency_ms() == 1_005


def test_small_write_behind_large_writes_is_not_duplicated(world):
    world.latency_ms = lambda _: 3_000
    for _ in range(4):
        world.start(*LARGE_PUT)
    world.run(1)
    assert world.sent_to == [A] * 5


def test_slow_response_is_not_requested_again_after_its_hedge(world):
    world.latency_ms = lambda _: 4_000
    world.start("get", ("/k",))
    world.run()
    assert world.sent_to == [A, B]


def test_large_responses_exhaust_the_budget(world):
    world.endpoints.addresses = (C,)
    world.serve = lambda endpoint, request: world.reply(1_500, endpoint, request, 0, bytes(500_000))
    for number in range(10):
        world.after(number * 2_000, world.start, "get", ("/k",))
    world.run()
    assert len(world.sent_to) == 11


@pytest.mark.parametrize("error", [errors.Overloaded, errors.Timeout])
def test_rejected_large_write_is_uploaded_rarely(world, error):
    world.serve = lambda endpoint, request: world.reply(1, endpoint, request, error.code, "", None)
    world.start(*LARGE_PUT, 2_000)
    world.run()
    assert isinstance(world.calls[0].error, error)
    assert 3 <= len(world.sent_to) <= 6
