"""Authorization on a node with a cluster key: every operation, every response, and open watches after a revocation.

This module and `tests/kv/test_users.py` cover the vulnerabilities that etcd had in 2026: an unchecked operation, a
previous value returned without permission, a watch that extended beyond its permission, and a connection that outlived
its credential.
"""

import logging
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from danube_raft import errors
from danube_raft.errors import PermissionDenied, Unauthenticated
from danube_raft.kv.permissions import PathSet
from danube_raft.log_rate_limiter import MAX_LINES_PER_WINDOW, RATE_LIMIT_WINDOW_MS
from danube_raft.node.handler import KV
from danube_raft.wire import local, permissions
from danube_raft.wire.client import needs_deduplication_serial, unpack_replies
from danube_raft.wire.declarations import INTERNAL, WRITE
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    Member,
    pack_configuration,
)
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.permissions import RequiredPermission
from danube_raft.wire.transactions import FIELDS, STEPS, TxnOp
from tests.support.compatibility.wire_samples import REQUESTS
from tests.support.stepped.authenticated_kv import ADMIN, AuthenticatedKv
from tests.support.stepped.authenticated_kv import KEYS as NODE_KEYS
from tests.support.stepped.stepped_kv import SteppedKv
from tests.support.suite.hypothesis_series import examples

NO_PERMISSIONS, READER, WRITER, ADMIN_LEVEL = range(4)
"""Privilege levels in ascending order: no permissions, reader, writer, admin."""

REQUIRED_LEVEL = {
    **dict.fromkeys(
        ("put", "put_with_ttl", "delete", "delete_prefix", "compare_and_swap", "allocate_id", "txn", "lock",
         "lease_grant", "lease_keep_alive", "lease_revoke", "lease_time_to_live", "lease_list", "advance_counter",
         "lease_confirm"),
        WRITER,
    ),
    **dict.fromkeys(
        ("get", "read_txn", "range", "get_children", "get_bulk", "watch", "watch_key", "watch_range", "watch_poll",
         "lock_waiter", "lock_list", "private_leases"),
        READER,
    ),
    **dict.fromkeys(
        ("watch_credit", "watch_cancel", "watch_progress", "watch_positions", "watch_heartbeat",
         "leadership_poll", "members", "audit", "revisions_before",
         "member_history", "etcd_members", "status", "whoami"),
        NO_PERMISSIONS,
    ),
    **dict.fromkeys(
        ("compact", "alarm", "digest", "digest_reports", "snapshot_take", "snapshot_chunk", "change_members",
         "change_etcd_members", "diagnostics", "usage", "member_report",
         "user_set", "user_remove", "user_key_add", "user_key_remove", "user_copies",
         "user_create", "user_password", "user_grant_role", "user_revoke_role", "role_add", "role_remove",
         "role_grant", "role_revoke", "auth_enable", "auth_disable", "user_list", "role_list", "quota",
         "quota_set", "key_sizes"),
        ADMIN_LEVEL,
    ),
    "user_login": ADMIN_LEVEL + 2,
}  # fmt: skip
"""The required level per operation, duplicated here so that a wrong entry in `wire/operations.py` fails."""


@pytest.fixture
def node(tmp_path):
    return AuthenticatedKv(tmp_path)


def add_user_per_level(node):
    """Create a user of each kind, with permissions on all keys. Returns their access keys."""
    return {
        NO_PERMISSIONS: node.add_user("nobody"),
        READER: node.add_user("reader", read=("*",)),
        WRITER: node.add_user("writer", write=("*",)),
        ADMIN_LEVEL: node.add_user("boss", admin=True),
    }


def statuses(node, request_id):
    return [status for status, *_ in node.replies(request_id)]


def confirm_reads(node):
    for request in node.pop_sent(local.ReadIndex):
        node.receive_from_consensus(local.ReadReady(request.id, node.machine.applied_index, node.machine.cluster_ms))


def denial_message(node, request_id):
    """Return the message of the PermissionDenied response to this request."""
    ((status, _, message, _),) = node.replies(request_id)
    assert status == PermissionDenied.code
    return str(message)


# ---------------------------------------------------------------- every operation


@pytest.mark.parametrize("op", OPERATIONS)
def test_each_operation_requires_its_privilege_level(node, op):
    """In etcd, some operations had no check at all (CVE-2026-33413)."""
    users = {**add_user_per_level(node), ADMIN_LEVEL + 1: ADMIN}
    for request_id, (kind, key) in enumerate(users.items(), 10):
        node.send_and_run(op, request_id, *REQUESTS[op][0], key=key)
        is_denied = PermissionDenied.code in statuses(node, request_id)
        if OPERATIONS[op].kind == INTERNAL:
            assert statuses(node, request_id) == [errors.ProtocolVersion.code]
        else:
            assert is_denied == (kind < REQUIRED_LEVEL[op]), (op, kind)
        if is_denied:
            assert not node.pop_sent(local.Propose)
        node.settle()
        assert Unauthenticated.code not in statuses(node, request_id)
    node.send_and_run(op, 9, *REQUESTS[op][0], key="s" * 40)
    node.send_and_run(op, 8, *REQUESTS[op][0])
    assert statuses(node, 8) == statuses(node, 9) == [Unauthenticated.code]


@pytest.mark.parametrize("op", [op for op in OPERATIONS if OPERATIONS[op].kind in (WRITE, INTERNAL)])
def test_write_permission_is_rechecked_on_apply(node, op):
    """A node that has not applied a revocation, or does not check, still proposes the write."""
    for kind, key in add_user_per_level(node).items():
        revision = node.machine.revision
        # A node proposes `reject` in the session of the user whose write it replaces.
        if kind < REQUIRED_LEVEL.get(op, WRITER if op == "reject" else ADMIN_LEVEL + 1):
            with pytest.raises(PermissionDenied):
                node.machine.users.authorize(key, OPERATIONS[op].parse(REQUESTS[op][1]))
        else:
            node.machine.users.authorize(key, OPERATIONS[op].parse(REQUESTS[op][1]))
        assert node.machine.revision == revision


def test_user_confirms_only_its_own_lease(node):
    owner, other_user = node.add_user("a", write=("/a",)), node.add_user("b", write=("/b",))
    node.send_and_run("lease_grant", 1, 5_000, key=owner, client_id=7, serial=1)
    node.settle()
    ((_, _, lease),) = node.replies(1)
    for request_id, key in enumerate((owner, other_user, ADMIN), 2):
        node.send_and_run("lease_confirm", request_id, lease, key=key)
    confirm_reads(node)
    assert [node.replies(request_id)[0][2] for request_id in (2, 3, 4)] == [5_000, 0, 5_000]


@pytest.mark.parametrize("op", [op for op, level in REQUIRED_LEVEL.items() if level != NO_PERMISSIONS])
def test_reusing_serial_of_applied_write_does_not_bypass_permissions(node, op):
    """A retried write gets its cached result regardless of current permissions. No other request may exploit that."""
    key = node.add_user("broker", write=("/mine",))
    node.send_and_run("put", 1, "/mine/x", b"v", key=key, client_id=7, serial=1)
    node.settle()
    revision = node.machine.revision
    node.send_and_run(op, 2, *REQUESTS[op][0], key=key, client_id=7, serial=1)
    assert not node.pop_sent(local.LeaderRequest)
    node.settle()
    confirm_reads(node)
    if needs_deduplication_serial(op):
        assert node.replies(2) == node.replies(1)
    else:
        # A user with any write permission may query its own leases.
        allowed_statuses = {
            "lease_keep_alive": 0,
            "lease_list": 0,
            "lease_time_to_live": errors.LeaseNotFound.code,
            "lease_confirm": 0,
        }
        assert statuses(node, 2) == [allowed_statuses.get(op, PermissionDenied.code)]
        assert node.replies(2) != node.replies(1)
    assert node.machine.revision == revision


def test_member_key_of_former_user_cannot_write_as_admin(node):
    """A command without an access key may do everything. A member's key may previously have belonged to a user."""
    key = node.add_user("broker", write=("/mine",))
    node.send_and_run("put", 1, "/mine/x", b"v", key=key, client_id=7, serial=1)
    node.settle()
    node.write("user_remove", "broker")
    member = Member(2, VOTER, "h2:1", "h2:2", key)
    packed = pack_configuration(Configuration((member,)))
    node.commit(Entry(node.machine.applied_index + 1, 1, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, packed))
    node.send_and_run("put", 2, "/other", b"v", key=key, client_id=7, serial=1)
    node.settle()
    assert "/other" not in node.machine.history.records


# ---------------------------------------------------------------- transactions, leases and locks

FORBIDDEN_STEPS = {
    "put": ("/theirs/x", b"v"),
    "delete": ("/theirs/x",),
    "delete_prefix": ("/theirs/",),
    "delete_range": ("/theirs/", "/theirs/~"),
    "allocate_id": ("theirs",),
    "advance_counter": ("theirs", 5),
    "get": ("/theirs/x",),
    "range": ("/theirs/",),
}
"""Transaction steps that the user of these tests may not execute."""
BRANCH_CONDITIONS = (("exists", "/mine/x", True), ("exists", "/mine/x", False))
"""Each condition chooses another branch."""


@pytest.mark.parametrize("name", STEPS)
def test_txn_step_needs_permission_in_both_branches(node, name):
    """etcd did not check nested operations (CVE-2026-33343). Here a step is checked even if its branch is not taken."""
    key = node.add_user("broker", write=("/mine",))
    step, permitted_step = (name, *FORBIDDEN_STEPS[name]), ("put", "/mine/x", b"v")
    for condition_index, condition in enumerate(BRANCH_CONDITIONS):
        for branch_index, branches in enumerate((((permitted_step, step), ()), ((), (permitted_step, step)))):
            node.send_and_run("txn", 2 * condition_index + branch_index, (condition,), *branches, key=key)
            assert statuses(node, 2 * condition_index + branch_index) == [PermissionDenied.code]
            with pytest.raises(PermissionDenied):
                node.machine.users.authorize(key, TxnOp((condition,), *branches))
    assert not node.pop_sent(local.Propose)
    own_step = tuple(argument.replace("theirs", "mine") if type(argument) is str else argument for argument in step)
    node.write("user_set", "broker", (), ("/mine", "/counters/mine"))
    node.send_and_run("txn", 9, (), (own_step,), key=key)
    node.settle()
    assert statuses(node, 9) == [0]


@pytest.mark.parametrize("field", FIELDS)
def test_txn_condition_needs_read_permission(node, field):
    """Otherwise a user could guess a value, and find out whether a key exists."""
    key = node.add_user("broker", read=("/seen",), write=("/mine",))
    expected = {"value": b"v", "exists": True, "empty": True}.get(field, 1)
    for request_id, name in enumerate(("/theirs/x", "/seen/x", "/seen")):
        node.send_and_run("txn", request_id, ((field, name, expected),), (), key=key)
    node.settle()
    # The prefix /seen covers /seen2 as well.
    prefix_status = PermissionDenied.code if field == "empty" else 0
    assert [statuses(node, request_id) for request_id in range(3)] == [[PermissionDenied.code], [0], [prefix_status]]


def test_retried_txn_omits_records_after_permission_is_revoked(node):
    """The permission was revoked between two attempts."""
    key = node.add_user("broker", write=("/mine", "/lost"))
    node.write("put", "/lost/x", b"canary")
    steps = (("put", "/mine/x", b"v"), ("delete", "/lost/x", True))
    node.send_and_run("txn", 1, (), steps, key=key, client_id=7, serial=1)
    node.settle()
    assert b"canary" in b"".join(node.bodies())
    node.write("user_set", "broker", (), ("/mine",))
    node.send_and_run("txn", 2, (), steps, key=key, client_id=7, serial=1)
    node.settle()
    assert [reply[2:] for reply in node.replies(2)] == [(True, None)]
    node.write("user_remove", "broker")
    node.send_and_run("txn", 3, (), steps, key=key, client_id=7, serial=1)
    assert statuses(node, 3) == [Unauthenticated.code]


def test_lease_of_another_user_appears_not_found(node):
    """In etcd, a put could attach another user's lease, and the key was deleted with it (CVE-2026-44283)."""
    owner, key = node.add_user("owner", write=("*",)), node.add_user("other", write=("*",))
    node.send_and_run("lease_grant", 1, 60_000, key=owner)
    node.settle()
    node.write("lease_grant", 60_000)
    node.write("put_with_ttl", "/ttl", b"v", 60_000)
    leases = [lease.id for lease in node.machine.leases.all()]
    assert len(leases) == 3
    revision, request_id = node.machine.revision, 10
    for lease in (*leases, 99):
        for op, *args in (
            ("put", "/a", b"v", False, lease),
            ("txn", (), (("put", "/b", b"v"), ("put", "/a", b"v", False, lease))),
            ("lock", "/l", lease),
            ("lease_revoke", lease),
            ("lease_time_to_live", lease),
        ):
            request_id += 1
            node.send_and_run(op, request_id, *args, key=key)
            node.settle()
            assert [(reply[0], reply[3]) for reply in node.replies(request_id)] == [(errors.LeaseNotFound.code, lease)]
    node.send_and_run("lease_keep_alive", 2, (*leases, 99), key=key)
    node.send_and_run("lease_list", 3, key=key)
    node.send_and_run("lease_list", 4, key=owner)
    node.settle()
    assert node.replies(2)[0][2] == (0,) * 4
    assert node.replies(3)[0][2] == ()
    assert [row[0] for row in node.replies(4)[0][2]] == leases[:1]
    assert node.machine.revision == revision
    assert [lease.generation for lease in node.machine.leases.all()] == [0] * 3


def test_low_disk_rejection_does_not_leak_unreadable_value(node):
    """A put with a TTL needs no space if it only renews the key, so its rejection depends on the stored value."""
    key = node.add_user("nobody")
    node.write("put_with_ttl", "/secret", b"value", 60_000)
    node.receive_from_consensus(local.SpaceStatus(leader_low_space=True))
    for request_id, guess in enumerate((b"value", b"other"), 1):
        node.send_and_run("put_with_ttl", request_id, "/secret", guess, 60_000, key=key)
        assert statuses(node, request_id) == [PermissionDenied.code]


def test_lease_keep_alive_caches_no_session_result(node):
    """A user with access to a single key could fill the whole store, because each result lists a thousand leases."""
    key = node.add_user("broker", write=("/mine",))
    state_bytes = node.machine.state_bytes
    for serial in range(1, 4):
        node.send_and_run("lease_keep_alive", serial, (1,) * 1_000, key=key, client_id=7, serial=serial, low_water=1)
    node.settle()
    assert node.replies(3)[0][2] == (0,) * 1_000
    assert node.machine.state_bytes == state_bytes


# ---------------------------------------------------------------- error messages


def test_denial_message_names_missing_and_granted_permissions(node):
    key = node.add_user("viewer", read=("/topics",))
    node.send_and_run("put", 1, "/topics/orders", b"", key=key)
    assert denial_message(node, 1) == "user viewer may not write /topics/orders; it may read /topics"
    node.send_and_run("range", 2, "/topics", key=key)
    assert denial_message(node, 2) == (
        "user viewer may read /topics and the keys below it, but the prefix /topics also matches /topics2: "
        "use /topics/ for the keys below it; to follow only the key itself, pass exact=True"
    )
    node.send_and_run("range", 3, "", key=key)
    assert denial_message(node, 3) == "user viewer may not read all keys; it may read /topics"
    node.send_and_run("compact", 4, 1, key=key)
    assert denial_message(node, 4) == "user viewer may not use compact: admin permission is required"
    node.send_and_run("lease_list", 6, key=key)
    assert denial_message(node, 6) == "user viewer may not use lease_list: it has no write permission"
    node.send_and_run("watch", 5, ("/topics/", "/x"), key=node.add_user("other"))
    assert denial_message(node, 5) == "user other may not read the prefix /topics/; it may not access any key"


def test_denials_are_counted_and_logged_at_limited_rate(node, caplog):
    key = node.add_user("viewer")
    with caplog.at_level(logging.WARNING):
        for request_id in range(100):
            node.send("put", request_id, f"/{request_id}\nforged", b"canary", key=key)
        node.tick()
        node.advance(RATE_LIMIT_WINDOW_MS)
        node.send_and_run("put", 100, "/a", b"canary", key="s" * 40)
        node.advance(RATE_LIMIT_WINDOW_MS)
    assert node.counters["permission_denied"] == 100
    assert node.counters["unauthenticated"] == 1
    lines = [record.getMessage() for record in caplog.records]
    assert len(lines) == MAX_LINES_PER_WINDOW + 2
    assert (
        lines[0] == 'access denied: reason="user viewer may not write /0\\nforged; it may not access any key" '
        'user="viewer (host)" host="" api="native"'
    )
    assert lines[MAX_LINES_PER_WINDOW] == f"denied access for {100 - MAX_LINES_PER_WINDOW} more requests"
    assert "canary" not in caplog.text


# ---------------------------------------------------------------- identity and status


def test_whoami_and_status_show_only_permitted_fields(node):
    key = node.add_user("viewer", read=("/topics",))
    node.send_and_run("whoami", 1, key=key)
    node.send_and_run("whoami", 2, key=ADMIN)
    assert node.replies(1)[0][2] == {
        "user": "viewer", "holder": "host", "admin": False, "read": ("/topics",), "write": (),
        "client_port": NODE_KEYS.client_port_keys,
    }  # fmt: skip
    assert node.replies(2)[0][2]["admin"] is True
    for request_id, sender in ((3, key), (4, ADMIN)):
        node.send_and_run("status", request_id, key=sender)
        (consensus_request,) = node.pop_sent(local.StatusRequest)
        consensus_status = {
            "role": "leader",
            "leader_id": 1,
            "term": 3,
            "commit_index": 9,
            "pids": {},
            "raft_addr": "secret:1",
        }
        node.receive_from_consensus(local.StatusReply(consensus_request.id, consensus_status))
    assert set(node.replies(3)[0][2]) == {
        "node_id", "cluster_id", "role", "leader_id", "term", "revision", "commit_index", "applied_index",
        "max_request_bytes", "max_txn_ops",
        "version", "feature_level", "alarms", "auth_enabled", "auth_revision", "compaction_revision",
        "history_max_events", "history_max_bytes", "history_retention_ms", "history_retention_revisions",
    }  # fmt: skip
    assert node.replies(4)[0][2]["pids"] == {KV: 3}


def test_status_is_served_while_log_is_still_loading(tmp_path):
    """The client port opens after an election timeout, however long the log is."""
    node = SteppedKv(tmp_path)
    node.send_and_run("status", 1)
    (consensus_request,) = node.pop_sent(local.StatusRequest)
    node.receive_from_consensus(local.StatusReply(consensus_request.id, {"role": "starting", "pids": {}}))
    assert node.replies(1)[0][2]["role"] == "starting"


def test_every_client_is_admin_without_cluster_key(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.send_and_run("whoami", 1)
    assert node.replies(1)[0][2] == {
        "user": "", "holder": "", "admin": True, "read": ("*",), "write": ("*",), "client_port": (),
    }  # fmt: skip


def test_only_known_access_keys_may_connect(node):
    key = node.add_user("viewer")
    assert node.kv.access.should_accept_key(key)
    assert node.kv.access.should_accept_key(ADMIN)
    assert not node.kv.access.should_accept_key("s" * 40)
    node.write("user_key_remove", "viewer", "host")
    assert not node.kv.access.should_accept_key(key)


def test_lagging_node_returns_no_leader_for_unknown_access_key(tmp_path):
    """The node may not have applied the addition of the access key yet."""
    AuthenticatedKv(tmp_path)
    lagging_node = SteppedKv(tmp_path, keys=NODE_KEYS)
    assert lagging_node.kv.access.should_accept_key("s" * 40)
    lagging_node.send_and_run("get", 1, "/a", key="s" * 40)
    assert statuses(lagging_node, 1) == [errors.NoLeader.code]


# ---------------------------------------------------------------- pending requests after a revocation


def test_pending_requests_fail_when_permission_is_revoked(node):
    """A connection that was open before the revocation gets nothing that is written after it."""
    key, other_key = node.add_user("viewer", read=("/a",)), node.add_user("other", read=("/a",))
    node.send_and_run("watch", 1, "/a/", key=key)
    node.send_and_run("watch_poll", 2, "/a/", node.machine.revision, 60_000, key=key)
    node.send_and_run("get", 3, "/a/x", consistency="linearizable", key=key)
    node.send_and_run("leadership_poll", 4, 1, 9, 60_000, key=key)
    node.send_and_run("watch", 5, "/a/", key=other_key)
    (consensus_request,) = node.pop_sent(local.ReadIndex)
    node.write("user_set", "viewer", ("/b",), ())
    node.write("put", "/a/x", b"canary")
    node.receive_from_consensus(local.ReadReady(consensus_request.id, node.machine.applied_index))
    node.write("user_remove", "viewer")
    node.advance(60_000)
    assert statuses(node, 1) == [0, PermissionDenied.code]
    assert statuses(node, 2) == statuses(node, 3) == [PermissionDenied.code]
    assert statuses(node, 4) == [Unauthenticated.code]
    assert sum(b"canary" in body for body in node.bodies()) == 1, "only the other user receives the value"


def test_permission_is_checked_for_each_page(node):
    key = node.add_user("viewer", read=("/a",))
    for name in "xyz":
        node.write("put", f"/a/{name}", b"v")
    node.send_and_run("range", 1, "/a/", 1, key=key)
    token = node.replies(1)[0][3]
    node.send_and_run("range", 2, "/a/", 1, token, key=key)
    node.write("user_set", "viewer", (), ())
    node.send_and_run("range", 3, "/a/", 1, token, key=key)
    assert [statuses(node, request_id) for request_id in (1, 2, 3)] == [[0], [0], [PermissionDenied.code]]


def test_in_flight_write_is_rejected_after_revocation(node):
    """The node accepted the write before the permission was revoked."""
    key = node.add_user("broker", write=("/a",))
    node.send_and_run("put", 1, "/a/x", b"v", key=key, client_id=7, serial=1, low_water=1)
    node.send_and_run("put", 2, "/a/y", b"v", key=key, client_id=7, serial=2, low_water=1)
    first, second = node.pop_sent(local.Propose)
    node.sent.append(("consensus", first))
    node.settle()
    node.write("user_set", "broker", (), ())
    node.sent.append(("consensus", second))
    node.settle()
    assert statuses(node, 1) == [0]
    assert "permissions changed before it was applied" in denial_message(node, 2)
    assert "/a/y" not in node.machine.history.records
    node.send_and_run("put", 3, "/a/x", b"v", key=key, client_id=7, serial=1, low_water=1)
    node.settle()
    assert node.replies(3) == node.replies(1), "the retry of an applied write gets its cached result"
    node.send_and_run("put", 4, "/a/x", b"v", key=key, client_id=7, serial=3, low_water=1)
    assert statuses(node, 4) == [PermissionDenied.code]


# ---------------------------------------------------------------- data leaks

KEYS = ("/", "/a", "/a/", "/a/b", "/a/c", "/ab", "/b", "b")
KEY = st.sampled_from(KEYS)
PATHS = st.lists(st.sampled_from(("/", "/a", "/a/", "/a*", "/a/b", "/b", "b*")), max_size=2).map(tuple)
OPTIONAL_KEY = st.none() | KEY
CONDITION = st.tuples(st.sampled_from(("exists", "empty")), KEY, st.booleans())
BRANCH = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEY, st.just(b"new"), st.just(value=True)),
        st.tuples(st.just("delete"), KEY, st.just(value=True)),
        st.tuples(st.sampled_from(("get", "range", "delete_prefix")), KEY),
    ),
    max_size=2,
).map(tuple)
REQUEST = st.one_of(
    st.tuples(st.just("get"), KEY),
    st.tuples(st.just("get"), KEY, st.integers(1, 30)),
    st.tuples(st.just("get_children"), KEY),
    st.tuples(st.just("get_bulk"), KEY, st.just(1)),
    st.tuples(
        st.just("range"), st.just("") | KEY, st.none() | st.just(1), st.none(), st.none() | st.integers(1, 30),
        st.booleans(), st.booleans(), st.booleans(), OPTIONAL_KEY, OPTIONAL_KEY,
    ),
    st.tuples(
        st.just("watch"), st.lists(KEY, min_size=1, max_size=2).map(tuple), st.none() | st.integers(1, 30),
        st.just(10**6), st.just(value=True),
    ),
    st.tuples(st.just("watch_key"), KEY, st.none() | st.integers(1, 30), st.just(10**6), st.just(value=True)),
    st.tuples(st.just("watch_poll"), KEY, st.integers(0, 30), st.sampled_from((0, 1_000)), st.just(value=True)),
    st.tuples(st.just("put"), KEY, st.just(b"new"), st.just(value=True)),
    st.tuples(st.just("put_with_ttl"), KEY, st.just(b"new"), st.just(5), st.just(value=True)),
    st.tuples(st.just("delete"), KEY, st.just(value=True)),
    st.tuples(st.just("compare_and_swap"), KEY, st.just(b"other"), st.just(b"new")),
    st.tuples(st.just("txn"), st.lists(CONDITION, max_size=1).map(tuple), BRANCH, BRANCH),
    st.tuples(st.just("lock"), KEY, st.just(1)),
    st.tuples(st.just("status")), st.tuples(st.just("members")),
)  # fmt: skip
STEP = st.one_of(
    REQUEST, st.tuples(st.just("user_set"), st.just("u"), PATHS, PATHS), st.tuples(st.just("its write"), KEY)
)


def canary_value(key):
    return f"<value of {key}>".encode()


def collect_strings(response):
    """Return all strings in a response. Searching its bytes would not work: a number can encode like a short key."""
    if isinstance(response, str):
        yield response
    elif isinstance(response, dict):
        yield from collect_strings((*response, *response.values()))
    elif isinstance(response, list | tuple):
        for part in response:
            yield from collect_strings(part)


@pytest.mark.slow
@examples(100, long=1_500)
@given(paths=st.tuples(PATHS, PATHS), steps=st.lists(STEP, min_size=1, max_size=12))
def test_responses_never_contain_unreadable_keys_or_values(paths, steps):
    """In etcd, a reader of one key could watch an open range and receive all later keys (GHSA-xg4h-6gfc-h4m8)."""
    with tempfile.TemporaryDirectory() as directory:
        node = AuthenticatedKv(Path(directory))
    user = node.add_user("u", *paths)
    for key in KEYS:
        node.write("put", key, canary_value(key))
    for request_id, (op, *args) in enumerate(steps, 1):
        if op == "user_set":
            paths = (args[1], args[2])
            node.write(op, *args)
        elif op == "its write":
            node.write("put", args[0], canary_value(args[0]))
        else:
            # Serials are reused by other requests, and a write's cached result must not authorize any of them.
            session = {"client_id": 7, "serial": 1 + request_id % 3, "low_water": 1} if request_id % 4 else {}
            node.send_and_run(op, request_id, *args, key=user, **session)
            node.settle()
        readable_paths = PathSet(paths[0] + paths[1])
        bodies = node.bodies()
        sent_bytes = b"".join(bodies)
        names = {name for body in bodies for reply in unpack_replies(body) for name in collect_strings(reply)}
        for key in KEYS:
            if not readable_paths.covers(RequiredPermission(permissions.READ, key)):
                assert canary_value(key) not in sent_bytes, (op, args, key)
                # A key in a rejection is one that the user supplied.
                assert key not in names, (op, args, key)
