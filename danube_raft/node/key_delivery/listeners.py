"""Identifies what listens at a Raft address that does not serve key delivery.

The results appear in messages, and can make a conversion stop. They are not authenticated, so nothing secret is sent
and no result grants anything.
"""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from enum import Enum
from itertools import product
from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.config.addresses import certificate_name
from danube_raft.config.tls.peer_certificates import own_certificate_prefix
from danube_raft.config.tls.tls_context import TlsContext
from danube_raft.errors import ConfigInvalid
from danube_raft.net import parse_host
from danube_raft.node.key_delivery.channel import CONNECT_TIMEOUT_S, NotListening, connect
from danube_raft.node.key_delivery.tls_stream import TlsStream
from danube_raft.node.transport.first_start import ZMTP_SIGNATURE_AND_VERSION
from danube_raft.node.transport.origin_tag import SIGNATURE_BYTES, parse_origin_tag
from danube_raft.wire.key_delivery import HTTP_ALPN_PROTOCOL

_ZMTP_FIRST_BYTE = b"\xff"
_ZMTP_MECHANISM = slice(12, 17)
"""Where a ZeroMQ greeting names its security mechanism (RFC 23)."""
_ETCD_VERSION_REQUEST = b"GET /version HTTP/1.0\r\n\r\n"
_ETCD_VERSION_MARKER = b'"etcdserver"'
_ETCD_MEMBERS_REQUEST = b"GET /members HTTP/1.0\r\n\r\n"
_ETCD_CLUSTER_ID = re.compile(rb"^X-Etcd-Cluster-ID: ([0-9a-f]{1,16})\r$", re.IGNORECASE | re.MULTILINE)
_ETCD_MEMBER_ID = re.compile(rb'"id":(\d{1,20})')
MAX_RESPONSE_BYTES = 4_096
MAX_MEMBER_LIST_BYTES = 1 << 20


class EtcdCluster(NamedTuple):
    """The cluster of a running etcd, as that member sees it."""

    cluster_id: int
    member_ids: frozenset[int]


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
    greeting = _fetch(address, ZMTP_SIGNATURE_AND_VERSION, _ZMTP_MECHANISM.stop)
    if greeting.startswith(_ZMTP_FIRST_BYTE) and len(greeting) == _ZMTP_MECHANISM.stop:
        return ListenerKind.NODE_WITH_KEY if greeting[_ZMTP_MECHANISM] == b"CURVE" else ListenerKind.NODE_WITHOUT_KEY
    return ListenerKind.ETCD if is_etcd_running(config, address) else None


def fetch_origin_tag(address: str) -> int:
    """Return the origin tag of the Raft port at `address`. Blocks for a few seconds at most."""
    return parse_origin_tag(_fetch(address, ZMTP_SIGNATURE_AND_VERSION, SIGNATURE_BYTES))


def is_etcd_running(config: Config, address: str) -> bool:
    """Whether a peer port of etcd responds at `address`, with TLS or without. Blocks for a few seconds at most."""
    return any(
        _ETCD_VERSION_MARKER in _fetch(address, _ETCD_VERSION_REQUEST, MAX_RESPONSE_BYTES, context)
        for context in _list_etcd_contexts(config)
    )


def fetch_etcd_cluster(config: Config, address: str) -> EtcdCluster | None:
    """Query the peer port of etcd at `address`; None if no etcd responds. Blocks for several seconds at most."""
    for source_host, context in product(("", parse_host(config.raft_address)), _list_etcd_contexts(config)):
        response = _fetch(address, _ETCD_MEMBERS_REQUEST, MAX_MEMBER_LIST_BYTES, context, source_host)
        if match := _ETCD_CLUSTER_ID.search(response):
            return EtcdCluster(int(match[1], 16), frozenset(map(int, _ETCD_MEMBER_ID.findall(response))))
    return None


def _list_etcd_contexts(config: Config) -> tuple[ssl.SSLContext | None, ...]:
    """Return the ways to connect to a peer port of etcd, the likely one first. None stands for plaintext."""
    context = TlsContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([HTTP_ALPN_PROTOCOL])
    if config.raft_cert_file:
        with suppress(ConfigInvalid):
            context.load_certificate(config, own_certificate_prefix(config, is_listener=False))
    return (context, None) if config.has_key_delivery else (None, context)


def _fetch(
    address: str, request: bytes, max_bytes: int, context: ssl.SSLContext | None = None, source_host: str = ""
) -> bytes:
    """Send a request, and return what arrives until the connection closes or fails."""
    response = b""
    with suppress(OSError, ValueError, NotListening), connect(address, source_host) as tcp_connection:
        tcp_connection.settimeout(CONNECT_TIMEOUT_S)
        host = certificate_name(address)
        connection = TlsStream(tcp_connection, context, host, CONNECT_TIMEOUT_S) if context else tcp_connection
        connection.sendall(request)
        while len(response) < max_bytes:
            chunk = connection.recv(max_bytes - len(response))
            if not chunk:
                break
            response += chunk
            # etcd may keep the connection open after its response.
            if _ETCD_VERSION_MARKER in response:
                break
    return response
