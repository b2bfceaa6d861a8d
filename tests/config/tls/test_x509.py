"""A certificate that only OpenSSL reads, or that `cryptography` warns about, still works and is still checked."""

import ssl
import sys
from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.config.tls import x509
from danube_raft.node.certificate_check import find_certificate_obstacles
from tests.support.credentials.certificate_kinds import CA, LEAF, NO_KEY_ID
from tests.support.credentials.issuer import EXPIRED, issue_certificate, run_openssl, write_revocation_list
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, run_command

# OpenSSL does not verify the signature of a trust anchor, so a test can edit its bytes.
ODDITIES = {
    "serial number 0": (b"\x02\x01\x07", b"\x02\x01\x00"),
    "negative serial number": (b"\x02\x01\x07", b"\x02\x01\x87"),
    "explicit default value": (b"\x01\x01\xff", b"\x01\x01\x00"),
}


def make_odd(certificate, oddity):
    der = ssl.PEM_cert_to_DER_cert(certificate.file.read_text())
    assert ODDITIES[oddity][0] in der
    certificate.file.write_text(ssl.DER_cert_to_PEM_cert(der.replace(*ODDITIES[oddity], 1)))


def port_config(directory, *trusted):
    server = issue_certificate(directory, "server", **LEAF)
    (directory / "trusted.pem").write_text("".join(certificate.file.read_text() for certificate in trusted))
    return Config(
        etcd_listen="https://127.0.0.1:2379",
        etcd_cert_file=str(server.file),
        etcd_key_file=str(server.key_file),
        etcd_client_ca_file=str(directory / "trusted.pem"),
    )


def describe_obstacles(config, client):
    return " ".join(obstacle.message for obstacle in find_certificate_obstacles(config, str(client.file)))


@pytest.mark.needs_tools
@pytest.mark.parametrize("oddity", ODDITIES)
def test_odd_certificate_is_accepted_but_can_be_revoked_or_excluded_by_name(tmp_path, oddity):
    client = issue_certificate(tmp_path, "client", serial=7, **LEAF, basicConstraints="critical,CA:FALSE")
    make_odd(client, oddity)
    config = port_config(tmp_path, client)
    assert describe_obstacles(config, client) == ""
    assert "valid for none" in describe_obstacles(replace(config, etcd_allowed_hostnames="other"), client)
    if oddity != "negative serial number":  # `openssl ca` cannot revoke it
        write_revocation_list(tmp_path, issue_certificate(tmp_path, "ca", **CA), [client], 1)
        assert "is revoked" in describe_obstacles(replace(config, etcd_client_crl_file=f"{tmp_path}/crl.pem"), client)


@pytest.mark.needs_tools
@pytest.mark.parametrize("oddity", ODDITIES)
def test_odd_cas_leave_the_rules_for_expired_cas_and_shared_subjects_intact(tmp_path, oddity):
    expired = issue_certificate(tmp_path, "expired", serial=7, validity=EXPIRED, **CA)
    odd = issue_certificate(tmp_path, "odd", serial=7, **CA)
    twins = [issue_certificate(tmp_path, name, subject="twin", **CA) for name in ("first", "second")]
    for ca in (expired, odd):
        make_odd(ca, oddity)
    config = port_config(tmp_path, expired, odd, *twins)
    for ca in (odd, *twins):
        assert describe_obstacles(config, issue_certificate(tmp_path, "client", ca, **LEAF, **NO_KEY_ID)) == ""
    assert "has expired" in describe_obstacles(config, issue_certificate(tmp_path, "client", expired, **LEAF))


@pytest.mark.needs_tools
def test_expiry_is_read_from_a_trusted_certificate_block(tmp_path):
    ca = issue_certificate(tmp_path, "ca", validity=EXPIRED, **CA)
    pem = run_openssl("x509", "-in", ca.file, "-addtrust", "clientAuth")
    assert "BEGIN TRUSTED" in pem
    assert x509.earliest_expiry(pem.encode()) == 1_609_459_200


@pytest.mark.needs_tools
def test_ca_with_serial_number_0_is_read_without_a_warning(tmp_path, recwarn):
    ca = issue_certificate(tmp_path, "ca", serial=7, validity=EXPIRED, **CA)
    make_odd(ca, "serial number 0")
    assert x509.earliest_expiry(ca.file.read_bytes()) == 1_609_459_200
    assert not recwarn


@pytest.mark.process
def test_node_and_command_without_certificates_do_not_import_cryptography(tmp_path):
    node = RealNode(tmp_path / "data", etcd_listen=f"127.0.0.1:{free_ports(1)[0]}")
    try:
        node.start()
        arguments = ("-X", "importtime", "-m", "danube_raft_cli", "--endpoints", node.endpoint, "put", "/a", "1")
        imports = run_command(sys.executable, *arguments).stderr
        assert "danube_raft.client" in imports
        assert "cryptography" not in imports

        assert node.child("etcd")
        for process in node.processes():
            assert not [mapping.path for mapping in process.memory_maps() if "/cryptography/" in mapping.path]
    finally:
        node.kill_all()
        node.process.stdout.close()
