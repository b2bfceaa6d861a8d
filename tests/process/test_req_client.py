"""Runs examples/req_client.py against real nodes."""

import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import chain, count, islice, repeat, takewhile
from types import SimpleNamespace

import pytest
import zmq

from danube_raft import errors
from danube_raft.wire import codec
from danube_raft.wire.client import ARGS, CONSISTENCY, MIN_REVISION, OP, TIMEOUT_MS
from examples import req_client
from examples.req_client import DELETE, PUT, Client, Rejected, Uncertain
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import run_command, until

pytestmark = [pytest.mark.process, pytest.mark.basic]

WRITES = 20
"""Before the leader is killed, and again afterwards."""
TIMEOUT_S = 120
GREETING_WITHOUT_CURVE = (b"\xff" + bytes(8) + b"\x7f\x03\x01NULL").ljust(64, b"\0")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RealCluster(tmp_path_factory.mktemp("req"), proxied=True) as real_cluster:
        yield real_cluster


def connect(cluster, first, client_class=Client):
    """A client that starts at the node `first`."""
    return closing(client_class([first.endpoint, *(node.endpoint for node in cluster.nodes if node is not first)]))


class LossyClient(Client):
    """Loses the response to the first attempt of every tenth request."""

    lost_serial = 0

    def _attempt(self, request, timeout_ms, probe_after_ms):
        response = super()._attempt(request, timeout_ms, probe_after_ms)
        if self._serial % 10 or self._serial == self.lost_serial:
            return response
        self.lost_serial = self._serial
        return req_client.UNCERTAIN, ["lost"]


def test_writes_and_events_happen_once_across_leader_kill(cluster):
    leader = cluster.await_leader()
    started, killed = threading.Event(), threading.Event()

    def write(client):
        versions, writes_after_kill = [], 0
        while writes_after_kill < WRITES:
            value = b"%d" % len(versions)
            versions.append(client.call("put", "/kill/cursor", value)[1])
            assert client.call("get", "/kill/cursor")[0][1] == value
            writes_after_kill += killed.is_set()
            if len(versions) == WRITES:
                started.set()
        client.call("delete", "/kill/cursor")
        return versions

    with connect(cluster, leader) as writer, connect(cluster, leader) as watcher, ThreadPoolExecutor() as threads:
        _, revision = watcher.read("/kill/")
        events = threads.submit(list, takewhile(lambda event: event[0] != DELETE, watcher.watch("/kill/", revision)))
        writes = threads.submit(write, writer)
        assert started.wait(TIMEOUT_S)
        leader.kill_all()
        killed.set()
        versions = writes.result(TIMEOUT_S)
        assert versions == list(range(1, len(versions) + 1))
        assert events.result(TIMEOUT_S) == [(PUT, "/kill/cursor", b"%d" % number) for number in range(len(versions))]
    cluster.restart(leader)


def test_write_with_lost_response_is_applied_once(cluster):
    with connect(cluster, cluster.nodes[0], LossyClient) as client:
        ids = [client.call("allocate_id", "req")[0] for _ in range(30)]
        assert client.lost_serial
    assert ids == list(range(1, 31))


@pytest.mark.parametrize("poll_ms", [1_000, 600_000], ids=["unconfirmed poll", "rejected poll"])
def test_watch_leaves_partitioned_node(cluster, monkeypatch, poll_ms):
    monkeypatch.setattr(req_client, "POLL_MS", poll_ms)
    cluster.await_converged()
    follower = cluster.follower()
    with connect(cluster, follower) as watcher, connect(cluster, cluster.await_leader()) as writer:
        changes = watcher.watch("/partition/", watcher.read("/partition/")[1])
        with ThreadPoolExecutor() as threads:
            first_change = threads.submit(next, changes)
            until(lambda: watcher._serial > 2, "the second poll")
            writer.call("put", "/partition/a", b"0")
            assert first_change.result(TIMEOUT_S) == (PUT, "/partition/a", b"0")
        cluster.isolate(follower)
        try:
            writer.call("put", "/partition/a", b"1")
            started_at = time.monotonic()
            assert next(changes) == (PUT, "/partition/a", b"1")
            assert time.monotonic() - started_at < 30, "a poll lasts 60 s"
        finally:
            cluster.heal()


def test_large_write_leaves_partitioned_node_before_its_timeout(cluster, monkeypatch):
    monkeypatch.setattr(req_client, "LARGE_ATTEMPT_MS", 30_000)
    cluster.await_converged()
    cluster.isolate(follower := cluster.follower())
    try:
        with connect(cluster, follower) as client:
            started_at = time.monotonic()
            assert client.call("put", "/partition/large", bytes(100_000))[1] == 1
            assert time.monotonic() - started_at < 30
    finally:
        cluster.heal()


def test_call_after_interrupted_call_gets_its_own_response(cluster, monkeypatch):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    with connect(cluster, cluster.await_leader()) as client:
        with monkeypatch.context() as patch:
            patch.setattr(zmq.Socket, "recv", interrupt)
            with pytest.raises(KeyboardInterrupt):
                client.call("status")
        assert client.call("get", "/absent") == [None]


def test_read_returns_all_pages(cluster):
    expected = {f"/pages/{number}": bytes(600_000) for number in range(3)}
    with connect(cluster, cluster.await_leader()) as client:
        revisions = [client.call("put", key, value)[0] for key, value in expected.items()]
        assert client.read("/pages/") == (expected, revisions[-1])


def test_rejection_has_status_and_cause(cluster):
    with connect(cluster, cluster.await_leader()) as client, pytest.raises(Rejected, match="must be bytes") as raised:
        client.call("put", "/a", {"partitions": 3})
    assert raised.value.status == errors.InvalidArgument.code


def test_float_client_id_is_rejected_with_remedy(cluster):
    with connect(cluster, cluster.await_leader()) as client:
        client._client_id = 2.0**40
        with pytest.raises(Rejected, match=r"client ID must be an integer, not a float: .*BigInt"):
            client.call("put", "/a", b"1")


def test_float_request_id_is_rejected_with_remedy(cluster):
    with connect(cluster, cluster.await_leader()) as client:
        client._serial = 2.0**40
        with pytest.raises(Rejected, match=r"as its request ID, not a float: .*BigInt"):
            client.call("put", "/a", b"1")


FORKING_PROGRAM = """
import os, runpy, signal, sys
client = runpy.run_path(sys.argv[1])["Client"]([sys.argv[2]])
for child_calls in (1, 2, 0):
    if os.fork() == 0:
        signal.alarm(40)
        for _ in range(child_calls):
            print(client.call("allocate_id", "fork")[0], flush=True)
        client.close()
        sys.exit()
    assert os.wait()[1] == 0
    print(client.call("allocate_id", "fork")[0], flush=True)
"""


def test_writes_of_parent_and_forked_children_are_all_applied(cluster):
    completed = run_command(sys.executable, "-c", FORKING_PROGRAM, req_client.__file__, cluster.await_leader().endpoint)
    assert completed.stdout.split() == list("123456"), completed.stderr


ABANDONING_PROGRAM = """
import runpy, sys
Client = runpy.run_path(sys.argv[1])["Client"]
for _ in range(200):
    Client([sys.argv[2]])
print(Client([sys.argv[3]]).call("get", "/absent"))
"""


def test_clients_that_were_never_closed_block_no_other(cluster):
    endpoints = f"127.0.0.1:{free_ports(1)[0]}", cluster.await_leader().endpoint
    completed = run_command(sys.executable, "-c", ABANDONING_PROGRAM, req_client.__file__, *endpoints)
    assert (completed.stdout, completed.stderr) == ("[None]\n", "")


TERMINATING_PROGRAM = """
import contextlib, runpy, sys, threading, zmq
client = runpy.run_path(sys.argv[1])["Client"]([sys.argv[2]])
def watch():
    with contextlib.closing(client), contextlib.suppress(zmq.ContextTerminated):
        next(client.watch("/absent", 1))
threading.Thread(target=watch).start()
zmq.Context.instance().term()
"""


def test_terminating_the_context_ends_a_watch(cluster):
    endpoint = cluster.await_leader().endpoint
    completed = run_command(sys.executable, "-c", TERMINATING_PROGRAM, req_client.__file__, endpoint)
    assert (completed.returncode, completed.stderr) == (0, "")


def test_request_without_response_is_uncertain(monkeypatch):
    monkeypatch.setattr(req_client, "RETRY_S", 0)
    monkeypatch.setattr(req_client, "ATTEMPT_MS", 10)
    with closing(Client([f"127.0.0.1:{free_ports(1)[0]}"])) as client:
        for _ in range(2):
            with pytest.raises(Uncertain, match="put: no response from 127"):
                client.call("put", "/a", b"1")


@pytest.mark.parametrize("first_count", [0, 2_000, 4_000])
def test_acknowledged_small_request_extends_no_timeout(monkeypatch, first_count):
    waits, counts = [], count(first_count, 300)
    monkeypatch.setattr(Client, "_await_response", lambda _, timeout_ms: waits.append(timeout_ms) or req_client.SILENT)
    monkeypatch.setattr(Client, "_read_byte_count", lambda _: next(counts))
    with closing(Client([f"127.0.0.1:{free_ports(1)[0]}"])) as client:
        assert client._attempt(b"", 1_100, 0)[0] == req_client.SILENT
    assert 1_100 <= sum(waits) < 1_110


@pytest.mark.parametrize(("counts", "is_retried"), [([500], True), ([500, 100_500], False), ([0], False)])
def test_large_request_leaves_a_working_node_only_if_nothing_has_arrived(monkeypatch, counts, is_retried):
    waits, counts = [], chain(counts, repeat(counts[-1]))
    monkeypatch.setattr(Client, "_await_response", lambda _, timeout_ms: waits.append(timeout_ms) or req_client.SILENT)
    monkeypatch.setattr(Client, "_read_byte_count", lambda _: next(counts))
    monkeypatch.setattr(zmq.Socket, "poll", lambda socket, _: socket is not client._socket)
    monkeypatch.setattr(zmq.Socket, "recv", lambda _: codec.pack([1, 1, 0]))
    with closing(Client([f"127.0.0.1:{port}" for port in free_ports(2)])) as client:
        client._attempt(b"", 10_000, 500)
    assert (sum(waits) < 1_000) == is_retried


def test_request_after_failed_handshake_does_not_block(monkeypatch):
    """A real node may disconnect before the client has read its greeting, and ZeroMQ then keeps reconnecting."""
    monkeypatch.setattr(req_client, "RETRY_S", 0)
    monkeypatch.setattr(req_client, "ATTEMPT_MS", 10)
    public, secret = (key.decode() for key in zmq.curve_keypair())
    curve = {"ZMQ_CURVE_SERVERKEY": public, "ZMQ_CURVE_PUBLICKEY": public, "ZMQ_CURVE_SECRETKEY": secret}
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(Client([f"127.0.0.1:{listener.getsockname()[1]}"], curve)) as client,
        listener.accept()[0] as connection,
    ):
        connection.sendall(GREETING_WITHOUT_CURVE)
        client._socket.sndtimeo = 1_000  # a blocking send fails the test instead of hanging it
        until(lambda: not client._socket.poll(0, zmq.POLLOUT), "ZeroMQ to stop reconnecting")
        with pytest.raises(Uncertain, match="check the endpoints and the access key"):
            client.call("get", "/a")


def test_program_prints_keys_and_then_changes(cluster):
    leader = cluster.await_leader()
    command = sys.executable, req_client.__file__, leader.endpoint, "/program/"
    with connect(cluster, leader) as client:
        client.call("put", "/program/a", b"1")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
            try:
                assert program.stdout.readline() == "put /program/a b'1'\n"
                client.call("delete", "/program/a")
                assert program.stdout.readline() == "delete /program/a None\n"
            finally:
                program.send_signal(signal.SIGINT)
    assert program.returncode == 0


def test_write_is_not_retried_after_a_long_pause(monkeypatch):
    """The nodes may have forgotten the first attempt by then, and would apply the write again."""
    pauses, attempts = [], []
    clock = SimpleNamespace(monotonic=lambda: 3_600 * len(pauses), sleep=pauses.append)
    monkeypatch.setattr(req_client, "time", clock)
    monkeypatch.setattr(Client, "_attempt", lambda *args: attempts.append(args) or (req_client.UNCERTAIN, ["lost"]))
    with closing(Client([f"127.0.0.1:{free_ports(1)[0]}"])) as client, pytest.raises(Uncertain):
        client.call("put", "/a", b"1")
    assert len(attempts) == 1


class ScriptedClient(Client):
    """Gets the scripted statuses, each with a newer revision, and records the revision of each attempt."""

    def __init__(self, statuses):
        super().__init__([f"127.0.0.1:{port}" for port in free_ports(1)])
        self._statuses, self._seen, self.sent_revisions = iter(statuses), [9, 1], []

    def _attempt(self, request, timeout_ms, probe_after_ms):
        self.sent_revisions.append(codec.unpack(request)[MIN_REVISION][1])
        self._seen = [9, self._seen[1] + 1]
        return next(self._statuses), ["scripted"]


def test_write_keeps_its_revision_once_it_may_have_been_applied():
    with closing(ScriptedClient([req_client.TIMEOUT, req_client.UNCERTAIN, req_client.TIMEOUT, 0])) as client:
        client.call("put", "/a", b"")
    assert client.sent_revisions == [1, 2, 2, 2]


class TimedClient(Client):
    """Runs on a virtual clock. `respond` returns the duration, status and result of a request with these fields."""

    def __init__(self, monkeypatch, respond):
        super().__init__([f"127.0.0.1:{port}" for port in free_ports(3)])
        self._respond, self.now_s, self.requests = respond, 0, []
        monkeypatch.setattr(req_client, "time", SimpleNamespace(monotonic=lambda: self.now_s, sleep=self._sleep))

    def _sleep(self, duration_s):
        self.now_s += duration_s

    def _attempt(self, request, timeout_ms, probe_after_ms):
        self.requests.append(codec.unpack(request))
        self._response_id = self._serial
        duration_s, *response = self._respond(self.requests[-1])
        self._sleep(min(duration_s, timeout_ms / 1_000))
        return response if duration_s <= timeout_ms / 1_000 else (req_client.SILENT, ["no response"])


@pytest.mark.parametrize(("latency_s", "attempt_count"), [(0.7, 1), (3, 2), (8, 3), (11, 4)])
def test_late_response_needs_few_attempts(monkeypatch, latency_s, attempt_count):
    with closing(TimedClient(monkeypatch, lambda _: (latency_s, 0, [None]))) as client:
        client.call("get", "/a")
    assert len(client.requests) == attempt_count


@pytest.mark.parametrize(("value_bytes", "timeout_ms"), [(1_000, 975), (1_024, 9_975)])
def test_large_request_has_a_longer_timeout(monkeypatch, value_bytes, timeout_ms):
    with closing(TimedClient(monkeypatch, lambda _: (0, 0, []))) as client:
        client.call("put", "/a", bytes(value_bytes))
    assert [request[TIMEOUT_MS] for request in client.requests] == [timeout_ms]


def test_frozen_node_delays_a_call_for_one_second(monkeypatch):
    with closing(TimedClient(monkeypatch, lambda _: (1_000 * (len(client.requests) == 1), 0, []))) as client:
        client.call("put", "/a", b"")
    assert 1 <= client.now_s <= 1.01


def test_write_that_needs_almost_a_second_succeeds(monkeypatch):
    def respond(request):
        return (0.99, 0, []) if request[TIMEOUT_MS] > 990 else (request[TIMEOUT_MS] / 1_000, req_client.UNCERTAIN, [""])

    with closing(TimedClient(monkeypatch, respond)) as client:
        client.call("put", "/a", b"")
    assert len(client.requests) == 2


@pytest.mark.parametrize("outage_s", range(1, 12))
def test_frozen_node_delays_a_call_briefly_after_an_outage(monkeypatch, outage_s):
    def respond(request):
        if len(client.requests) % 3 == 0:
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
        return 1_000 * (len(client.requests) % 3 == 1), req_client.UNCERTAIN * (client.now_s < outage_s), [""]

    with closing(TimedClient(monkeypatch, respond)) as client:
        client.call("lease_keep_alive", [1])
    assert client.now_s < outage_s + 2.7


@pytest.mark.parametrize("value_bytes", [0, 100_000])
def test_call_to_frozen_nodes_fails_soon_after_the_time_for_retries(monkeypatch, value_bytes):
    with closing(TimedClient(monkeypatch, lambda _: (1_000, 0, []))) as client, pytest.raises(Uncertain):
        client.call("put", "/a", bytes(value_bytes))
    assert req_client.RETRY_S < client.now_s < 1.25 * req_client.RETRY_S


@pytest.mark.parametrize("is_old", [False, True])
def test_watch_reads_after_an_empty_poll_only_at_an_old_node(monkeypatch, is_old):
    results = iter([[]] * 3 + [[[PUT, ["/a", b"1"], None]]])

    def respond(request):
        if request[OP] == "range":
            return 0, 0, [[], None, 1]
        if request[-1] is not True:
            return 2, 0, [next(results), 1, False]
        return (0, errors.InvalidArgument.code, [""]) if is_old else (2, 0, [next(results), 1, False, 1])

    with closing(TimedClient(monkeypatch, respond)) as client:
        assert next(client.watch("/", 1)) == (PUT, "/a", b"1")
    assert [request[OP] for request in client.requests].count("range") == 3 * is_old
    assert len(client.requests) == 4 + 4 * is_old, "an old node rejects only one poll"
    assert client.requests[-1][ARGS + 2] == (2_000 if is_old else req_client.POLL_MS)


def test_watch_outlasts_nodes_that_stop_late_in_its_polls(monkeypatch):
    first, last = (2, 0, [[], 1, False, 1]), (0, 0, [[[PUT, ["/a", b"1"], None]], 2, False, 1])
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


@pytest.mark.parametrize("endpoint", ["127.0.0.1:{}", "a..invalid:{}"], ids=["refused", "unresolvable"])
def test_poll_leaves_endpoint_that_cannot_connect(cluster, endpoint):
    with closing(Client([endpoint.format(*free_ports(1)), cluster.await_leader().endpoint])) as client:
        client.call("watch_poll", "/absent", 0, wait_ms=3_600_000)


def test_connection_that_ended_while_idle_makes_no_write_uncertain(cluster, monkeypatch):
    monkeypatch.setattr(req_client, "ATTEMPT_MS", 30_000)
    follower = cluster.follower()
    with connect(cluster, follower) as client:
        client.call("status")
        follower.kill_all()
        cluster.restart(follower)
        cluster.await_converged()
        client._seen = [1, 1]
        with pytest.raises(Rejected) as raised:
            client.call("put", "/a", b"1")
    assert raised.value.status == errors.ClusterIdMismatch.code
