"""Builds the TLS context of the etcd port from the settings, both to validate them and to serve with it."""

from __future__ import annotations

import ssl
from pathlib import Path

from danube_raft.config.settings import Config
from danube_raft.config.tls_policy import restrict_context
from danube_raft.config.x509 import parse_revoked_serials
from danube_raft.errors import ConfigInvalid


def server_context(config: Config) -> ssl.SSLContext:
    """Load the certificate, its key and the client CA. Raises ConfigInvalid."""
    certificate, key, ca_file = config.etcd_cert_file, config.etcd_key_file, config.etcd_client_ca_file
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    restrict_context(context, config)
    context.set_alpn_protocols(["h2", "http/1.1"])
    try:
        # Without a password, OpenSSL would prompt for one.
        if certificate:
            context.load_cert_chain(certificate, key or None, password="")
    except (OSError, ValueError) as error:
        hint = "" if key else "; set etcd_key_file, unless the key is in the same file"
        raise ConfigInvalid(f"etcd_cert_file = {certificate!r} and its key cannot be used: {error}{hint}") from None
    if config.etcd_client_crl_file:
        # A session ticket omits the client's intermediate certificates, which may be revoked.
        context.options |= ssl.OP_NO_TICKET
        context.num_tickets = 0
    if ca_file:
        context.verify_mode = ssl.CERT_REQUIRED
        # As in etcd, every certificate in the file is a trust anchor, even an intermediate CA.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        try:
            context.load_verify_locations(ca_file)
        except OSError as error:
            raise ConfigInvalid(f"etcd_client_ca_file = {ca_file!r} cannot be used: {error}") from None
    return context


def read_revoked_client_serials(config: Config) -> frozenset[int]:
    """Read the serial numbers in `etcd_client_crl_file`. Raises ConfigInvalid."""
    path = config.etcd_client_crl_file
    try:
        return parse_revoked_serials(Path(path).read_bytes()) if path else frozenset()
    except (OSError, ValueError) as error:
        raise ConfigInvalid(f"etcd_client_crl_file = {path!r} cannot be used: {error}") from None
