"""The retries and watches of examples/req_client.py, in virtual time and without sockets."""

import random
from contextlib import closing
from itertools import islice
from socket import gaierror
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from danube_raft.wire import codec
from danube_raft.wire.client import ARGS, CLIENT_ID, CONSISTENCY, MIN_REVISION, OP, SERIAL, TIMEOUT_MS
from examples import req_client
from examples.req_client import PUT, Client, Rejected, Uncertain
from tests.support.suite.seeds import series

CLUSTER_ID = 9


class TimedClient(Client):
    """Runs on a virtual clock. `respond` returns the duration, status and result of a request with these fields.

    Each response has a newer revision than the last.
    """

    def __init__(self, monkeypatch, respond):
        monkeypatch.setattr(req_client, "time", SimpleNamespace(monotonic=lambda: self.now_s, sleep=self.sleep))
        # The constructor connects to the first endpoint, whose name must not reach a name server.
        monkeypatch.setattr(req_client, "getaddrinfo", Mock(side_effect=gaierror))
        self.now_s = 0
        super().__init__(["a:1", "b:1", "c:1"])
        self._nodes.attempt = self._attempt
        self._respond = respond
        self.requests = []

    def sleep(self, duration_s):
        self.now_s += duration_s

    def _attempt(self, _request_id, request, timeout_ms, limit_at):
        timeout_ms = req_client._shorten_to_limit(timeout_ms, limit_at)
        self.requests.append(codec.unpack(request))
        duration_s, status, result = self._respond(self.requests[-1])
        self.sleep(min(duration_s, timeout_ms / 1_000))
        if duration_s > timeout_ms / 1_000:
            return req_client._Response(req_client.SILENT, ["no response"])
        return req_client._Response(status, result, CLUSTER_ID, len(self.requests))


class ModelCluster:
    """Deduplicates writes. An attempt without a result may be applied at once, much later or never."""

    def __init__(self, rng):
        self._rng = rng
        self._failure_chance = rng.choice((0.3, 0.7, 0.97))
        self._delayed_requests = []
        self._low_water = 0
        self._applied_serials = set()
        self.applied_values = []

    def respond(self, request):
        rng = self._rng
        if request[OP] == "range":
            return rng.choice((0.01, 1_000)), req_client.OK, [None]
        if self._delayed_requests and rng.random() < 0.3:
            self._apply(self._delayed_requests.pop(rng.randrange(len(self._delayed_requests))))
        if rng.random() > self._failure_chance:
            self._apply(request)
            return 0.01, req_client.OK, [request[ARGS + 1]]

        status = rng.choice((12, 13, 14, 14, 19, 100, 100, 150, req_client.DISCONNECTED, req_client.SILENT))
        if status >= req_client.UNCERTAIN:
            self._delayed_requests.append(request)
        return (1_000 if status == req_client.SILENT else rng.random()), status, ["failed"]

    def _apply(self, request):
        serial = request[SERIAL]
        if serial >= self._low_water and (request[CLIENT_ID], serial) not in self._applied_serials:
            self._applied_serials.add((request[CLIENT_ID], serial))
            self._low_water = request[SERIAL + 1]
            self.applied_values.append(request[ARGS + 1])

    def apply_delayed_requests(self):
        for request in self._delayed_requests:
            self._apply(request)


@pytest.mark.parametrize("seed", series(20, long=2_000))
def test_outcome_of_every_write_matches_the_model(monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(req_client, "random", rng)
    cluster = ModelCluster(rng)
    allowed_counts = {}
    with closing(TimedClient(monkeypatch, cluster.respond)) as client:
        for number in range(40):
            try:
                assert client.call("put", "/a", number) == [number]
                allowed_counts[number] = {1}
            except Rejected:
                allowed_counts[number] = {0}
            except Uncertain:
                allowed_counts[number] = {0, 1}

    cluster.apply_delayed_requests()
    assert all(cluster.applied_values.count(number) in counts for number, counts in allowed_counts.items())
    assert cluster.applied_values == sorted(cluster.applied_values)


def test_write_is_not_retried_after_a_long_pause(monkeypatch):
    """The nodes may have forgotten the first attempt by then, and would apply the write again."""
    with closing(TimedClient(monkeypatch, lambda _: (0, req_client.UNCERTAIN, ["lost"]))) as client:
        req_client.time.sleep = lambda _: client.sleep(3_600)
        with pytest.raises(Uncertain):
            client.call("put", "/a", b"1")
    assert len(client.requests) == 1


def test_write_keeps_its_revision_once_it_may_have_been_applied(monkeypatch):
    statuses = iter([0, req_client.TIMEOUT, req_client.UNCERTAIN, req_client.TIMEOUT, 0, 0])
    with closing(TimedClient(monkeypatch, lambda _: (0, next(statuses), [""]))) as client:
        for _ in range(3):
            client.call("put", "/a", b"")
    assert [request[MIN_REVISION][1] for request in client.requests[1:]] == [1, 2, 2, 2, 5]


@pytest.mark.parametrize(("value_bytes", "timeout_ms"), [(0, 1_000), (100_000, 3_000), (1_500_000, 11_000)])
def test_large_request_has_an_allowance(monkeypatch, value_bytes, timeout_ms):
    with closing(TimedClient(monkeypatch, lambda _: (0, 0, []))) as client:
        client.call("put", "/a", bytes(value_bytes))
    assert [request[TIMEOUT_MS] for request in client.requests] == [timeout_ms]


@pytest.mark.parametrize(("spread_ms", "wait_ms"), [(1, 2_001), (3_000, 5_000), (75_000, 30_000)])
def test_poll_lasts_longer_at_a_node_with_many_clients(monkeypatch, spread_ms, wait_ms):
    result = [[[PUT, ["/a", b"1"], None]], 2, False, spread_ms]
    with closing(TimedClient(monkeypatch, lambda _: (0, 0, result))) as client:
        list(islice(client.watch("/", 1), 2))
    assert [request[ARGS + 2] for request in client.requests] == [2_000, wait_ms]


@pytest.mark.parametrize(("latency_s", "attempt_count"), [(0.7, 1), (3, 2), (8, 3), (11, 5)])
def test_late_response_needs_few_attempts(monkeypatch, latency_s, attempt_count):
    def respond(request):
        return (latency_s if request[OP] == "get" else 0.3), 0, [None]

    with closing(TimedClient(monkeypatch, respond)) as client:
        client.call("get", "/a")
    assert len(client.requests) == attempt_count


@pytest.mark.parametrize("seed", series(30, long=3_000))
def test_transfer_that_outlasts_the_time_for_retries_succeeds(monkeypatch, seed):
    rng = random.Random(seed)
    transfer_s = rng.uniform(5, 300)
    sick_endpoint = rng.choice(("a:1", "b:1", "c:1", None))
    sickness = rng.choice(("down", "frozen", "partitioned"))
    op = rng.choice(("txn", "watch_poll"))
    # A partitioned node fails a poll within 5 s, but may hold any other request until its timeout.
    max_hold_s = rng.choice((2, 5 if op == "watch_poll" else 1_000))
    value = bytes(rng.choice((0, rng.randrange(600_000))) if op == "txn" else 0)
    spread_ms = rng.randrange(100 if sickness == "frozen" else 10_000)
    wait_ms = 2_000 + spread_ms if op == "watch_poll" else 0

    def respond(request):
        if client._nodes.endpoints[0] == sick_endpoint:
            return {
                "down": (0, req_client.DISCONNECTED, ["refused"]),
                "frozen": (1_000, 0, []),
                "partitioned": (min(max_hold_s, request[TIMEOUT_MS] / 1_000), req_client.NO_LEADER, ["no leader"]),
            }[sickness]
        return (transfer_s, 0, ["done"]) if request[OP] == op else (0.3, 0, [None])

    with closing(TimedClient(monkeypatch, respond)) as client:
        client._spread_ms = spread_ms
        assert client.call(op, value, wait_ms=wait_ms) == ["done"]
    assert client.requests[-1][TIMEOUT_MS] < 80_000, "a node without a leader must not hold it"


def test_renewal_gets_no_time_for_a_slow_transfer(monkeypatch):
    def respond(request):
        return (0.3 if request[OP] == "range" else 100), 0, [None]

    with closing(TimedClient(monkeypatch, respond)) as client, pytest.raises(Uncertain):
        client.call("lease_keep_alive", [1])
    assert client.now_s < 1.25 * req_client.RETRY_S


def test_frozen_node_delays_a_call_for_one_second(monkeypatch):
    with closing(TimedClient(monkeypatch, lambda _: (1_000 * (len(client.requests) == 1), 0, []))) as client:
        client.call("put", "/a", b"")
    assert 1 <= client.now_s <= 1.04


def test_write_that_needs_almost_a_second_succeeds(monkeypatch):
    def respond(request):
        return (0.99, 0, []) if request[TIMEOUT_MS] > 990 else (request[TIMEOUT_MS] / 1_000, req_client.UNCERTAIN, [""])

    with closing(TimedClient(monkeypatch, respond)) as client:
        client.call("put", "/a", b"")
    assert len(client.requests) == 1


@pytest.mark.parametrize("status", [req_client.TIMEOUT, req_client.UNCERTAIN])
@pytest.mark.parametrize("latency_s", [1.5, 5])
@pytest.mark.parametrize("sickness", [None, "down", "frozen", "partitioned"])
@pytest.mark.parametrize("sick_endpoint", ["a:1", "b:1", "c:1"])
def test_write_succeeds_on_slow_disks(monkeypatch, status, latency_s, sickness, sick_endpoint):
    def respond(request):
        timeout_s = request[TIMEOUT_MS] / 1_000
        if sickness and client._nodes.endpoints[0] == sick_endpoint:
            return {
                "down": (0, req_client.DISCONNECTED, ["refused"]),
                "frozen": (1_000, 0, []),
                "partitioned": (timeout_s, req_client.NO_LEADER, ["no leader"]),
            }[sickness]
        if request[OP] == "range":
            return 0.01, 0, [None]
        return (latency_s, 0, ["done"]) if latency_s < timeout_s else (timeout_s, status, ["timed out"])

    with closing(TimedClient(monkeypatch, respond)) as client:
        assert client.call("put", "/a", b"") == ["done"]


def test_timeout_of_a_follower_gives_a_frozen_leader_no_more_time(monkeypatch):
    responses = iter([(1, req_client.UNCERTAIN, ["timed out"]), (1_000, 0, []), (0, 0, [])])
    with closing(TimedClient(monkeypatch, lambda _: next(responses))) as client:
        client.call("put", "/a", b"")
    assert client.now_s < 2.1


def test_timeout_at_slow_nodes_grows_from_the_second_round(monkeypatch):
    statuses = iter([req_client.TIMEOUT] * 6 + [0])
    with closing(TimedClient(monkeypatch, lambda _: (0, next(statuses), [""]))) as client:
        client.call("put", "/a", b"")
    assert [request[TIMEOUT_MS] for request in client.requests] == [1_000] * 3 + [3_000, 9_000, 10_000, 10_000]


@pytest.mark.parametrize("outage_s", range(1, 12))
def test_frozen_node_delays_a_call_briefly_after_an_outage(monkeypatch, outage_s):
    def respond(request):
        if client._nodes.endpoints[0] == "c:1":
            return 1_000, 0, []
        wait_s = max(0, outage_s - client.now_s)
        return (
            (wait_s, 0, []) if wait_s < (timeout_s := request[TIMEOUT_MS] / 1_000) else (timeout_s, 12, ["no leader"])
        )

    with closing(TimedClient(monkeypatch, respond)) as client:
        client.call("put", "/a", b"")
    assert client.now_s < outage_s + 4.5


@pytest.mark.parametrize("outage_s", range(1, 12))
def test_frozen_node_delays_a_call_briefly_after_the_others_restart(monkeypatch, outage_s):
    def respond(_):
        return 1_000 * (len(client.requests) % 3 == 1), req_client.DISCONNECTED * (client.now_s < outage_s), [""]

    with closing(TimedClient(monkeypatch, respond)) as client:
        client.call("lease_keep_alive", [1])
    assert client.now_s < outage_s + 2.7


@pytest.mark.parametrize("value_bytes", [0, 100_000])
def test_call_to_frozen_nodes_fails_soon_after_the_time_for_retries(monkeypatch, value_bytes):
    with closing(TimedClient(monkeypatch, lambda _: (1_000, 0, []))) as client, pytest.raises(Uncertain):
        client.call("put", "/a", bytes(value_bytes))
    assert req_client.RETRY_S < client.now_s < 1.25 * req_client.RETRY_S


def test_watch_only_polls_and_adds_the_spread_to_its_wait(monkeypatch):
    results = iter([[]] * 3 + [[[PUT, ["/a", b"1"], None]]])
    with closing(TimedClient(monkeypatch, lambda _: (2, 0, [next(results), 1, False, 1]))) as client:
        assert next(client.watch("/", 1)) == (PUT, "/a", b"1")
    assert [request[OP] for request in client.requests] == ["watch_poll"] * 4
    assert client.requests[-1][ARGS + 2] == 2_001


def test_watch_outlasts_nodes_that_stop_late_in_its_polls(monkeypatch):
    first, last = (2, 0, [[], 1, False, 28_000]), (0, 0, [[[PUT, ["/a", b"1"], None]], 2, False, 1])
    responses = iter([first, *[(29, req_client.UNCERTAIN, ["closed"])] * 3, last])
    with closing(TimedClient(monkeypatch, lambda _: next(responses))) as client:
        assert next(client.watch("/", 1)) == (PUT, "/a", b"1")


@pytest.mark.parametrize(("op", "duration_s"), [("watch_poll", 10), ("put", 0)])
def test_only_polls_wait_for_their_turn_to_reconnect(monkeypatch, op, duration_s):
    monkeypatch.setattr(req_client.random, "random", lambda: 0.5)
    event = (0, 0, [[[PUT, ["/a", b"1"], None]], 2, False, 20_000])
    responses = iter([event, (0, req_client.UNCERTAIN, ["closed"]), event])
    with closing(TimedClient(monkeypatch, lambda _: next(responses))) as client:
        next(client.watch("/", 1))
        client.call(op)
    assert round(client.now_s) == duration_s


def test_watch_of_a_large_fleet_pauses_once_per_round_of_the_nodes(monkeypatch):
    monkeypatch.setattr(req_client.random, "random", lambda: 0.99)
    event = (0, 0, [[[PUT, ["/a", b"1"], None]], 2, False, 60_000])
    responses = iter([event, *[(0, req_client.UNCERTAIN, ["closed"])] * 4, event])
    with closing(TimedClient(monkeypatch, lambda _: next(responses))) as client:
        assert len(list(islice(client.watch("/", 1), 2))) == 2
    assert round(client.now_s / 60) == 2


def test_watch_raises_if_an_outage_lasts(monkeypatch):
    def respond(request):
        needs_leader = request[CONSISTENCY] or request[-1] is True
        return (1, req_client.NO_LEADER, ["no leader"]) if needs_leader else (0, 0, [[], 1, False])

    with closing(TimedClient(monkeypatch, respond)) as client, pytest.raises(Rejected, match="no leader"):
        next(client.watch("/", 1))


@pytest.mark.parametrize("op", ["lease_keep_alive", "put", "watch_poll"])
def test_call_ends_at_its_limit_whatever_fails(monkeypatch, op):
    rng = random.Random(1)
    monkeypatch.setattr(req_client, "random", rng)

    def fail(_request):
        return rng.choice((0, 0.3, 1_000)), rng.choice((12, 13, 14, 100, req_client.DISCONNECTED)), ["failed"]

    with closing(TimedClient(monkeypatch, fail)) as client:
        client._spread_ms = 75_000
        for _ in range(200):
            started_at, limit_ms = client.now_s, rng.uniform(1, 29_000)
            with pytest.raises((Rejected, Uncertain)):
                client.call(op, [1], wait_ms=rng.choice((0, 20_000)), limit_ms=limit_ms)
            assert 1_000 * (client.now_s - started_at) == pytest.approx(limit_ms, abs=2)


@pytest.mark.parametrize("limit_ms", [0, -5.5, float("nan")])
def test_call_without_time_is_not_sent(monkeypatch, limit_ms):
    with closing(TimedClient(monkeypatch, None)) as client, pytest.raises(Rejected, match="was not sent") as raised:
        client.call("lease_keep_alive", [1], limit_ms=limit_ms)
    assert (raised.value.status, client.requests) == (req_client.TIMEOUT, [])
