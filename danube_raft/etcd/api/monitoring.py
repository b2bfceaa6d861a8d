"""Routes the requests at `etcd_metrics_listen`, which serves probes and metrics and gives no access to the store."""

from __future__ import annotations

from typing import Final

from danube_raft.etcd.api import probes
from danube_raft.etcd.api.gateway import respond_error
from danube_raft.etcd.api.metrics import FetchMetrics, serve_metrics
from danube_raft.etcd.api.service import Client
from danube_raft.etcd.grpc.call import Status
from danube_raft.etcd.grpc.exchange import Exchange

MAX_MONITORING_CONNECTIONS: Final = 48
"""A limit of its own, so that a liveness probe passes when clients have exhausted `connections_max`. These
connections use the process's reserved descriptors, and a new connection replaces the oldest idle one."""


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
