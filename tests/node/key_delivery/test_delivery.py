"""A sender and a receiver over real TLS on loopback: which certificates get a key, and what the logs say."""

import logging
import random
import shutil
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from danube_raft import Node
from danube_raft.config import Config, load
from danube_raft.config.tls.x509 import parse_revoked_serials
from danube_raft.errors import ConfigInvalid
from danube_raft.node.key_delivery import channel, cluster_match, receiver, sender
from danube_raft.node.key_delivery.log import new_limited_log
from danube_raft.storage import files
from danube_raft.storage.cluster_key_file import read_delivered_keys, save_delivered_keys
from danube_raft.wire import key_delivery
from danube_raft.wire.codec import Malformed
from danube_raft.wire.credentials import ClusterKey
from danube_raft.wire.local import KeyRecipients
from tests.support.credentials.issuer import EXPIRED, FUTURE
from tests.support.credentials.peer_ca import PeerCa
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, embedded_node, until

pytestmark = pytest.mark.needs_tools

CLUSTER_ID = 7
KEYS = (ClusterKey(b"s" * 32, b"a" * 32), ClusterKey(b"n" * 32, b"a" * 32))


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """The settings of a node, by a description of its certificate."""
    directory = tmp_path_factory.mktemp("certificates")
    ca, other_ca = PeerCa(directory / "ca"), PeerCa(directory / "other")
    intermediate_ca, revoked_ca = PeerCa(directory / "intermediate", ca), PeerCa(directory / "revoked-ca", ca)
    good, client = ca.issue("good"), ca.issue("client", purposes="clientAuth")
    server = ca.issue("server", purposes="serverAuth")
    wrong_host = ca.issue("wrong-host", "IP:127.0.0.99")

    def with_client(settings):
        return server | {f"raft_client_{name}_file": settings[f"raft_{name}_file"] for name in ("cert", "key")}

    server_ca = PeerCa(directory / "server-ca", ca, extendedKeyUsage="serverAuth")
    return {
        "good": good,
        "other CA": other_ca.issue("stranger") | {"raft_ca_file": good["raft_ca_file"]},
        "expired": ca.issue("expired", validity=EXPIRED),
        "future": ca.issue("future", validity=FUTURE),
        "wrong host": wrong_host,
        "no host": ca.issue("127.0.0.1", ""),
        "localhost": ca.issue("named", "DNS:localhost"),
        "wildcard": ca.issue("wildcard", "IP:127.0.0.1,DNS:*.peers.test"),
        "intermediate": intermediate_ca.issue("leaf"),
        "revoked": ca.issue("revoked"),
        "revoked CA": revoked_ca.issue("leaf"),
        "server only": server,
        "client only": client,
        "server-only CA": server_ca.issue("leaf"),
        "no purposes": ca.issue("unrestricted", purposes=None),
        "separate client": with_client(client),
        "expired client": with_client(ca.issue("expired-client", validity=EXPIRED)),
        "revoked client": with_client(ca.issue("revoked-client")),
        "foreign client": with_client(other_ca.issue("foreign-client")),
        "client of other host": with_client(wrong_host),
        "checks server CN": good | {"raft_allowed_cns": "good, server"},
        "auto": {"raft_auto_tls": True},
        "checks CRL": good | {"raft_crl_file": ca.revoke("revoked", "revoked-ca", "revoked-client")},
        "checks CN": good | {"raft_allowed_cns": "x, good"},
        "checks hostname": good | {"raft_allowed_hostnames": "A.peers.test"},
        "checks deep hostname": good | {"raft_allowed_hostnames": "a.b.peers.test"},
        "TLS 1.3": good | {"tls_min_version": "TLS1.3"},
        "AES": good | {"tls_max_version": "TLS1.2", "tls_cipher_suites": "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"},
        "ChaCha": good | {"tls_cipher_suites": "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"},
        "skips SAN": good | {"raft_skip_client_san": True},
        "system CAs": good | {"raft_ca_file": ""},
    }


@pytest.fixture(autouse=True)
def _fast_retries(monkeypatch, caplog):
    monkeypatch.setattr(sender, "DELIVERY_INTERVAL_S", 0.02)
    caplog.set_level(logging.INFO)


@contextmanager
def waiting_node(directory, settings, addresses=(), cluster_id=CLUSTER_ID, **options):
    """Run a receiver. Yields its address and the future of its keys."""
    (port,) = free_ports(1)
    config = Config(raft_listen=f"127.0.0.1:{port}", **settings)
    stop_reader, stop_writer = socket.socketpair()
    with stop_reader, ThreadPoolExecutor() as executor, stop_writer:
        arguments = (config, directory, addresses, (stop_reader.fileno(),))
        yield (
            config.raft_address,
            executor.submit(
                receiver.await_cluster_keys, *arguments, may_generate=False, cluster_id=cluster_id, **options
            ),
        )


def sending_node(settings, *addresses, keys=KEYS):
    return closing(
        sender.KeySender(Config(**settings), keys, lambda: KeyRecipients(tuple(addresses)), lambda: CLUSTER_ID)
    )


def connect(address):
    def attempt():
        with suppress(channel.NotListening):
            return channel.connect(address)

    return until(attempt, "the listener")


def logged(caplog, prefix):
    return [record.message for record in caplog.records if record.message.startswith(prefix)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sender_name", "receiver_name"),
    [
        ("good", "good"),
        ("intermediate", "intermediate"),
        ("separate client", "separate client"),
        ("no purposes", "no purposes"),
        ("skips SAN", "client of other host"),
        ("no host", "good"),
        ("localhost", "good"),
        ("wrong host", "skips SAN"),
        ("checks CRL", "checks CRL"),
        ("checks CN", "checks CN"),
        ("wildcard", "checks hostname"),
        ("auto", "auto"),
        ("AES", "good"),
    ],
)
def test_acceptable_certificates_deliver_the_keys(tmp_path, certificates, sender_name, receiver_name):
    with (
        waiting_node(tmp_path, certificates[receiver_name]) as (address, keys),
        sending_node(certificates[sender_name], address),
    ):
        assert keys.result(WAIT_S) == KEYS
    assert read_delivered_keys(tmp_path) == KEYS


def test_sender_dials_from_the_address_in_its_certificate(tmp_path, certificates):
    settings = certificates["wrong host"] | {"raft_listen": "127.0.0.99:1"}
    with waiting_node(tmp_path, certificates["good"]) as (address, keys), sending_node(settings, address):
        assert keys.result(WAIT_S) == KEYS


@pytest.fixture
def member(tmp_path_factory):
    """The Raft port and the keys of a running node."""
    directory, (port,) = tmp_path_factory.mktemp("member"), free_ports(1)
    settings = {"raft_listen": f"127.0.0.1:{port}", "client_listen": "local", "raft_auto_tls": True}
    with Node(data_dir=str(directory), threads=True, **settings):
        yield port, read_delivered_keys(directory)


@pytest.mark.slow
@pytest.mark.parametrize("old_end", [sender, receiver], ids=["old sender", "old receiver"])
@pytest.mark.parametrize(("name", "cluster_id"), [("auto", 0), ("good", 0), ("good", CLUSTER_ID + 1)])
def test_either_end_keeps_the_key_from_another_cluster(
    tmp_path, certificates, member, monkeypatch, caplog, old_end, name, cluster_id
):
    monkeypatch.setattr(cluster_match, "REPLY_TIMEOUT_MS", 50)
    monkeypatch.setattr(old_end, "describe_cluster_mismatch", lambda *_, **__: "")
    with (
        waiting_node(tmp_path, certificates[name], [f"127.0.0.1:{member[0]}"], cluster_id) as (address, keys),
        sending_node(certificates[name], address) as key_sender,
    ):
        cause = "belongs to cluster 8" if cluster_id else "seems to wait for another cluster"
        until(lambda: keys.done() or cause in caplog.text, "the outcome")
        # The log line precedes the reply, so only a complete exchange shows that the node still waits.
        assert cause in key_sender._deliver(address) + caplog.text
        assert not logged(caplog, "delivered the cluster key")
    assert keys.result() == ()


@pytest.mark.slow
@pytest.mark.parametrize("route", ["address", "alias", "second URL", "seed"])
def test_node_that_lists_any_running_member_receives_the_key(tmp_path, member, route):
    (port, member_keys), settings = member, {"raft_auto_tls": True}
    live, dead = f"127.0.0.1:{port}", f"127.0.0.1:{free_ports(1)[0]}"
    addresses = {"address": [dead, live], "alias": [f"localhost:{port}"]}.get(route, [dead])
    urls = [[f"https://{dead}", f"https://{live}"]] if route == "second URL" else ()
    seeds = {"seed_nodes": (live,)} if route == "seed" else {}
    with (
        waiting_node(tmp_path, settings | seeds, addresses, 0, member_urls=urls) as (address, keys),
        sending_node(settings, address, keys=member_keys),
    ):
        assert keys.result(WAIT_S) == member_keys


def test_loopback_address_of_another_host_names_no_member(member):
    config = Config(raft_listen=f"127.0.0.1:{member[0]}")
    arguments = (config, key_delivery.KeyWanted(b"t", (config.raft_address, "", "no\naddress:1"), True), member[1], 0)
    assert not cluster_match.describe_cluster_mismatch(*arguments, is_sender=True)
    assert "nodes ()" in cluster_match.describe_cluster_mismatch(*arguments, is_sender=True, is_local=False)


def test_revoked_serial_number_of_the_root_rejects_no_other_node(tmp_path):
    ca = PeerCa(tmp_path / "ca")
    ca.issue("first")
    settings = ca.issue("second") | {"raft_crl_file": ca.revoke("first")}
    with waiting_node(tmp_path, settings) as (address, keys), sending_node(settings, address) as key_sender:
        until(lambda: keys.done() or key_sender.describe_failures(), "the outcome")
        assert not key_sender.describe_failures()
        assert keys.result() == KEYS


REJECTIONS = [
    ("server only", "good", "certificate purpose"),
    ("client only", "good", "certificate purpose"),
    ("server-only CA", "good", "certificate purpose"),
    ("expired client", "good", "certificate has expired"),
    ("revoked client", "checks CRL", "is revoked"),
    ("foreign client", "good", "unable to get local issuer"),
    ("client of other host", "good", "not for the source address 127.0.0.1"),
    ("separate client", "checks server CN", "'client' is not in raft_allowed_cns"),
    ("other CA", "good", "unable to get local issuer"),
    ("good", "system CAs", "its certificate is invalid"),
    ("expired", "good", "certificate has expired"),
    ("future", "good", "certificate is not yet valid"),
    ("wrong host", "good", "127.0.0.1"),
    ("revoked", "checks CRL", "is revoked"),
    ("revoked CA", "checks CRL", "is revoked"),
    ("wildcard", "checks CN", "'wildcard' is not in raft_allowed_cns"),
    ("good", "checks hostname", "none of raft_allowed_hostnames"),
    ("wildcard", "checks deep hostname", "none of raft_allowed_hostnames"),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rejected_role", "rejected_name", "verifier_name", "cause"),
    [
        *((role, *rejection) for role in ("sender", "receiver") for rejection in REJECTIONS),
        ("receiver", "no host", "good", "valid for no host, but not for 127.0.0.1"),
        ("receiver", "wrong host", "skips SAN", "but not for 127.0.0.1"),
    ],
)
def test_rejected_certificate_gets_no_key_and_both_ends_log(
    tmp_path, certificates, caplog, rejected_role, rejected_name, verifier_name, cause
):
    names = {"sender": verifier_name, "receiver": verifier_name, rejected_role: rejected_name}
    prefixes = {"sender": "cannot deliver", "receiver": "a TLS connection from 127.0.0.1"}
    rejected_prefix = prefixes.pop(rejected_role)
    (verifier_prefix,) = prefixes.values()
    with (
        waiting_node(tmp_path, certificates[names["receiver"]]) as (address, keys),
        sending_node(certificates[names["sender"]], address) as key_sender,
    ):
        until(lambda: any(cause in line for line in logged(caplog, verifier_prefix)), "the verifier's line")
        until(lambda: any("rejects this node's" in line for line in logged(caplog, rejected_prefix)), "the other line")
        until(lambda: address in key_sender.describe_failures(), "the text for doctor")
    assert keys.result() == ()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("sender_name", "receiver_name"),
    [("auto", "good"), ("good", "auto"), ("AES", "TLS 1.3"), ("TLS 1.3", "AES"), ("AES", "ChaCha"), ("ChaCha", "AES")],
)
def test_incompatible_tls_settings_exchange_no_key(tmp_path, certificates, sender_name, receiver_name):
    with (
        waiting_node(tmp_path, certificates[receiver_name]) as (address, keys),
        sending_node(certificates[sender_name], address) as key_sender,
    ):
        until(lambda: "handshake failed" in key_sender.describe_failures(), "the failure")
    assert keys.result() == ()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_dialer_without_certificate_receives_no_ticket(tmp_path, certificates, caplog, version):
    context = ssl.create_default_context(cafile=certificates["good"]["raft_ca_file"])
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.maximum_version = version
    context.set_alpn_protocols([key_delivery.ALPN_PROTOCOL])
    with waiting_node(tmp_path, certificates["good"]) as (address, keys):
        response = b""
        with suppress(OSError), context.wrap_socket(connect(address), server_hostname="127.0.0.1") as connection:
            response = connection.recv(1)
        assert not response
        until(lambda: "it has presented no certificate" in caplog.text, "the log line")
    assert keys.result() == ()


@pytest.mark.parametrize("role", ["sender", "receiver"])
def test_renewed_files_apply_without_a_restart(tmp_path, certificates, role):
    paths = {name: str(tmp_path / name) for name in certificates["good"]}
    for name, path in paths.items():
        shutil.copy(certificates["expired"][name], path)
    settings = {"sender": certificates["good"], "receiver": certificates["good"], role: paths}
    with (
        waiting_node(tmp_path, settings["receiver"]) as (address, keys),
        sending_node(settings["sender"], address) as key_sender,
    ):
        until(lambda: "expired" in key_sender.report().get("key_delivery_error", ""), "the failure")
        assert (key_sender.report()["raft_certificate_expiry_seconds"] < time.time()) == (role == "sender")
        for name, path in paths.items():
            shutil.copy(certificates["good"][name], path)
        assert keys.result(WAIT_S) == KEYS


@pytest.mark.slow
def test_stalled_and_garbage_connections_do_not_block_a_delivery(tmp_path, certificates, monkeypatch):
    for module in (channel, receiver):
        monkeypatch.setattr(module, "IO_TIMEOUT_S", 10 * WAIT_S)
    generator = random.Random(1)
    with ExitStack() as stack:
        stalled_listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        stalled_address = f"127.0.0.1:{stalled_listener.getsockname()[1]}"
        address, keys = stack.enter_context(waiting_node(tmp_path, certificates["good"], (stalled_address,)))
        for _ in range(4 * receiver.MAX_CONNECTIONS):
            data = generator.choice((b"", b"\x16", b"\x16\x03\x01" + generator.randbytes(99), generator.randbytes(99)))
            stack.enter_context(connect(address)).sendall(data)
        stack.enter_context(sending_node(certificates["good"], stalled_address, address))
        assert keys.result(WAIT_S) == KEYS


def test_zeromq_greeting_is_closed_without_any_response(tmp_path, certificates):
    with waiting_node(tmp_path, certificates["good"]) as (address, _), connect(address) as connection:
        connection.sendall(b"\xff" + bytes(8) + b"\x7f")
        with suppress(ConnectionResetError):
            assert connection.recv(1) == b""


def test_malformed_key_is_rejected_and_a_later_key_accepted(tmp_path, certificates, caplog):
    config = Config(**certificates["good"])

    def deliver_malformed_key(address):
        with channel.dial(config, address) as connection:
            connection.send(key_delivery.DeliverKey(connection.receive(key_delivery.KeyWanted).ticket, "nonsense"))
            connection.receive(key_delivery.TicketReply)

    with waiting_node(tmp_path, certificates["good"]) as (address, keys):
        connect(address).close()
        with pytest.raises(channel.ChannelFailed):
            deliver_malformed_key(address)
        until(lambda: "not in key file format" in caplog.text, "the log line")
        with sending_node(certificates["good"], address):
            assert keys.result(WAIT_S) == KEYS


@pytest.mark.slow
def test_single_threaded_node_generates_its_key_once(tmp_path, certificates):
    stored_keys = set()
    for _ in range(2):
        with embedded_node(tmp_path, **certificates["good"]):
            stored_keys.add(read_delivered_keys(tmp_path))
    assert [len(keys) for keys in stored_keys] == [1]


def test_key_is_fsynced_and_private_before_it_has_its_name(tmp_path, monkeypatch):
    (tmp_path / "cluster.key.tmp").touch(0o666)
    events = []

    def record_fsync(_):
        events.extend((path.name, path.stat().st_mode & 0o777, path.stat().st_size > 0) for path in tmp_path.iterdir())

    monkeypatch.setattr(files.WritableFile, "sync", record_fsync)
    monkeypatch.setattr(files, "sync_directory", record_fsync)
    save_delivered_keys(tmp_path, KEYS)
    assert events == [("cluster.key.tmp", 0o600, True), ("cluster.key", 0o600, True)]


def test_corrupt_key_file_names_the_remedy(tmp_path):
    save_delivered_keys(tmp_path, KEYS)
    path = tmp_path / "cluster.key"
    path.write_text(path.read_text()[:40])
    with pytest.raises(ConfigInvalid, match=r"corrupt.*delete the file"):
        read_delivered_keys(tmp_path)


def test_log_limits_repeated_and_varying_failures(caplog):
    log = new_limited_log()
    for now in (1, 2, 30_001):
        for number in range(1_000):
            log.log_once(logging.WARNING, f"failure {number // 2}", now)
    assert logged(caplog, "failure") == 2 * [f"failure {n}" for n in range(20)]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"insecure": True}, "insecure and raft_cert_file are mutually exclusive"),
        ({"raft_cert_file": "", "raft_auto_tls": True}, "raft_key_file needs raft_cert_file"),
        ({"raft_ca_file": ""}, "raft_cert_file needs raft_ca_file"),
        ({"raft_ca_file": "/missing"}, "raft_ca_file = '/missing': no such file"),
        ({"raft_ca_file": __file__}, "raft_ca_file = .* cannot be used"),
        ({"raft_key_file": ""}, "set raft_key_file"),
        ({"raft_client_key_file": __file__}, "needs raft_client_cert_file"),
        ({"raft_client_cert_file": __file__}, "raft_client_cert_file = .* cannot be used"),
        ({"raft_crl_file": __file__}, "raft_crl_file = .* revocation list"),
        ({"raft_allowed_cns": " , "}, "raft_allowed_cns = ',' lists no name"),
    ],
)
def test_unusable_certificate_settings_are_rejected(certificates, changes, message):
    with pytest.raises(ConfigInvalid, match=message):
        load(flags=certificates["good"] | changes)


@pytest.mark.parametrize(
    "restriction", [{"tls_min_version": "TLS1.3"}, {"tls_cipher_suites": "TLS_AES_128_GCM_SHA256"}]
)
def test_auto_tls_rejects_a_policy_that_it_cannot_meet(restriction):
    with pytest.raises(ConfigInvalid, match="anonymous cipher suite"):
        load(flags={"raft_auto_tls": True, **restriction})


def test_joiner_without_seeds_fails_instead_of_waiting(tmp_path, certificates):
    with pytest.raises(ConfigInvalid, match="may_bootstrap"):
        embedded_node(tmp_path, may_bootstrap=False, **certificates["good"]).start()
    assert not read_delivered_keys(tmp_path)


def mutations(data, seed):
    generator = random.Random(seed)
    for _ in range(3_000):
        offset = generator.randrange(len(data))
        yield data[:offset] + generator.randbytes(generator.randrange(3)) + data[offset + generator.randrange(3) :]


def test_revocation_list_is_read_completely_or_rejected(certificates, tmp_path):
    path = Path(certificates["checks CRL"]["raft_crl_file"])
    der, pem = path.read_bytes(), path.with_suffix(".pem").read_bytes()
    serials = parse_revoked_serials(der)
    assert len(serials) == 3
    assert parse_revoked_serials(b"\xef\xbb\xbf# peers\r\n" + pem.replace(b"\n", b" \r\n")) == serials
    assert parse_revoked_serials(Path(PeerCa(tmp_path / "ca").revoke()).read_bytes()) == frozenset()
    certificate = ssl.PEM_cert_to_DER_cert(Path(certificates["good"]["raft_cert_file"]).read_text())
    for invalid_data in (certificate, pem + pem[:-40], *(der[:size] for size in range(len(der)))):
        with pytest.raises(ValueError, match="revocation list"):
            parse_revoked_serials(invalid_data)
    for data in mutations(der, 1):
        with suppress(ValueError):
            assert len(parse_revoked_serials(data)) <= 3, data


@pytest.mark.parametrize(
    ("message", "golden_hex"),
    [
        (key_delivery.KeyWanted(b"t", ("a:1",), True, 7, ("b:1",), 8), "00129700c4017491a3613a31c30791a3623a3108"),
        (key_delivery.CertificateRejected("r"), "00049201a172"),
        (key_delivery.ConfirmNoKey(b"t"), "00059202c40174"),
        (key_delivery.DeliverKey(b"t", "k", 7, 8), "00099503c40174a16b0708"),
        (key_delivery.TicketReply(True), "00039204c3"),
    ],
)
def test_messages_have_stable_bytes_and_survive_fuzzing(message, golden_hex):
    assert key_delivery.pack(message).hex() == golden_hex
    body = bytes.fromhex(golden_hex)[key_delivery.LENGTH_BYTES :]
    assert key_delivery.unpack(body) == message
    assert key_delivery.unpack(bytes([body[0] + 1]) + body[1:] + b"\x07") == message
    for data in mutations(body, 1):
        with suppress(Malformed):
            assert isinstance(key_delivery.unpack(data), key_delivery.DeliveryMessage), data


def test_messages_of_earlier_releases_name_no_cluster():
    assert key_delivery.unpack(bytes.fromhex("9400c4017491a3613a31c3")) == (b"t", ("a:1",), True, 0, (), 0)
    assert key_delivery.unpack(bytes.fromhex("9600c4017491a3613a31c30791a3623a31"))[3:] == (7, ("b:1",), 0)
    assert key_delivery.unpack(bytes.fromhex("9303c40174a16b")) == (b"t", "k", 0, 0)
    assert key_delivery.unpack(bytes.fromhex("9403c40174a16b07")) == (b"t", "k", 7, 0)
    with pytest.raises(Malformed):
        key_delivery.unpack(bytes.fromhex("9203c40174"))
