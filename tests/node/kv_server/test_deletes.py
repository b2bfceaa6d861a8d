"""A large delete lets other writes interleave, and returns the total count, whichever nodes have worked on it."""

from collections import Counter
from dataclasses import replace

import pytest
from authenticated_kv import AuthenticatedKv
from stepped_cluster import ClusterNode, SteppedCluster
from stepped_kv import batch
from stepped_node import ENVELOPE, SteppedNode

from danube_raft.config import Config
from danube_raft.errors import LeaseNotFound, NoLeader, Unauthenticated, Uncertain
from danube_raft.kv import limits
from danube_raft.node.handler import CLIENTS, FromClient
from danube_raft.node.kv_server.deletes import CHUNK_DIVISOR, SMALL_DELETE_KEYS, DeleteChunks
from danube_raft.node.kv_server.service import Pacer
from danube_raft.wire import local
from danube_raft.wire.client import pack_request
from danube_raft.wire.commands import NAME, unpack_batch

CONFIG = replace(Config(), delete_max_keys=20)
PIECE = 2
MANY = 90


def fill(node, count=MANY, prefix="/many/", **header):
    """Put this many keys."""
    for number in range(count):
        assert node.call("put", f"{prefix}{number:03}", b"", **header)[0] == 0


def deleted(node):
    """How many keys were deleted at each revision."""
    return Counter(event[3] for event in node.machine.history.events if event[1] is None)


@pytest.fixture
def node():
    """A node that deletes up to 20 keys at once, and larger prefixes in chunks of two keys."""
    return SteppedNode(CONFIG)


def test_a_very_large_delete_takes_several_revisions_and_returns_the_total(node):
    fill(node)
    assert node.call("delete_prefix", "/many/", client_id=7, serial=1)[::2] == (0, MANY)
    assert sum(deleted(node).values()) == MANY
    assert max(deleted(node).values()) == PIECE


def test_a_plain_client_without_a_session_gets_the_total(node):
    fill(node)
    assert node.call("delete_prefix", "/many/")[::2] == (0, MANY)
    fill(node, 30)
    assert node.call("delete_prefix", "/many/")[::2] == (0, 30)


def test_a_delete_of_no_more_keys_than_the_limit_has_one_revision(node):
    fill(node, 20)
    assert node.call("delete_prefix", "/many/", client_id=7, serial=1)[::2] == (0, 20)
    assert list(deleted(node).values()) == [20]


def test_other_writes_are_applied_between_the_pieces(node):
    fill(node)
    request = node.send("delete_prefix", "/many/")
    for _ in range(6):
        for name in node.handlers:
            node.step(name)
    assert node.pop_replies(request) == []
    status, revision, *_ = node.call("put", "/other", b"")
    assert status == 0
    assert min(deleted(node)) < revision < max(deleted(node))


def test_a_repeated_request_gets_the_same_total(node):
    """The first response was lost."""
    fill(node)
    first = node.call("delete_prefix", "/many/", client_id=7, serial=1)
    fill(node, 50)
    assert node.call("delete_prefix", "/many/", client_id=7, serial=1)[2:] == first[2:] == (MANY,)
    assert len(node.machine.history.records) == 50, "what was put after the answer is still there"


def listen(node):
    """The commands of each batch that the node proposes from now on."""
    batches = []
    route = node._route

    def note(sender, edge, message):
        if isinstance(message, local.Propose):
            batches.append([str(command[NAME]) for command in unpack_batch(message.payload) if command])
        route(sender, edge, message)

    node._route = note
    return batches


def test_large_requests_wait_for_one_another():
    """Fifty of them in one entry would block other writes as long as a single delete of fifty times the size."""
    node = SteppedNode(replace(Config(), delete_max_keys=40 * CHUNK_DIVISOR))
    lease = node.call("lease_grant", 60_000)[2]
    for group in range(4):
        fill(node, 20, f"/{group}/")
    for number in range(30):
        node.call("put", f"/leased/{number}", b"", False, lease)
    batches = listen(node)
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
    answers = [node.pop_replies(request)[0] for request in requests]
    assert [answer[2] for answer in answers] == [0] * 7
    assert [answer[7] for answer in answers[:5]] == [20, True, 30, 20, 20]
    assert batches == [
        ["put", "delete_prefix", "delete_prefix", "txn", "expire"], ["lease_revoke", "expire"],
        ["delete_prefix", "delete_prefix", "expire"],
    ]  # fmt: skip


def test_a_very_large_delete_lets_other_large_ones_pass(node):
    fill(node)
    fill(node, 15, "/other/")
    first, second = node.send("delete_prefix", "/many/"), node.send("delete_prefix", "/other/")
    while not (answer := node.pop_replies(second)):
        for name in node.handlers:
            node.step(name)
    assert answer[0][7] == 15
    assert not node.pop_replies(first)
    node.settle()
    assert node.pop_replies(first)[0][7] == MANY


def test_without_room_for_a_session_a_delete_is_applied_as_a_whole(node, monkeypatch):
    """The chunks need a session."""
    fill(node)
    node.call("put", "/x", b"", client_id=7, serial=1)
    monkeypatch.setattr(limits, "MAX_SESSIONS", 1)
    assert node.call("delete_prefix", "/many/", client_id=7, serial=2)[::2] == (0, MANY)
    assert list(deleted(node).values()) == [MANY]


def test_a_client_that_uses_the_session_of_the_pieces_does_no_harm(node):
    """A client could compute the ID of the chunks' session."""
    fill(node)
    session = DeleteChunks(("delete_prefix", 7, 1, 1, "/many/"), b"").owner
    node.call("put", "/x", b"", client_id=session, serial=1)
    node.call("txn", (), (("get", "/x"),), (), client_id=session, serial=2)
    assert node.call("delete_prefix", "/many/", client_id=7, serial=1)[::2] == (0, MANY)


def test_a_serial_that_was_used_for_another_write_returns_the_result_of_that(node):
    fill(node)
    for serial, write in enumerate((("txn", (), ()), ("put", "/x", b""), ("delete", "/x", True)), 1):
        first = node.call(*write, client_id=7, serial=serial, low_water=1)
        assert node.call("delete_prefix", "/many/", client_id=7, serial=serial, low_water=1) == first
    assert len(node.machine.history.records) == MANY


def test_a_node_that_stops_answers_those_that_wait(node):
    fill(node)
    fill(node, 15, "/other/")
    requests = [node.send("delete_prefix", "/many/"), node.send("delete_prefix", "/other/")]
    for name in node.handlers:
        node.step(name)
    node.kv.can_exit(node.now)
    node.settle()
    assert [node.pop_replies(request)[0][2] for request in requests] == [Uncertain.code, NoLeader.code]


def test_a_refused_request_does_not_keep_the_next_one_waiting(node):
    fill(node, 15, "/a/")
    fill(node, 15, "/b/")
    refused = node.send("txn", (), (("delete_prefix", "/a/"), ("put", "/x", b"", False, 99)), ())
    served = node.send("delete_prefix", "/b/")
    node.settle()
    assert node.pop_replies(refused)[0][2] == LeaseNotFound.code
    assert node.pop_replies(served)[0][2] == 0


def test_at_its_deadline_a_request_says_how_far_it_is(node):
    """Nothing more is deleted after that."""
    fill(node)
    request = node.send("delete_prefix", "/many/", timeout_ms=50)
    for _ in range(6):
        for name in node.handlers:
            node.step(name)
    node.now += 50
    node.settle()
    (answer,) = node.pop_replies(request)
    left = len(node.machine.history.records)
    assert answer[2] == Uncertain.code
    assert answer[7].startswith(
        f"the delete was interrupted after at least {answer[8]} keys because the deadline passed"
    )
    assert 0 < answer[8] <= MANY - left < MANY
    node.advance(Pacer.PAUSE_MAX_MS)
    assert node.call("delete_prefix", "/many/")[::2] == (0, left)


# ---------------------------------------------------------------- several nodes


@pytest.fixture
def cluster():
    """Three nodes with a leader, and many keys."""
    cluster = SteppedCluster([ClusterNode(number, CONFIG, 1_000) for number in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    for number in range(MANY):
        assert cluster.call(leader, "put", f"/many/{number:03}", b"")[0] == 0
    cluster.advance(200)
    return cluster


def test_several_nodes_that_delete_the_same_return_the_same_total(cluster):
    """The client got no response within a second, and retried on the next node."""
    numbers = {node: node.send("delete_prefix", "/many/", client_id=7, serial=1) for node in cluster.nodes.values()}
    cluster.advance(300)
    for node, number in numbers.items():
        assert [(reply[2], *reply[7:]) for reply in node.pop_replies(number)] == [(0, MANY)]
        assert sum(deleted(node).values()) == MANY


def test_the_total_survives_the_node_that_took_the_request(cluster):
    leader = cluster.await_leader()
    first, second = (node for node in cluster.nodes.values() if node is not leader)
    first.send("delete_prefix", "/many/", client_id=7, serial=1)
    while len(first.machine.history.records) > MANY // 2:
        cluster.step()
    cluster.down.add(first.node_id)
    assert cluster.call(second, "delete_prefix", "/many/", client_id=7, serial=1)[::2] == (0, MANY)


def test_a_node_that_lags_deletes_nothing_after_the_answer(cluster):
    """The node is processing an old duplicate of the request, and has not seen that another node completed it."""
    leader = cluster.await_leader()
    late = next(node for node in cluster.nodes.values() if node is not leader)
    late.paused.add("kv-server")
    copy = late.send("delete_prefix", "/many/", client_id=7, serial=1)
    assert cluster.call(leader, "delete_prefix", "/many/", client_id=7, serial=1)[::2] == (0, MANY)
    for number in range(MANY):
        assert cluster.call(leader, "put", f"/many/{number:03}", b"new")[0] == 0
    late.paused.clear()
    cluster.advance(500)
    assert [(reply[2], *reply[7:]) for reply in late.pop_replies(copy)] == [(0, MANY)]
    assert len(leader.machine.history.records) == MANY


# ---------------------------------------------------------------- rights


def test_a_key_that_is_removed_meanwhile_ends_its_large_delete(tmp_path):
    """This holds whether the request is queued or its first chunk is in flight."""
    node = AuthenticatedKv(tmp_path, delete_max_keys=20)
    keys = [node.add_user(name, write=("/many",)) for name in ("first", "second")]
    for number in range(MANY):
        node.write("put", f"/many/{number}", b"")
    for number, key in enumerate(keys, 1):
        node.send("delete_prefix", number, "/many/", key=key, client_id=number, serial=1)
    node.tick()
    node.write("user_remove", "first")
    node.write("user_remove", "second")
    node.settle()
    assert [reply[0] for reply in node.replies(1)] == [Unauthenticated.code]
    assert [reply[0] for reply in node.replies(2)] == [Unauthenticated.code]
    assert len(node.machine.history.records) == MANY


def test_no_refusal_is_told_once_keys_are_deleted(tmp_path):
    """A rejection would imply that nothing was deleted."""
    node = AuthenticatedKv(tmp_path, delete_max_keys=20)
    key = node.add_user("first", write=("/many",))
    for number in range(MANY):
        node.write("put", f"/many/{number}", b"")
    node.send("delete_prefix", 1, "/many/", key=key, client_id=1, serial=1)
    node.tick()
    (piece,) = node.pop_sent(local.Propose)
    node.commit(batch(node.machine.applied_index + 1, piece.payload, (1, 1, piece.seq)))
    node.write("user_remove", "first")
    node.settle()
    (reply,) = node.replies(1)
    assert (reply[0], reply[3]) == (Uncertain.code, PIECE)


def test_a_node_that_does_not_know_the_keys_yet_returns_the_total(cluster):
    """The node considers the delete small. Other nodes have deleted most of the keys by the time it is applied."""
    leader = cluster.await_leader()
    late = next(node for node in cluster.nodes.values() if node is not leader)
    late.paused.add("kv-server")
    for number in range(MANY):
        assert cluster.call(leader, "put", f"/late/{number:03}", b"")[0] == 0
    first = leader.send("delete_prefix", "/late/", client_id=7, serial=1)
    while len(leader.machine.history.records) > MANY + 2 * SMALL_DELETE_KEYS:
        cluster.step()
    late.kv.receive(
        CLIENTS,
        FromClient(ENVELOPE, pack_request("delete_prefix", 900, "/late/", client_id=7, serial=1)),
        cluster.now,
    )
    late.paused.clear()
    cluster.advance(500)
    assert [(reply[2], *reply[7:]) for reply in (*leader.pop_replies(first), *late.pop_replies(900))] == [(0, MANY)] * 2
