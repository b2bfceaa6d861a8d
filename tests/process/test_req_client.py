"""Runs examples/req_client.py against real nodes."""

import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import takewhile
from types import SimpleNamespace

import pytest
import zmq

from danube_raft import errors
from danube_raft.wire import codec
from danube_raft.wire.client import MIN_REVISION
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

    lost_request = None

    def _attempt(self, request, timeout_ms):
        response = super()._attempt(request, timeout_ms)
        if self._serial % 10 or request is self.lost_request:
            return response
        self.lost_request = request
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
        assert client.lost_request
    assert ids == list(range(1, 31))


def test_watch_leaves_partitioned_node(cluster, monkeypatch):
    monkeypatch.setattr(req_client, "POLL_MS", 100)
    cluster.await_converged()
    follower = cluster.follower()
    with connect(cluster, follower) as watcher, connect(cluster, cluster.await_leader()) as writer:
        _, revision = watcher.read("/partition/")
        cluster.isolate(follower)
        try:
            writer.call("put", "/partition/a", b"1")
            assert next(watcher.watch("/partition/", revision)) == (PUT, "/partition/a", b"1")
        finally:
            cluster.heal()


def test_call_after_interrupted_call_gets_its_own_response(cluster, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with connect(cluster, cluster.await_leader()) as client:
        with monkeypatch.context() as patch:
            patch.setattr(zmq.Socket, "poll", interrupt)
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


def test_request_without_response_is_uncertain(monkeypatch):
    monkeypatch.setattr(req_client, "RETRY_S", 0)
    monkeypatch.setattr(req_client, "ATTEMPT_MS", 10)
    with closing(Client([f"127.0.0.1:{free_ports(1)[0]}"])) as client:
        for _ in range(2):
            with pytest.raises(Uncertain, match="put: no response from 127"):
                client.call("put", "/a", b"1")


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

    def _attempt(self, request, timeout_ms):
        self.sent_revisions.append(codec.unpack(request)[MIN_REVISION][1])
        self._seen = [9, self._seen[1] + 1]
        return next(self._statuses), ["scripted"]


def test_write_keeps_its_revision_once_it_may_have_been_applied():
    with closing(ScriptedClient([req_client.TIMEOUT, req_client.UNCERTAIN, req_client.TIMEOUT, 0])) as client:
        client.call("put", "/a", b"")
    assert client.sent_revisions == [1, 2, 2, 2]
