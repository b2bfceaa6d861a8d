"""TLS of the etcd port on real sockets, without a node: reloading, CAs, expiry and failed handshakes."""

import asyncio
import logging
import re
import shutil
import socket
import ssl
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from danube_raft.config import Config, load
from danube_raft.config.tls.x509 import earliest_expiry
from danube_raft.errors import ConfigInvalid
from danube_raft.etcd.api.auto_tls import provide_certificate
from danube_raft.etcd.api.tls import Certificates, certificate_user
from danube_raft.etcd.grpc import listener
from danube_raft.etcd.grpc.port import GrpcPort
from tests.support.credentials.certificates import client_context, issue, settings
from tests.support.credentials.peer_ca import PeerCa


@pytest.fixture
def files(tmp_path):
    issue(tmp_path, "ca", is_ca=True, days=100)
    issue(tmp_path, "host1", "ca")
    issue(tmp_path, "broker", "ca")
    return tmp_path


@asynccontextmanager
async def serving_port(certificates, connections_max=10):
    """Yield the port's address and `connect`, which returns (node name, user name), or None if the handshake fails."""
    callers = asyncio.Queue()

    def serve(exchange):
        callers.put_nowait(exchange.caller.user)
        for connection in tuple(port.connections):
            connection.close()

    async def connect(context):
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(
                *address, ssl=context, server_hostname=context and "localhost"
            )
            node = context and writer.get_extra_info("peercert")["subject"][0][0][1]
            try:
                writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
                await reader.read()
            finally:
                writer.transport.abort()
        return None if callers.empty() else (node, callers.get_nowait())

    with socket.socket() as bound_socket:
        bound_socket.bind(("127.0.0.1", 0))
        address, port = (
            bound_socket.getsockname(),
            GrpcPort(serve, connections_max, certificate_user, certificates.describe_rejection),
        )
        await port.listen(bound_socket, lambda: certificates.context)
        try:
            yield address, connect
        finally:
            await port.drain(0)


@pytest.mark.needs_tools
async def test_swapped_symlink_reloads_certificate_and_client_ca(files):
    issue(files, "host2", "ca")
    issue(files, "new-ca", is_ca=True)
    issue(files, "newcomer", "new-ca")
    for version, names in (("1", ("host1", "ca")), ("2", ("host2", "new-ca"))):
        (files / version).mkdir()
        for source, target in zip(settings(files, *names).values(), settings(files / version).values(), strict=True):
            shutil.copy(source, target)
    (files / "data").symlink_to("1")
    certificates = Certificates(Config(**settings(files / "data")))
    old_context, new_context = client_context(files, "broker"), client_context(files, "newcomer")
    async with serving_port(certificates) as (_, connect):
        assert [await connect(old_context), await connect(new_context)] == [("host1", "broker"), None]
        (files / "next").symlink_to("2")
        (files / "next").replace(files / "data")
        certificates.refresh()
        assert [await connect(old_context), await connect(new_context)] == [None, ("host2", "newcomer")]


@pytest.mark.needs_tools
@pytest.mark.parametrize(
    ("name", "fault", "cause"),
    [
        ("host1.pem", "half", "etcd_cert_file"),
        ("host1.pem", "empty", "etcd_cert_file"),
        ("host1-key.pem", "another", "the key does not match"),
        ("host1-key.pem", "missing", "No such file"),
        ("ca.pem", "half", "etcd_client_ca_file"),
        ("ca.pem", "empty", "etcd_client_ca_file"),
    ],
)
def test_failed_certificate_reload_keeps_old_certificates_and_logs_once(files, caplog, name, fault, cause):
    certificates, file = Certificates(Config(**settings(files))), files / name
    context, report, intact = certificates.context, certificates.report, file.read_bytes()
    faults = {
        "half": intact[: len(intact) // 2],
        "empty": b"",
        "another": (files / "broker-key.pem").read_bytes(),
    }
    file.unlink()
    if fault in faults:
        file.write_bytes(faults[fault])
    certificates.refresh()
    certificates.refresh()
    assert certificates.context is context
    assert [cause in message for message in caplog.messages] == [True]
    assert cause in certificates.report["etcd_reload_error"]
    with pytest.raises(ConfigInvalid):
        load(flags={"etcd_listen": "127.0.0.1:2379", **settings(files)})
    file.write_bytes(intact)
    certificates.refresh()
    assert certificates.report == report


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trusted_ca", "sends_chain", "is_accepted"),
    [("middle", False, True), ("middle", True, True), ("ca", True, True), ("ca", False, False)],
)
async def test_client_chain_with_intermediate_ca_is_verified(files, trusted_ca, sends_chain, is_accepted):
    issue(files, "middle", "ca", is_ca=True)
    issue(files, "leaf", "middle")
    if sends_chain:
        (files / "leaf.pem").write_text((files / "leaf.pem").read_text() + (files / "middle.pem").read_text())
    async with serving_port(Certificates(Config(**settings(files, authority=trusted_ca)))) as (_, connect):
        assert bool(await connect(client_context(files, "leaf"))) is is_accepted
        # Trusting an intermediate CA does not trust its root.
        assert bool(await connect(client_context(files, "broker"))) is (trusted_ca == "ca")


@pytest.mark.needs_tools
async def test_failed_handshakes_are_logged_at_limited_rate(files, caplog, monkeypatch):
    monkeypatch.setattr(listener, "MAX_LOGGED_FAILURES", 3)
    monkeypatch.setattr(listener, "FAILURE_LOG_WINDOW_S", 600)
    caplog.set_level(logging.WARNING)
    issue(files, "stranger")
    async with serving_port(Certificates(Config(**settings(files)))) as (_, connect):
        for context in (client_context(files, "stranger"), client_context(files), None, None, None):
            assert await connect(context) is None
        assert await connect(client_context(files, "broker"))
    assert [re.sub(r"^TLS handshake with 127.0.0.1:\d+ failed: ", "", line) for line in caplog.messages] == [
        (
            "the client certificate was rejected: self-signed certificate "
            "(subject 'CN=stranger', issuer 'CN=stranger'); "
            "add its CA to etcd_client_ca_file, or append the missing intermediate CAs to the certificate's file"
        ),
        "peer did not return a certificate; give the client a certificate of a CA in etcd_client_ca_file",
        "the client does not use TLS",
    ]


@pytest.mark.needs_tools
@pytest.mark.filterwarnings("ignore:ssl.TLSVersion:DeprecationWarning")
@pytest.mark.parametrize(
    ("name", "version", "alert"),
    [
        (None, "TLSv1_3", "CERTIFICATE_REQUIRED"),
        (None, "TLSv1_2", "HANDSHAKE_FAILURE"),
        ("stranger", "TLSv1_3", "UNKNOWN_CA"),
        ("stranger", "TLSv1_2", "UNKNOWN_CA"),
        ("broker", "TLSv1_1", "PROTOCOL_VERSION"),
    ],
)
async def test_rejected_client_receives_the_alert_that_etcd_sends(files, threads, name, version, alert):
    issue(files, "stranger")
    context = client_context(files, name)
    context.set_ciphers("ALL:@SECLEVEL=0")
    context.minimum_version = context.maximum_version = ssl.TLSVersion[version]

    def read(address):
        with context.wrap_socket(socket.create_connection(address, 30), server_hostname="localhost") as connection:
            connection.recv(1)

    async with serving_port(Certificates(Config(**settings(files)))) as (address, _):
        with pytest.raises(ssl.SSLError, match=f"ALERT_{alert}"):
            await asyncio.wrap_future(threads.submit(read, address))


async def test_suppressed_handshake_failures_are_counted_when_window_ends(caplog, monkeypatch):
    monkeypatch.setattr(listener, "MAX_LOGGED_FAILURES", 1)
    timers = []
    port = listener.Listener(socket.create_server(("127.0.0.1", 0)), None, None, None, False)
    port.close()
    with monkeypatch.context() as patch:
        patch.setattr(port._loop, "call_at", lambda _, *timer: timers.append(timer))
        for _ in range(3):
            port.log_failed_handshake(("127.0.0.1", 1), "a cause")
    ((callback, due_at),) = timers
    callback(due_at)
    assert caplog.messages[1:] == ["2 more TLS handshakes failed in the last 10 s"]


@pytest.mark.needs_tools
async def test_pending_handshake_counts_against_connection_limit(files):
    async with serving_port(Certificates(Config(**settings(files))), connections_max=1) as (address, connect):
        with socket.create_connection(address):
            assert await connect(client_context(files, "broker")) is None


@pytest.mark.needs_tools
@pytest.mark.parametrize("days", [3, 20_000], ids=["UTCTime", "GeneralizedTime"])
def test_pem_file_expiry_is_earliest_certificate_expiry(tmp_path, days):
    issue(tmp_path, "late", days=30_000)
    issue(tmp_path, "early", days=days)
    pem = b"".join((tmp_path / name).read_bytes() for name in ("late.pem", "late-key.pem", "early.pem"))
    assert earliest_expiry(pem) == pytest.approx(time.time() + days * 86_400, abs=600)


def test_etcd_certificates_admin_setting_requires_client_ca():
    with pytest.raises(ConfigInvalid, match="needs etcd_client_ca_file"):
        load(flags={"etcd_listen": "127.0.0.1:2379", "etcd_certificates_admin": True})


@pytest.fixture
def revoking_ca(files):
    """A client CA with an empty revocation list, the port's certificates, and a context for each of two users."""
    ca, contexts = PeerCa(files / "clients"), []
    for name in ("ann", "bob"):
        issued = ca.issue(name)
        contexts.append(client_context(files))
        contexts[-1].load_cert_chain(issued["raft_cert_file"], issued["raft_key_file"])
    client_files = {"etcd_client_ca_file": str(ca.root_file), "etcd_client_crl_file": ca.revoke()}
    return ca, Certificates(Config(**settings(files) | client_files)), *contexts


@pytest.mark.needs_tools
async def test_revocation_applies_while_the_server_key_is_missing(files, revoking_ca):
    ca, certificates, ann, bob = revoking_ca
    async with serving_port(certificates) as (_, connect):
        assert await connect(ann) == ("host1", "ann")
        (files / "host1-key.pem").unlink()
        ca.revoke("ann")
        certificates.refresh()
        assert [await connect(ann), await connect(bob)] == [None, ("host1", "bob")]


@pytest.mark.slow
@pytest.mark.parametrize("content", [None, b"", b"no list"])
async def test_unusable_revocation_list_rejects_all_until_repaired(revoking_ca, caplog, content):
    ca, certificates, ann, _ = revoking_ca
    async with serving_port(certificates) as (_, connect):
        (ca.directory / "crl.der").unlink()
        if content is not None:
            (ca.directory / "crl.der").write_bytes(content)
        certificates.refresh()
        certificates.refresh()
        assert await connect(ann) is None
        assert sum("rejects all client certificates" in message for message in caplog.messages) == 1
        ca.revoke()
        certificates.refresh()
        assert await connect(ann) == ("host1", "ann")


async def test_auto_tls_certificate_is_valid_and_kept_across_starts(tmp_path):
    config = Config(data_dir=str(tmp_path), etcd_listen="https://127.0.0.1:2379", etcd_auto_tls=True)
    context = ssl.create_default_context(cafile=provide_certificate(config).etcd_cert_file)
    restarted_config = provide_certificate(config)
    assert Path(restarted_config.etcd_cert_file) == tmp_path / "fixtures" / "client" / "cert.pem"
    async with serving_port(Certificates(restarted_config)) as (_, connect):
        assert await connect(context) == ("danube-raft", None)
