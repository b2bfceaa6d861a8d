"""Which callers a port admits, given its address, TLS and the cluster key; and the retry after a denial."""

import json
import re
import ssl
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection

import pytest

from danube_raft.config import load
from danube_raft.errors import ConfigInvalid, NoLeader, PermissionDenied, Timeout, Unauthenticated, Uncertain
from danube_raft.etcd.api.records import translate_error
from danube_raft.etcd.grpc.call import Status
from danube_raft.kv.users import INVALID_TOKEN
from danube_raft.wire.client import UNCONFIRMED_FEATURE_LEVEL
from tests.etcd.api.event_loop import next_iteration
from tests.etcd.api.fake_link import FakeNodeCall, error_reply, events_frame, reply, send_replies
from tests.etcd.api.user_session import LOGIN_FAILED, NO_USER
from tests.support.credentials.certificates import client_context, issue, settings
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until

ROOT = {"name": "root", "password": "very-secret"}
KEY = {"key": "YQ=="}


class PublicPort:
    """A node whose etcd port listens on all addresses by default. The test connects over loopback."""

    def __init__(self, directory, host="0.0.0.0", **extra_settings):
        (self.tcp_port,) = free_ports(1)
        self.directory, self.has_tls = directory, "etcd_cert_file" in extra_settings
        addresses = {"etcd_listen": f"{host}:{self.tcp_port}", "etcd_advertise": f"localhost:{self.tcp_port}"}
        self.node = RealNode(directory / "data", **addresses, **extra_settings)

    def post_json(self, path, token=None, certificate=None, **fields):
        """The response; None: the handshake has failed."""
        if self.has_tls:
            context = client_context(self.directory, certificate)
            connection = HTTPSConnection("localhost", self.tcp_port, context=context, timeout=20)
        else:
            connection = HTTPConnection("127.0.0.1", self.tcp_port, timeout=20)
        with closing(connection):
            try:
                connection.request("POST", f"/v3/{path}", json.dumps(fields), {"Authorization": token} if token else {})
                return json.loads(connection.getresponse().readline())
            except (ssl.SSLError, ConnectionError):
                return None


@contextmanager
def port_with_cluster_key(directory, **extra_settings):
    port = PublicPort(directory, cluster_key_file=directory / "cluster.key", **extra_settings)
    assert port.node.run("key", "new", cwd=directory).returncode == 0
    with port.node:
        yield port


def test_auth_enable_error_names_member_with_unconfirmed_feature_level():
    error = translate_error((1, 1, Timeout.code, 0, 0, 0, 0, "waiting for h3:1", UNCONFIRMED_FEATURE_LEVEL))
    assert (error.status, error.text) == (Status.FAILED_PRECONDITION, "etcdserver: waiting for h3:1")


@pytest.fixture
def tls(tmp_path):
    issue(tmp_path, "ca", is_ca=True)
    for name in ("host1", "root"):
        issue(tmp_path, name, "ca")
    return settings(tmp_path)


@pytest.mark.process
def test_password_login_needs_no_client_certificate_once_auth_is_enabled(tmp_path, tls):
    with port_with_cluster_key(tmp_path, etcd_certificates_admin=True, **tls) as port:
        assert port.post_json("auth/status") is None
        for path, fields in (
            ("user/add", ROOT),
            ("user/grant", {"user": "root", "role": "root"}),
            ("enable", {}),
        ):
            assert "header" in port.post_json(f"auth/{path}", certificate="root", **fields)
        until(lambda: port.post_json("auth/status"), "a handshake without a certificate")
        assert port.post_json("kv/put", **KEY)["message"] == NO_USER
        assert port.post_json("kv/put", certificate="host1", **KEY)["code"] == 7
        assert port.post_json("auth/authenticate", name="root", password="not-so-secret")["message"] == LOGIN_FAILED
        token = port.post_json("auth/authenticate", **ROOT)["token"]
        assert "header" in port.post_json("auth/disable", token)
        until(lambda: port.post_json("auth/status") is None, "the port to require certificates again")
    log = port.node.log_path.read_text()
    assert "failed for user 'root'" in log
    assert not [secret for secret in ("-secret", "$2a$", token) if secret in log]


@pytest.mark.process
@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1"])
@pytest.mark.parametrize("has_tls", [True, False])
def test_etcd_port_with_cluster_key_rejects_anonymous_requests(tmp_path, tls, host, has_tls):
    transport = tls | {"etcd_client_ca_file": ""} if has_tls else {"etcd_plaintext_passwords": host == "0.0.0.0"}
    with port_with_cluster_key(tmp_path, host=host, **transport) as port:
        for path, fields in (("kv/put", KEY), ("kv/range", KEY), ("auth/user/add", ROOT)):
            assert port.post_json(path, **fields)["message"] == NO_USER
        for path in ("auth/user/list", "cluster/member/list"):
            assert port.post_json(path)["message"] == NO_USER
        assert port.post_json("auth/authenticate", **ROOT)["message"] == LOGIN_FAILED
        with port.node.store(key_file=tmp_path / "admin.key") as store:
            store.create_user(**ROOT)
            store.grant_role("root", "root")
        assert "header" in port.post_json("kv/put", port.post_json("auth/authenticate", **ROOT)["token"], **KEY)


@pytest.mark.process
def test_plaintext_passwords_are_rejected_unless_enabled(tmp_path):
    port = PublicPort(tmp_path, insecure=True)
    with port.node:
        assert "header" in port.post_json("kv/put", "ignored", **KEY)
        assert port.post_json("auth/authenticate", **ROOT)["message"].endswith("authentication is not enabled")
        for path, fields in (("auth/user/add", ROOT), ("auth/enable", {})):
            assert "etcd_plaintext_passwords" in port.post_json(path, **fields)["message"]
    port.node.environment["DANUBE_RAFT_ETCD_PLAINTEXT_PASSWORDS"] = "true"
    with port.node:
        for path, fields in (
            ("user/add", ROOT),
            ("user/grant", {"user": "root", "role": "root"}),
            ("enable", {}),
        ):
            assert "header" in port.post_json(f"auth/{path}", **fields)
        token = port.post_json("auth/authenticate", **ROOT)["token"]
        assert "header" in port.post_json("kv/put", token, **KEY)
    del port.node.environment["DANUBE_RAFT_ETCD_PLAINTEXT_PASSWORDS"]
    with port.node:
        assert "etcd_plaintext_passwords" in port.post_json("kv/put", token, **KEY)["message"]
        assert "etcd_plaintext_passwords" in port.post_json("auth/authenticate", **ROOT)["message"]


def test_remote_port_with_cluster_key_needs_tls_or_plaintext_setting(tmp_path):
    assert RealNode(tmp_path / "data").run("key", "new", cwd=tmp_path).returncode == 0
    flags = {
        "cluster_key_file": str(tmp_path / "cluster.key"),
        "etcd_listen": "0.0.0.0:2379",
        "etcd_advertise": "localhost:2379",
    }
    with pytest.raises(ConfigInvalid, match=r"etcd_cert_file.*etcd_plaintext_passwords"):
        load(flags=flags)


# ---------------------------------------------------------------- a lagging node

INVALID_TOKEN_REPLY = (*error_reply(Unauthenticated)[:-1], INVALID_TOKEN)


@pytest.mark.parametrize(
    ("replies", "operations", "status"),
    [
        ([INVALID_TOKEN_REPLY, reply(), reply(2, 1, None)], ["put", "range", "put"], "0"),
        ([error_reply(PermissionDenied), reply(), reply(2, 1, None)], ["put", "range", "put"], "0"),
        ([INVALID_TOKEN_REPLY, reply(), INVALID_TOKEN_REPLY], ["put", "range", "put"], "16"),
        ([INVALID_TOKEN_REPLY, error_reply(NoLeader)], ["put", "range"], "14"),
        ([error_reply(Uncertain)], ["put"], "14"),
    ],
)
async def test_permission_denied_request_is_retried_once_after_read_barrier(replies, operations, status):
    call = FakeNodeCall("/etcdserverpb.KV/Put")
    call.send(key=b"a", end=True)
    send_replies(call, *replies)
    call.client.step()
    assert [op for op, *_ in call.link.requests] == operations
    assert call.client.response(call.stream_id)[2]["grpc-status"] == status


async def test_permission_denied_watch_is_retried_after_read_barrier():
    call = FakeNodeCall("/etcdserverpb.Watch/Watch")
    call.send(create_request={"key": b"a"})
    call.link.watch_callbacks[0](INVALID_TOKEN_REPLY)
    send_replies(call, reply())
    call.link.watch_callbacks[1](reply(1, 5))
    assert [(each.created, each.canceled) for each in call.take_responses()] == [(True, False)]


def watch_call_with_expired_token(metadata):
    """A call with one open watch. The node has just rejected the token for a second watch."""
    call = FakeNodeCall("/etcdserverpb.Watch/Watch", metadata)
    call.send(create_request={"key": b"a"})
    call.link.watch_callbacks[0](reply(1, 5))
    call.send(create_request={"key": b"b"})
    call.link.watch_callbacks[1](INVALID_TOKEN_REPLY)
    return call


@pytest.mark.parametrize("metadata", [{}, {"client-api-version": "3.7"}])
async def test_expired_token_rejects_only_the_new_watch(metadata):
    call = watch_call_with_expired_token(metadata)
    send_replies(call, reply())
    call.link.watch_callbacks[2](INVALID_TOKEN_REPLY)
    call.link.watch_callbacks[0](events_frame(6))
    responses = [(each.watch_id, each.canceled, len(each.events)) for each in call.take_responses()]
    assert responses == [(0, False, 0), (-1, True, 0), (0, False, 1)]


async def test_permission_denied_keep_alive_is_retried_after_read_barrier():
    call = FakeNodeCall("/etcdserverpb.Lease/LeaseKeepAlive")
    call.send(ID=1)
    await next_iteration()
    send_replies(call, INVALID_TOKEN_REPLY, reply(), reply((5_000,)))
    assert [each.TTL for each in call.take_responses()] == [5]


@pytest.mark.process
def test_each_denied_call_is_logged_once(tmp_path):
    calls = {
        "kv/put": KEY,
        "kv/range": KEY,
        "kv/deleterange": KEY | {"range_end": "Yg==", "prev_kv": True},
        "watch": {"create_request": KEY},
    }
    with Hosts(tmp_path, 1) as hosts:
        hosts.run(*DANUBE_RAFT)
        (host,) = hosts
        host.call("auth/user/add", **ROOT)
        host.call("auth/role/add", name="root")
        host.call("auth/user/grant", user="root", role="root")
        host.call("auth/enable")

        def count_denials():
            return host.log.count("access denied:") + sum(map(int, re.findall(r"denied access for (\d+)", host.log)))

        for path, fields in calls.items():
            assert "user name is empty" in str(host.request(path, **fields))
        until(lambda: count_denials() >= len(calls), "the summary of the repeated denials")
        assert count_denials() == len(calls)
