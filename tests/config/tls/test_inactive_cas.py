"""CAs that have expired or are not yet valid. The table in `certificate_kinds.py` compares more cases with etcd."""

import ssl
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.config.tls import tls_context
from danube_raft.etcd.api.tls import Certificates
from danube_raft.node.certificate_check import _shake_hands, find_certificate_obstacles
from danube_raft_cli.migrate.etcd_server import _create_tls_context
from tests.support.credentials.certificate_kinds import KINDS, create_kind

pytestmark = pytest.mark.needs_tools

YEAR_2019, YEAR_2021, YEAR_2090 = 1_546_300_800, 1_609_459_200, 3_786_912_000
RENEWAL = KINDS["renewal of an expired intermediate"]


def load_port_at(unix_s, files, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(tls_context, "time", SimpleNamespace(time=lambda: unix_s))
        return Certificates(Config(etcd_cert_file=files[0], etcd_key_file=files[1], etcd_client_ca_file=files[2]))


def connect(certificates, files):
    """Both ends verify the other, and the client is that of the import. Raises SSLError."""
    client = _create_tls_context(dict(zip(("ETCDCTL_CERT", "ETCDCTL_KEY", "ETCDCTL_CACERT"), files, strict=True)))
    client.check_hostname = False
    assert all(session.getpeercert() for session in _shake_hands(client, certificates.context_for_connection()))


def test_intermediate_that_expires_while_serving_is_dropped(tmp_path, monkeypatch):
    files = create_kind(tmp_path / "files", RENEWAL)
    certificates = load_port_at(YEAR_2021 - 1, files, monkeypatch)
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(certificates, files)
    certificates.refresh()
    connect(certificates, files)
    assert not certificates.context.is_outdated()


def test_ca_that_becomes_valid_is_trusted_without_a_reload(tmp_path, monkeypatch):
    files = create_kind(tmp_path / "files", KINDS["ordinary"])
    connect(load_port_at(YEAR_2019, files, monkeypatch), files)


def test_block_that_openssl_skips_is_not_trusted_beside_an_expired_ca(tmp_path, monkeypatch):
    files = create_kind(tmp_path / "files", RENEWAL)
    root, expired = ((tmp_path / "files" / name).read_text() for name in ("ca.pem", "other-middle.pem"))
    Path(files[2]).write_text(expired + root.replace("\n", " "))
    trusted = load_port_at(time.time(), files, monkeypatch).context.get_ca_certs(binary_form=True)
    assert ssl.PEM_cert_to_DER_cert(root) not in trusted


@pytest.mark.parametrize(
    ("name", "purposes", "expiry_s"),
    [
        ("expired CA beside its successor", "serverAuth", YEAR_2021),
        ("expired CA beside its successor", "clientAuth", YEAR_2021),
        ("expired CA before its successor", "serverAuth", YEAR_2090),
        ("renewal of an expired intermediate", "serverAuth", YEAR_2090),
        ("renewed intermediate that is not sent", "serverAuth", YEAR_2021),
    ],
)
def test_reported_expiry_is_that_of_the_signing_ca(tmp_path, name, purposes, expiry_s):
    kind = KINDS[name]._replace(leaf=KINDS[name].leaf | {"extendedKeyUsage": purposes})
    certificate, _, ca_file = map(Path, create_kind(tmp_path / "files", kind))
    assert tls_context.issuer_expiry(certificate.read_bytes(), ca_file.read_bytes()) == expiry_s


def test_node_waits_for_the_renewal_of_its_expired_ca(tmp_path):
    certificate, key, ca_file = create_kind(tmp_path / "files", KINDS["expired CA beside its successor"])
    (obstacle,) = find_certificate_obstacles(
        Config(raft_cert_file=certificate, raft_key_file=key, raft_ca_file=ca_file)
    )
    assert obstacle.is_expired
    assert "its CA 'CN=ca' in raft_ca_file expired on 2021-01-01 00:00 UTC" in obstacle.message
