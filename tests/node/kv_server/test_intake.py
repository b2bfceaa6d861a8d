"""Users take turns at the time that large message bodies take, and each connection keeps its order."""

import itertools

import pytest

from danube_raft.node.handler import CLIENTS, FromClient
from danube_raft.node.kv_server.clients import intake
from danube_raft.wire.client import REPLY_REQUEST_ID, pack_request, unpack_replies
from tests.support.stepped.authenticated_kv import ADMIN, AuthenticatedKv

HEAVY_IDS = range(100, 120)
LARGE_BYTES = intake.MIN_LARGE_BODY_BYTES


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node at which each large body takes the whole budget of an iteration."""
    node = AuthenticatedKv(tmp_path)
    node.keys = {user: node.add_user(user, read=("*",)) for user in ("heavy", "light")}
    node.bodies()
    times = itertools.count(step=intake.BUDGET_NS)
    monkeypatch.setattr(node.kv._intake, "_stopwatch", lambda: next(times))
    return node


def send(node, user, connection, request_id, key_bytes=LARGE_BYTES):
    body = pack_request("get", request_id, "k" * key_bytes, consistency="session")
    node.kv.receive(CLIENTS, FromClient((b"%d" % connection,), body, node.keys[user]), node.now)


def run_iteration(node):
    """Return the IDs of the requests that get their responses."""
    node.kv.tick(node.now)
    node.sent += node.kv.outbox
    node.kv.outbox.clear()
    return [reply[REPLY_REQUEST_ID] for body in node.bodies() for reply in unpack_replies(body)]


def run_until_idle(node):
    request_ids = []
    while node.kv.next_timer() <= node.now:
        request_ids += run_iteration(node)
    return request_ids


def test_small_body_does_not_wait_for_large_bodies_of_other_connections(node):
    for request_id in HEAVY_IDS:
        send(node, "heavy", request_id, request_id)
    send(node, "light", 1, 1, key_bytes=1)
    assert run_iteration(node) == [1, HEAVY_IDS[0]]
    assert run_until_idle(node) == [*HEAVY_IDS[1:]]


def test_more_connections_gain_a_user_nothing(node):
    for request_id in HEAVY_IDS:
        send(node, "heavy", request_id, request_id)
    for request_id in (1, 2, 3):
        send(node, "light", 1, request_id)
    assert {1, 2, 3} <= {*run_until_idle(node)[:7]}


def test_connections_of_one_user_take_turns(node):
    for request_id in HEAVY_IDS:
        send(node, "heavy", 1, request_id)
    send(node, "heavy", 2, 1)
    assert 1 in run_until_idle(node)[:3]


def test_small_body_stays_behind_large_bodies_of_its_connection(node):
    for request_id in HEAVY_IDS:
        send(node, "heavy", 1, request_id, key_bytes=1 if request_id % 2 else LARGE_BYTES)
    assert run_until_idle(node) == [*HEAVY_IDS]


def test_full_queue_serves_bodies_on_arrival_and_rejects_none(node, monkeypatch):
    monkeypatch.setattr(intake, "MAX_QUEUED_BYTES", 4 * LARGE_BYTES)
    for request_id in HEAVY_IDS:
        send(node, "heavy", 1, request_id)
    assert run_iteration(node) == [*HEAVY_IDS[:-1]]
    assert run_until_idle(node) == [HEAVY_IDS[-1]]
    assert not node.kv.replica.replies.errors


def test_unknown_keys_do_not_share_the_turn_of_the_admin(node):
    node.keys["removed"] = "r" * 40
    node.keys["admin"] = ADMIN
    for request_id in HEAVY_IDS:
        send(node, "removed", request_id, request_id)
    send(node, "admin", 1, 1)
    assert 1 in run_until_idle(node)[:3]
