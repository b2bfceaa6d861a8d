"""The self-signed certificate of `etcd_auto_tls`.

The files have etcd's paths, so a converted member keeps the certificate that its clients may have pinned. The `openssl`
command generates them, because Python's standard library cannot.
"""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

from danube_raft.config import Config
from danube_raft.config.addresses import certificate_name
from danube_raft.errors import ConfigInvalid
from danube_raft.net import is_ip_address
from danube_raft.storage.files import DISK

VALIDITY_DAYS = 36_500
"""No CA vouches for the certificate, so an expiry would only break the clients that have pinned it."""
OPENSSL_TIMEOUT_S = 30
_CERTIFICATE_START = b"-----BEGIN CERTIFICATE-----"


def provide_certificate(config: Config) -> Config:
    """Return settings that name the generated files, if `etcd_auto_tls` applies. Raises Fatal."""
    if config.etcd_cert_file or not config.etcd_auto_tls:
        return config

    directory = Path(config.data_dir, "fixtures", "client")
    certificate_file = directory / "cert.pem"
    key_file = directory / "key.pem"
    try:
        if not (certificate_file.exists() and key_file.exists()):
            key, separator, certificate = _generate(config).partition(_CERTIFICATE_START)
            DISK.make_directory(directory)
            # The certificate is written last, so a crash never leaves it beside another key.
            certificate_file.unlink(missing_ok=True)
            DISK.sync_directory(directory)
            DISK.write_atomically(key_file, (0, key))
            DISK.write_atomically(certificate_file, (0, separator + certificate))
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigInvalid(f"etcd_auto_tls cannot generate {certificate_file}: {error}") from None
    return replace(config, etcd_cert_file=str(certificate_file), etcd_key_file=str(key_file))


def _generate(config: Config) -> bytes:
    """Return a private key and its certificate in PEM format."""
    addresses = ["localhost:0"] + [
        url.address
        for name in ("etcd_listen", "etcd_advertise")
        for url in config.parse_etcd_urls(name)
        if not url.is_unix and not url.is_wildcard
    ]
    host_names = dict.fromkeys(
        f"{'IP' if is_ip_address(address) else 'DNS'}:{certificate_name(address)}" for address in addresses
    )

    command = (
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "-"),
        *("-days", str(VALIDITY_DAYS), "-subj", "/O=danube-raft", "-addext", f"subjectAltName={','.join(host_names)}"),
    )
    return subprocess.run(  # noqa: S603 -- no shell, and the host names are validated
        command, stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=OPENSSL_TIMEOUT_S
    ).stdout
