"""Builds the TLS contexts of key delivery from the `raft_*` settings, both to validate them and to connect."""

from __future__ import annotations

import ssl
from pathlib import Path

from danube_raft.config.settings import Config
from danube_raft.config.tls_policy import restrict_context
from danube_raft.config.x509 import parse_revoked_serials
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.key_delivery import ALPN_PROTOCOL, PROBE_ALPN_PROTOCOL, SINGLE_SESSION_ALPN_PROTOCOL

_ANONYMOUS_CIPHERS = "AECDH-AES256-SHA:@SECLEVEL=0"
"""An ephemeral key exchange without certificates, which only TLS 1.2 has."""


def build_peer_context(config: Config, *, is_listener: bool) -> ssl.SSLContext:
    """Load the files into a context that requires a certificate of the other end. Raises ConfigInvalid."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_listener else ssl.PROTOCOL_TLS_CLIENT)
    restrict_context(context, config)
    protocols = [ALPN_PROTOCOL, SINGLE_SESSION_ALPN_PROTOCOL]
    context.set_alpn_protocols([*protocols, PROBE_ALPN_PROTOCOL] if is_listener else protocols)
    if not config.raft_cert_file:
        _allow_only_anonymous_ciphers(context, config)
        return context
    load_own_certificate(context, config, is_listener=is_listener)
    context.verify_mode = ssl.CERT_REQUIRED
    # As in etcd, every certificate in the file is a trust anchor, and a common name is no host name.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.hostname_checks_common_name = False
    try:
        if config.raft_ca_file:
            context.load_verify_locations(config.raft_ca_file)
        else:
            context.set_default_verify_paths()
    except (OSError, ValueError) as error:
        raise ConfigInvalid(f"raft_ca_file = {config.raft_ca_file!r} cannot be used: {error}") from None
    return context


def _allow_only_anonymous_ciphers(context: ssl.SSLContext, config: Config) -> None:
    if config.tls_cipher_suites or context.minimum_version > ssl.TLSVersion.TLSv1_2:
        raise ConfigInvalid(
            "raft_auto_tls uses an anonymous cipher suite of TLS 1.2, which tls_cipher_suites or tls_min_version "
            "excludes: set raft_cert_file, or remove that restriction"
        )
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.set_ciphers(_ANONYMOUS_CIPHERS)
    except ssl.SSLError:
        raise ConfigInvalid(
            f"raft_auto_tls needs anonymous ciphers, which {ssl.OPENSSL_VERSION} lacks: use certificates"
        ) from None


def load_own_certificate(context: ssl.SSLContext, config: Config, *, is_listener: bool) -> None:
    """Load the certificate that this node presents, and its key. Raises ConfigInvalid."""
    prefix = "raft_client" if config.raft_client_cert_file and not is_listener else "raft"
    certificate, key = getattr(config, f"{prefix}_cert_file"), getattr(config, f"{prefix}_key_file")
    try:
        # Without a password, OpenSSL would prompt for one.
        context.load_cert_chain(certificate, key or None, password="")
    except (OSError, ValueError) as error:
        hint = "" if key else f"; set {prefix}_key_file, unless the key is in the same file"
        raise ConfigInvalid(f"{prefix}_cert_file = {certificate!r} and its key cannot be used: {error}{hint}") from None


def read_revoked_serials(config: Config) -> frozenset[int]:
    """Read the serial numbers in `raft_crl_file`. As in etcd, its signature and dates are ignored.

    Raises ConfigInvalid.
    """
    try:
        return parse_revoked_serials(Path(config.raft_crl_file).read_bytes()) if config.raft_crl_file else frozenset()
    except (OSError, ValueError) as error:
        raise ConfigInvalid(f"raft_crl_file = {config.raft_crl_file!r} cannot be used: {error}") from None


def split_names(names: str) -> list[str]:
    """Split the value of `raft_allowed_cns` or `raft_allowed_hostnames`."""
    return [name.strip() for name in names.split(",") if name.strip()]
