"""`/metrics` on the etcd port: the same text as at `health_listen`.

Every client that the port serves may read it. A client that needs credentials must therefore present the token or the
certificate of an existing user, who needs no permission.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from danube_raft.errors import Unauthenticated
from danube_raft.grpc.call import Status
from danube_raft.grpc.exchange import Exchange
from danube_raft.node.etcd.gateway import respond
from danube_raft.node.etcd.probes import TEXT, is_read
from danube_raft.node.etcd.records import EtcdError
from danube_raft.node.etcd.service import Ask, Client, Plan

Metrics: TypeAlias = Callable[[Callable[[bytes | None], None]], None]
"""Calls back with the node's metrics in the Prometheus text format, or with None if they are unavailable."""

_PROMETHEUS: Final = {"content-type": "text/plain; version=0.0.4; charset=utf-8"}
_NO_LOGIN: Final = b"authentication required: send a valid token in the Authorization header, or scrape health_listen\n"
_DENIED: Final = (
    b"permission denied: the client certificate names no user; add the user, or set etcd_certificates_admin\n"
)


def serve_metrics(exchange: Exchange, client: Client, metrics: Metrics) -> None:
    """Serve `/metrics`."""

    def send(text: bytes | None) -> None:
        if text is None:
            respond(exchange, 503, b"the node's metrics are unavailable; retry shortly\n", TEXT)
        else:
            respond(exchange, 200, text, _PROMETHEUS)

    def failed(refusal: EtcdError) -> None:
        if refusal.status == Status.PERMISSION_DENIED:
            respond(exchange, 403, _DENIED, TEXT)
        elif refusal.code == Unauthenticated.code:
            respond(exchange, 401, _NO_LOGIN, {**TEXT, "www-authenticate": "Bearer"})
        elif refusal.status == Status.FAILED_PRECONDITION:
            respond(exchange, 403, f"{refusal.text}\n".encode(), TEXT)
        else:
            send(None)

    if not is_read(exchange):
        return
    exchange.is_working = True
    client.run(_authenticated(), lambda _: metrics(send), failed)


def _authenticated() -> Plan:
    """Raises EtcdError unless the node authenticates the user."""
    yield Ask("whoami")
