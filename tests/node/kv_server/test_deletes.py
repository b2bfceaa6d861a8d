"""A large delete lets other writes interleave, and returns the total count, whichever nodes have worked on it."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.errors import LeaseNotFound, NoLeader, Timeout, TooManyOperations, Unauthenticated, Uncertain
from danube_raft.kv import limits
from danube_raft.node.handler import CLIENTS, FromClient
from danube_raft.node.kv_server.cleanup.deletes import CHUNK_SIZE_DIVISOR, MAX_QUEUE_BYPASS_KEYS, DeleteChunks
from danube_raft.node.kv_server.cleanup.proposal_pacer import ProposalPacer
from danube_raft.wire import local
from danube_raft.wire.client import pack_request
from danube_raft.wire.commands import ARGUMENTS, NAME
from tests.support.kv.payloads import unpack_commands
from tests.support.stepped.authenticated_kv import AuthenticatedKv
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_kv import batch
from tests.support.stepped.stepped_node import CLUSTER_ID, ENVELOPE, SteppedNode
from tests.support.suite.seeds import series

CONFIG = replace(Config(), delete_max_keys=20)
CHUNK_KEYS = 2
KEY_COUNT = 90
IN_STEPS = True


def put_keys(node, count=KEY_COUNT, prefix="/many/", **header):
    """Put `count` keys under `prefix`."""
    for number in range(count):
        assert node.call("put", f"{prefix}{number:03}", b"", **header)[0] == 0


def deletes_by_revision(node):
    """How many keys were deleted at each revision."""
    return Counter(event[3] for event in node.machine.history.events if event[1] is None)


@pytest.fixture
def node():
    """A node that deletes up to 20 keys at once, and larger prefixes in chunks of two keys."""
    return SteppedNode(CONFIG)


def test_chunked_delete_spans_revisions_and_returns_total_key_count(node):
    put_keys(node)
    assert node.call("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)[::2] == (0, KEY_COUNT)
    assert sum(deletes_by_revision(node).values()) == KEY_COUNT
    assert max(deletes_by_revision(node).values()) == CHUNK_KEYS


def test_chunked_delete_without_session_returns_total_key_count(node):
    put_keys(node)
    assert node.call("delete_prefix", "/many/", IN_STEPS)[::2] == (0, KEY_COUNT)
    put_keys(node, 30)
    assert node.call("delete_prefix", "/many/", IN_STEPS)[::2] == (0, 30)


def test_delete_within_key_limit_uses_one_revision(node):
    put_keys(node, 20)
    assert node.call("delete_prefix", "/many/", client_id=7, serial=1)[::2] == (0, 20)
    assert list(deletes_by_revision(node).values()) == [20]


def test_other_writes_are_applied_between_chunks(node):
    put_keys(node)
    request = node.send("delete_prefix", "/many/", IN_STEPS)
    for _ in range(6):
        for name in node.handlers:
            node.step(name)
    assert node.pop_replies(request) == []
    status, revision, *_ = node.call("put", "/other", b"")
    assert status == 0
    assert min(deletes_by_revision(node)) < revision < max(deletes_by_revision(node))


def test_retried_chunked_delete_returns_same_key_count(node):
    """The first response was lost."""
    put_keys(node)
    first = node.call("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)
    put_keys(node, 50)
    assert node.call("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)[2:] == first[2:] == (KEY_COUNT,)
    assert len(node.machine.history.records) == 50, "keys written after the response remain"


@pytest.mark.parametrize(("max_expired_sessions", "error"), [(10, Uncertain), (0, Timeout)])
def test_late_duplicate_of_chunked_delete_deletes_nothing(node, monkeypatch, max_expired_sessions, error):
    monkeypatch.setattr(limits, "MAX_EXPIRED_SESSIONS", max_expired_sessions)
    header = {"client_id": 7, "serial": 1, "low_water": 1, "min_revision": (CLUSTER_ID, node.machine.revision)}
    assert node.call("delete_prefix", "/many/", IN_STEPS, **header)[::2] == (0, 0)
    node.machine.cluster_ms += limits.SESSION_IDLE_TIMEOUT_MS
    put_keys(node)
    assert node.call("delete_prefix", "/many/", IN_STEPS, **header)[0] == error.code
    assert deletes_by_revision(node) == {}


@pytest.mark.basic
@pytest.mark.slow
@pytest.mark.parametrize(
    ("pause_ms", "max_expired_sessions"),
    [pytest.param(1_000, 0, id="live"), pytest.param(5_000, 10, id="expired"), pytest.param(5_000, 0, id="forgotten")],
)
def test_late_duplicate_at_lagging_node_deletes_no_new_key(monkeypatch, pause_ms, max_expired_sessions):
    monkeypatch.setattr(limits, "MAX_EXPIRED_SESSIONS", max_expired_sessions)
    monkeypatch.setattr(limits, "SESSION_IDLE_TIMEOUT_MS", 4_000)
    cluster = SteppedCluster([MemoryNode(node_id, CONFIG, 1_000) for node_id in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    cluster.advance(5_000)
    paused_node = next(node for node in cluster.nodes.values() if node is not leader)
    keys = [f"/many/{number:03}" for number in range(30)]
    for key in keys:
        cluster.call(leader, "put", key, b"")
    cluster.advance(500)
    header = {"client_id": 7, "serial": 1, "low_water": 1, "min_revision": (CLUSTER_ID, leader.machine.revision)}
    cluster.down.add(paused_node.node_id)
    assert cluster.call(leader, "delete_prefix", "/many/", IN_STEPS, **header)[0] == 0
    cluster.advance(pause_ms)
    for key in keys:
        cluster.call(leader, "put", key, b"")

    cluster.down.clear()
    paused_node.now = cluster.now
    request_id = paused_node.send("delete_prefix", "/many/", IN_STEPS, timeout_ms=5_000, **header)
    cluster.advance(6_000)
    assert leader.machine.history.records.keys() >= set(keys)
    (reply,) = paused_node.pop_replies(request_id)
    assert ("min_revision" in str(reply)) == (leader.machine.sessions.expired.horizon > 0)


def record_batches(node):
    """The commands of each batch that the node proposes from now on."""
    batches = []
    route = node._route

    def record_and_route(sender, edge, message):
        if isinstance(message, local.Propose):
            batches.append([str(command[NAME]) for command in unpack_commands(message.payload) if command])
        route(sender, edge, message)

    node._route = record_and_route
    return batches


def test_large_deletes_are_proposed_in_separate_batches():
    """Fifty large deletes in one entry would block other writes as long as a single delete of fifty times the size."""
    node = SteppedNode(replace(Config(), delete_max_keys=40 * CHUNK_SIZE_DIVISOR))
    lease = node.call("lease_grant", 60_000)[2]
    for group in range(4):
        put_keys(node, 20, f"/{group}/")
    for number in range(30):
        node.call("put", f"/leased/{number}", b"", False, lease)
    batches = record_batches(node)
    requests = [
        node.send("delete_prefix", "/0/"),
        node.send("txn", (), (("delete_prefix", "/1/"), ("put", "/done", b"")), ()),
        node.send("lease_revoke", lease),
        node.send("delete_prefix", "/2/"),
        node.send("delete_prefix", "/3/"),
        node.send("put", "/small", b""),
        node.send("delete_prefix", "/done"),
    ]
    node.settle()
    replies = [node.pop_replies(request)[0] for request in requests]
    assert [reply[2] for reply in replies] == [0] * 7
    assert [reply[7] for reply in replies[:5]] == [20, True, 30, 20, 20]
    assert batches == [
        ["put", "delete_prefix", "delete_prefix", "txn", "expire"], ["lease_revoke", "expire"],
        ["delete_prefix", "delete_prefix", "expire"],
    ]  # fmt: skip


def test_chunked_delete_does_not_block_other_large_deletes(node):
    put_keys(node)
    put_keys(node, 15, "/other/")
    first, second = node.send("delete_prefix", "/many/", IN_STEPS), node.send("delete_prefix", "/other/", IN_STEPS)
    while not (reply := node.pop_replies(second)):
        for name in node.handlers:
            node.step(name)
    assert reply[0][7] == 15
    assert not node.pop_replies(first)
    node.settle()
    assert node.pop_replies(first)[0][7] == KEY_COUNT


def test_large_delete_is_not_chunked_when_session_table_is_full(node, monkeypatch):
    """The chunks need a session."""
    put_keys(node)
    node.call("put", "/x", b"", client_id=7, serial=1)
    monkeypatch.setattr(limits, "MAX_SESSIONS", 1)
    assert node.call("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=2)[::2] == (0, KEY_COUNT)
    assert list(deletes_by_revision(node).values()) == [KEY_COUNT]


def test_chunked_delete_count_is_correct_despite_session_id_collision(node):
    """A client could compute the ID of the chunks' session."""
    put_keys(node)
    session = DeleteChunks(("delete_prefix", 7, 1, 1, "/many/"), b"", allows_steps=True).owner
    node.call("put", "/x", b"", client_id=session, serial=1)
    node.call("txn", (), (("get", "/x"),), (), client_id=session, serial=2)
    assert node.call("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)[::2] == (0, KEY_COUNT)


def test_delete_with_reused_serial_returns_cached_result(node):
    put_keys(node)
    for serial, write in enumerate((("txn", (), ()), ("put", "/x", b""), ("delete", "/x", True)), 1):
        first = node.call(*write, client_id=7, serial=serial, low_water=1)
        assert node.call("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=serial, low_water=1) == first
    assert len(node.machine.history.records) == KEY_COUNT


def test_shutdown_fails_queued_deletes(node):
    put_keys(node)
    put_keys(node, 15, "/other/")
    requests = [node.send("delete_prefix", "/many/", IN_STEPS), node.send("delete_prefix", "/other/", IN_STEPS)]
    for name in node.handlers:
        node.step(name)
    node.kv.can_exit(node.now)
    node.settle()
    assert [node.pop_replies(request)[0][2] for request in requests] == [Uncertain.code, NoLeader.code]


def test_rejected_delete_does_not_block_next_delete(node):
    put_keys(node, 15, "/a/")
    put_keys(node, 15, "/b/")
    rejected_request = node.send("txn", (), (("delete_prefix", "/a/"), ("put", "/x", b"", False, 99)), ())
    valid_request = node.send("delete_prefix", "/b/")
    node.settle()
    assert node.pop_replies(rejected_request)[0][2] == LeaseNotFound.code
    assert node.pop_replies(valid_request)[0][2] == 0


def test_timed_out_delete_reports_deleted_key_count(node):
    """Nothing more is deleted after the response."""
    put_keys(node)
    request = node.send("delete_prefix", "/many/", IN_STEPS, timeout_ms=50)
    for _ in range(6):
        for name in node.handlers:
            node.step(name)
    node.now += 50
    node.settle()
    (reply,) = node.pop_replies(request)
    remaining_keys = len(node.machine.history.records)
    assert reply[2] == Uncertain.code
    assert reply[7].startswith(f"the delete was interrupted after at least {reply[8]} keys because the deadline passed")
    assert 0 < reply[8] <= KEY_COUNT - remaining_keys < KEY_COUNT
    node.advance(ProposalPacer.MAX_PAUSE_MS)
    assert node.call("delete_prefix", "/many/", IN_STEPS)[::2] == (0, remaining_keys)


# ---------------------------------------------------------------- several nodes


@pytest.fixture
def cluster():
    """Three nodes with a leader, and many keys."""
    cluster = SteppedCluster([MemoryNode(number, CONFIG, 1_000) for number in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    for number in range(KEY_COUNT):
        assert cluster.call(leader, "put", f"/many/{number:03}", b"")[0] == 0
    cluster.advance(200)
    return cluster


@pytest.mark.slow
def test_nodes_running_same_delete_return_same_key_count(cluster):
    """The client got no response within a second, and retried on the next node."""
    request_ids = {
        node: node.send("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1) for node in cluster.nodes.values()
    }
    cluster.advance(300)
    for node, number in request_ids.items():
        assert [(reply[2], *reply[7:]) for reply in node.pop_replies(number)] == [(0, KEY_COUNT)]
        assert sum(deletes_by_revision(node).values()) == KEY_COUNT


def test_deleted_key_count_is_correct_after_failover_to_another_node(cluster):
    leader = cluster.await_leader()
    first, second = (node for node in cluster.nodes.values() if node is not leader)
    first.send("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)
    while len(first.machine.history.records) > KEY_COUNT // 2:
        cluster.step()
    cluster.down.add(first.node_id)
    assert cluster.call(second, "delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)[::2] == (0, KEY_COUNT)


def test_lagging_node_deletes_nothing_after_delete_completed(cluster):
    """The node is processing an old duplicate of the request, and has not seen that another node completed it."""
    leader = cluster.await_leader()
    lagging_node = next(node for node in cluster.nodes.values() if node is not leader)
    lagging_node.paused.add("kv-server")
    duplicate_id = lagging_node.send("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)
    assert cluster.call(leader, "delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)[::2] == (0, KEY_COUNT)
    for number in range(KEY_COUNT):
        assert cluster.call(leader, "put", f"/many/{number:03}", b"new")[0] == 0
    lagging_node.paused.clear()
    cluster.advance(500)
    assert [(reply[2], *reply[7:]) for reply in lagging_node.pop_replies(duplicate_id)] == [(0, KEY_COUNT)]
    assert len(leader.machine.history.records) == KEY_COUNT


# ---------------------------------------------------------------- permissions


@pytest.mark.parametrize("heavy_key_count", [150, 250], ids=["whole", "chunked"])
def test_light_user_does_not_wait_for_large_deletes_of_another(tmp_path, heavy_key_count):
    node = AuthenticatedKv(tmp_path, delete_max_keys=200)
    heavy = node.add_user("heavy", write=("/heavy/",))
    light = node.add_user("light", write=("/light/",))
    key_counts = {f"/heavy/{number}/": heavy_key_count for number in range(5)} | {"/light/": 20}
    for prefix, key_count in key_counts.items():
        for number in range(key_count):
            node.write("put", f"{prefix}{number:03}", b"")

    for request_id, prefix in enumerate(key_counts, 1):
        node.send_and_run("delete_prefix", request_id, prefix, IN_STEPS, key=light if prefix == "/light/" else heavy)
    while not node.replies(5):
        node.settle()
        node.advance(10)

    assert [node.replies(request_id)[0][2] for request_id in range(1, 7)] == list(key_counts.values())
    tombstones = [event for event in node.machine.history.events if event[1] is None]
    light_revision = next(event[3] for event in tombstones if event[0].startswith("/light/"))
    assert light_revision <= tombstones[0][3] + 2


def test_removing_user_fails_its_large_delete(tmp_path):
    """This holds whether the request is queued or its first chunk is in flight."""
    node = AuthenticatedKv(tmp_path, delete_max_keys=20)
    keys = [node.add_user(name, write=("/many",)) for name in ("first", "second")]
    for number in range(KEY_COUNT):
        node.write("put", f"/many/{number}", b"")
    for number, key in enumerate(keys, 1):
        node.send("delete_prefix", number, "/many/", IN_STEPS, key=key, client_id=number, serial=1)
    node.tick()
    node.write("user_remove", "first")
    node.write("user_remove", "second")
    node.settle()
    assert [reply[0] for reply in node.replies(1)] == [Unauthenticated.code]
    assert [reply[0] for reply in node.replies(2)] == [Unauthenticated.code]
    assert len(node.machine.history.records) == KEY_COUNT


def test_partly_applied_delete_fails_as_uncertain(tmp_path):
    """A rejection would imply that nothing was deleted."""
    node = AuthenticatedKv(tmp_path, delete_max_keys=20)
    key = node.add_user("first", write=("/many",))
    for number in range(KEY_COUNT):
        node.write("put", f"/many/{number}", b"")
    node.send("delete_prefix", 1, "/many/", IN_STEPS, key=key, client_id=1, serial=1)
    node.tick()
    (chunk_proposal,) = node.pop_sent(local.Propose)
    node.commit(batch(node.machine.applied_index + 1, chunk_proposal.payload, (1, 1, chunk_proposal.seq)))
    node.write("user_remove", "first")
    node.settle()
    (reply,) = node.replies(1)
    assert (reply[0], reply[3]) == (Uncertain.code, CHUNK_KEYS)


@pytest.mark.slow
def test_unchunked_retry_of_chunked_delete_returns_total_key_count(cluster):
    """The node considers the delete small. Other nodes have deleted most of the keys by the time it is applied."""
    leader = cluster.await_leader()
    lagging_node = next(node for node in cluster.nodes.values() if node is not leader)
    lagging_node.paused.add("kv-server")
    for number in range(KEY_COUNT):
        assert cluster.call(leader, "put", f"/late/{number:03}", b"")[0] == 0
    first = leader.send("delete_prefix", "/late/", IN_STEPS, client_id=7, serial=1)
    while len(leader.machine.history.records) > KEY_COUNT + 2 * MAX_QUEUE_BYPASS_KEYS:
        cluster.step()
    lagging_node.kv.receive(
        CLIENTS,
        FromClient(ENVELOPE, pack_request("delete_prefix", 900, "/late/", IN_STEPS, client_id=7, serial=1)),
        cluster.now,
    )
    lagging_node.paused.clear()
    cluster.advance(500)
    assert [(reply[2], *reply[7:]) for reply in (*leader.pop_replies(first), *lagging_node.pop_replies(900))] == [
        (0, KEY_COUNT)
    ] * 2


def test_chunked_delete_stays_behind_the_queued_writes_of_its_client(node):
    put_keys(node)
    for number in range(40):
        node.send("put", f"/other/{number}", bytes(200_000))
    node.send("put", "/many/last", b"")
    request = node.send("delete_prefix", "/many/", IN_STEPS, client_id=7, serial=1)
    node.advance(2_000)
    assert [(reply[2], *reply[7:]) for reply in node.pop_replies(request)] == [(0, KEY_COUNT + 1)]
    first_delete_revision = min(deletes_by_revision(node))
    assert all(event[1] is None for event in node.machine.history.events if event[3] >= first_delete_revision)


def test_marker_of_the_pacer_follows_an_expensive_delete(tmp_path):
    node = AuthenticatedKv(tmp_path)
    key = node.add_user("a", write=("*",))
    for first in range(0, 2_000, 100):
        node.write("txn", (), tuple(("put", f"/many/{first + number}", b"") for number in range(100)), ())
    node.settle()
    node.send_and_run("delete_prefix", 1, "/many/", IN_STEPS, key=key)
    commands = [command for each in node.pop_sent(local.Propose) for command in unpack_commands(each.payload)]
    assert [command[NAME] for command in commands] == ["delete_prefix", "expire"]


# ---------------------------------------------------------------- atomic deletes


@pytest.mark.parametrize("header", [{}, {"client_id": 7, "serial": 1}], ids=["no-serial", "serial"])
def test_atomic_delete_above_the_limit_deletes_nothing(node, header):
    put_keys(node, 21)
    status, _, message, limit = node.call("delete_prefix", "/many/", **header)
    assert (status, limit) == (TooManyOperations.code, 20)
    assert all(form in message for form in ("nothing was deleted", "atomic=False", "--in-steps"))
    assert not deletes_by_revision(node)


def test_retry_of_rejected_delete_is_rejected_although_keys_are_fewer(node):
    put_keys(node, 21)
    first = node.call("delete_prefix", "/many/", client_id=7, serial=1)
    node.call("delete", "/many/000")
    assert node.call("delete_prefix", "/many/", client_id=7, serial=1)[2:] == first[2:]
    assert len(node.machine.history.records) == 20


def test_large_delete_takes_steps_unasked_below_level_10(tmp_path):
    node = AuthenticatedKv(tmp_path, delete_max_keys=20)
    node.machine.set_feature_level(9)
    key = node.add_user("a", write=("*",))
    for number in range(30):
        node.write("put", f"/many/{number}", b"")
    node.send_and_run("delete_prefix", 1, "/many/", key=key, client_id=7, serial=1)
    for _ in range(50):
        node.settle()
        node.advance(10)
    assert [reply[::2] for reply in node.replies(1)] == [(0, 30)]


def test_in_steps_never_enters_the_log(tmp_path):
    """Nodes of 0.11.0 would apply the command as an invalid one."""
    node = AuthenticatedKv(tmp_path)
    key = node.add_user("a", write=("*",))
    node.settle()
    node.send_and_run("delete_prefix", 1, "/many/", IN_STEPS, key=key)
    (command,) = (command for each in node.pop_sent(local.Propose) for command in unpack_commands(each.payload))
    assert command[ARGUMENTS:] == ("/many/",)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(12, long=200))
def test_attempts_at_nodes_that_disagree_have_one_true_outcome(seed):
    """The nodes have different limits and lags. An attempt with `in_steps` stands for one at a lower feature level."""
    rng = random.Random(seed)
    key_count = 30
    nodes = [MemoryNode(n, replace(CONFIG, delete_max_keys=limit), 1_000) for n, limit in enumerate((10, 20, 40), 1)]
    cluster = SteppedCluster(nodes, 1_000)
    leader = cluster.await_leader()
    for number in range(key_count):
        assert cluster.call(leader, "put", f"/many/{number:03}", b"")[0] == 0
    cluster.advance(200)
    assert all(node.machine.feature_level == limits.FEATURE_LEVEL for node in nodes)

    request_ids = {}
    for node in rng.sample(nodes, 3):
        request_ids[node] = node.send("delete_prefix", "/many/", rng.random() < 0.4, client_id=7, serial=1)
        if node is not leader and rng.random() < 0.5:
            node.paused.add("kv-server")
        for _ in range(rng.choice((0, 0, 1, 3, 20))):
            cluster.step()
    cluster.advance(rng.randrange(100))
    for node in nodes:
        node.paused.clear()
    cluster.advance(1_000)

    deleted_count = sum(deletes_by_revision(leader).values())
    replies = [reply for node, request_id in request_ids.items() for reply in node.pop_replies(request_id)]
    outcomes = [(reply[2], reply[7] if reply[2] == 0 else 0) for reply in replies]
    assert outcomes == [(0, key_count) if deleted_count else (TooManyOperations.code, 0)] * 3
    assert deleted_count in (0, key_count)


def test_chunk_that_follows_a_rejection_deletes_nothing(cluster):
    """A lagging node takes steps for another attempt, as it does below feature level 10."""
    leader = cluster.await_leader()
    lagging_node = next(node for node in cluster.nodes.values() if node is not leader)
    lagging_node.paused.add("kv-server")
    assert cluster.call(leader, "delete_prefix", "/many/", client_id=7, serial=1)[0] == TooManyOperations.code
    body = pack_request("delete_prefix", 900, "/many/", IN_STEPS, client_id=7, serial=1)
    lagging_node.kv.receive(CLIENTS, FromClient(ENVELOPE, body), cluster.now)
    lagging_node.paused.clear()
    cluster.advance(500)
    assert [reply[2] for reply in lagging_node.pop_replies(900)] == [TooManyOperations.code]
    assert not deletes_by_revision(leader)
