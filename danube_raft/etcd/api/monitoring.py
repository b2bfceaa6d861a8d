"""Routes the requests at `etcd_metrics_listen`, which serves probes and metrics and gives no access to the store.

`/metrics` has the same text as at `health_listen`, and every client of the etcd port may read it there too. A client
that needs credentials must therefore present the token or the certificate of an existing user, who needs no permission.
As in etcd, `etcd_metrics_listen` requires neither, and the access policy may waive them.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Final, TypeAlias

from danube_raft.errors import Unauthenticated
from danube_raft.etcd.api import probes
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.gateway import respond, respond_error
from danube_raft.etcd.api.probes import TEXT_HEADERS, require_get_or_head
from danube_raft.etcd.api.procedure import NodeRequest, send_request
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.grpc.call import Status
from danube_raft.etcd.grpc.exchange import Exchange
from danube_raft.etcd.grpc.port import GrpcPort
from danube_raft.wire.user_operations import WhoamiOp

FetchMetrics: TypeAlias = Callable[[Callable[[bytes | None], None]], None]
"""Calls back with the node's metrics in the Prometheus text format, or with None if they are unavailable."""

_PROMETHEUS_HEADERS: Final = {"content-type": "text/plain; version=0.0.4; charset=utf-8"}
_UNAUTHENTICATED_BODY: Final = (
    b"authentication required: send a valid token in the Authorization header, or scrape health_listen\n"
)
_PERMISSION_DENIED_BODY: Final = (
    b"permission denied: the client certificate names no user; add the user, or set etcd_certificates_admin\n"
)
MAX_MONITORING_CONNECTIONS: Final = 48
"""A limit of its own, so that a liveness probe passes when clients have exhausted `connections_max`. These
connections use the process's reserved descriptors, and a new connection replaces the oldest idle one."""


def create_monitoring_port(describe_rejection: Callable[[ssl.SSLObject], str]) -> GrpcPort:
    """The port for `etcd_metrics_listen`."""
    return GrpcPort(
        serve_monitoring, MAX_MONITORING_CONNECTIONS, describe_rejection=describe_rejection, evicts_idle=True
    )


def serve_monitoring(
    exchange: Exchange,
    probe_client: Client | None = None,
    has_leader: bool = False,
    fetch_metrics: FetchMetrics | None = None,
) -> None:
    """Serve a request. The defaults describe a node whose core processes have yet to start."""

    def on_end() -> None:
        path = exchange.headers.fields[":path"].partition("?")[0]
        if path in probes.PATHS:
            probes.serve(exchange, path, probe_client, has_leader)
        elif path == "/metrics":
            serve_metrics(exchange, None, fetch_metrics or (lambda on_metrics: on_metrics(None)))
        else:
            respond_error(exchange, 404, Status.NOT_FOUND, "Not Found")

    exchange.on_end = on_end


def serve_metrics(exchange: Exchange, client: Client | None, fetch_metrics: FetchMetrics) -> None:
    """Serve `/metrics`. Without a `client`, no credentials are needed."""

    def send(text: bytes | None) -> None:
        if text is None:
            respond(exchange, 503, b"the node's metrics are unavailable; retry shortly\n", TEXT_HEADERS)
        else:
            respond(exchange, 200, text, _PROMETHEUS_HEADERS)

    def on_error(error: EtcdError) -> None:
        if error.status == Status.PERMISSION_DENIED:
            respond(exchange, 403, _PERMISSION_DENIED_BODY, TEXT_HEADERS)
        elif error.code == Unauthenticated.code:
            respond(exchange, 401, _UNAUTHENTICATED_BODY, {**TEXT_HEADERS, "www-authenticate": "Bearer"})
        elif error.status == Status.FAILED_PRECONDITION:
            respond(exchange, 403, f"{error.text}\n".encode(), TEXT_HEADERS)
        else:
            send(None)

    if not require_get_or_head(exchange):
        return
    exchange.is_working = True
    if client is None:
        fetch_metrics(send)
    else:
        client.run(send_request(NodeRequest(WhoamiOp())), lambda _: fetch_metrics(send), on_error)
