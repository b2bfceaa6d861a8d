"""The certificates of the etcd port: loading, reloading and expiry.

The files are compared by content, so a rewrite, a rename and a swapped symlink all count as a change. A new context
replaces the old one only if all files load together. It applies to new connections; open connections keep their
certificates, as in etcd.

The revocation list is reloaded separately, so that a broken certificate file cannot delay a revocation. As in etcd, all
client certificates are rejected while the list cannot be read.
"""

from __future__ import annotations

import logging
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

from danube_raft.config import Config
from danube_raft.config.tls.certificates import describe_client_rejection, server_context
from danube_raft.config.tls.tls_context import TlsContext, read_revoked_serials
from danube_raft.config.tls.x509 import earliest_expiry, latest_expiry, parse_revoked_serials, read_common_name
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.key_file_access import describe_read_error
from danube_raft.wire.status import CertificateStatus

log = logging.getLogger("danube_raft.etcd")


class Certificates:
    """The current TLS context of the port. Raises ConfigInvalid if the files cannot be used at the start."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self.context: TlsContext | None = None
        """None: the port has no TLS."""
        self.is_client_certificate_optional = False
        """Whether a client may connect without a certificate although there is a client CA."""
        self.report: CertificateStatus = {}
        """For metrics and diagnostics: when the certificates in use expire, and why the last reload failed."""

        self._revoked_serials: frozenset[int] | None = read_revoked_serials(config, "etcd_client_crl_file")
        """None while the revocation list cannot be read."""
        self._last_crl_content: bytes | None = None
        self._last_file_contents: tuple[bytes, ...] = ()
        """The content of the files at the last attempt to load them."""
        while config.etcd_cert_file and self.context is None:
            self._load(self._read_files())

    def context_for_connection(self) -> ssl.SSLContext | None:
        """The context for a new connection to the etcd API."""
        return self._prepare_context(ssl.CERT_OPTIONAL if self.is_client_certificate_optional else ssl.CERT_REQUIRED)

    def context_for_monitoring(self) -> ssl.SSLContext | None:
        """The context for a new connection to `etcd_metrics_listen`, where no password can replace a certificate."""
        return self._prepare_context(ssl.CERT_REQUIRED)

    def _prepare_context(self, verify_mode: ssl.VerifyMode) -> ssl.SSLContext | None:
        context = self.context
        if context is not None and self._config.etcd_client_ca_file:
            if context.held_back_cas:
                # While the files are unusable, the connections share the previous context.
                with suppress(ConfigInvalid):
                    context = server_context(self._config)
            context.verify_mode = verify_mode
        return context

    def describe_rejection(self, session: Any) -> str:
        """Return why a client whose handshake has succeeded is rejected; empty if it is not."""
        certificate = session.getpeercert()
        if not certificate:
            return ""

        if (revoked_serials := self._revoked_serials) is None:
            return "etcd_client_crl_file cannot be used"
        # The public method exists only since Python 3.13, and returns undecoded certificates.
        links = session._sslobj.get_unverified_chain() if revoked_serials else None  # noqa: SLF001
        chain = [certificate, *(link.get_info() for link in links or ())]
        return describe_client_rejection(self._config, chain, revoked_serials)

    def refresh(self) -> None:
        """Reload the files if they have changed, or if a CA has expired or become valid. Blocks on the file system."""
        if self.context is None:
            return
        self._refresh_revoked_serials()
        try:
            contents = self._read_files()
            is_outdated = contents != self._last_file_contents or self.context.is_outdated()
            if is_outdated and self._load(contents):
                log.info("reloaded the certificates of the etcd port")
        except ConfigInvalid as error:
            if error.message != self.report.get("etcd_reload_error"):
                log.warning("the etcd port keeps its previous certificates: %s", error.message)
            self.report = self.report | {"etcd_reload_error": error.message}

    def _refresh_revoked_serials(self) -> None:
        if not (path := self._config.etcd_client_crl_file):
            return
        try:
            content = Path(path).read_bytes()
            if content != self._last_crl_content:
                self._revoked_serials = parse_revoked_serials(content)
                self._last_crl_content = content
        except (OSError, ValueError) as error:
            if self._revoked_serials is not None:
                log.warning("the etcd port rejects all client certificates, because %s cannot be used: %s", path, error)
            self._revoked_serials = None
            self._last_crl_content = None

    def _read_files(self) -> tuple[bytes, ...]:
        config = self._config
        paths = (config.etcd_cert_file, config.etcd_key_file, config.etcd_client_ca_file)
        try:
            return tuple(Path(path).read_bytes() if path else b"" for path in paths)
        except OSError as error:
            self._last_file_contents = ()
            raise ConfigInvalid(f"cannot read {error.filename}: {describe_read_error(error, *paths)}") from None

    def _load(self, contents: tuple[bytes, ...]) -> bool:
        """Returns False if the files changed while OpenSSL read them. Raises ConfigInvalid."""
        self._last_file_contents = contents
        context = server_context(self._config)
        if self._read_files() != contents:
            self._last_file_contents = ()
            return False

        chain_pem, _, client_ca_pem = contents
        self.context = context
        self.report = {
            "etcd_certificate_expiry_seconds": earliest_expiry(chain_pem),
            "etcd_client_ca_expiry_seconds": earliest_expiry(client_ca_pem),
            "etcd_client_ca_latest_expiry_seconds": latest_expiry(client_ca_pem),
        }
        return True


def certificate_user(connection: ssl.SSLObject | None, *, prefers_last: bool = False) -> str | None:
    """The common name in a client's certificate; None if the client has sent no certificate."""
    certificate = None if connection is None else connection.getpeercert()
    return read_common_name(certificate, prefers_last=prefers_last) if certificate else None
