"""Whom the audit records name, who may read them, and that every node of a cluster returns the same."""

import random
from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.kv.users import UserCredential
from danube_raft.node.handler import INTERNAL_IDENTITY_PREFIX, Credentials, pack_caller
from danube_raft.wire import local
from tests.support.stepped.authenticated_kv import ADMIN, AuthenticatedKv
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.suite.seeds import series


@pytest.fixture
def node(tmp_path):
    return AuthenticatedKv(tmp_path, delete_max_keys=20, batch_max_bytes=2_048)


def write(node, *request, **sender):
    """Return the user and host of each revision that a request creates."""
    revision = node.machine.revision
    node.send_and_run(request[0], 1, *request[1:], **sender)
    for _ in range(30):
        node.settle()
        node.advance(5)
    return [row[3:] for row in node.machine.audit.find_all(range(revision + 1, revision + 99))]


def test_only_admins_read_users_and_hosts(node):
    app, boss = node.add_user("app", write=("*",)), node.add_user("boss", admin=True)
    write(node, "put", "/k", b"v", key=app, host="10.0.0.1")
    revision, sender = node.machine.revision, ("app (host)", "10.0.0.1")
    for request_id, (key, visible) in enumerate([(ADMIN, sender), (boss, sender), (app, (None, None))], 2):
        node.send_and_run("audit", request_id, (revision,), key=key, consistency="stale")
        assert node.replies(request_id) == [(0, revision, ((revision, 0, "request", *visible),))]


def test_envelope_names_the_sender_only_on_the_internal_port(node):
    app = node.add_user("app", write=("*",))
    node.add_user("victim", write=("*",))
    node_key, victim = node.kv.replica.identity.key, Credentials(False, name=b"victim")
    for identity, key, credentials, expected in [
        (b"native", app, victim, ("app (host)", "10.0.0.1")),
        (b"native", ADMIN, victim, ("(admin)", "10.0.0.1")),
        (b"native", node_key, victim, ("", "10.0.0.1")),
        (INTERNAL_IDENTITY_PREFIX, node_key, victim, ("victim", "10.9.9.9")),
        (INTERNAL_IDENTITY_PREFIX, node_key, Credentials(True), ("", "10.9.9.9")),
    ]:
        envelope = identity, pack_caller(credentials.pack(), b"10.9.9.9"), b""
        assert write(node, "put", "/k", b"v", key=key, envelope=envelope, host="10.0.0.1") == [expected]


def test_no_user_is_recorded_as_the_admin_key(node):
    for name, recorded_name in [("admin", "admin"), ("node", "node"), ("(admin)", r"\(admin)")]:
        key = node.add_user(f"user{len(name)}", write=("*",))
        credentials = node.machine.users.by_key
        credentials[key] = UserCredential(name, name, credentials[key].permissions)
        assert write(node, "put", "/k", b"v", key=key, host="::1") == [(recorded_name, "::1")]


def test_each_chunk_of_a_large_delete_names_its_sender(node):
    for number in range(24):
        node.write("put", f"/big/{number}", b"v")
    senders = write(node, "delete_prefix", "/big/", True, key=ADMIN, host="::1", client_id=5, serial=1)
    assert senders == [("(admin)", "::1")] * 12


def test_senders_count_towards_the_size_of_a_batch(node):
    for number in range(100):
        node.send("put", number, "/k", b"", key=ADMIN, host=f"{number:040}")
    node.tick()
    assert max(len(proposal.payload) for proposal in node.pop_sent(local.Propose)) <= 2_048


def test_senders_stay_with_their_writes_when_a_lost_batch_shrinks(node):
    node.send("put", 1, "/a", b"", key=ADMIN, host="10.0.0.1", timeout_ms=10)
    node.send_and_run("put", 2, "/b", b"", key=ADMIN, host="10.0.0.2", timeout_ms=30_000)
    assert node.pop_sent(local.Propose)
    node.advance(20)
    assert sorted(write(node, "put", "/c", b"", key=ADMIN, host="10.0.0.3")) == [
        ("(admin)", "10.0.0.2"),
        ("(admin)", "10.0.0.3"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=30))
def test_cluster_matches_model_across_failovers_and_snapshots(seed):
    rng, rows = random.Random(seed), {}
    config = replace(Config(), snapshot_log_bytes=1_000, snapshot_tail_entries=1, snapshot_backoff_max_ms=100)
    cluster = SteppedCluster([MemoryNode(number, config, 1_000) for number in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    cluster.advance(3_000)
    for round_number in range(1, 4):
        session = {"client_id": round_number, "low_water": 1}
        victim, cluster.partitioned = leader, {leader.node_id}
        victim.send("put", "/k", b"", host="lost", serial=1, **session)
        leader = cluster.await_leader(other_than=victim.node_id)
        survivors = [node for node in cluster.running_nodes() if node is not victim]
        for first_serial in range(1, 40, 4):
            leader.wall_ms += rng.randint(-5_000, 9_000)
            requests = []
            for serial in range(first_serial, first_serial + 4):
                node, host = rng.choice(survivors), f"10.0.0.{rng.randrange(3)}"
                requests.append((node, host, node.send("put", "/k", b"", host=host, serial=serial, **session)))
            cluster.advance(50)
            for node, host, request_id in requests:
                ((*_, revision, _, _),) = node.pop_replies(request_id)
                rows[revision] = revision, leader.wall_ms, "request", "", host
        oldest_revision = rng.randint(min(rows), max(rows))
        assert cluster.call(leader, "compact", oldest_revision)[0] == 0
        rows = {revision: row for revision, row in sorted(rows.items()) if revision >= oldest_revision}
        for _ in range(2):
            assert cluster.call(leader, "delete", "/absent")[0] == cluster.call(leader, "snapshot_take")[0] == 0
            cluster.advance(200)
        if rng.random() < 0.5:
            victim.power_loss()
        stale_state, cluster.partitioned = victim.machine, set()
        cluster.advance(3_000)
        assert victim.machine is not stale_state, "the node has installed a snapshot"
        for node in cluster.running_nodes():
            assert cluster.call(node, "audit", tuple(range(200))) == (0, max(rows), tuple(rows.values()))
        leader = cluster.await_leader()
