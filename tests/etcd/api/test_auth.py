"""Authentication on a real node: every call is checked, a password change invalidates tokens, and etcd's past
vulnerabilities are absent."""

from base64 import b64encode
from contextlib import closing

import pytest

from danube_raft.etcd.api.messages import METHODS
from tests.etcd.api import calls
from tests.etcd.api.gateway import fetch, reported_leader
from tests.etcd.api.user_session import LOGIN_FAILED, NO_USER, Session
from tests.etcd.api.websocket_client import WebSocket
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process

DENIED = "etcdserver: permission denied"
BAD_TOKEN = "etcdserver: invalid auth token"
TRANSPORTS = pytest.mark.parametrize("transport", ["grpc", "json"])


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    with RealNode(tmp_path_factory.mktemp("node") / "data", etcd_listen=address):
        until(lambda: reported_leader(address), "the port")
        root = Session(address).enable_auth()
        root.add("nobody")
        root.add("writer", ("WRITE", b"w/", b"w0"))
        root.add("reader", ("READ", b"r", b""), ("READ", b"s/a", b"s/m"), ("READ", b"s/m", b"t"))
        root.call_ok("KV/Put", key=b"x", value=b"hidden")
        yield root


KEY, NAME, LEADER = {"key": b"x"}, {"name": b"e"}, {"leader": {"name": b"e", "key": b"e/1", "rev": 1}}
PEER_URLS = {"peerURLs": ["http://127.0.0.1:1"]}
USER_METHODS = {
    "Cluster/MemberList": {}, "Maintenance/Status": {}, "Maintenance/Alarm": {}, "Lease/LeaseGrant": {"TTL": 2},
    "Lease/LeaseTimeToLive": {"ID": 1}, "Lease/LeaseKeepAlive": {"ID": 1},
}  # fmt: skip
PERMISSION_METHODS = {
    **dict.fromkeys(("KV/Range", "KV/RangeStream", "KV/Put", "KV/DeleteRange", "Lock/Unlock"), KEY),
    **dict.fromkeys(("Lock/Lock", "Election/Campaign", "Election/Leader", "Election/Observe"), NAME),
    "Election/Proclaim": LEADER, "Election/Resign": LEADER, "KV/Txn": {"compare": [KEY]},
    "Watch/Watch": {"create_request": KEY},
    **dict.fromkeys(("Cluster/MemberAdd", "Cluster/MemberUpdate"), PEER_URLS),
}  # fmt: skip
"""Other calls are tested with an empty request."""
OPEN_METHODS = ("Auth/Authenticate", "Auth/AuthStatus", "Health/Check", "Health/Watch")
CHECKED_METHODS = [name for name in calls.GRPC_PATHS if name not in OPEN_METHODS]


@pytest.mark.parametrize("method", CHECKED_METHODS)
def test_every_method_is_authorized_over_grpc_and_json(root, method):
    assert len(CHECKED_METHODS) + len(OPEN_METHODS) == len(METHODS)
    request = (USER_METHODS | PERMISSION_METHODS).get(method, {})
    unprivileged_user = root.login("nobody")
    for transport in ("grpc", "json") if calls.GRPC_PATHS[method] in calls.JSON_PATHS else ("grpc",):
        for token, expected in ((None, NO_USER), ("forged.token", BAD_TOKEN), (unprivileged_user.token, DENIED)):
            response = Session(root.address, token, transport)(method, **request)
            if expected == DENIED and method in USER_METHODS:
                assert "header" in response
            elif expected != DENIED or method not in ("Lease/LeaseRevoke", "Lease/LeaseLeases"):
                assert expected in str(response)


def test_users_can_read_status_but_not_change_alarms(root):
    unprivileged_user = root.login("nobody")
    for action in ("ACTIVATE", "DEACTIVATE"):
        for alarm in ("NONE", "NOSPACE"):
            assert unprivileged_user.error("Maintenance/Alarm", action=action, alarm=alarm) == DENIED
    root.call_ok("KV/Put", key=b"large", value=bytes(50_000))
    assert int(unprivileged_user.call_ok("Maintenance/Status")["dbSize"]) > 50_000


def test_health_probes_need_no_token_but_metrics_do(root):
    for path in ("/health", "/livez", "/readyz", "/version"):
        assert fetch(root.address, path)[0] == 200
    assert Session(root.address).call_ok("Auth/AuthStatus")["enabled"]
    assert fetch(root.address, "/metrics")[0] == 401
    token = root.login("nobody").token
    status, text = fetch(root.address, "/metrics", headers={"Authorization": f"Bearer {token}"})
    assert (status, token in text) == (200, False)


@pytest.mark.parametrize(
    "token", ["a root", " root", "x" * 5_000, "*", "Bearer ", "é", "1 x root"], ids=lambda token: token[:9]
)
def test_malformed_token_is_rejected_as_invalid(root, token):
    status, text = fetch(root.address, "/v3/kv/range", "POST", '{"key": "eA=="}', {"Authorization": token})
    assert (status, BAD_TOKEN in text) == (401, True)


@TRANSPORTS
@pytest.mark.parametrize("branch", ["success", "failure"])
@pytest.mark.parametrize(
    "inner",
    [{"compare": [KEY]}, *({"failure": [{f"request_{op}": KEY}]} for op in ("range", "put", "delete_range"))],
)
def test_nested_txn_operations_need_permission(root, transport, branch, inner):
    nested = {"request_txn": {branch: [{"request_txn": inner}]}}
    permitted_put = {"request_put": {"key": b"w/a"}}
    assert root.login("writer").with_transport(transport).error("KV/Txn", **{branch: [permitted_put, nested]}) == DENIED


@TRANSPORTS
def test_write_only_user_cannot_read_or_use_other_users_lease(root, transport):
    writer = root.login("writer").with_transport(transport)
    foreign_lease, own_lease = (
        root.call_ok("Lease/LeaseGrant", TTL=60)["ID"],
        writer.call_ok("Lease/LeaseGrant", TTL=60)["ID"],
    )
    root.call_ok("KV/Put", key=b"leased", lease=foreign_lease)
    writer.call_ok("KV/Put", key=b"w/a", lease=own_lease)
    assert writer.call_ok("Lease/LeaseKeepAlive", ID=own_lease)["TTL"] == "60"
    for method, op, request in (
        ("KV/Put", "request_put", {"key": b"w/a", "prev_kv": True}),
        ("KV/Put", "request_put", {"key": b"w/a", "lease": foreign_lease}),
        ("KV/DeleteRange", "request_delete_range", {"key": b"w/a", "prev_kv": True}),
        ("KV/DeleteRange", "request_delete_range", {"key": b"w/", "range_end": b"w0", "prev_kv": True}),
    ):
        assert writer.error(method, **request) == DENIED
        assert writer.error("KV/Txn", success=[{"request_txn": {"success": [{op: request}]}}]) == DENIED
    assert writer.error("Lease/LeaseRevoke", ID=foreign_lease) == DENIED
    assert writer.error("Lease/LeaseTimeToLive", ID=foreign_lease, keys=True) == DENIED
    assert DENIED in str(writer("Lease/LeaseKeepAlive", ID=foreign_lease))
    for key, end in ((b"w/b", b""), (b"w/b", b"w/d"), (b"w/b", b"w/c")):
        writer.call_ok("KV/Put", key=b"w/b")
        assert writer.call_ok("KV/DeleteRange", key=key, range_end=end)["deleted"] == "1"
    writer.call_ok("Lease/LeaseRevoke", ID=own_lease)


@TRANSPORTS
@pytest.mark.parametrize(
    ("key", "end", "error"),
    [
        (b"r", b"", ""),
        (b"r", b"\0", DENIED),
        (b"r", b"s", DENIED),
        (b"s/c", b"t", ""),
        (b"s/c", b"t\0", DENIED),
        (b"", b"\0", DENIED),
    ],
)
def test_watch_needs_permission_for_its_exact_range(root, transport, key, end, error):
    reader = root.login("reader").with_transport(transport)
    assert reader.error("Watch/Watch", create_request={"key": key, "range_end": end}) == error


def test_watch_is_canceled_when_permission_is_revoked(root):
    root.add("watcher", ("READ", b"v", b"w"))
    with root.login("watcher").start("Watch/Watch", create_request={"key": b"v", "range_end": b"w"}) as watch:
        assert watch.receive()["created"]
        root.call_ok("Auth/RoleRevokePermission", role="watcher", key=b"v", range_end=b"w")
        root.call_ok("KV/Put", key=b"v")
        assert watch.receive()["cancel_reason"].endswith(DENIED)


def test_token_is_invalidated_only_by_password_change(root):
    root.add("app", ("READWRITE", b"app", b""))
    app = root.login("app")
    root.add("another")
    with closing(calls.GrpcCall(root.address, "Watch/Watch", app.metadata)) as watch:
        watch.send({"create_request": {"key": b"app"}})
        assert "canceled" not in watch.receive()
        root.call_ok("Auth/UserChangePassword", name="app", password="new")
        assert watch.receive() == {"code": 14, "message": BAD_TOKEN}
    assert app.error("KV/Put", key=b"app") == BAD_TOKEN
    assert app.error("Auth/Authenticate", name="app", password="secret") == LOGIN_FAILED
    app.login("app", "new").call_ok("KV/Put", key=b"app")


@pytest.mark.parametrize(
    ("header", "template"),
    [("Sec-WebSocket-Protocol", "Bearer, {}"), ("Cookie", "a=b; token={}"), ("Authorization", "{}")],
)
def test_websocket_needs_a_token_with_permission(root, header, template):
    for token, error in (("forged.token", BAD_TOKEN), (root.login("nobody").token, DENIED), (root.token, "")):
        with WebSocket(root.address, headers={header: template.format(token)}) as watch:
            assert watch.headers.get("sec-websocket-protocol") == ("Bearer" if "Bearer" in template else None)
            watch.send({"create_request": KEY})
            assert watch.receive()["result"].get("cancel_reason", "").partition("desc = ")[2] == error


def test_cookie_authenticates_only_websockets(root):
    assert (
        NO_USER in fetch(root.address, "/v3/kv/range", "POST", '{"key": "eA=="}', {"Cookie": f"token={root.token}"})[1]
    )


def test_failed_login_does_not_reveal_reason(root):
    root.call_ok("Auth/UserAdd", name="certified", options={"no_password": True})
    root.call_ok("Auth/UserAdd", name="malformed", hashedPassword=b64encode(b"$2a$31$" + b"." * 53).decode())
    for name in ("root", "unknown", "certified", "malformed", "", "n" * 1_000, "n" * 50_000):
        assert root.error("Auth/Authenticate", name=name, password="") == LOGIN_FAILED
