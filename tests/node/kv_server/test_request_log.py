"""Administrative changes, large deletes and denials appear in the log with their sender."""

import json
import logging
import re
from random import Random

import pytest

from danube_raft.node.handler import EXTRA_ATTEMPT, INTERNAL_IDENTITY_PREFIX, SUPERUSER, Credentials, pack_caller
from danube_raft.node.kv_server.clients import request_log
from danube_raft.wire import local
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.operations import OPERATIONS
from tests.support.stepped.authenticated_kv import ADMIN, AuthenticatedKv
from tests.support.suite.seeds import series

HASH = b"$2a$10$the-hash"


@pytest.fixture
def node(tmp_path, caplog):
    caplog.set_level(logging.INFO, "danube_raft")
    return AuthenticatedKv(tmp_path, delete_max_keys=30, etcd_token_ttl_ms=3_600_000)


def logged(caplog, event, *names):
    """The named fields of each line of an event, parsed from its text."""
    lines = [line for line in caplog.messages if line.startswith(f"{event}: ") and "=" in line]
    assert all(line.isascii() and line.isprintable() for line in lines)
    rows = [dict(re.findall(r' (\w+)=("(?:\\.|[^"\\])*"|\S+)', line)) for line in lines]
    return [tuple(json.loads(row[name]) for name in names) for row in rows]


def call(node, op, *args, key=ADMIN, **header):
    node.send_and_run(op, 1, *args, key=key, **header)
    node.settle()


def from_etcd_port(node, caller, host=b"10.0.0.7"):
    return {"key": node.kv.replica.identity.key, "envelope": (INTERNAL_IDENTITY_PREFIX, pack_caller(caller, host), b"")}


def test_each_argument_of_a_change_is_logged_or_withheld_on_purpose():
    names = {argument.name for op in request_log.ADMIN_CHANGES for argument in OPERATIONS[op].arguments}
    assert names - request_log.LOGGED_ARGUMENTS == {"password_hash", "secret", "is_repeat", "strict"}


def test_admin_is_named_despite_forged_host_and_own_removal(node, caplog):
    key = node.add_user("boss", admin=True)
    call(node, "put", "/a", b"v", key=key)
    call(node, "role_remove", "missing", key=key)
    call(node, "user_set", "eve", (), (), True, envelope=(b"client", pack_caller(b"", b"innocent"), b""))
    call(node, "user_remove", "boss", key=key)
    assert logged(caplog, "admin change", "op", "name", "user", "host") == [
        ("user_set", "eve", "admin", ""),
        ("user_remove", "boss", "boss (host)", ""),
    ]


def test_change_that_times_out_is_logged_as_unknown(node, caplog):
    node.send_and_run("role_add", 1, "r", key=ADMIN, timeout_ms=100)
    node.advance(200)
    assert logged(caplog, "admin change", "role", "outcome") == [("r", "unknown")]


def test_polled_member_change_is_logged_at_start_and_end(node, caplog):
    for is_done in (False, False, False, True):
        node.send_and_run("change_members", 1, "add", "h:1", key=ADMIN)
        (request,) = node.pop_sent(local.LeaderRequest)
        node.receive_from_consensus(local.LeaderResult(request.id, (0, {"done": is_done})))
    assert logged(caplog, "admin change", "node", "outcome") == [("h:1", "started"), ("h:1", "done")]


@pytest.mark.parametrize("seed", series(1, long=50))
def test_names_stay_text_and_no_change_is_suppressed(node, caplog, seed):
    rng, parts = Random(seed), ("\n", "\x1b[2J", '"', "\\", ' user="root"', "%s", "\u202e", "\x7f")
    names = [f"{number}{''.join(rng.choices(parts, k=5))}" for number in range(30)]
    for name in names:
        call(node, "role_add", name)
    assert logged(caplog, "admin change", "role", "user") == [(name, "admin") for name in names]


@pytest.mark.parametrize("key_count", [10, 11, 40])
@pytest.mark.parametrize("form", ["prefix", "range", "steps", "nested", "lease"])
def test_every_form_of_large_delete_is_logged_once(node, caplog, form, key_count):
    call(node, "lease_grant", 600_000)
    ((_, _, lease),) = node.replies(1)
    keys = [f"/a/{number}" for number in range(key_count)]
    call(node, "txn", (), [("put", key, b"canary", False, lease) for key in keys])
    assert node.machine.history.count("/a/", "/a0") == key_count
    steps = [("put", "/b", b"canary"), *(("delete", key, True) for key in keys)]
    request = {
        "prefix": ("delete_prefix", "/a/", True),
        "range": ("txn", (), [("delete_range", "/a/", "/a0", True)]),
        "steps": ("txn", (), steps),
        "nested": ("txn", [("exists", "/missing", True)], (), [("txn", (), steps)]),
        "lease": ("lease_revoke", lease),
    }[form]
    call(node, *request, client_id=7, serial=1)
    for _ in range(30):
        node.advance(20)
        node.settle()
    expected = [(key_count, node.machine.revision, "admin")] * (key_count > 10)
    assert logged(caplog, "large delete", "deleted_keys", "revision", "user") == expected
    assert "canary" not in caplog.text


def test_delete_that_reuses_a_serial_logs_nothing(node, caplog):
    call(node, "role_add", "r", client_id=7, serial=1)
    call(node, "delete_prefix", "/a", client_id=7, serial=1)
    call(node, "txn", (), [("delete", f"/{number}") for number in range(20)], client_id=7, serial=1)
    assert len(node.replies(1)) == 3
    assert not logged(caplog, "large delete")


def test_denial_on_apply_is_logged_beside_a_repeating_client(node, caplog):
    key, noisy_key = node.add_user("app", write=("*",)), node.add_user("noisy")
    for _ in range(20):
        call(node, "get", "/a", key=noisy_key)
    node.send_and_run("put", 2, "/a", b"v", key=key)
    node.write("user_remove", "app")
    node.settle()
    assert logged(caplog, "access denied", "user") == [("noisy (host)",), ("app (host)",)]


def test_native_client_cannot_hide_a_denial_as_an_extra_attempt(node, caplog):
    call(node, "get", "/a", key=node.add_user("app"), envelope=(b"client", EXTRA_ATTEMPT + pack_caller(b""), b""))
    assert logged(caplog, "access denied", "user") == [("app (host)",)]


@pytest.mark.parametrize("cause", ["expiry", "password", "removal"])
def test_stale_token_is_attributed_to_its_user_and_host(node, caplog, cause):
    node.write("user_create", "app", HASH, b"s" * 32)
    tokens = node.kv.access.tokens
    token = tokens.issue("app", node.machine.users.accounts.by_name["app"])
    if cause == "expiry":
        tokens._wall_clock_ns = lambda: 1 << 63
    else:
        node.write(*(("user_remove", "app") if cause == "removal" else ("user_password", "app", HASH, b"t" * 32)))
    call(node, "usage")
    for _ in range(3):
        call(node, "get", "/a", **from_etcd_port(node, Credentials(False, token).pack()))
        call(node, "range", *EMPTY_RANGE_READ, **from_etcd_port(node, SUPERUSER, b""))
    assert logged(caplog, "access denied", "user", "host", "api") == [("app", "10.0.0.7", "etcd")]
    node.send_and_run("usage", 2, key=ADMIN)
    ((_, _, report),) = node.replies(2)
    rows = [(row["host"], row["user"], row["requests"], row["errors"]) for row in report["clients"]]
    assert rows == [("10.0.0.7", "app", 3, 3)]
    assert [row["prefix"] for row in report["prefixes"]] == ["(no key)"]


def put_keys(node, key_count):
    call(node, "txn", (), [("put", f"/a/{number}", b"v") for number in range(key_count)])


def list_outcomes(node, caplog):
    for _ in range(10):
        node.advance(20)
        node.settle()
    return [outcome for event in ("admin change", "large delete") for (outcome,) in logged(caplog, event, "outcome")]


LOGGED_REQUESTS = [("user_remove", "app"), ("auth_disable",), ("quota_set", 1 << 30), ("delete_prefix", "/a/", True)]


@pytest.mark.parametrize("serial", [1, 2])
@pytest.mark.parametrize("request_fields", LOGGED_REQUESTS)
def test_reused_serial_without_permission_is_logged_as_denial(node, caplog, request_fields, serial):
    put_keys(node, 20)
    key = node.add_user("app", write=("/b",))
    call(node, "put", "/b", b"v", key=key, client_id=7, serial=2)
    call(node, *request_fields, key=key, client_id=7, serial=serial)
    assert not list_outcomes(node, caplog)
    assert logged(caplog, "access denied", "user") == [("app (host)",)]


@pytest.mark.parametrize("is_pipelined", [False, True])
@pytest.mark.parametrize("key_count", [20, 40])
@pytest.mark.parametrize("request_fields", LOGGED_REQUESTS)
def test_request_that_reuses_a_serial_is_never_done(node, caplog, request_fields, key_count, is_pipelined):
    put_keys(node, key_count)
    for _ in range(11):
        call(node, "put", "/b", b"v")
    node.send_and_run("put", 1, "/b", b"v", key=ADMIN, client_id=7, serial=1)
    if not is_pipelined:
        node.settle()
    call(node, *request_fields, client_id=7, serial=1)
    delete_outcomes = ["unknown"] if is_pipelined else []
    assert list_outcomes(node, caplog) == (delete_outcomes if "delete_prefix" in request_fields else ["duplicate"])


def test_same_arguments_of_another_operation_are_a_duplicate(node, caplog):
    node.send_and_run("role_add", 1, "r", key=ADMIN, client_id=7, serial=1)
    call(node, "role_remove", "r", client_id=7, serial=1)
    assert logged(caplog, "admin change", "op", "outcome") == [("role_add", "done"), ("role_remove", "duplicate")]


@pytest.mark.parametrize("key_count", [20, 40])
@pytest.mark.parametrize("request_fields", LOGGED_REQUESTS)
def test_retry_of_an_applied_request_is_a_duplicate(node, caplog, request_fields, key_count):
    put_keys(node, key_count)
    for expected_outcomes in (["done"], ["done", "duplicate"]):
        call(node, *request_fields, client_id=7, serial=1)
        assert list_outcomes(node, caplog) == expected_outcomes


def test_writes_are_observed_only_while_a_logged_request_is_pending(node):
    call(node, "role_add", "r", client_id=7, serial=1)
    call(node, "put", "/b", b"v", client_id=7, serial=2)
    assert node.machine.observe_write is None
