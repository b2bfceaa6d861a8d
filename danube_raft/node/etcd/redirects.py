"""Makes etcd's Go client retry a call at its next endpoint, while this node has no leader.

That client sends calls to all endpoints in turn, so a partitioned node would fail its share of them. It retries even a
write after one error, which means that the call was not sent. To *redirect* a call is to fail it with that error.

- A redirected call has had no effect, because none of its requests was sent to the node.
- Calls that need no leader, streams and connections are not affected.
- No call is redirected during the time that an election may take, because the next endpoint may be the dead leader.
- Every attempt first waits for a leader for a fraction of its remaining time. The client's 100 attempts therefore last
  until its deadline, even if no endpoint has a leader. The last attempt is served like any other call.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from time import monotonic
from typing import Any, Final

from danube_raft.grpc.call import Rpc, Status
from danube_raft.node.etcd.records import EtcdError
from danube_raft.node.etcd.request_limits import find_write_size_error
from danube_raft.node.etcd.service import (
    NODE_REQUEST_TIMEOUT_MS,
    READ_BARRIER,
    Client,
    NodeRequest,
    Procedure,
    Service,
    serve_unary,
)
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.declarations import WRITE

NOT_SENT_ERROR: Final = "there is no connection available"
"""`isSafeRetryMutableRPC` in the Go client matches this text."""
GO_CLIENT_HEADER: Final = "client-api-version"
"""The Go client adds this metadata in the interceptor that also retries."""
WAIT_FRACTION: Final = 1 / 16
MIN_WAIT_MS: Final = 50
MIN_RETRY_TIME_MS: Final = 100
"""A call is redirected only if this much of its time is left afterwards."""
MAX_WAITING_BYTES: Final = 32 << 20
"""The limit for the requests that wait here, which the limits of `NodeLink` do not cover."""


def choose_wait_ms(timeout_ms: int, election_left_ms: float) -> int | None:
    """How long a call waits for a leader before it is redirected. None if it must not be redirected."""
    wait_ms = int(max(MIN_WAIT_MS, timeout_ms * WAIT_FRACTION, election_left_ms))
    return wait_ms if wait_ms <= min(timeout_ms - MIN_RETRY_TIME_MS, NODE_REQUEST_TIMEOUT_MS) else None


def _is_go_client(fields: Mapping[str, str]) -> bool:
    return GO_CLIENT_HEADER in fields and "grpc-go/" in fields.get("user-agent", "")


def _is_leader_needed(procedure: Procedure) -> bool:
    """Whether the first request of a procedure needs a leader. Consumes the procedure, and raises its EtcdError."""
    first = next(procedure, None)
    return isinstance(first, NodeRequest) and (
        first.consistency == LINEARIZABLE or first.operation.declaration.kind == WRITE
    )


class Redirects:
    """Serves the unary calls that arrive while the node has no leader."""

    def __init__(self) -> None:
        self.election_ends_at = 0.0
        """The monotonic time by which a node that can reach a quorum should have a leader again."""
        self._waiting_bytes = 0

    def serve(self, service: Service, call: Rpc, client: Client) -> None:
        """Like `serve_unary`, but redirect the call if possible."""
        serve_unary(partial(self._run_or_redirect, service, call, client), call, client)

    def _run_or_redirect(self, service: Service, call: Rpc, client: Client, request: Any) -> Procedure:
        headers, message_bytes = call.exchange.headers, call.exchange.message_bytes
        wait_ms = choose_wait_ms(headers.timeout_ms or 0, 1_000 * (self.election_ends_at - monotonic()))
        if (
            wait_ms is not None
            and _is_go_client(headers.fields)
            and self._waiting_bytes + message_bytes <= MAX_WAITING_BYTES
            and find_write_size_error(message_bytes, client.link.config) is None
            and _is_leader_needed(service(request))
        ):
            yield from self._await_leader(wait_ms, message_bytes)
        return (yield from service(request))

    def _await_leader(self, wait_ms: int, message_bytes: int) -> Procedure:
        started_at = monotonic()
        self._waiting_bytes += message_bytes
        try:
            yield READ_BARRIER._replace(timeout_ms=wait_ms)
        except EtcdError:
            if 1_000 * (monotonic() - started_at) < wait_ms / 2:
                raise  # The node rejects requests without waiting, so redirects would use up the client's attempts.
            raise EtcdError(Status.UNAVAILABLE, NOT_SENT_ERROR) from None
        finally:
            self._waiting_bytes -= message_bytes
