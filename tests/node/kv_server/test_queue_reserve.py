"""A user with several access keys may fill a queue, and its reserve then serves the other users."""

import random
from collections import Counter

import pytest

from danube_raft.config import Config
from danube_raft.errors import Overloaded
from danube_raft.kv import limits
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from tests.support.stepped.authenticated_kv import AuthenticatedKv

LIMIT = 400
HEAVY_KEYS = [f"a{number}".ljust(40, "x") for number in range(5)]


@pytest.fixture
def server(tmp_path):
    server = AuthenticatedKv(tmp_path, waiting_max_commands=LIMIT)
    server.write("user_set", "a", ("/a",), ("/a",))
    for number, key in enumerate(HEAVY_KEYS):
        server.write("user_key_add", "a", f"host{number}", key)
    return server


def count_admitted(server, key, count, op, *args, **header):
    for _ in range(count):
        server.send(op, 1, *args, key=key, envelope=(key.encode(), b""), **header)
    server.tick()
    statuses = [reply[0] for reply in server.replies(1)]
    server.bodies()
    assert set(statuses) <= {Overloaded.code}
    return count - len(statuses)


@pytest.mark.parametrize(("op", "args"), [("get", ()), ("put", (bytes(10_000),))])
def test_light_user_is_served_beside_a_user_with_four_shares(server, op, args):
    light_key = server.add_user("b", ("/b",), ("/b",))
    header = {"consistency": "linearizable"} if op == "get" else {}
    counts = [count_admitted(server, key, 120, op, "/a", *args, **header) for key in HEAVY_KEYS]
    assert counts[:4] == [LIMIT // 4] * 4
    assert counts[4] <= 1
    assert count_admitted(server, light_key, 30, op, "/b", *args, **header) == 16


def test_diagnostics_name_the_user_of_the_pending_reads(server):
    for key in HEAVY_KEYS[:4]:
        count_admitted(server, key, 120, "get", "/a", consistency="linearizable")
    expected = {"count": LIMIT, "limit": LIMIT, "top_holder": "user a", "top_count": LIMIT}
    assert server.kv.tables.report(server.now)["read_table"] == expected


def test_diagnostics_count_the_recent_sessions_of_a_removed_user(server, monkeypatch):
    monkeypatch.setattr(limits, "MAX_SESSIONS", 6)
    for key in HEAVY_KEYS:
        server.send_and_run("put", 1, "/a", b"", key=key, client_id=1, serial=1)
        server.settle()
    server.write("user_remove", "a")
    replica = server.kv.replica
    replica.role = replica.role._replace(leader_id=replica.identity.node_id, time_base_ms=0, time_at_ms=server.now)
    expected = {"count": 5, "limit": limits.MAX_SESSIONS, "top_holder": "user a", "top_count": 5}
    assert server.kv.tables.report(server.now)["session_table"] == expected
    assert server.kv.tables.report(server.now + limits.SESSION_IDLE_TIMEOUT_MS)["session_table"]["count"] == 0


def build_request(key, size=10, deadline=0):
    return ClientRequest((1, "get", *[None] * 7), (b"", b""), size, deadline, key, user=key[0])


def count_added(queue, request, count):
    initial_count = len(queue)
    with pytest.raises(Overloaded):
        for _ in range(count):
            queue.add(None, request)
    return len(queue) - initial_count


def test_reserve_has_room_for_large_values():
    queue = PendingRequests(QueueLimit(Config(), "writes"))
    assert [count_added(queue, build_request(key, 1 << 20), 99) for key in HEAVY_KEYS] == [16, 16, 16, 16, 0]
    assert count_added(queue, build_request("b", 500_000), 99) == 5


def test_first_requests_of_many_keys_do_not_use_up_the_reserve():
    queue = PendingRequests(QueueLimit(Config(waiting_max_commands=LIMIT), "reads"))
    for number in range(100):
        count_added(queue, build_request(f"a{number}"), LIMIT)
    assert len(queue) == LIMIT + 96
    assert count_added(queue, build_request("b"), LIMIT) == 16


@pytest.mark.parametrize("seed", range(5))
def test_holdings_follow_the_queue(seed):
    rng = random.Random(seed)
    limit = QueueLimit(Config(waiting_max_commands=40), "reads")
    queue = PendingRequests(limit)
    checked_count = 0
    for now in range(2_000):
        try:
            queue.add(None, build_request(rng.choice([*HEAVY_KEYS, "b"]), deadline=now + rng.randrange(200)))
        except Overloaded:
            queue.pop_overdue(now + 200 * (rng.random() < 0.01))
        if limit.usage_by_owner is not None and limit._holdings is not None:
            counts = {user: count for user, (count, _) in limit._holdings.by_user.items()}
            assert counts == Counter(request.user for request in queue.waiters())
            checked_count += 1
    assert checked_count
