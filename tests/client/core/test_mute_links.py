"""A link that delivers nothing is replaced, and a link that is merely slow is kept. All tests run in virtual time."""

import math
import random

import pytest

from danube_raft import errors
from danube_raft.client.core import multiplexer
from danube_raft.client.core.call import MAX_TIMEOUT_MS
from danube_raft.wire import client as wire
from tests.support.client.model_cluster import ADDRESSES, A, World
from tests.support.suite.seeds import series

PUT = "put", ("/k", b"v")
LARGE_PUT = "put", ("/k", bytes(500_000))
GET = "get", ("/k",)
RENEWAL = "lease_keep_alive", ((1,),)


@pytest.fixture(autouse=True)
def short_attempt_timeout():
    """Override the fixture to keep the default timeout."""


@pytest.fixture
def world(monkeypatch):
    world = World()
    monkeypatch.setattr(multiplexer, "now_ms", lambda: world.now)
    return world


def stall_current_links(world):
    """Let only the links respond that replace the current ones."""
    world.latency_ms = lambda name: 1 if name in world.replaced_links else math.inf
    world.serve_canary = lambda name, request: world.reply(world.latency_ms(name), name, request, 0)


def draw_load(world, rng, max_timeout_ms):
    """Start calls of one kind at a fixed rate for 40 s, and return their timeout."""
    world.endpoints.addresses = ADDRESSES[: rng.choice((1, 2, 3))]
    timeout_ms = round(10 * (max_timeout_ms / 10) ** rng.random())
    request_fields = rng.choice((PUT, LARGE_PUT, GET, RENEWAL))
    interval_ms = rng.choice((500, 1_500) if request_fields is LARGE_PUT else (50, 300, 1_500))
    for start_ms in range(0, 40_000, interval_ms):
        world.after(start_ms, world.start, *request_fields, timeout_ms)
    return timeout_ms


@pytest.mark.parametrize("seed", series(20, long=1_000))
def test_calls_succeed_soon_after_all_links_stall(world, seed):
    timeout_ms = draw_load(world, random.Random(seed), 5_000)
    stall_current_links(world)
    world.run()
    recovered_at = len(world.endpoints.addresses) * (max(timeout_ms, 1_000) + 2_500)
    assert not any(pending.error for pending in world.calls if pending.call._time_limits.started_at >= recovered_at)
    assert all(world.replaced_links.count(address) <= 1 for address in ADDRESSES)


@pytest.mark.parametrize("seed", series(10, long=1_000))
def test_frozen_node_keeps_its_link(world, seed):
    rng = random.Random(seed)
    draw_load(world, rng, 1_999)
    world.endpoints.addresses = (A,)
    world.frozen_until = math.inf
    world.latency_ms = lambda _: math.inf
    world.run()
    assert A not in world.replaced_links
    assert 1 <= len(world.probes) <= 8


def test_response_closes_the_probe(world):
    world.endpoints.addresses = (A,)
    world.frozen_until = math.inf
    world.latency_ms = lambda _: 4_000
    for start_ms in range(0, 4_000, 500):
        world.after(start_ms, world.start, *GET, 500)
    world.run()
    assert [probe.is_closed for probe in world.probes] == [True]


def report_timeouts_late(world, lateness_ms):
    def report_timeout(name, request):
        world.reply(request[wire.TIMEOUT_MS] + lateness_ms, name, request, errors.Timeout.code, "", None)

    world.serve = world.serve_canary = report_timeout


@pytest.mark.parametrize("seed", series(10, long=1_000))
def test_node_that_reports_short_timeouts_late_keeps_its_links(world, seed):
    rng = random.Random(seed)
    draw_load(world, rng, 1_999)
    report_timeouts_late(world, rng.uniform(0, 900))
    world.run()
    assert set(world.replaced_links).isdisjoint(ADDRESSES)


@pytest.mark.parametrize("is_node_running", [False, True])
def test_link_with_a_backlog_is_replaced_only_if_nothing_arrives(world, is_node_running):
    world.endpoints.addresses = (A,)
    stall_current_links(world)
    if is_node_running:
        report_timeouts_late(world, 900)
    world.run(200, 50)
    assert world.replaced_links == ([] if is_node_running else [A])


@pytest.mark.parametrize("request_fields", [PUT, GET], ids=lambda fields: fields[0])
def test_call_with_the_longest_timeout_leaves_a_mute_link(world, request_fields):
    world.endpoints.addresses = (A,)
    stall_current_links(world)
    world.start(*request_fields, MAX_TIMEOUT_MS)
    world.after(70_000, world.multiplexer.abort, "the call is stuck")
    world.run()
    assert world.calls[0].error is None


@pytest.mark.parametrize(("request_fields", "replacement_count"), [(LARGE_PUT, 0), (GET, 1)], ids=["up", "down"])
def test_transfer_that_takes_minutes_completes(world, request_fields, replacement_count):
    world.endpoints.addresses = (A,)
    world.latency_ms = lambda _: 100_000
    world.start(*request_fields, 600_000)
    world.run()
    assert (world.calls[0].error, len(world.replaced_links)) == (None, replacement_count)


@pytest.mark.parametrize("delay_ms", [-1, 0, 500], ids=["same frame", "same time", "later"])
@pytest.mark.parametrize("request_fields", [LARGE_PUT, GET], ids=["up", "down"])
def test_short_timeout_does_not_interrupt_a_transfer(world, request_fields, delay_ms):
    world.endpoints.addresses = (A,)
    world.latency_ms = lambda _: 15_000
    world.after(0 if delay_ms < 0 else 1 + delay_ms, world.start, *GET, 100)
    world.after(0, world.start, *request_fields, 20_000)
    world.run()
    assert (world.max_latency_ms(), world.replaced_links) == (15_000, [])


@pytest.mark.parametrize("has_puts", [False, True])
def test_lock_wait_neither_makes_a_link_mute_nor_keeps_it(world, has_puts):
    world.endpoints.addresses = (A,)
    world.latency_ms = lambda _: 1 if world.replaced_links else 30_000
    world.start("lock", ("/l", 1, 30_000))
    for start_ms in (100, 2_100, 2_200) if has_puts else ():
        world.after(start_ms, world.start, *PUT, 100)
    world.run()
    assert world.latency_by_start[0] == (2_201 if has_puts else 30_000)


def test_unread_response_keeps_the_link(world):
    link = world.links[A]
    link.expect_response(2_000)
    assert not link.is_mute(2_000), "this only opens the probe"
    assert link.is_mute(2_000)
    link.inbox.append(b"")
    assert not link.is_mute(2_000)


def test_slack_of_a_fleet_postpones_the_replacement(world):
    world.endpoints.addresses = (A,)
    world.endpoints.pacing.record_interval(5_000, 0)
    world.latency_ms = lambda _: 4_000
    for start_ms in range(0, 5_000, 100):
        world.after(start_ms, world.start, *PUT, 100)
    world.run()
    assert world.replaced_links == []


def test_writes_keep_their_order_on_the_new_link(world):
    world.endpoints.addresses = (A,)
    delivered_keys = []

    def serve(name, request):
        if world.replaced_links:
            delivered_keys.append(request[wire.ARGS])
            world.reply(1, name, request, 0, 1, 1, None)

    world.serve = serve
    world.start(*PUT, 100)
    for start_ms, key in [(1_800, "/a"), (1_900, "/b"), (2_000, "/c")]:
        world.after(start_ms, world.start, "put", (key, b"v"))
    world.run()
    assert list(dict.fromkeys(delivered_keys)) == ["/a", "/b", "/c"]
