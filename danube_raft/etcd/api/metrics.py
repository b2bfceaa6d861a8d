"""`/metrics` on the etcd port: the same text as at `health_listen`.

Every client that the port serves may read it. A client that needs credentials must therefore present the token or the
certificate of an existing user, who needs no permission. As in etcd, `etcd_metrics_listen` requires neither,
and the access policy may waive them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from danube_raft.errors import Unauthenticated
from danube_raft.etcd.api.gateway import respond
from danube_raft.etcd.api.probes import TEXT_HEADERS, require_get_or_head
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.api.service import Client, NodeRequest, Procedure
from danube_raft.etcd.grpc.call import Status
from danube_raft.etcd.grpc.exchange import Exchange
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
        client.run(_check_authentication(), lambda _: fetch_metrics(send), on_error)


def _check_authentication() -> Procedure:
    """Raises EtcdError unless the node authenticates the user."""
    yield NodeRequest(WhoamiOp())
