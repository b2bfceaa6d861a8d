"""Runs examples/req_client.py against real nodes."""

import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import takewhile

import pytest
import zmq

from danube_raft import errors
from danube_raft.wire.lineage import LINEAGE_COUNT
from examples import req_client
from examples.req_client import DELETE, PUT, Client, Rejected, Uncertain
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import run_command, until

pytestmark = [pytest.mark.process, pytest.mark.basic]

WRITES = 20
"""Before the leader is killed, and again afterwards."""
TIMEOUT_S = 120


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RealCluster(tmp_path_factory.mktemp("req"), proxied=True) as real_cluster:
        yield real_cluster


def connect(cluster, first):
    """A client that starts at the node `first`."""
    return closing(Client([first.endpoint, *(node.endpoint for node in cluster.nodes if node is not first)]))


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


@pytest.mark.parametrize("poll_ms", [1_000, 600_000], ids=["unconfirmed poll", "rejected poll"])
def test_watch_leaves_partitioned_node(cluster, monkeypatch, poll_ms):
    monkeypatch.setattr(req_client, "POLL_MS", 1_000)
    cluster.await_converged()
    follower = cluster.follower()
    with connect(cluster, follower) as watcher, connect(cluster, cluster.await_leader()) as writer:
        changes = watcher.watch("/partition/", watcher.read("/partition/")[1])
        with ThreadPoolExecutor() as threads:
            first_change = threads.submit(next, changes)
            until(lambda: watcher._session.serial > 2, "the second poll")
            writer.call("put", "/partition/a", b"0")
            assert first_change.result(TIMEOUT_S) == (PUT, "/partition/a", b"0")
        monkeypatch.setattr(req_client, "POLL_MS", poll_ms)
        cluster.isolate(follower)
        try:
            writer.call("put", "/partition/a", b"1")
            started_at = time.monotonic()
            assert next(changes) == (PUT, "/partition/a", b"1")
            assert time.monotonic() - started_at < 30, "the longest poll lasts 30 s"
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


def test_records_have_revisions_and_lease(cluster):
    with connect(cluster, cluster.await_leader()) as client:
        lease, *_ = client.call("lease_grant", 600_000)
        created, *_ = client.call("put", "/records/a", b"1")
        assert client.read_records("/records/") == (
            {"/records/a": ("/records/a", b"1", created, created, 1, 0)},
            created,
        )

        updated, *_ = client.call("put", "/records/a", b"2", False, lease)
        client.call("delete", "/records/a")
        changes = client.watch_records("/records/", created)
        assert next(changes) == (PUT, req_client.Record("/records/a", b"2", created, updated, 2, lease))
        kind, record = next(changes)
        assert (kind, record.key, record.mod_revision) == (DELETE, "/records/a", updated + 1)


def test_rejection_has_status_and_cause(cluster):
    with connect(cluster, cluster.await_leader()) as client, pytest.raises(Rejected, match="must be bytes") as raised:
        client.call("put", "/a", {"partitions": 3})
    assert raised.value.status == errors.InvalidArgument.code


def test_float_client_id_is_rejected_with_remedy(cluster):
    with connect(cluster, cluster.await_leader()) as client:
        client._session.client_id = 2.0**40
        with pytest.raises(Rejected, match=r"client ID must be an integer, not a float: .*BigInt"):
            client.call("put", "/a", b"1")


def test_float_request_id_is_rejected_with_remedy(cluster):
    with connect(cluster, cluster.await_leader()) as client:
        client._session.serial = 2.0**40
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


def test_request_after_failed_handshake_does_not_block(cluster, monkeypatch):
    """The node has no cluster key, and the client has an access key."""
    monkeypatch.setattr(req_client, "RETRY_S", 0.2)
    public, secret = (key.decode() for key in zmq.curve_keypair())
    curve = {"ZMQ_CURVE_SERVERKEY": public, "ZMQ_CURVE_PUBLICKEY": public, "ZMQ_CURVE_SECRETKEY": secret}
    with (
        closing(Client([cluster.await_leader().endpoint], curve)) as client,
        pytest.raises(Uncertain, match="check the endpoints and the access key"),
    ):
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


def test_write_with_lost_response_is_applied_once(cluster, monkeypatch):
    exchange = req_client._Connection.exchange
    lost_ids = set()

    def lose_every_tenth_response(connection, request_id, *arguments):
        response = exchange(connection, request_id, *arguments)
        if request_id % 10 or request_id in lost_ids:
            return response
        lost_ids.add(request_id)
        connection.close()
        raise req_client._NoResponse(req_client.SILENT)

    monkeypatch.setattr(req_client._Connection, "exchange", lose_every_tenth_response)
    with connect(cluster, cluster.nodes[0]) as client:
        ids = [client.call("allocate_id", "req")[0] for _ in range(30)]
    assert (ids, len(lost_ids)) == (list(range(1, 31)), 3)


@pytest.mark.parametrize("endpoint", ["127.0.0.1:{}", "a..invalid:{}"], ids=["refused", "unresolvable"])
def test_poll_leaves_endpoint_that_cannot_connect(cluster, endpoint):
    with closing(Client([endpoint.format(*free_ports(1)), cluster.await_leader().endpoint])) as client:
        client.call("watch_poll", "/absent", 0, wait_ms=3_600_000)


@pytest.mark.parametrize(("id_change", "revision"), [(1, 1), (LINEAGE_COUNT, 2**40)], ids=["unrelated", "older"])
def test_other_cluster_is_not_reported_as_a_recovery(cluster, id_change, revision):
    with connect(cluster, cluster.follower()) as client:
        client.call("status")
        client._session.min_revision = (client._session.min_revision[0] ^ id_change, revision)
        with pytest.raises(req_client.ClusterIdMismatch, match="has its data directory"):
            client.call("get", "/a")


def test_connection_that_ended_while_idle_makes_no_write_uncertain(cluster, monkeypatch):
    monkeypatch.setattr(req_client, "ATTEMPT_MS", 30_000)
    follower = cluster.follower()
    with connect(cluster, follower) as client:
        client.call("status")
        follower.kill_all()
        cluster.restart(follower)
        cluster.await_converged()
        client._session.min_revision = (client._session.min_revision[0] ^ LINEAGE_COUNT, 1)
        with pytest.raises(Rejected) as raised:
            client.call("put", "/a", b"1")
    assert raised.value.status == errors.ClusterIdMismatch.code
