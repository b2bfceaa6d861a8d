"""Builds the TLS contexts of key delivery from the `raft_*` settings, both to validate them and to connect."""

from __future__ import annotations

import ssl

from danube_raft.config.settings import Config
from danube_raft.config.tls.tls_context import ANONYMOUS_CIPHERS, TlsContext
from danube_raft.config.tls.tls_policy import restrict_context
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.key_delivery import ALPN_PROTOCOL, HTTP_ALPN_PROTOCOL


def build_peer_context(config: Config, *, is_listener: bool) -> TlsContext:
    """Load the files into a context that requires a certificate of the other end. Raises ConfigInvalid."""
    context = TlsContext(ssl.PROTOCOL_TLS_SERVER if is_listener else ssl.PROTOCOL_TLS_CLIENT)
    # The channel matches the host. Unlike etcd, OpenSSL ignores wildcards such as `*.etcd` and `*.my_net.local`.
    context.check_hostname = False
    restrict_context(context, config)
    context.set_alpn_protocols([ALPN_PROTOCOL, HTTP_ALPN_PROTOCOL] if is_listener else [ALPN_PROTOCOL])
    if not config.raft_cert_file:
        _allow_only_anonymous_ciphers(context, config)
        return context
    context.load_certificate(config, own_certificate_prefix(config, is_listener=is_listener))
    context.require_certificate(config, "raft_ca_file")
    return context


def _allow_only_anonymous_ciphers(context: ssl.SSLContext, config: Config) -> None:
    if config.tls_cipher_suites or context.minimum_version > ssl.TLSVersion.TLSv1_2:
        raise ConfigInvalid(
            "raft_auto_tls uses an anonymous cipher suite of TLS 1.2, which tls_cipher_suites or tls_min_version "
            "excludes: set raft_cert_file, or remove that restriction"
        )
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.set_ciphers(ANONYMOUS_CIPHERS)
    except ssl.SSLError:
        raise ConfigInvalid(
            f"raft_auto_tls needs anonymous ciphers, which {ssl.OPENSSL_VERSION} lacks: use certificates"
        ) from None


def own_certificate_prefix(config: Config, *, is_listener: bool) -> str:
    """Return the prefix of the settings that hold the certificate of a role, and its key."""
    return "raft_client" if config.raft_client_cert_file and not is_listener else "raft"
