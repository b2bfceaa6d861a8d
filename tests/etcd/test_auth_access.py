"""Which callers a port admits, depending on its address, TLS and the cluster key; and what a lagging node does before it denies a request."""

import json
import ssl
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection

import pytest
from certificates import client_context, issue, settings
from ports import free_ports
from real_node import RealNode, until

from danube_raft.config import load
from danube_raft.errors import ConfigInvalid, NoLeader, PermissionDenied, Timeout, Unauthenticated, Uncertain
from danube_raft.grpc.call import Status
from danube_raft.kv.users import INVALID_TOKEN
from danube_raft.node.etcd.records import translate_error
from danube_raft.wire.client import UNCONFIRMED_LEVEL
from tests.etcd.test_auth import FAILED, NO_USER
from tests.etcd.test_guards import failure, play
from tests.etcd.test_port import Call, reply

ROOT = {"name": "root", "password": "very-secret"}
KEY = {"key": "YQ=="}


class Port:
    """A node whose etcd port listens on all addresses. The test connects over loopback."""

    def __init__(self, directory, **more):
        (self.number,) = free_ports(1)
        self.directory, self.has_tls = directory, "etcd_cert_file" in more
        addresses = {"etcd_listen": f"0.0.0.0:{self.number}", "etcd_advertise": f"localhost:{self.number}"}
        self.node = RealNode(directory / "data", **addresses, **more)

    def ask(self, path, token=None, certificate=None, **fields):
        """The response; None: the handshake has failed."""
        if self.has_tls:
            context = client_context(self.directory, certificate)
            connection = HTTPSConnection("localhost", self.number, context=context, timeout=20)
        else:
            connection = HTTPConnection("127.0.0.1", self.number, timeout=20)
        with closing(connection):
            try:
                connection.request("POST", f"/v3/{path}", json.dumps(fields), {"Authorization": token} if token else {})
                return json.loads(connection.getresponse().readline())
            except (ssl.SSLError, ConnectionError):
                return None


@contextmanager
def with_cluster_key(directory, **more):
    port = Port(directory, cluster_key_file=directory / "cluster.key", **more)
    assert port.node.run("key", "new", cwd=directory).returncode == 0
    with port.node:
        yield port


def test_auth_enable_error_names_the_unconfirmed_member():
    refusal = translate_error((1, 1, Timeout.code, 0, 0, 0, 0, "waiting for h3:1", UNCONFIRMED_LEVEL))
    assert (refusal.status, refusal.text) == (Status.FAILED_PRECONDITION, "etcdserver: waiting for h3:1")


@pytest.fixture
def tls(tmp_path):
    issue(tmp_path, "ca", is_ca=True)
    for name in ("host1", "root"):
        issue(tmp_path, name, "ca")
    return settings(tmp_path)


@pytest.mark.process
def test_with_a_client_ca_a_password_replaces_the_certificate_once_authentication_is_enabled(tmp_path, tls):
    with with_cluster_key(tmp_path, etcd_certificates_admin=True, **tls) as port:
        assert port.ask("auth/status") is None
        for path, fields in (
            ("user/add", ROOT),
            ("user/grant", {"user": "root", "role": "root"}),
            ("enable", {}),
        ):
            assert "header" in port.ask(f"auth/{path}", certificate="root", **fields)
        until(lambda: port.ask("auth/status"), "a handshake without a certificate")
        assert port.ask("kv/put", **KEY)["message"] == NO_USER
        assert port.ask("kv/put", certificate="host1", **KEY)["code"] == 7
        assert port.ask("auth/authenticate", name="root", password="not-so-secret")["message"] == FAILED
        token = port.ask("auth/authenticate", **ROOT)["token"]
        assert "header" in port.ask("auth/disable", token)
        until(lambda: port.ask("auth/status") is None, "the port to require certificates again")
    log = port.node.log_path.read_text()
    assert "failed for user 'root'" in log
    assert not [secret for secret in ("-secret", "$2a$", token) if secret in log]


@pytest.mark.process
@pytest.mark.parametrize("has_tls", [True, False])
def test_a_remote_port_of_a_cluster_with_a_key_needs_a_password_even_while_authentication_is_disabled(
    tmp_path, tls, has_tls
):
    transport = tls | {"etcd_client_ca_file": ""} if has_tls else {"etcd_plaintext_passwords": True}
    with with_cluster_key(tmp_path, **transport) as port:
        for path, fields in (("kv/put", KEY), ("auth/user/add", ROOT), ("cluster/member/list", {})):
            assert port.ask(path, **fields)["message"] == NO_USER
        assert port.ask("auth/authenticate", **ROOT)["message"] == FAILED
        with port.node.store(key_file=tmp_path / "admin.key") as store:
            store.create_user(**ROOT)
            store.grant_role("root", "root")
        assert "header" in port.ask("kv/put", port.ask("auth/authenticate", **ROOT)["token"], **KEY)


@pytest.mark.process
def test_passwords_over_plain_http_need_their_own_setting(tmp_path):
    port = Port(tmp_path, insecure=True)
    with port.node:
        assert "header" in port.ask("kv/put", "ignored", **KEY)
        assert port.ask("auth/authenticate", **ROOT)["message"].endswith("authentication is not enabled")
        for path, fields in (("auth/user/add", ROOT), ("auth/enable", {})):
            assert "etcd_plaintext_passwords" in port.ask(path, **fields)["message"]
    port.node.environment["DANUBE_RAFT_ETCD_PLAINTEXT_PASSWORDS"] = "true"
    with port.node:
        for path, fields in (
            ("user/add", ROOT),
            ("user/grant", {"user": "root", "role": "root"}),
            ("enable", {}),
        ):
            assert "header" in port.ask(f"auth/{path}", **fields)
        token = port.ask("auth/authenticate", **ROOT)["token"]
        assert "header" in port.ask("kv/put", token, **KEY)
    del port.node.environment["DANUBE_RAFT_ETCD_PLAINTEXT_PASSWORDS"]
    with port.node:
        assert "etcd_plaintext_passwords" in port.ask("kv/put", token, **KEY)["message"]
        assert "etcd_plaintext_passwords" in port.ask("auth/authenticate", **ROOT)["message"]


def test_a_remote_port_of_a_cluster_with_a_key_needs_tls_or_that_setting(tmp_path):
    assert RealNode(tmp_path / "data").run("key", "new", cwd=tmp_path).returncode == 0
    flags = {
        "cluster_key_file": str(tmp_path / "cluster.key"),
        "etcd_listen": "0.0.0.0:2379",
        "etcd_advertise": "localhost:2379",
    }
    with pytest.raises(ConfigInvalid, match=r"etcd_cert_file.*etcd_plaintext_passwords"):
        load(flags=flags)


# ---------------------------------------------------------------- a lagging node

INVALID = (*failure(Unauthenticated)[:-1], INVALID_TOKEN)


@pytest.mark.parametrize(
    ("replies", "operations", "status"),
    [
        ([INVALID, reply(), reply(2, 1, None)], ["put", "range", "put"], "0"),
        ([failure(PermissionDenied), reply(), reply(2, 1, None)], ["put", "range", "put"], "0"),
        ([INVALID, reply(), INVALID], ["put", "range", "put"], "16"),
        ([INVALID, failure(NoLeader)], ["put", "range"], "14"),
        ([failure(Uncertain)], ["put"], "14"),
    ],
)
async def test_a_denied_request_is_sent_once_more_after_a_barrier(replies, operations, status):
    call = Call("/etcdserverpb.KV/Put")
    call.send(key=b"a", end=True)
    play(call, *replies)
    call.client.step()
    assert [op for op, *_ in call.link.asked] == operations
    assert call.client.response(call.number)[2]["grpc-status"] == status


async def test_a_watch_waits_for_a_lagging_node():
    call = Call("/etcdserverpb.Watch/Watch")
    call.send(create_request={"key": b"a"})
    call.link.frames[0](INVALID)
    play(call, reply())
    call.link.frames[1](reply(1, 5))
    assert [(each.created, each.canceled) for each in call.answers()] == [(True, False)]


async def test_a_keep_alive_waits_for_a_lagging_node():
    call = Call("/etcdserverpb.Lease/LeaseKeepAlive")
    call.send(ID=1)
    play(call, INVALID, reply(), reply((5_000,)))
    assert [each.TTL for each in call.answers()] == [5]
