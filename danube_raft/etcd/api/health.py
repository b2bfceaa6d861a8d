"""gRPC's health service, `grpc.health.v1.Health`.

As in etcd, the only service name is the empty one, which stands for the whole server. The HTTP probes are in
`probes.py`.

Check always returns SERVING, as in etcd, because liveness probes call it and a restart does not restore a quorum. Watch
reports NOT_SERVING while the node has no leader, because clients that balance by health call it and should avoid a
partitioned node.
"""

from __future__ import annotations

from typing import Any, Final

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.procedure import Procedure
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.etcd.grpc.exchange import ignore

SERVING: Final = 1
NOT_SERVING: Final = 2
SERVICE_UNKNOWN: Final = 3


def _encode_status(status: int) -> bytes:
    return bytes(messages.HealthCheckResponse(status=status).SerializeToString())


class Health:
    """The serving status of the port, and the calls that watch it."""

    def __init__(self) -> None:
        self._status = SERVING
        self._watchers: set[Rpc] = set()

    def set_serving(self, is_serving: bool) -> None:
        """Set the status, and send it to the watchers if it has changed."""
        status = SERVING if is_serving else NOT_SERVING
        if status != self._status:
            self._status = status
            for call in tuple(self._watchers):
                call.send(_encode_status(status))

    def check(self, request: Any) -> Procedure:
        """Serve Check. It needs no request to the node."""
        yield from ()
        if request.service:
            raise EtcdError(Status.NOT_FOUND, "unknown service")
        return messages.HealthCheckResponse(status=SERVING)

    def watch(self, call: Rpc, client: Client) -> None:  # noqa: ARG002
        """Serve Watch: send the current status, and then each change."""

        def on_request(request: Any) -> None:
            call.on_message = ignore
            call.on_end = ignore
            if not request.service:
                self._watchers.add(call)
                call.exchange.on_close = lambda: self._watchers.discard(call)
            call.send(_encode_status(SERVICE_UNKNOWN if request.service else self._status))

        call.on_message = on_request
        call.on_end = lambda: call.finish(status=Status.INTERNAL, text="grpc: the call has no message")
