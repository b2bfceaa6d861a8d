"""Moves etcd's Go client to its next endpoint, while this node has no leader or has not caught up since its start.

That client sends calls to all endpoints in turn, so such a node would fail its share of them. It retries even a write
after one error, which means that the call was not sent. To *redirect* a call is to fail it with that error.

- A redirected call has had no effect, because it was only held here, and none of its requests was sent to the node.
- Calls that need no leader, watches and connections are not affected.
- Nothing is redirected while an election may be in progress, because the next endpoint may be the dead leader.
- Every attempt is first held for a fraction of its remaining time, so that the client does not use up its 100 attempts
  if no endpoint has a leader. The last attempt before the deadline is served like any other call.
- Without a leader, etcd fails a call after 7 s. An attempt does not show how long its call has been retried, so a call
  with a later deadline is redirected only by a node that is starting. A starting etcd accepts no connection.
- A keep-alive stream stays at its node, so it is ended. The client then renews its leases on a new stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple

from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.api.request_limits import find_write_size_error
from danube_raft.etcd.api.service import NODE_REQUEST_TIMEOUT_MS, Client, NodeRequest, Service, serve_unary
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.etcd.grpc.exchange import ignore
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.status import NodeStatus

NOT_SENT_ERROR: Final = "there is no connection available"
"""`isSafeRetryMutableRPC` in the Go client matches this text. Unlike `no leader`, it closes no keep-alive channel."""
GO_CLIENT_HEADER: Final = "client-api-version"
"""The Go client adds this metadata in the interceptors that also retry."""
WAIT_FRACTION: Final = 1 / 16
MIN_WAIT_MS: Final = 50
MAX_WAIT_MS: Final = 500
MIN_RETRY_TIME_MS: Final = 100
"""A call is redirected only if this much of its time is left afterwards."""
MAX_HELD_BYTES: Final = 32 << 20
"""The limit for the held calls, which the limits of `NodeLink` do not cover."""
CALL_OVERHEAD_BYTES: Final = 1_000
"""What a held call counts against `MAX_HELD_BYTES` in addition to its message."""


def choose_wait_ms(remaining_ms: float, election_left_ms: float) -> float | None:
    """How long a call is held before it is redirected. None if it must not be redirected."""
    wait_ms = max(MIN_WAIT_MS, min(MAX_WAIT_MS, remaining_ms * WAIT_FRACTION), election_left_ms)
    return wait_ms if wait_ms <= remaining_ms - MIN_RETRY_TIME_MS else None


def _is_go_client(fields: Mapping[str, str]) -> bool:
    return GO_CLIENT_HEADER in fields and "grpc-go/" in fields.get("user-agent", "")


def _is_leader_needed(service: Service, request: Any) -> bool:
    """Whether a call is valid, and its first request needs a leader."""
    try:
        first = next(service(request), None)
    except EtcdError:
        return False
    return isinstance(first, NodeRequest) and (
        first.consistency == LINEARIZABLE or first.operation.declaration.kind == WRITE
    )


def _redirect(call: Rpc) -> None:
    call.finish(status=Status.UNAVAILABLE, text=NOT_SENT_ERROR)


class _HeldCall(NamedTuple):
    serve: Callable[[], None]
    deadline: float
    size_bytes: int
    timer: asyncio.TimerHandle


class Redirects:
    """Holds the calls of the Go client until the node can serve them, or redirects them."""

    def __init__(self) -> None:
        self.is_active = False
        """Whether unary calls must go through `serve`."""
        self._has_leader = True
        self._is_starting = self._is_read_only = False
        self._election_ends_at = 0.0
        self._held_calls: dict[Rpc, _HeldCall] = {}
        self._held_bytes = 0
        self._streams_to_end: set[Rpc] = set()

    def leader_changed(self, has_leader: bool, election_ends_at: float) -> None:
        """`election_ends_at` is the monotonic time by which a node that can reach a quorum should have a leader."""
        self._has_leader, self._election_ends_at = has_leader, 0.0 if has_leader else election_ends_at
        self._update()

    def status_changed(self, status: NodeStatus) -> None:
        """Record the node's status, which is empty if the node does not respond."""
        self._is_starting, self._is_read_only = not status.get("serves"), bool(status.get("read_only"))
        self._update()

    def _update(self) -> None:
        # A read-only node responds without a leader: it rejects writes, and as the sole voter it serves all reads.
        self.is_active = (self._is_starting or not self._has_leader) and not self._is_read_only
        if not self.is_active:
            for call in list(self._held_calls):
                if call in self._held_calls:
                    self._release(call).serve()

    @property
    def _election_left_ms(self) -> float:
        return 1_000 * (self._election_ends_at - monotonic())

    # ---------------------------------------------------------------- unary calls

    def serve(self, service: Service, call: Rpc, client: Client) -> None:
        """Like `serve_unary`, but hold the call if it may be redirected."""
        serve_unary(service, call, client)
        if _is_go_client(call.exchange.headers.fields):
            call.on_message = partial(self._on_request, service, call, client, call.on_message)

    def _on_request(
        self, service: Service, call: Rpc, client: Client, serve: Callable[[Any], None], request: Any
    ) -> None:
        exchange = call.exchange
        timeout_ms = exchange.headers.timeout_ms or MAX_REQUEST_DURATION_MS
        size_bytes = exchange.message_bytes + CALL_OVERHEAD_BYTES
        if (
            self.is_active
            and (self._is_starting or timeout_ms <= NODE_REQUEST_TIMEOUT_MS)
            and self._held_bytes + size_bytes <= MAX_HELD_BYTES
            and find_write_size_error(exchange.message_bytes, client.link.config) is None
            and _is_leader_needed(service, request)
        ):
            call.on_message = call.on_end = ignore
            exchange.is_working, exchange.on_close = True, partial(self._cancel, call)
            self._hold(call, partial(serve, request), monotonic() + timeout_ms / 1_000, size_bytes)
        else:
            serve(request)

    def _hold(self, call: Rpc, serve: Callable[[], None], deadline: float, size_bytes: int) -> None:
        remaining_ms = 1_000 * (deadline - monotonic())
        wait_ms = choose_wait_ms(remaining_ms, self._election_left_ms)
        if wait_ms is None and self._is_starting and remaining_ms > MIN_RETRY_TIME_MS + MIN_WAIT_MS:
            # Unlike a node that only lacks a leader, a starting node would reject the call without waiting.
            wait_ms = remaining_ms - MIN_RETRY_TIME_MS
        if wait_ms is None:
            serve()
            return
        timer = asyncio.get_running_loop().call_later(wait_ms / 1_000, self._on_wait_end, call)
        self._held_calls[call] = _HeldCall(serve, deadline, size_bytes, timer)
        self._held_bytes += size_bytes

    def _on_wait_end(self, call: Rpc) -> None:
        held = self._release(call)
        if self._election_left_ms > 0:
            self._hold(call, held.serve, held.deadline, held.size_bytes)
        else:
            _redirect(call)

    def _cancel(self, call: Rpc) -> None:
        if call in self._held_calls:
            self._release(call)
            call.finish(status=Status.CANCELLED, text="context canceled")

    def _release(self, call: Rpc) -> _HeldCall:
        held = self._held_calls.pop(call)
        held.timer.cancel()
        self._held_bytes -= held.size_bytes
        return held

    # ---------------------------------------------------------------- keep-alive streams

    def serve_keep_alive(self, serve: Callable[[Rpc, Client], None], call: Rpc, client: Client) -> None:
        """Serve a keep-alive stream with `serve`, and end it if it needs a renewal that this node cannot commit.

        The first request never ends a stream. It may be from `KeepAliveOnce`, which would retry without a pause or a
        limit. `KeepAlive` repeats an unanswered request twice per second.
        """
        serve(call, client)
        if not _is_go_client(call.exchange.headers.fields):
            return
        renew = call.on_message

        def on_first_request(request: Any) -> None:
            call.on_message = on_later_request
            renew(request)

        def on_later_request(request: Any) -> None:
            renew(request)
            if self.is_active and call not in self._streams_to_end:
                self._end_after_election(call)

        call.on_message = on_first_request

    def _end_after_election(self, call: Rpc) -> None:
        self._streams_to_end.discard(call)
        if not self.is_active or call.exchange.is_finished:
            return
        if (wait_ms := self._election_left_ms) > 0:
            self._streams_to_end.add(call)
            asyncio.get_running_loop().call_later(wait_ms / 1_000, self._end_after_election, call)
        else:
            _redirect(call)
