"""The certificate check agrees with real handshakes on both ports, and its table of kinds agrees with etcd."""

import asyncio
import logging
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import pytest

from danube_raft import Node
from danube_raft.config import Config
from danube_raft.config.tls.pem_files import load_pem_files
from danube_raft.config.tls.tls_context import create_lenient_client
from danube_raft.errors import ConfigInvalid
from danube_raft.etcd.api.tls import Certificates
from danube_raft.etcd.grpc.listener import Listener
from danube_raft.launch.start import locked_data_dir
from danube_raft.node.certificate_check import check_certificates, find_certificate_obstacles
from danube_raft.node.key_delivery import channel
from danube_raft.node.key_delivery.provision import start_key_delivery
from danube_raft.storage.cluster_key_file import save_delivered_keys
from danube_raft.wire.credentials import ClusterKey
from danube_raft.wire.key_delivery import TicketReply
from tests.support.credentials.certificate_kinds import KINDS, LEAF, Kind, create_kind
from tests.support.credentials.issuer import EXPIRED, FUTURE
from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.hosts import Host
from tests.support.etcd.real_etcd_versions import etcd_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, run_command

pytestmark = pytest.mark.needs_tools

COMMON_KINDS = (
    "second CA of a subject",
    "third CA of a subject",
    "empty line after every line",
    "renewal of an expired intermediate",
    "expired CA beside its successor",
    "subject of the CA",
    "no digitalSignature",
    "RSA-1024",
)
KIND_NAMES = [pytest.param(name, marks=[] if name in COMMON_KINDS else [pytest.mark.nightly]) for name in KINDS]


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return PeerCa(tmp_path_factory.mktemp("certificates") / "ca")


@pytest.fixture(scope="module")
def port_settings(ca):
    files = ca.issue("port")
    return {
        "etcd_listen": "127.0.0.1:1",
        **{f"etcd_{name}_file": files[f"raft_{name}_file"] for name in ("cert", "key")},
    }


def peer_config(files, **settings):
    return Config(raft_cert_file=files[0], raft_key_file=files[1], raft_ca_file=files[2], **settings)


def connect_peers(config, monkeypatch, host="127.0.0.1"):
    """Return the failures of both ends of key delivery."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        dialer_socket, listener_socket = socket.create_connection(server.getsockname()), server.accept()[0]
    monkeypatch.setattr(channel, "connect", lambda *_: dialer_socket)

    def listen():
        with listener_socket, channel.accept(config, listener_socket, "127.0.0.1") as connection:
            connection.send(connection.receive(TicketReply))

    def dial():
        with channel.dial(config, f"{host}:1") as connection:
            connection.send(TicketReply(True))
            connection.receive(TicketReply)

    with ThreadPoolExecutor() as executor:
        return "".join(str(end.exception(WAIT_S) or "") for end in [executor.submit(listen), executor.submit(dial)])


async def is_admitted_by_port(certificates, files):
    class Greeter(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(b"!")
            transport.close()

    def connect():
        context = create_lenient_client()
        load_pem_files(context.load_cert_chain, *files[:2])
        with suppress(OSError), socket.create_connection(address, WAIT_S) as tcp, context.wrap_socket(tcp) as tls:
            return tls.recv(1) == b"!"
        return False

    server = socket.create_server(("127.0.0.1", 0))
    address = server.getsockname()
    listener = Listener(server, Greeter, certificates.context_for_connection, lambda _host: True, False)
    try:
        is_admitted = await asyncio.to_thread(connect)
        await asyncio.gather(*listener._handshake_tasks)
        return is_admitted
    finally:
        listener.close()


def assert_cause(text, cause):
    assert cause in text
    assert bool(text) == bool(cause), text


def certain_messages(*arguments):
    return "".join(item.message for item in find_certificate_obstacles(*arguments) if item.is_certain)


@pytest.mark.slow
@pytest.mark.parametrize("version", [pytest.param("TLS1.2", marks=pytest.mark.nightly), "TLS1.3"])
@pytest.mark.parametrize("name", KIND_NAMES)
async def test_check_predicts_the_handshakes(tmp_path, port_settings, monkeypatch, caplog, name, version):
    kind = KINDS[name]
    files = create_kind(tmp_path / "files", kind)
    config = peer_config(files, raft_listen="127.0.0.1:1", tls_max_version=version)
    assert_cause(certain_messages(config), kind.cause)
    assert bool(connect_peers(config, monkeypatch)) == bool(kind.cause)

    config = Config(**port_settings, etcd_client_ca_file=files[2], tls_max_version=version)
    assert_cause(certain_messages(config, files[0]), kind.cause)
    assert await is_admitted_by_port(Certificates(config), files) == (not kind.cause)
    assert_cause(caplog.text, kind.cause)
    assert ("subject 'CN=" in caplog.text) == bool(kind.cause)

    if not kind.cause:
        assert not certain_messages(replace(config, etcd_cert_file=files[0], etcd_key_file=files[1]), files[0])


@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.parametrize("version", ["3.4", "3.7"])
@pytest.mark.parametrize("name", KINDS)
def test_table_of_kinds_agrees_with_etcd(tmp_path, name, version):
    certificate, key, ca_file = create_kind(tmp_path / "files", KINDS[name])
    with Host(tmp_path, client_scheme="https") as etcd:
        etcd.use_certificate(certificate, key, ca_file)
        etcd.start(etcd_program(version), "--heartbeat-interval=10", "--election-timeout=50", "--client-cert-auth")
        etcd.await_ready_message()
        result = run_command(
            *(etcd_program(version, "etcdctl"), "--endpoints", etcd.client_url, "--command-timeout=2s", "get", "key"),
            *("--cert", certificate, "--key", key, "--cacert", ca_file),
        )
    assert (result.returncode == 0) == (version in KINDS[name].etcd_versions), result.stderr


@pytest.mark.slow
async def test_port_admits_clients_of_both_cas_of_a_subject(tmp_path, port_settings):
    clients = [create_kind(tmp_path / name, Kind(leaf={"authorityKeyIdentifier": "none"})) for name in "abc"]
    (tmp_path / "both").write_text("".join((tmp_path / name / "ca.pem").read_text() for name in "ab"))
    certificates = Certificates(Config(**port_settings, etcd_client_ca_file=str(tmp_path / "both")))
    assert [await is_admitted_by_port(certificates, files) for files in clients * 2] == [True, True, False] * 2


@pytest.mark.slow
def test_wildcard_stands_for_exactly_one_label(tmp_path, monkeypatch):
    files = create_kind(tmp_path / "files", Kind(), "DNS:*.etcd,DNS:*.my_net.test")
    for host, is_valid in {"etcd-2.etcd": True, "a_b.my_net.test": True, "etcd": False, "a.b.etcd": False}.items():
        config = peer_config(files, raft_listen="127.0.0.1:1", raft_advertise=f"{host}:1", raft_skip_client_san=True)
        cause = "" if is_valid else f"but not for {host}; reissue it"
        assert_cause(certain_messages(config), cause)
        assert_cause(connect_peers(config, monkeypatch, host), cause)


def test_rejected_peer_is_logged_with_subject_and_remedy(ca, monkeypatch):
    failures = connect_peers(Config(**ca.issue("old", validity=EXPIRED)), monkeypatch)
    assert "certificate has expired (subject 'CN=old', issuer 'CN=ca'); renew it" in failures


@pytest.mark.slow
def test_settings_that_peers_may_not_share_only_warn(tmp_path, ca, caplog):
    config = Config(**ca.issue("own"), raft_listen="127.0.0.1:1", raft_allowed_cns="others")
    other_ca_file = str(PeerCa(tmp_path / "other").root_file)
    check_certificates(replace(config, raft_ca_file=other_ca_file), needs_peers=True)
    assert {record.levelno for record in caplog.records} == {logging.WARNING}
    assert "add its CA to raft_ca_file" in caplog.text
    assert "not in raft_allowed_cns" in caplog.text
    expired = Config(**ca.issue("foreign", validity=EXPIRED) | {"raft_ca_file": other_ca_file})
    assert "renew it" in certain_messages(expired)


def test_certificate_that_is_not_yet_valid_only_warns(ca, caplog):
    check_certificates(Config(**ca.issue("early", validity=FUTURE), raft_listen="127.0.0.1:1"), needs_peers=True)
    assert "correct this host's clock" in caplog.text


@pytest.mark.slow
def test_client_certificate_is_checked_against_the_port_policy(ca, port_settings):
    client = ca.issue("client")["raft_cert_file"]
    config = Config(**port_settings, etcd_client_ca_file=str(ca.root_file))
    assert not find_certificate_obstacles(config, client)
    assert "is revoked" in certain_messages(replace(config, etcd_client_crl_file=ca.revoke("client")), client)
    assert "none of etcd_allowed_hostnames" in certain_messages(replace(config, etcd_allowed_hostnames="a"), client)
    mismatched = replace(config, etcd_cert_file=client)
    assert "the key does not match" in certain_messages(mismatched)
    assert "holds no certificate" in certain_messages(config, __file__)
    assert "cannot read" in certain_messages(config, client + ".missing")


def test_version_1_certificate_serves_a_client_but_names_no_peer(tmp_path, port_settings):
    files = create_kind(tmp_path / "files", Kind(leaf=dict.fromkeys(LEAF)))
    assert not find_certificate_obstacles(Config(**port_settings, etcd_client_ca_file=files[2]), files[0])
    assert "with that host in its subjectAltName" in certain_messages(peer_config(files))


def test_port_certificate_that_fails_only_with_tls_1_2_warns(tmp_path):
    certificate, key, _ = create_kind(tmp_path / "files", KINDS["no digitalSignature"])
    config = Config(etcd_listen="127.0.0.1:1", etcd_cert_file=certificate, etcd_key_file=key)
    ((message, is_certain, *_),) = find_certificate_obstacles(config)
    assert "with clients of TLS 1.2" in message
    assert not is_certain
    assert not find_certificate_obstacles(replace(config, tls_min_version="TLS1.3"))
    assert "digitalSignature" in certain_messages(replace(config, tls_max_version="TLS1.2"))


@pytest.mark.process
def test_unusable_certificate_stops_only_a_node_that_needs_peers(tmp_path, ca):
    settings = ca.issue("unusable", purposes="codeSigning")
    own, other, client = (f"127.0.0.1:{port}" for port in free_ports(3))
    settings |= {"raft_listen": own, "client_listen": client, "threads": True}
    with pytest.raises(ConfigInvalid, match=r"peers reject raft_cert_file = .*extendedKeyUsage"):
        Node(data_dir=str(tmp_path / "first"), seed_nodes=(own, other), **settings).start()
    # At the first start, the node is alone. At the second, it has the key.
    with Node(data_dir=str(tmp_path / "single"), **settings):
        pass
    with Node(data_dir=str(tmp_path / "single"), seed_nodes=(own, other), may_bootstrap=False, **settings):
        pass


def test_bootstrapping_node_with_the_key_only_warns(tmp_path, ca, caplog):
    own, other = (f"127.0.0.1:{port}" for port in free_ports(2))
    settings = ca.issue("signer", purposes="codeSigning")
    config = Config(data_dir=str(tmp_path), raft_listen=own, seed_nodes=(own, other), **settings)
    with locked_data_dir(config, inheritable=False) as data_dir:
        save_delivered_keys(tmp_path, (ClusterKey(b"s" * 32, b"a" * 32),))
        start_key_delivery(config, data_dir, (), tuple, str).close()
    assert "extendedKeyUsage" in caplog.text


def test_message_callback_ends_with_the_handshake(port_settings):
    context = Certificates(Config(**port_settings)).context
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), True).do_handshake()
    assert context._msg_callback is None


@pytest.mark.parametrize(
    ("ip", "skips", "count"), [("127.0.0.1", False, 0), ("127.0.0.9", False, 1), ("127.0.0.9", True, 0)]
)
def test_client_certificate_must_name_the_dialed_address(ca, monkeypatch, ip, skips, count):
    client = ca.issue("source", f"IP:{ip}")
    settings = ca.issue("dialed") | {
        f"raft_client_{name}_file": client[f"raft_{name}_file"] for name in ("cert", "key")
    }
    config = Config(raft_skip_client_san=skips, **settings)
    assert [obstacle.is_likely for obstacle in find_certificate_obstacles(config)] == [True] * count
    assert bool(connect_peers(config, monkeypatch)) == bool(count)
