"""Identifies what listens at a Raft address that does not serve key delivery.

The results appear in messages, and can make a conversion stop. They are not authenticated, so nothing secret is sent
and no result grants anything.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from enum import Enum

from danube_raft.config import Config
from danube_raft.config.addresses import certificate_name
from danube_raft.config.peer_certificates import own_certificate_prefix
from danube_raft.config.tls_context import TlsContext
from danube_raft.errors import ConfigInvalid
from danube_raft.node.key_delivery.channel import CONNECT_TIMEOUT_S, NotListening, connect
from danube_raft.node.key_delivery.tls_stream import TlsStream
from danube_raft.wire.key_delivery import PROBE_ALPN_PROTOCOL

_ZMTP_FIRST_BYTE = b"\xff"
_ZMTP_SIGNATURE_AND_VERSION = _ZMTP_FIRST_BYTE + bytes(8) + b"\x7f\x03\n"
"""The last byte is the minor version to ZeroMQ, and makes an HTTP server respond instead of waiting."""
_ZMTP_MECHANISM = slice(12, 17)
"""Where a ZeroMQ greeting names its security mechanism (RFC 23)."""
_ETCD_VERSION_REQUEST = b"GET /version HTTP/1.0\r\n\r\n"
_ETCD_VERSION_MARKER = b'"etcdserver"'
MAX_RESPONSE_BYTES = 4_096


class ListenerKind(Enum):
    """What listens at an address. The value describes it."""

    NODE_WITH_KEY = (
        "it has a cluster key, and delivers it only to members and to addresses that were added with "
        "`danube-raft members add` or `etcdctl member add`"
    )
    NODE_WITHOUT_KEY = (
        "it runs without peer certificates; to enable them, stop all nodes and start all of them with certificates"
    )
    ETCD = "etcd is running there, and cannot share a cluster with danube-raft; stop etcd on all members"


def identify_listener(config: Config, address: str) -> ListenerKind | None:
    """Return what listens at `address`, or None if that is unknown. Blocks for a few seconds at most."""
    greeting = _fetch(address, _ZMTP_SIGNATURE_AND_VERSION, _ZMTP_MECHANISM.stop)
    if greeting.startswith(_ZMTP_FIRST_BYTE) and len(greeting) == _ZMTP_MECHANISM.stop:
        return ListenerKind.NODE_WITH_KEY if greeting[_ZMTP_MECHANISM] == b"CURVE" else ListenerKind.NODE_WITHOUT_KEY
    return ListenerKind.ETCD if is_etcd_running(config, address) else None


def is_etcd_running(config: Config, address: str) -> bool:
    """Whether a peer port of etcd responds at `address`, with TLS or without. Blocks for a few seconds at most."""
    context = TlsContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols([PROBE_ALPN_PROTOCOL])
    if config.raft_cert_file:
        with suppress(ConfigInvalid):
            context.load_certificate(config, own_certificate_prefix(config, is_listener=False))
    return any(
        _ETCD_VERSION_MARKER in _fetch(address, _ETCD_VERSION_REQUEST, MAX_RESPONSE_BYTES, tls_context)
        for tls_context in ((context, None) if config.has_key_delivery else (None, context))
    )


def _fetch(address: str, request: bytes, max_bytes: int, context: ssl.SSLContext | None = None) -> bytes:
    """Send a request, and return what arrives until the connection closes or fails."""
    response = b""
    with suppress(OSError, ValueError, NotListening), connect(address) as tcp_connection:
        tcp_connection.settimeout(CONNECT_TIMEOUT_S)
        host = certificate_name(address)
        connection = TlsStream(tcp_connection, context, host, CONNECT_TIMEOUT_S) if context else tcp_connection
        connection.sendall(request)
        while len(response) < max_bytes and (chunk := connection.recv(max_bytes - len(response))):
            response += chunk
            # etcd may keep the connection open after its response.
            if _ETCD_VERSION_MARKER in response:
                break
    return response
