"""The self-signed certificate of `etcd_auto_tls`.

The files have etcd's paths, so a converted member keeps the certificate that its clients may have pinned.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from danube_raft.config import Config
from danube_raft.config.addresses import certificate_name
from danube_raft.config.tls.x509 import parse_ip
from danube_raft.errors import ConfigInvalid
from danube_raft.storage.files import DISK

VALIDITY_DAYS = 36_500
"""No CA vouches for the certificate, so an expiry would only break the clients that have pinned it."""


def provide_certificate(config: Config) -> Config:
    """Return settings that name the generated files, if `etcd_auto_tls` applies. Raises Fatal."""
    if config.etcd_cert_file or not config.etcd_auto_tls:
        return config

    directory = Path(config.data_dir, "fixtures", "client")
    certificate_file = directory / "cert.pem"
    key_file = directory / "key.pem"
    try:
        if not (certificate_file.exists() and key_file.exists()):
            key, certificate = _generate(config)
            DISK.make_directory(directory)
            # The certificate is written last, so a crash never leaves it beside another key.
            certificate_file.unlink(missing_ok=True)
            DISK.sync_directory(directory)
            DISK.write_atomically(key_file, (0, key))
            DISK.write_atomically(certificate_file, (0, certificate))
    except (OSError, ValueError) as error:
        raise ConfigInvalid(f"etcd_auto_tls cannot generate {certificate_file}: {error}") from None
    return replace(config, etcd_cert_file=str(certificate_file), etcd_key_file=str(key_file))


def _generate(config: Config) -> tuple[bytes, bytes]:
    """Return a private key and its certificate in PEM format."""
    from cryptography import x509  # noqa: PLC0415 -- costs start time and memory
    from cryptography.hazmat.primitives import hashes  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat  # noqa: PLC0415

    addresses = ["localhost:0"] + [
        url.address
        for name in ("etcd_listen", "etcd_advertise")
        for url in config.parse_etcd_urls(name)
        if not url.is_unix and not url.is_wildcard
    ]
    hosts = dict.fromkeys(map(certificate_name, addresses))
    host_names = [x509.IPAddress(ip) if (ip := parse_ip(host)) else x509.DNSName(host) for host in hosts]

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("O=danube-raft")
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now)
        .not_valid_after(now + timedelta(days=VALIDITY_DAYS))
        .add_extension(x509.SubjectAlternativeName(host_names), critical=False)
        # Some clients accept only a CA as a trust anchor.
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), certificate.public_bytes(Encoding.PEM)
