"""A port that cannot serve a call moves etcd's Go client elsewhere, but only with a call that has had no effect."""

import itertools
import json
import math
import random
import statistics
import subprocess
from types import SimpleNamespace

import pytest

from danube_raft.errors import NoLeader
from danube_raft.etcd.api import front, redirects, retries
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.messages import METHODS
from danube_raft.etcd.api.redirects import NOT_SENT_ERROR
from danube_raft.etcd.grpc.exchange import Caller
from tests.etcd.api.event_loop import next_iteration
from tests.etcd.api.fake_link import FakeLink, FakeNodeCall, error_reply, events_frame, reply
from tests.etcd.api.gateway import reported_leader
from tests.support.etcd.http2_client import REQUEST
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import START_S, until
from tests.support.suite.seeds import series

GO_METADATA = {"client-api-version": "3.7", "user-agent": "grpc-go/1.70.0", "grpc-timeout": "5S"}
GO_ATTEMPTS = 100
KEY = {"key": b"a"}
SERIALIZABLE_KEY = KEY | {"serializable": True}
OTHER_NODE_ID = 2
NO_LEADER_ERROR = "etcdserver: no leader"


class Clock:
    """Replaces the port's clock and timers."""

    def __init__(self):
        self.now = 100.0
        self._timers = []

    def call_later(self, delay_s, callback, *arguments):
        timer = SimpleNamespace(due_at=self.now + delay_s, run=lambda: callback(*arguments))
        timer.cancel = lambda: vars(timer).update(run=lambda: None)
        self._timers.append(timer)
        return timer

    def advance(self, duration_s):
        end = self.now + duration_s
        while due := [timer for timer in self._timers if timer.due_at <= end]:
            timer = min(due, key=lambda timer: timer.due_at)
            self._timers.remove(timer)
            self.now = max(self.now, timer.due_at + 1e-6)
            timer.run()
        self.now = end


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = Clock()
    for module in (front, redirects, retries):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
        monkeypatch.setattr(module, "asyncio", SimpleNamespace(get_running_loop=lambda: clock))
    return clock


def lose_leader(router, leader_id=OTHER_NODE_ID):
    router.leader_changed(leader_id)
    router.leader_changed(0)


def start_election(call):
    call.link.term += 1
    call.router.leader_changed(0)


def start_node(router):
    router.leader_changed(OTHER_NODE_ID)
    router.redirects.status_changed({"serves": False})


def start_call(method="KV/Put", fields=KEY, metadata=GO_METADATA, prepare=lose_leader):
    call = FakeNodeCall(f"/etcdserverpb.{method}", metadata, prepare)
    call.send(end=not method.endswith(("KeepAlive", "Watch")), **fields)
    return call


def sent_operations(call):
    return [name for name, _, _ in call.link.requests]


def read_error(call):
    """The error text that the client has received, or None."""
    call.client.step()
    headers, _, trailers, _ = call.client.response(call.stream_id)
    return (trailers or headers).get("grpc-message")


def assert_fails_after(clock, call, duration_s, error=NOT_SENT_ERROR):
    clock.advance(duration_s - 0.01)
    assert read_error(call) is None
    clock.advance(0.02)
    assert read_error(call) == error


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("KV/Put", KEY),
        ("KV/Range", KEY),
        ("KV/Txn", {"success": [{"request_put": KEY}]}),
        ("Lease/LeaseGrant", {}),
        ("Cluster/MemberList", {"linearizable": True}),
        ("KV/DeleteRange", KEY | {"range_end": b"c", "prev_kv": True}),
        ("Auth/Authenticate", {"name": "a", "password": "b"}),
        ("Auth/RoleAdd", {"name": "a"}),
    ],
)
async def test_redirected_call_never_reaches_node(clock, method, fields):
    call = start_call(method, fields)
    assert_fails_after(clock, call, 0.5)
    call.router.leader_changed(OTHER_NODE_ID)
    assert sent_operations(call) == []
    assert call.router.redirects._held_bytes == 0


async def test_write_is_not_redirected_once_sent(clock):
    call = start_call()
    lose_leader(call.router)
    clock.advance(4)
    assert (sent_operations(call), read_error(call)) == (["put"], None)
    call.link.requests[-1][2](error_reply(NoLeader))
    assert read_error(call) == "etcdserver: no leader"


async def test_cancelled_call_is_never_sent():
    call = start_call()
    call.client.server.connection_lost()
    call.router.leader_changed(OTHER_NODE_ID)
    assert (sent_operations(call), call.router.redirects._held_bytes) == ([], 0)
    assert call.client.server.cancelled_but_running_count == 0


async def test_call_is_not_redirected_during_election(clock):
    call = start_call()
    start_election(call)
    assert_fails_after(clock, call, front.LEADERLESS_GRACE_S)


async def test_call_that_would_expire_during_election_is_served(clock):
    call = start_call(metadata=GO_METADATA | {"grpc-timeout": "2S"})
    start_election(call)
    clock.advance(1)
    assert (sent_operations(call), read_error(call)) == (["put"], None)


async def test_calls_that_need_no_leader_do_not_wait():
    assert sent_operations(start_call("KV/Range", SERIALIZABLE_KEY)) == ["get"]
    assert sent_operations(start_call("KV/Txn", {"success": [{"request_range": SERIALIZABLE_KEY}]})) == ["read_txn"]
    assert sent_operations(start_call("Maintenance/Status", {})) == ["status"]
    assert read_error(start_call("KV/Put", {"key": b""})) == "etcdserver: key is not provided"


async def test_call_does_not_wait_if_node_has_leader():
    assert sent_operations(start_call(prepare=lambda router: router.leader_changed(OTHER_NODE_ID))) == ["put"]


async def test_call_does_not_wait_at_read_only_node():
    call = start_call("KV/Range")
    call.router.redirects.status_changed({"serves": True, "read_only": True})
    assert sent_operations(call) == ["get"]


async def test_only_go_client_is_redirected():
    for missing_name in ("client-api-version", "user-agent"):
        metadata = {name: value for name, value in GO_METADATA.items() if name != missing_name}
        assert sent_operations(start_call(metadata=metadata)) == ["put"]


class GoCall:
    """A unary call with the retry loop of the Go client. An endpoint is a `Redirects`, or None if it is healthy."""

    def __init__(self, clock, choose_endpoint, timeout_s, method="Put", key=b"a", metadata=None, backoff_s=0.025):
        self._backoff_s = backoff_s
        self._clock, self._choose_endpoint, self._timeout_s, self._key = clock, choose_endpoint, timeout_s, key
        self._path = f"/etcdserverpb.KV/{method}"
        self._fields = GO_METADATA | {":path": self._path} | (metadata or {})
        self._started_at, self._attempt_count = clock.now, 0
        self.link, self.outcome, self.duration_s = FakeLink(), None, 0
        self._send()

    def _send(self):
        self._attempt_count += 1
        if (endpoint := self._choose_endpoint()) is None:
            self.finish(text="ok")
            return
        left_s = self._started_at + self._timeout_s - self._clock.now
        headers = SimpleNamespace(fields=self._fields, timeout_ms=int(1_000 * left_s) if left_s < math.inf else None)
        self.exchange = SimpleNamespace(
            headers=headers, connection=endpoint, message_bytes=1, caller=Caller(), deadline=None
        )
        endpoint.serve(front.HANDLERS[self._path], lambda _: True, self, Client(self.link, b""))
        self.on_message(METHODS[self._path].request(key=self._key))
        if self.link.requests and endpoint._is_blocked:
            self.link.requests.pop()[2](error_reply(NoLeader))

    def finish(self, text, status=None):
        self.duration_s = self._clock.now - self._started_at
        is_retryable = text == NOT_SENT_ERROR or (status and self._path.endswith("Range"))
        if is_retryable and self._attempt_count < GO_ATTEMPTS:
            self._clock.call_later(self._backoff_s, self._send)
        else:
            self.outcome = text


def leaderless_endpoint():
    endpoint = redirects.Redirects()
    endpoint.id, endpoint.is_behind = 1, False  # It also stands for the connection to it.
    endpoint.leader_changed(False, 0)
    return endpoint


def blocked_endpoint():
    endpoint = leaderless_endpoint()
    endpoint.status_changed({"serves": True, "blocked_by_disk": True})
    return endpoint


def await_outcome(clock, call):
    while call.outcome is None and not call.link.requests:
        clock.advance(0.02)
    return call


CLIENT_KINDS = [
    (leaderless_endpoint, "Put", "false"),
    (leaderless_endpoint, "Range", "false"),
    (blocked_endpoint, "Put", "false"),
    (blocked_endpoint, "Put", "true"),
    (blocked_endpoint, "Range", "false"),
]


@pytest.mark.parametrize("seed", series(2, long=100))
async def test_sequential_clients_match_model(clock, seed):
    """Without redirects, a third of the calls at three endpoints would be rejected, at once or after 7 s."""
    rng = random.Random(seed)
    for kind, deadline, healthy_count in itertools.product(CLIENT_KINDS, ("own", "shared", "none"), (0, 2)):
        create_endpoint, method, requires_leader = kind
        is_blocked, are_equal = create_endpoint is blocked_endpoint, rng.random() < 0.7
        fails_fast = is_blocked and (requires_leader == "true" or deadline != "own")
        pause_s = rng.choice((0, 0.03, 0.1, 0.6))
        endpoints = itertools.cycle([create_endpoint(), *[None] * healthy_count])
        shared_deadline, calls = clock.now + 3_600, []
        for number in range(40 if healthy_count else 2):
            timeout_s = {"own": 34, "shared": shared_deadline - clock.now, "none": math.inf}[deadline]
            key = b"a" if are_equal else b"%d" % number
            call = GoCall(clock, endpoints.__next__, timeout_s, method, key, {"hasleader": requires_leader})
            if not healthy_count and not fails_fast:
                clock.advance(30)
                assert call.outcome is None
                break
            calls.append(await_outcome(clock, call))
            clock.advance(pause_s)
        case = kind, deadline, healthy_count, are_equal, pause_s
        if healthy_count:
            look_like_retries = are_equal and deadline != "own" and pause_s < 0.5
            max_failures = len(calls) // 4 if look_like_retries and is_blocked and method == "Put" else 0
            max_duration_s = 7.1 if look_like_retries and not is_blocked else 0.05
            assert sum(call.outcome != "ok" for call in calls) <= max_failures, case
            assert max(call.duration_s for call in calls) < max_duration_s, case
        else:
            duration_s = pytest.approx(2.5 if method == "Range" else 1, abs=0.1)
            assert all((call.outcome, call.duration_s) == (NO_LEADER_ERROR, duration_s) for call in calls), case


@pytest.mark.parametrize("seed", series(30, long=2_000))
async def test_write_is_served_if_outage_ends_before_its_deadline(clock, seed):
    rng = random.Random(seed)
    timeout_s, backoff_s = rng.choice((3, 8, 34, 60, math.inf)), rng.choice((0, 0.025, 0.2, 1))
    create_endpoint = rng.choice((leaderless_endpoint, blocked_endpoint if timeout_s <= 60 else leaderless_endpoint))
    endpoints = [create_endpoint() for _ in range(rng.randint(1, 5))]
    choose_endpoint = rng.choice((itertools.cycle(endpoints).__next__, lambda: rng.choice(endpoints)))
    call = GoCall(clock, choose_endpoint, timeout_s, backoff_s=backoff_s)
    clock.advance(min(timeout_s, 60) - backoff_s - 0.2)
    assert (call.outcome, sent_operations(call)) == (None, [])
    for endpoint in endpoints:
        endpoint.status_changed({"serves": True})
        endpoint.leader_changed(True, 0)
    clock.advance(backoff_s + 0.01)
    assert (call.outcome, sent_operations(call)) == (None, ["put"])


async def test_write_without_deadline_is_retried_for_ten_minutes(clock):
    endpoint = leaderless_endpoint()
    call = GoCall(clock, lambda: endpoint, math.inf)
    clock.advance(700)
    assert call.outcome == NOT_SENT_ERROR
    assert call.duration_s > 600


async def test_write_of_earlier_outage_does_not_lengthen_wait(clock):
    endpoint = leaderless_endpoint()
    endpoints = iter([endpoint] * 8 + [None, endpoint, None])
    assert await_outcome(clock, GoCall(clock, endpoints.__next__, math.inf)).outcome == "ok"
    endpoint.leader_changed(True, 0)
    endpoint.leader_changed(False, 0)
    assert await_outcome(clock, GoCall(clock, endpoints.__next__, math.inf)).duration_s < 0.05


async def test_blocked_node_redirects_login_without_deadline(clock):
    assert_fails_after(clock, start_call("Auth/Authenticate", {"name": "a"}, STREAM_METADATA, block_node), 0.011)


async def test_write_with_short_deadline_waits_for_disk(clock):
    endpoint = blocked_endpoint()
    assert await_outcome(clock, GoCall(clock, lambda: endpoint, 5)).duration_s > 4.8


def run_random_puts(clock, seed, endpoints):
    """Concurrent puts, which are equal if they have a deadline."""
    rng, calls = random.Random(seed), []
    timeout_s = rng.choice((8, 34, 600))
    for number in range(30):
        options = rng.choice(({"timeout_s": timeout_s}, {"timeout_s": math.inf, "key": b"%d" % number}))
        calls.append(GoCall(clock, lambda: rng.choice(endpoints), **options))
        clock.advance(rng.uniform(0, 0.5))
    clock.advance(100)
    assert not any(endpoint._retries._expected_by_call for endpoint in filter(None, endpoints))
    return calls


@pytest.mark.parametrize("seed", series(3, long=200))
async def test_write_with_any_deadline_reaches_healthy_endpoint(clock, seed):
    calls = run_random_puts(clock, seed, [leaderless_endpoint(), None, None])
    assert all((call.outcome, sent_operations(call)) == ("ok", []) for call in calls)
    assert statistics.median(call.duration_s for call in calls) < 0.05


async def test_equal_write_with_new_deadline_is_no_retry(clock):
    endpoints = itertools.cycle([leaderless_endpoint(), None])
    for _ in range(20):
        call = GoCall(clock, lambda: next(endpoints), 34)
        clock.advance(0.05)
        assert call.outcome == "ok"


async def test_calls_are_redirected_beyond_limit_of_expected_retries(clock, monkeypatch):
    monkeypatch.setattr(retries, "MAX_EXPECTED_RETRIES", 3)
    endpoint = leaderless_endpoint()
    endpoints = itertools.cycle([endpoint, None])
    for number in range(10):
        assert await_outcome(clock, GoCall(clock, endpoints.__next__, 34, key=b"%d" % number)).outcome == "ok"
    assert len(endpoint._retries._expected_by_call) == 3


@pytest.mark.parametrize("grpc_timeout", ["5S", "90S"])
async def test_starting_node_holds_call_until_it_has_caught_up(grpc_timeout):
    call = start_call(metadata=GO_METADATA | {"grpc-timeout": grpc_timeout}, prepare=start_node)
    assert sent_operations(call) == []
    call.router.redirects.status_changed({"serves": True})
    assert sent_operations(call) == ["put"]


async def test_starting_node_redirects_call_although_it_has_leader(clock):
    assert_fails_after(clock, start_call(metadata=GO_METADATA | {"grpc-timeout": "90S"}, prepare=start_node), 0.5)


async def test_starting_node_holds_call_that_would_expire_during_election(clock):
    call = start_call(metadata=GO_METADATA | {"grpc-timeout": "2S"}, prepare=start_node)
    start_election(call)
    clock.advance(1.8)
    assert (sent_operations(call), read_error(call)) == ([], None)


async def test_call_does_not_wait_beyond_memory_limit(monkeypatch):
    monkeypatch.setattr(redirects, "MAX_HELD_BYTES", redirects.CALL_OVERHEAD_BYTES + 100)
    assert sent_operations(start_call()) == []
    assert sent_operations(start_call(fields=KEY | {"value": bytes(100)})) == ["put"]


async def test_redirects_never_use_up_attempts_of_go_client(clock):
    endpoint = leaderless_endpoint()
    calls = [GoCall(clock, lambda: endpoint, timeout_s, "Range", b"%d" % timeout_s) for timeout_s in (1, 5, 60, 500)]
    clock.advance(500)
    assert [(call.outcome, sent_operations(call)) for call in calls] == [(None, ["get"])] * len(calls)


def repeat_keep_alive(metadata=GO_METADATA, prepare=lose_leader):
    call = start_call("Lease/LeaseKeepAlive", {"ID": 1}, metadata, prepare)
    call.send(ID=1)
    return call


async def test_partitioned_follower_ends_keep_alive_stream(clock):
    assert_fails_after(clock, repeat_keep_alive(), 0.5)


async def test_partitioned_leader_ends_keep_alive_stream_when_it_steps_down():
    assert read_error(repeat_keep_alive(prepare=lambda router: lose_leader(router, FakeLink.node_id))) == NOT_SENT_ERROR


async def test_keep_alive_stream_survives_election(clock):
    call = repeat_keep_alive()
    start_election(call)
    clock.advance(2.9)
    call.router.leader_changed(OTHER_NODE_ID)
    clock.advance(10)
    await next_iteration()
    call.link.requests.pop()[2](reply((5_000,)))
    assert ([response.TTL for response in call.take_responses()], read_error(call)) == ([5, 5], None)


async def test_single_keep_alive_and_streams_of_other_clients_are_not_ended(clock):
    calls = start_call("Lease/LeaseKeepAlive", {"ID": 1}), repeat_keep_alive(metadata={})
    clock.advance(5)
    assert list(map(read_error, calls)) == [None, None]


@pytest.mark.parametrize(("is_electing", "grace_s"), [(False, 1.5), (True, 3)])
async def test_watch_that_requires_leader_fails_sooner_at_partitioned_node(clock, is_electing, grace_s):
    call = start_call("Watch/Watch", {"create_request": KEY}, {"hasleader": "true"}, prepare=lambda router: None)
    lose_leader(call.router)
    if is_electing:
        start_election(call)
    assert_fails_after(clock, call, grace_s, "etcdserver: no leader")


async def test_only_rejection_of_go_watch_is_delayed(clock):
    requires_leader = {"hasleader": "true"}
    for method, metadata in (("KV/Put", GO_METADATA), ("Watch/Watch", {})):
        call = FakeNodeCall(f"/etcdserverpb.{method}", metadata | requires_leader, lose_leader)
        assert read_error(call) == NO_LEADER_ERROR
    call = start_call("Watch/Watch", {"create_request": KEY}, GO_METADATA | requires_leader)
    assert_fails_after(clock, call, 0.25, NO_LEADER_ERROR)
    assert call.link.watch_callbacks == []


def block_node(router):
    router.redirects.status_changed({"serves": True, "blocked_by_disk": True, "compaction_revision": 5})
    lose_leader(router)


async def test_blocked_node_redirects_write_that_requires_leader(clock):
    call = start_call(metadata=GO_METADATA | {"hasleader": "true"}, prepare=block_node)
    assert_fails_after(clock, call, 0.011)
    assert sent_operations(call) == []


def open_streams(clock, call, path, metadata, count=1, wait_s=0.011):
    """Open streams together on the connection of `call`, and return their errors."""
    headers, errors = tuple((dict(REQUEST) | {":path": path} | metadata).items()), set()
    stream_ids = [call.client.request(headers=headers, end=False) for _ in range(count)]
    call.client.step()
    clock.advance(wait_s)
    for stream_id in stream_ids:
        call.stream_id = stream_id
        errors.add(read_error(call))
    return errors


STREAM_METADATA = {name: value for name, value in GO_METADATA.items() if name != "grpc-timeout"}


@pytest.mark.parametrize(("method", "backoff_s", "count"), [("Watch/Watch", 0.1, 10), ("Lease/LeaseKeepAlive", 0.5, 3)])
@pytest.mark.parametrize(("requires_leader", "last_error"), [("true", NO_LEADER_ERROR), ("false", None)])
async def test_blocked_node_redirects_stream_unless_it_keeps_returning(
    clock, method, backoff_s, count, requires_leader, last_error
):
    path, metadata = f"/etcdserverpb.{method}", STREAM_METADATA | {"hasleader": requires_leader}
    call = FakeNodeCall(path, metadata)
    assert read_error(call) is None
    block_node(call.router)
    assert read_error(call) == NOT_SENT_ERROR
    for error in [NOT_SENT_ERROR] * count + [last_error]:
        clock.advance(backoff_s)
        wait_s = 0.011 if error == NOT_SENT_ERROR else 0.26
        assert open_streams(clock, call, path, metadata, wait_s=wait_s) == {error}


async def test_blocked_node_redirects_all_independent_streams(clock):
    path = "/etcdserverpb.Watch/Watch"
    call = FakeNodeCall(path, prepare=block_node)
    for count in [1] * 12 + [30]:
        assert open_streams(clock, call, path, STREAM_METADATA, count) == {NOT_SENT_ERROR}
        clock.advance(0.5)


@pytest.mark.parametrize(
    ("start_revision", "event_revision", "is_moved"),
    [(0, 0, False), (5, 0, False), (6, 0, True), (0, 4, False), (0, 5, True)],
)
async def test_blocked_node_moves_only_watch_that_resumes_exactly(start_revision, event_revision, is_moved):
    call = start_call("Watch/Watch", {"create_request": KEY | {"start_revision": start_revision}})
    call.link.watch_callbacks[0](reply(1, 3))
    if event_revision:
        call.link.watch_callbacks[0](events_frame(event_revision))
    block_node(call.router)
    assert read_error(call) == (NOT_SENT_ERROR if is_moved else None)
    assert bool(call.link.one_way_requests) == is_moved


async def test_blocked_node_keeps_watch_whose_client_would_log_in_again():
    call = start_call("Watch/Watch", {"create_request": KEY}, GO_METADATA | {"token": "a.1"})
    block_node(call.router)
    assert read_error(call) is None


async def test_blocked_node_keeps_watch_of_other_client():
    call = start_call("Watch/Watch", {"create_request": KEY}, {})
    block_node(call.router)
    assert read_error(call) is None


@pytest.mark.process
def test_go_client_retries_put_at_partitioned_node_and_applies_it_once(tmp_path):
    etcdctl = installed_program("bin/etcdctl")
    with RealCluster(tmp_path, proxied=True, etcd=True) as cluster:
        node = cluster.follower()
        address = node.environment["DANUBE_RAFT_ETCD_LISTEN"]
        command = [etcdctl, f"--endpoints={address}", "--command-timeout=50s", "--write-out=json"]
        until(lambda: reported_leader(address), "the port", START_S)
        cluster.isolate(node)
        until(lambda: not reported_leader(address), "the node to lose its leader", START_S)
        for arguments in (["endpoint", "status"], ["get", "a", "--consistency=s"]):
            subprocess.run([*command, *arguments], check=True)
        with subprocess.Popen([*command, "put", "a", "1"], stderr=subprocess.PIPE, text=True) as put:
            assert NOT_SENT_ERROR in put.stderr.readline()
            cluster.heal()
            put.communicate()
        assert put.returncode == 0
        assert json.loads(subprocess.check_output([*command, "get", "a"]))["kvs"][0]["version"] == 1
