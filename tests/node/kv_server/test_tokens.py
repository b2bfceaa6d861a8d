"""Authentication of clients of the etcd port, and the data that only that port may read."""

import pytest

from danube_raft.config import load
from danube_raft.errors import PermissionDenied, Unauthenticated
from danube_raft.kv.users import LOGIN_CREDENTIAL_PREFIX, key_of_user, password_credential_id
from danube_raft.node.handler import NEW_WATCH, RESUMED_WATCH, SUPERUSER, Credentials, FromClient, pack_caller
from danube_raft.node.kv_server.clients.access import NO_CREDENTIALS_PLACEHOLDER_KEY
from danube_raft.node.kv_server.clients.tokens import Tokens
from danube_raft.wire.commands import ANONYMOUS
from danube_raft.wire.credentials import ClusterKey
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from tests.support.stepped.authenticated_kv import ADMIN, KEYS, AuthenticatedKv
from tests.support.stepped.stepped_kv import ENVELOPE

HASH = b"$2a$10$the-hash"
NEXT_KEY = ClusterKey(b"d" * 32, b"a" * 32)


@pytest.fixture
def node(tmp_path):
    node = AuthenticatedKv(tmp_path)
    node.write("user_create", "root", HASH, b"s" * 32)
    node.write("user_grant_role", "root", "root")
    return node


def root_account(node):
    return node.machine.users.accounts.by_name["root"]


def resolve_sender(node, credentials, key=None):
    envelope = ENVELOPE[0], pack_caller(credentials.pack()), b""
    message = FromClient(envelope, b"", node.kv.replica.identity.key if key is None else key)
    return node.kv.access.identify(message, is_internal=True)[0]


def test_token_overrides_certificate_once_auth_is_enabled(node):
    token, login = (
        node.kv.access.tokens.issue("root", root_account(node)),
        password_credential_id("root", root_account(node)),
    )
    credential_cases = [
        Credentials(True), Credentials(True, token, b"app"), Credentials(False), Credentials(False, token),
        Credentials(False, token, b"app"), Credentials(True, b"", b"a b"), Credentials(True, b"wrong", b"root"),
    ]  # fmt: skip
    assert [resolve_sender(node, each) for each in credential_cases] == [
        ANONYMOUS, ANONYMOUS, NO_CREDENTIALS_PLACEHOLDER_KEY, login, key_of_user("app"), ANONYMOUS, ANONYMOUS
    ]  # fmt: skip
    node.write("auth_enable")
    assert [resolve_sender(node, each) for each in credential_cases] == [
        NO_CREDENTIALS_PLACEHOLDER_KEY,
        login,
        NO_CREDENTIALS_PLACEHOLDER_KEY,
        login,
        login,
        key_of_user("a b"),
        LOGIN_CREDENTIAL_PREFIX,
    ]


def test_credentials_forwarded_by_ordinary_user_are_ignored(node):
    key = node.add_user("user")
    assert resolve_sender(node, Credentials(True, name=b"root"), key) == key


def test_token_is_cluster_bound_and_survives_key_rotation(node):
    token, users = Tokens(1, KEYS).issue("root", root_account(node)), node.machine.users
    rotating_keys = KEYS._replace(cluster=(NEXT_KEY, *KEYS.cluster))
    assert Tokens(1, rotating_keys).verify(token, users) == password_credential_id("root", root_account(node))
    for tokens in (Tokens(2, KEYS), Tokens(1, None), Tokens(1, KEYS._replace(cluster=(NEXT_KEY,)))):
        assert tokens.verify(token, users) == LOGIN_CREDENTIAL_PREFIX
    for forged_token in (token[:-1], token.partition(b".")[0], b"", b"\xff.\xff"):
        assert Tokens(1, KEYS).verify(forged_token, users) == LOGIN_CREDENTIAL_PREFIX


def test_token_expires_on_every_node_even_if_cached(node):
    now_ns, users, login = [7], node.machine.users, password_credential_id("root", root_account(node))
    issuer, node_without_ttl = Tokens(1, KEYS, 1_000, lambda: now_ns[0]), Tokens(1, KEYS, 0, lambda: now_ns[0])
    token = issuer.issue("root", root_account(node))
    for elapsed_ns, expected in ((0, login), (999_999_999, login), (1_000_000_000, LOGIN_CREDENTIAL_PREFIX)):
        now_ns[0] = 7 + elapsed_ns
        assert issuer.verify(token, users) == node_without_ttl.verify(token, users) == expected


@pytest.mark.parametrize(("idle_s", "is_valid"), [(299, True), (301, False)])
def test_token_expires_by_default_after_five_minutes_without_use(node, idle_s, is_valid):
    now_ns, config = [0], load()
    tokens = Tokens(1, KEYS, config.etcd_token_ttl_ms, lambda: now_ns[0], config.etcd_token_renewal)
    token = tokens.issue("root", root_account(node))
    for elapsed_s in (200, 200, idle_s):
        now_ns[0] += elapsed_s * 10**9
        login = tokens.verify(token, node.machine.users)
    assert (login != LOGIN_CREDENTIAL_PREFIX) == is_valid


def test_specified_lifetime_changes_only_the_time():
    assert load(flags={"etcd_token_ttl_ms": "1h"}).etcd_token_renewal
    assert not load(flags={"etcd_token_ttl_ms": "1h", "etcd_token_renewal": False}).etcd_token_renewal


def test_token_without_an_expiry_is_invalid_at_the_lowest_level(tmp_path):
    node = AuthenticatedKv(tmp_path)
    node.machine.set_feature_level(MIN_FEATURE_LEVEL)
    node.write("user_create", "root", HASH, b"s" * 32)
    credentials = Credentials(
        False, Tokens(node.kv.replica.identity.cluster_id, KEYS).issue("root", root_account(node))
    )
    assert resolve_sender(node, credentials) == LOGIN_CREDENTIAL_PREFIX


def test_use_renews_a_token_only_on_that_node(node):
    now_ns, users, login = [0], node.machine.users, password_credential_id("root", root_account(node))
    used_node, other_node = (Tokens(1, KEYS, 1, lambda: now_ns[0], renews_on_use=True) for _ in range(2))
    token = other_node.issue("root", root_account(node))
    for _ in range(5):
        now_ns[0] += 999_999
        assert used_node.verify(token, users) == login
    assert other_node.verify(token, users) == LOGIN_CREDENTIAL_PREFIX
    now_ns[0] += 1_000_000
    assert used_node.verify_ignoring_expiry(token, users) == login
    assert used_node.verify(token, users) == used_node.verify(token, users) == LOGIN_CREDENTIAL_PREFIX


def test_least_recently_used_token_loses_its_renewal(node, monkeypatch):
    monkeypatch.setattr("danube_raft.node.kv_server.clients.tokens.MAX_RENEWED_TOKENS", 2)
    now_ns, users, issued = [0], node.machine.users, []
    tokens = Tokens(1, KEYS, 1, lambda: now_ns[0], renews_on_use=True)
    for _ in range(3):
        now_ns[0] += 1
        issued.append(tokens.issue("root", root_account(node)))
    now_ns[0] = 900_000
    for index in (0, 1, 0, 2):
        tokens.verify(issued[index], users)
    now_ns[0] = 1_500_000
    assert [tokens.verify(token, users) != LOGIN_CREDENTIAL_PREFIX for token in issued] == [True, False, True]


@pytest.mark.parametrize(
    ("watch_kind", "is_expired", "status"),
    [(NEW_WATCH, False, 0), (NEW_WATCH, True, Unauthenticated.code), (RESUMED_WATCH, True, 0)],
)
def test_expired_token_resumes_a_watch_but_creates_none(node, watch_kind, is_expired, status):
    node.write("auth_enable")
    token = Tokens(node.kv.replica.identity.cluster_id, KEYS, 1, lambda: 0 if is_expired else 1 << 62).issue(
        "root", root_account(node)
    )
    envelope = ENVELOPE[0], pack_caller(Credentials(False, token, watch_kind=watch_kind).pack()), b""
    node.send_and_run("watch", 1, "/", key=node.kv.replica.identity.key, envelope=envelope)
    assert node.replies(1)[0][0] == status


def test_expiry_of_token_cannot_be_changed_or_omitted(node):
    users, issuer, node_without_ttl = node.machine.users, Tokens(1, KEYS, 60_000), Tokens(1, KEYS)
    token = issuer.issue("root", root_account(node))
    bare_token = token.rpartition(b".")[0]
    for forged_token in (token + b"0", bare_token, bare_token + b".", bare_token + b".0", bare_token + b".x"):
        assert issuer.verify(forged_token, users) == LOGIN_CREDENTIAL_PREFIX
        assert node_without_ttl.verify(forged_token, users) == LOGIN_CREDENTIAL_PREFIX
    assert issuer.verify(node_without_ttl.issue("root", root_account(node)), users) == LOGIN_CREDENTIAL_PREFIX


def test_password_hash_is_returned_only_to_etcd_port(node):
    for request_id, op in enumerate(("user_list", "role_list", "whoami", "range", "user_login"), 1):
        node.send_and_run(op, request_id, key=ADMIN)
    assert node.replies(5)[0][0] == PermissionDenied.code
    assert node.replies(1)[0][2]["root"]["has_password"]
    assert not any(HASH in body for body in node.bodies())
    node.send_and_run(
        "user_login",
        6,
        "root",
        key=node.kv.replica.identity.key,
        envelope=(ENVELOPE[0], pack_caller(SUPERUSER), b""),
    )
    assert any(HASH in body for body in node.bodies())


def test_ordinary_user_cannot_list_other_users_or_their_roles(node):
    key = node.add_user("app")
    for role in ("own", "other"):
        node.write("role_add", role)
    node.write("user_grant_role", "app", "own")
    queries = [
        ("user_list", "app"),
        ("role_list", "own"),
        ("user_list", "root"),
        ("role_list", "other"),
        ("user_list", "none"),
    ]
    for request_id, (op, name) in enumerate(queries, 1):
        node.send_and_run(op, request_id, name, key=key)
    assert [node.replies(request_id)[0][0] for request_id in range(1, 6)] == [0, 0, *[PermissionDenied.code] * 3]


def test_range_watch_needs_read_permission_and_closes_on_revocation(node):
    key = node.add_user("app")
    node.write("role_add", "role")
    node.write("user_grant_role", "app", "role")
    node.write("role_grant", "role", b"b", b"d", "read")
    node.send_and_run("watch_range", 1, "b", "d", key=key)
    node.send_and_run("watch_range", 2, "b", None, key=key)
    for written_key in "abcd":
        node.write("put", written_key, b"")
    node.write("role_revoke", "role", b"b", b"d")
    node.write("put", "b", b"")
    frames = node.replies(1)
    assert [event[1][0] for frame in frames[:-1] if frame[2] == 0 for event in frame[3]] == ["b", "c"]
    assert frames[-1][0] == node.replies(2)[0][0] == PermissionDenied.code
