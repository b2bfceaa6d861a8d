"""`import --from-etcd` against a real etcd, over gRPC and through the JSON gateway."""

import base64
import itertools
import json
import os
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

import danube_raft_cli.migrate
from danube_raft import MetadataStore
from danube_raft.errors import LeaseNotFound
from danube_raft_cli.migrate import lease_copy, live_import
from danube_raft_cli.migrate.etcd_copy import KeyCopy
from danube_raft_cli.migrate.etcd_server import EtcdMethod, EtcdRequestError, parse_server
from danube_raft_cli.migrate.etcd_source import EtcdSource
from danube_raft_cli.migrate.lease_copy import LeaseCopy
from danube_raft_cli.migrate.user_copy import UserCopy
from danube_raft_cli.progress import ProgressBar
from tests.etcd.api.gateway import post_json
from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.hosts import CHEAP_FLAGS, Host
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.real_cluster import hold_for
from tests.support.nodes.real_node import START_S, embedded_node
from tests.support.nodes.warm_cli import run_warm
from tests.support.suite.seeds import is_long_run

pytestmark = pytest.mark.process

PUT = EtcdMethod("/etcdserverpb.KV/Put", "kv/put")
DELETE = EtcdMethod("/etcdserverpb.KV/DeleteRange", "kv/deleterange")
COMPACT = EtcdMethod("/etcdserverpb.KV/Compact", "kv/compaction")
GRANT = EtcdMethod("/etcdserverpb.Lease/LeaseGrant", "lease/grant")
REVOKE = EtcdMethod("/etcdserverpb.Lease/LeaseRevoke", "lease/revoke")


def to_base64(data):
    return base64.b64encode(data).decode()


class Etcd(EtcdSource):
    """A real etcd, with the calls that prepare a test."""

    def __init__(self, address, etcdctl, variables):
        super().__init__(address, 30_000, variables)
        self.address, self.variables, self.etcdctl = address, variables, etcdctl

    def put(self, key, value=b"1", lease=0):
        self.call(PUT, key=to_base64(key), value=to_base64(value), lease=str(lease))

    def delete(self, key):
        self.call(DELETE, key=to_base64(key))

    def grant(self, *leases, ttl_s=600):
        for lease in leases:
            self.call(GRANT, ID=str(lease), TTL=ttl_s)

    def ctl(self, *arguments):
        command = [self.etcdctl, "--endpoints", self.address, "--command-timeout=30s", *arguments]
        subprocess.run(command, env=self.variables, check=True, capture_output=True, timeout=60)

    def enable_users(self):
        self.ctl("user", "add", "root:secret")
        self.ctl("user", "grant-role", "root", "root")
        self.ctl("auth", "enable")

    def is_up(self):
        with suppress(EtcdRequestError):
            return self.revision()
        return False


@pytest.fixture
def start_etcd(tmp_path):
    """Starts one etcd with these flags. With `tls`, it requires the client certificate of the user root."""
    names = (f"etcd{number}" for number in itertools.count())
    with ExitStack() as stack:

        def start(*flags, tls=False):
            host = stack.enter_context(Host(tmp_path, next(names), client_scheme="https" if tls else "http"))
            # With the default peer URL, all servers have the same cluster ID.
            del host.flags["initial-advertise-peer-urls"], host.flags["initial-cluster"]
            variables = {}
            if tls:
                files = PeerCa(tmp_path / "ca").issue("root").values()
                variables = dict(zip(("ETCDCTL_CERT", "ETCDCTL_KEY", "ETCDCTL_CACERT"), files, strict=True))
                host.use_certificate(*files)
            host.flags |= {"election-timeout": 100, "heartbeat-interval": 10, "client-cert-auth": tls}
            host.start(installed_program("bin/server"), *CHEAP_FLAGS, *flags)
            etcd = stack.enter_context(closing(Etcd(host.client_url, installed_program("bin/etcdctl"), variables)))
            host.await_condition(etcd.is_up, "etcd to start")
            return etcd

        yield start


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with embedded_node(tmp_path_factory.mktemp("node") / "data", threads=False) as node:
        yield node


@pytest.fixture
def local_store(node):
    """An empty store."""
    with MetadataStore(node.endpoint, raw=True) as store:
        for lease in store.lease_list():
            with suppress(LeaseNotFound):
                store.lease_revoke(lease.lease)
        for name in store.users():
            store.remove_user(name)
        for role in store.roles():
            store.remove_role(role)
        for prefix in ("/danube-raft/imports/", "k/", "job/"):
            store.delete_prefix(prefix)
        yield store


@pytest.fixture(params=["grpc", "gateway"])
def transport(request, monkeypatch):
    if request.param == "gateway":
        hide_grpc_extra(monkeypatch)


def hide_grpc_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "danube_raft_cli.migrate.etcd_grpc", None)
    monkeypatch.delattr(danube_raft_cli.migrate, "etcd_grpc", raising=False)


@pytest.fixture
def start_following(local_store):
    """Prepares an import from a source, and returns its follower."""
    with ExitStack() as stack:

        def prepare(source):
            stack.enter_context(closing(source))
            copy = KeyCopy(source, local_store, stack.enter_context(LeaseCopy(source, local_store)), ProgressBar(""))
            return stack.enter_context(closing(live_import.EtcdFollower(source, copy)))

        yield prepare


def run_import(node, etcd):
    command = [sys.executable, "-m", "danube_raft_cli", "import", "--from-etcd", etcd.address, "-o", "json"]
    variables = os.environ | etcd.variables | {"DANUBE_RAFT_ENDPOINTS": node.endpoint}
    result = run_warm(command, env=variables, timeout=120)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def queued_leases(store):
    records = sorted(store.get_prefix("job/"), key=lambda record: record.create_revision)
    assert len({record.create_revision for record in records}) == len(records)
    return [record.lease for record in records]


def test_import_keeps_lock_queue_order_in_initial_copy_and_live_sync(
    start_etcd, transport, local_store, start_following
):
    etcd = start_etcd()

    def enqueue(*leases):
        for lease in leases:
            etcd.delete(b"job/%x" % lease)
            etcd.put(b"job/%x" % lease, lease=lease)

    etcd.grant(0x10, 0x20, 0x30)
    enqueue(0x20, 0x10)
    start_following(etcd).catch_up_and_verify()
    assert queued_leases(local_store) == [0x20, 0x10]
    enqueue(0x20)
    second_run = start_following(etcd)
    second_run.catch_up_and_verify()
    assert queued_leases(local_store) == [0x10, 0x20]
    enqueue(0x30, 0x10)
    second_run.catch_up_and_verify()
    assert queued_leases(local_store) == [0x20, 0x30, 0x10]
    etcd.call(REVOKE, ID=str(0x20))
    second_run.catch_up_and_verify()
    assert queued_leases(local_store) == [0x30, 0x10]
    assert [lease.lease for lease in local_store.lease_list()] == [0x10, 0x30]


def test_second_import_deletes_only_keys_it_imported(start_etcd, node, local_store):
    etcd, other_etcd = start_etcd(), start_etcd()
    assert etcd.cluster_id() == other_etcd.cluster_id()
    for key in (b"k/kept", b"k/deleted", b"k/edited"):
        etcd.put(key)
    local_store.put("k/own", b"")
    run_import(node, etcd)
    local_store.put("k/edited", b"here")
    etcd.delete(b"k/deleted")
    etcd.delete(b"k/edited")
    etcd.call(COMPACT, revision=etcd.revision())
    result = run_import(node, etcd)
    assert (result["state"], result["keys"], result["only_here"]) == ("everything is here", 1, 2)
    assert local_store.keys("k/") == ["k/edited", "k/kept", "k/own"]
    for _ in range(10):
        other_etcd.put(b"k/other")
    run_import(node, other_etcd)
    assert local_store.keys("k/") == ["k/edited", "k/kept", "k/other", "k/own"]


def test_import_survives_compaction_during_first_copy(start_etcd, transport, local_store, start_following, monkeypatch):
    etcd = start_etcd()
    etcd.put(b"k/deleted")
    pages, watch, compacted = etcd.pages, etcd.watch, threading.Event()

    def pages_then_compaction():
        yield from pages()
        if not compacted.is_set():
            etcd.delete(b"k/deleted")
            etcd.put(b"k/new")
            etcd.call(COMPACT, revision=etcd.revision())
            compacted.set()

    def late_watch(*arguments):
        compacted.wait(START_S)
        return watch(*arguments)

    monkeypatch.setattr(etcd, "pages", pages_then_compaction)
    monkeypatch.setattr(etcd, "watch", late_watch)
    start_following(etcd).catch_up_and_verify()
    assert local_store.keys("k/") == ["k/new"]


def test_import_fails_instead_of_overwriting_key_changed_in_target_store(start_etcd, local_store, start_following):
    etcd = start_etcd()
    etcd.put(b"k/a")
    follower = start_following(etcd)
    follower.catch_up_and_verify()
    local_store.put("k/a", b"newer")
    with pytest.raises(EtcdRequestError, match="another client changed copied keys"):
        follower.catch_up_and_verify()
    assert local_store.get("k/a").raw == b"newer"


def test_import_handles_pages_and_events_above_4_mib(start_etcd, transport, local_store, start_following):
    etcd = start_etcd()
    follower = start_following(etcd)
    for value in (b"a", b"b"):
        for number in range(6):
            etcd.put(b"k/%d" % number, value * 1_000_000)
        follower.catch_up_and_verify()
        follower.close()
        assert [record.raw == value * 1_000_000 for record in local_store.get_prefix("k/")] == [True] * 6


def test_import_keeps_negative_lease_id(start_etcd, transport, local_store, start_following):
    etcd = start_etcd()
    etcd.grant(-5)
    etcd.put(b"k/a", lease=-5)
    ((change,),) = etcd.pages()
    assert (change.lease, etcd.leases(), etcd.lease_ttl_s(2**64 - 5)) == (2**64 - 5, {2**64 - 5}, 600)
    start_following(etcd).catch_up_and_verify()
    assert [record.lease for record in local_store.get_prefix("k/")] == [2**64 - 5]


def add_role_and_user(etcd, name, *permission):
    etcd.ctl("role", "add", name)
    etcd.ctl("role", "grant-permission", name, *permission)
    etcd.ctl("user", "add", f"{name}:secret")
    etcd.ctl("user", "grant-role", name, name)


def test_import_copies_users_and_roles_without_overwriting_existing_ones(start_etcd, transport, local_store):
    etcd = start_etcd()
    add_role_and_user(etcd, "app ü", "readwrite", "k/", "--prefix")
    etcd.ctl("role", "grant-permission", "app ü", "read", "m", "--from-key")
    add_role_and_user(etcd, "role-taken", "read", "a")
    add_role_and_user(etcd, "user-taken", "write", "a", "c")
    etcd.enable_users()
    local_store.add_role("role-taken")
    local_store.grant_permission("role-taken", "readwrite", "", prefix=True)
    local_store.set_user("user-taken", read="/mine")
    before = local_store.users(), local_store.roles()

    def copy_users_as(user):
        with closing(EtcdSource(etcd.address, 30_000, {"ETCDCTL_USER": f"{user}:secret"})) as source:
            copy = UserCopy(source, local_store)
            copy.synchronize()
        return copy.report

    denied_report = copy_users_as("app ü")
    assert (list(denied_report["not_copied"]), denied_report["enabled_in_etcd"]) == (["users and roles"], True)
    assert (local_store.users(), local_store.roles()) == before

    report = copy_users_as("root")
    assert report["enabled_in_etcd"]
    assert not local_store.auth_status()["enabled"]
    assert set(report["not_copied"]) == {"role role-taken", "roles of user role-taken", "user user-taken"}
    assert report["need_password"] == ["app ü", "role-taken", "root", "user-taken"]
    roles_by_user = {name: user.get("roles") for name, user in local_store.users().items()}
    assert roles_by_user == {"app ü": ["app ü"], "role-taken": None, "root": ["root"], "user-taken": None}
    assert (local_store.users("user-taken"), local_store.roles("role-taken")) == before
    assert local_store.roles()["app ü"] == [
        {"access": "readwrite", "key": "k/", "end": "k0"},
        {"access": "read", "key": "m", "end": "\0"},
    ]
    assert local_store.roles()["user-taken"] == [{"access": "write", "key": "a", "end": "c"}]

    local_store.set_password("root", "new")
    revision = local_store.auth_status()["revision"]
    assert copy_users_as("root") == report | {"need_password": ["app ü", "role-taken", "user-taken"]}
    assert local_store.auth_status()["revision"] == revision


def test_continuous_import_removes_permissions_revoked_in_etcd(start_etcd, node, local_store):
    etcd = start_etcd()
    for name in ("changed", "deleted"):
        add_role_and_user(etcd, name, "readwrite", "a")
    copy = UserCopy(etcd, local_store)
    copy.synchronize()
    etcd.ctl("role", "grant-permission", "changed", "read", "a")
    etcd.ctl("user", "delete", "deleted")
    copy.synchronize()
    assert local_store.roles()["changed"] == [{"access": "read", "key": "a", "end": None}]
    assert "roles" not in local_store.users()["deleted"]
    assert list(copy.report["not_copied"]) == ["removal of user deleted"]
    assert list(copy.report_lines())[-1] == "authentication is disabled in etcd"
    assert run_import(node, etcd)["auth"]["need_password"] == ["changed"]


def test_import_with_certificates_and_auth_needs_grpc(start_etcd, node, local_store, monkeypatch):
    etcd = start_etcd(tls=True)
    etcd.put(b"k/a")
    etcd.enable_users()
    assert run_import(node, etcd)["keys"] == local_store.count("k/") == 1
    assert not parse_server(etcd.address, etcd.variables).tls.verify_flags & ssl.VERIFY_X509_STRICT
    authority = {"ETCDCTL_CACERT": etcd.variables["ETCDCTL_CACERT"]}
    for address, variables, cause in (
        (etcd.address, {}, "cannot verify the certificate"),
        (etcd.address, authority, "check ETCDCTL_CERT"),
        (etcd.address.removeprefix("https://"), {}, "uses TLS"),
        (etcd.address, etcd.variables | {"ETCDCTL_USER": "root:wrong"}, "invalid user ID or password"),
    ):
        with pytest.raises(EtcdRequestError, match=cause):
            EtcdSource(address, 30_000, variables).revision()
    hide_grpc_extra(monkeypatch)
    with pytest.raises(EtcdRequestError, match=r"rejects client certificates.*danube-raft\[etcd\]"):
        EtcdSource(etcd.address, 30_000, etcd.variables).revision()


def test_import_from_etcd_without_gateway_needs_grpc(start_etcd, node, local_store, monkeypatch):
    etcd = start_etcd("--enable-grpc-gateway=false")
    etcd.put(b"k/a")
    assert run_import(node, etcd)["keys"] == local_store.count("k/") == 1
    hide_grpc_extra(monkeypatch)
    with pytest.raises(EtcdRequestError, match=r"no JSON gateway.*danube-raft\[etcd\]"):
        EtcdSource(etcd.address, 30_000, {}).revision()


def test_import_uses_gateway_behind_json_only_proxy(start_etcd):
    etcd = start_etcd()

    class Proxy(BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            response = post_json(etcd.address.removeprefix("http://"), self.path.removeprefix("/v3/"), **request)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(response).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            assert EtcdSource(f"127.0.0.1:{proxy.server_port}", 30_000, {}).cluster_id() == etcd.cluster_id()
        finally:
            proxy.shutdown()


@pytest.mark.parametrize("token", ["simple", "jwt,sign-method=HS256,priv-key=secret"])
def test_import_renews_stale_etcd_auth_token(start_etcd, transport, local_store, start_following, tmp_path, token):
    (tmp_path / "secret").write_text("s" * 32)
    etcd = start_etcd(f"--auth-token={token}")
    etcd.enable_users()
    with pytest.raises(EtcdRequestError, match="set ETCDCTL_USER"):
        etcd.revision()
    follower = start_following(EtcdSource(etcd.address, 30_000, {"ETCDCTL_USER": "root:secret"}))
    follower.catch_up_and_verify()
    follower.close()
    # A password change invalidates simple tokens, and makes the revision in a JWT stale.
    command = [
        etcd.etcdctl,
        "--endpoints",
        etcd.address,
        "--user=root:secret",
        "user",
        "passwd",
        "root",
        "--interactive=false",
    ]
    subprocess.run(command, input=b"secret\n", check=True, capture_output=True, timeout=60)
    etcd.ctl("--user=root:secret", "put", "k/a", "1")
    follower.catch_up_and_verify()
    assert local_store.keys("k/") == ["k/a"]


def test_import_copies_many_leases_with_short_ttl(start_etcd, local_store, start_following, monkeypatch):
    """etcd holds the leases for longer than it reports, so that the test needs no owners who renew them.

    The copy takes longer than the TTL, and a renewal needs several commands.
    """
    etcd, lease_count = start_etcd(), 2_000 if is_long_run() else 160
    if not is_long_run():
        monkeypatch.setattr(lease_copy, "MAX_LEASES_PER_COMMAND", 50)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(etcd.grant, range(1, lease_count + 1)))
    for lease in range(1, lease_count + 1, 20):
        etcd.put(b"k/%d" % lease, lease=lease)
    ttl_s = etcd.lease_ttl_s

    def read_short_ttl_slowly(lease):
        hold_for(7 * lease_copy.CONCURRENT_GRANTS / lease_count)
        return min(5, ttl_s(lease))

    monkeypatch.setattr(etcd, "lease_ttl_s", read_short_ttl_slowly)
    start_following(etcd).catch_up_and_verify()
    assert [lease.ttl_ms for lease in local_store.lease_list()] == [5_000] * lease_count
    assert local_store.count("k/") == lease_count // 20
