"""Builds the TLS context of the etcd port from the settings, both to validate them and to serve with it."""

from __future__ import annotations

import ssl
from typing import Any

from danube_raft.config.settings import Config
from danube_raft.config.tls.tls_context import TlsContext
from danube_raft.config.tls.tls_policy import restrict_context
from danube_raft.config.tls.x509 import is_valid_for_host, list_hosts, read_common_name
from danube_raft.config.values import split_names


def server_context(config: Config) -> TlsContext:
    """Load the certificate, its key and the client CA. Raises ConfigInvalid."""
    context = TlsContext(ssl.PROTOCOL_TLS_SERVER)
    restrict_context(context, config)
    context.set_alpn_protocols(["h2", "http/1.1"])
    if config.etcd_cert_file:
        context.load_certificate(config, "etcd")
    if config.etcd_client_crl_file:
        # A session ticket omits the client's intermediate certificates, which may be revoked.
        context.options |= ssl.OP_NO_TICKET
        context.num_tickets = 0
    if config.etcd_client_ca_file:
        context.require_certificate(config, "etcd_client_ca_file")
    return context


def describe_client_rejection(config: Config, chain: list[Any], revoked_serials: frozenset[int]) -> str:
    """Return why a client whose decoded chain OpenSSL has verified is rejected; empty if it is not."""
    allowed_hosts = split_names(config.etcd_allowed_hostnames)
    serials = [link["serialNumber"] for link in chain if int(link["serialNumber"], 16) in revoked_serials]
    if serials:
        cause = f"the serial number {serials[0]} is revoked in etcd_client_crl_file"
        remedy = "issue a new certificate"
    elif allowed_hosts and not any(is_valid_for_host(*list_hosts(chain[0]), host) for host in allowed_hosts):
        cause = "it is valid for none of etcd_allowed_hostnames"
        remedy = "reissue it for one of them"
    else:
        return ""
    return f"{cause} (common name {read_common_name(chain[0])!r}); {remedy}"
