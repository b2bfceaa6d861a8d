"""Hedged requests in virtual time: the real multiplexer and calls, against a model of three nodes."""

import math
import random

import pytest

from danube_raft import errors
from danube_raft.client.core import hedging, multiplexer
from danube_raft.client.core.session import ClientSession
from danube_raft.wire import client as wire
from tests.support.client.model_cluster import ADDRESSES, CLUSTER_ID, A, B, World
from tests.support.suite.seeds import series

ONSET_MS = 3_000


@pytest.fixture(autouse=True)
def short_attempt_timeout():
    """Override the fixture to keep the default timeout."""


@pytest.fixture
def world(monkeypatch):
    world = World()
    monkeypatch.setattr(multiplexer, "now_ms", lambda: world.now)
    return world


@pytest.mark.parametrize("slow_ms", [120, 900, math.inf])
@pytest.mark.parametrize("leader_index", [None, 0, 1])
@pytest.mark.parametrize("slow_endpoint", [A, B])
def test_client_leaves_slow_node_and_stays_away(world, slow_endpoint, leader_index, slow_ms):
    world.endpoints.leader_index = leader_index
    world.latency_ms = lambda endpoint: slow_ms if endpoint == slow_endpoint and world.now > ONSET_MS else 5
    world.run(200)
    assert world.max_latency_ms() < 60
    assert world.hedge_count <= 2
    assert slow_endpoint not in world.sent_to[100:]


def test_late_response_does_not_move_client_back(world):
    world.latency_ms = {A: 900, B: 5}.get
    world.start("status", ())
    world.run(1)
    assert world.endpoints.preferred_index == 1


@pytest.mark.parametrize("slow_ms", [120, 240, 900, math.inf])
def test_client_leaves_node_that_was_slow_from_the_start(world, slow_ms):
    world.latency_ms = lambda endpoint: slow_ms if endpoint == A else 5
    world.run(100)
    assert world.max_latency_ms() < 300
    assert world.max_latency_ms(since=350) == 5


@pytest.mark.parametrize("transfer_ms", [1_000, 3_000, 4_000])
def test_client_leaves_slow_leader_after_its_replacement(world, transfer_ms):
    replaced_at = ONSET_MS + transfer_ms
    world.latency_ms = lambda endpoint: (
        600 if world.now > ONSET_MS and (endpoint == A or world.now < replaced_at) else 5
    )
    world.run(300)
    assert world.max_latency_ms(since=replaced_at + 600) == 5


@pytest.mark.parametrize("mean_ms", [5, 60, 180, 600])
def test_equally_slow_nodes_get_under_one_percent_of_hedges(world, mean_ms):
    rng = random.Random(1)
    world.latency_ms = lambda _: mean_ms + rng.uniform(0, 40)
    world.run(1_500)
    assert world.hedge_count < 15
    assert world.endpoints.preferred_index == 0


@pytest.mark.slow
def test_budget_bounds_hedges_under_erratic_latency(world):
    rng = random.Random(1)
    world.latency_ms = lambda _: 900 if rng.random() < 0.2 else 5
    world.run(2_000)
    earned_hedges = 2_000 / hedging.RESPONSES_PER_HEDGE + 67_000 / hedging.BUDGET_INTERVAL_MS
    assert hedging.MAX_BUDGET < world.hedge_count <= hedging.MAX_BUDGET + earned_hedges


@pytest.mark.parametrize(
    ("op", "args"), [("put", ("/k", bytes(100_000))), ("lock", ("/l", 1, 500)), ("delete_prefix", ("/",))]
)
def test_large_and_blocking_requests_are_not_hedged(world, op, args):
    world.latency_ms = lambda _: 900
    world.start(op, args)
    world.run()
    assert world.sent_to == [A]


@pytest.mark.parametrize(("consistency", "preferred_index"), [(None, 0), (wire.SESSION, 0), (wire.STALE, 1)])
def test_only_stale_read_moves_client_to_partitioned_node(world, consistency, preferred_index):
    def serve(endpoint, request):
        if endpoint == A or request[wire.CONSISTENCY] != wire.LINEARIZABLE:
            world.reply(400 if endpoint == A else 1, endpoint, request, 0, None)

    world.serve = serve
    world.start("get", ("/k",), consistency=consistency)
    world.run()
    assert (world.sent_to, world.endpoints.preferred_index) == ([A, B], preferred_index)


def test_write_is_not_hedged_in_another_cluster(world):
    world.latency_ms = lambda _: math.inf
    world.after(10, world.session.select_cluster, CLUSTER_ID + 1)
    world.run(1)
    assert world.sent_to == [A]


def test_write_is_not_hedged_before_its_cluster_is_known(world):
    """If no endpoint has responded to the poll, a node of any cluster would accept the hedge."""
    world.session = ClientSession()
    world.latency_ms = lambda _: 900
    world.run(1)
    assert world.sent_to == [A]


RECORD = ("/k", b"large", 1, 1, 1, 0, 0)


@pytest.mark.parametrize("first_attempt_ms", [900, math.inf])
@pytest.mark.parametrize(
    ("op", "args", "result"),
    [
        ("put", ("/k", b"v", True), (2, 2, RECORD)),
        ("put_with_ttl", ("/k", b"v", 1_000, True), (1, 1, RECORD, True)),
        ("delete", ("/k", True), (1, RECORD)),
        ("txn", ((), (("get", "/k"),), ()), (True, ((RECORD,),))),
    ],
)
def test_hedged_write_waits_for_records_that_duplicate_lacks(world, op, args, result, first_attempt_ms):
    cached_result = tuple(None if type(field) is tuple else field for field in result)
    world.serve = lambda endpoint, request: (
        world.reply(first_attempt_ms, A, request, 0, *result)
        if endpoint == A
        else world.reply(5, endpoint, request, 0, *cached_result)
    )
    world.start(op, args)
    world.run()
    assert world.hedge_count == 1
    assert world.calls[0].call.result == (result if first_attempt_ms < math.inf else cached_result)


def test_hedge_rejection_does_not_settle_first_attempt(world):
    """A node of an older release may reject an argument that the first node accepts."""
    world.serve = lambda endpoint, request: world.reply(
        math.inf if len(world.sent_to) == 1 else 5,
        endpoint,
        request,
        (errors.InvalidArgument if len(world.sent_to) == 2 else errors.NoLeader).code,
        "",
        None,
    )
    world.run(1)
    assert isinstance(world.calls[0].error, errors.Uncertain)


@pytest.mark.parametrize("seed", series(5, long=300))
def test_hedged_writes_apply_once_and_rejected_writes_never(world, monkeypatch, seed):
    """Attempts are delayed, lost, rejected or applied long after their call has ended, and connections come and go."""
    monkeypatch.setattr(hedging, "MAX_BUDGET", 1_000)
    monkeypatch.setattr(hedging, "HEDGE_INTERVAL_MS", 0)
    monkeypatch.setattr(hedging, "DELAY_FACTOR", 0)
    world.endpoints.retry_budget.deposit(math.inf)
    rng, applied_keys, reply_by_serial = random.Random(seed), [], {}

    def draw_delay_ms():
        return rng.choice((5, 5, 5, 100, 100, 400, 8_000, math.inf)) * rng.uniform(0.1, 1)

    def execute(endpoint, request):
        serial = request[wire.SERIAL]
        if rng.random() < 0.6:
            reply = (rng.choice((errors.NoLeader, errors.NoSpace, errors.PermissionDenied)).code, "", None)
        elif serial in reply_by_serial:
            reply = reply_by_serial[serial]
        elif rng.random() < 0.2:
            reply = reply_by_serial[serial] = (errors.LeaseNotFound.code, "", None)
        else:
            applied_keys.append(request[wire.ARGS])
            reply = reply_by_serial[serial] = (0, len(applied_keys), 1, None)
        world.reply(draw_delay_ms(), endpoint, request, *reply)

    def disconnect(link):
        link.is_connected = False
        world.multiplexer.resume(world.multiplexer.park(link.name))
        world.after(rng.uniform(0, 400), setattr, link, "is_connected", True)

    world.serve = lambda endpoint, request: world.after(draw_delay_ms(), execute, endpoint, request)
    for number in range(400):
        world.after(number * 50, world.start, "put", (f"/{number}", b""), rng.choice((300, 1_000, 5_000)))
    for _ in range(20):
        world.after(rng.uniform(0, 20_000), disconnect, world.links[rng.choice(ADDRESSES)])
    world.run()

    assert len(set(applied_keys)) == len(applied_keys)
    for number, pending in enumerate(world.calls):
        if pending.error is None:
            assert applied_keys[pending.call.result[0] - 1] == f"/{number}"
        elif isinstance(pending.error, errors.Rejected):
            assert f"/{number}" not in applied_keys
    assert world.hedge_count > 100
    assert not any(world.multiplexer.queues.values())


@pytest.mark.parametrize("seed", series(12, long=1_000))
def test_concurrent_writes_are_applied_in_starting_order(world, seed):
    """Nodes become slow or pause, connections are lost or full, and hedged reads move the client."""
    rng, applied_numbers = random.Random(seed), {}
    delay_ms, last_arrival_at, connection_ids = (dict.fromkeys(ADDRESSES, 2) for _ in range(3))
    world.endpoints.leader_index = rng.choice((None, 0, 1))

    def serve(endpoint, request):
        last_arrival_at[endpoint] = max(last_arrival_at[endpoint] + 0.001, world.now + delay_ms[endpoint])
        world.after(last_arrival_at[endpoint] - world.now, execute, endpoint, connection_ids[endpoint], request)

    def execute(endpoint, connection_id, request):
        if connection_id == connection_ids[endpoint]:
            if request[wire.OP] == "put":
                applied_numbers.setdefault(int(request[wire.ARGS]))
            world.reply(rng.choice((2, delay_ms[endpoint])), endpoint, request, 0, 1, 1, None)

    def block(link, is_lost):
        link.is_connected = False
        if is_lost:
            connection_ids[link.name] += 1
            world.multiplexer.resume(world.multiplexer.park(link.name))
        world.after(rng.choice((1, 50, 400)), setattr, link, "is_connected", True)

    world.serve, start_at = serve, 0
    world.canary_latency_ms = lambda endpoint, _: delay_ms[endpoint]
    for number in range(200):
        start_at += rng.choice((0, 0, 1, 10, 100))
        world.after(start_at, world.start, "put", (str(number), bytes(rng.choice([1] * 20 + [70_000]))), 30_000)
    for _ in range(20):
        world.after(rng.uniform(0, start_at), world.start, "get", ("/k",), 30_000)
        world.after(rng.uniform(0, start_at), delay_ms.update, {rng.choice(ADDRESSES): rng.choice((2, 2, 300, 2_000))})
        world.after(rng.uniform(0, start_at), block, world.links[rng.choice(ADDRESSES)], rng.random() < 0.7)
    world.run()
    assert not any(pending.error for pending in world.calls)
    assert list(applied_numbers) == list(range(200))


def test_many_concurrent_writes_leave_paused_node_together(world):
    world.latency_ms = lambda endpoint: math.inf if endpoint == A and world.now > 100 else 5
    world.run(400, interval_ms=1)
    assert world.max_latency_ms() < 70
    assert len(world.sent_to) < 480


def test_overlapping_writes_at_healthy_nodes_are_sent_once(world):
    world.endpoints.leader_index = 1
    world.latency_ms = lambda _: 5
    world.run(100, interval_ms=2)
    assert len(world.sent_to) == 100


def test_small_write_does_not_take_large_writes_to_another_node(world):
    world.latency_ms = {A: 900, B: 5}.get
    for _ in range(9):
        world.start("put", ("/k", bytes(1 << 20)))
    world.start("get", ("/k",))
    world.run(2, interval_ms=400)
    assert (world.endpoints.preferred_index, world.sent_to.count(B)) == (1, 1)


def test_overloaded_write_does_not_take_earlier_writes_to_other_nodes(world):
    world.serve = lambda endpoint, request: (
        world.reply(1, endpoint, request, errors.Overloaded.code, "", None)
        if len(world.sent_to) in (50, 51)
        else world.reply(100, endpoint, request, 0, 1, 1, None)
    )
    world.run(50, interval_ms=0)
    assert world.sent_to == [A] * 52
