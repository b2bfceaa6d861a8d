"""Moves etcd's Go client to its next endpoint, while this node is starting, has no leader or is blocked by its disk.

That client sends calls to all endpoints in turn, so such a node would fail its share of them. It retries even a write
after one error, which means that the call was not sent. To *redirect* a call is to fail it with that error.

- A redirected call has had no effect, because it was only held here, and none of its requests was sent to the node.
- Calls that need no leader and connections are not affected.
- Nothing is redirected while an election may be in progress, because the next endpoint may be the dead leader.
- A call is held briefly at first, and longer if it returns (`retries.py`). A client with a healthy endpoint thus loses
  little time. Any other client keeps trying until its deadline, as on etcd, which makes it retry every 7 s. The last
  attempt before the deadline is served as usual.
- A keep-alive stream stays at its node, so it is ended. The client then renews its leases on a new stream.
- A node that is blocked by its disk also redirects writes that require a leader, new streams, and the watches that can
  resume exactly. If they keep returning, their client has no other endpoint, and the node serves or rejects them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.procedure import NODE_REQUEST_TIMEOUT_MS, NodeRequest, Service
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.api.request_limits import find_write_size_error
from danube_raft.etcd.api.retries import Attempt, Retries
from danube_raft.etcd.api.watches.stream import GO_CLIENT_HEADER, WatchStream
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.etcd.grpc.exchange import ignore
from danube_raft.node.condition import Condition
from danube_raft.wire.client import LINEARIZABLE, STALE
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.status import NodeStatus

NOT_SENT_ERROR: Final = "there is no connection available"
"""`isSafeRetryMutableRPC` in the Go client matches this text. Unlike `no leader`, it closes no keep-alive channel."""
REQUIRE_LEADER_HEADER: Final = "hasleader"
"""The metadata key that marks a call which must fail when the node has no leader."""
LOGIN_PATH: Final = "/etcdserverpb.Auth/Authenticate"
WATCH_PATH: Final = "/etcdserverpb.Watch/Watch"
WRITE_PATHS: Final = {LOGIN_PATH} | {f"/etcdserverpb.KV/{name}" for name in ("Put", "DeleteRange", "Txn", "Compact")}
"""The writes of applications, which the Go client does not retry after `no leader`."""
MIN_WAIT_MS: Final = 10
MIN_STARTING_WAIT_MS: Final = 500
"""A starting node usually catches up in this time."""
MAX_WAIT_DOUBLINGS: Final = 10
MAX_WAIT_FRACTION: Final = 1 / 4
"""A call is held for at most this part of its remaining time, because another endpoint may recover first."""
MAX_FAIL_FAST_REDIRECTS: Final = 30
"""How often a blocked node redirects a write that it would otherwise reject at once."""
WATCH_REJECTION_DELAY_S: Final = 0.25
"""Paces kube-apiserver, which reopens a rejected watch without a backoff."""
RETRY_GAP_S: Final = 1.0
"""Covers the client's backoff, which is 25 ms by default. A longer gap would take more equal calls for retries."""
STREAM_RETRY_LIMITS: Final = {WATCH_PATH: (10, 0.3), "/etcdserverpb.Lease/LeaseKeepAlive": (3, 0.8)}
"""How often a new stream is redirected, and the seconds in which it returns. The backoffs are up to 0.1 s and 0.5 s."""
MIN_RETRY_TIME_MS: Final = 100
"""A call is redirected only if this much of its time is left afterwards."""
MAX_HELD_BYTES: Final = 32 << 20
"""The limit for the held calls, which the limits of `NodeLink` do not cover."""
CALL_OVERHEAD_BYTES: Final = 1_000
"""What a held call counts against `MAX_HELD_BYTES` in addition to its message."""


def _is_go_client(fields: Mapping[str, str]) -> bool:
    return GO_CLIENT_HEADER in fields and "grpc-go/" in fields.get("user-agent", "")


def is_leader_needed(service: Service, request: Any) -> bool:
    """Whether a call is valid, and needs a leader."""
    try:
        procedure = service(request)
        first = next(procedure)
        if isinstance(first, NodeRequest) and first.consistency == STALE:
            # A write may start with a read that estimates the size of its response, and continues if that read fails.
            first = procedure.throw(EtcdError(Status.UNAVAILABLE, NOT_SENT_ERROR))
    except (EtcdError, StopIteration):
        return False
    return isinstance(first, NodeRequest) and (
        first.consistency == LINEARIZABLE or first.operation.declaration.kind == WRITE
    )


def _is_write(call: Rpc) -> bool:
    return call.exchange.headers.fields[":path"] in WRITE_PATHS


def _redirect(call: Rpc) -> None:
    call.finish(status=Status.UNAVAILABLE, text=NOT_SENT_ERROR)


def fail_with_no_leader_error(call: Rpc) -> None:
    """Fail a call as etcd does if it requires a leader and there is none."""
    call.finish(status=Status.UNAVAILABLE, text="etcdserver: no leader")


def reject_without_leader(call: Rpc) -> None:
    """Reject a new call that requires a leader."""
    fields = call.exchange.headers.fields
    if fields[":path"] == WATCH_PATH and _is_go_client(fields):
        timer = asyncio.get_running_loop().call_later(WATCH_REJECTION_DELAY_S, fail_with_no_leader_error, call)
        call.exchange.on_close = timer.cancel
    else:
        fail_with_no_leader_error(call)


class _HeldCall(NamedTuple):
    serve: Callable[[], None]
    attempt: Attempt
    size_bytes: int
    timer: asyncio.TimerHandle


class Redirects:
    """Holds the calls of the Go client until the node can serve them, or redirects them."""

    def __init__(self) -> None:
        self.is_active = False
        """Whether unary calls must go through `serve`."""
        self._has_leader = True
        self._is_starting = False
        self._condition = Condition()
        self._election_ends_at = 0.0

        self._held_calls: dict[Rpc, _HeldCall] = {}
        self._held_bytes = 0
        self._streams_to_end: set[Rpc] = set()
        self._retries = Retries()

        self._keep_alive_calls: WeakSet[Rpc] = WeakSet()
        self._watch_streams: WeakSet[WatchStream] = WeakSet()
        """The Go client's streams, which their exchanges keep alive. Finished streams stay until they are collected."""

    def leader_changed(self, has_leader: bool, election_ends_at: float) -> None:
        """`election_ends_at` is the monotonic time by which a node that can reach a quorum should have a leader."""
        self._has_leader = has_leader
        self._election_ends_at = 0.0 if has_leader else election_ends_at
        self._update()

    def status_changed(self, status: NodeStatus) -> None:
        """Record the node's status, which is empty if the node does not respond."""
        self._is_starting = not status.get("serves")
        could_read = self._condition.can_read
        self._condition = Condition.from_status(status)
        self._update()

        if could_read and self._is_blocked:
            for call in [call for call in self._keep_alive_calls if not call.exchange.is_finished]:
                _redirect(call)
            for stream in [stream for stream in self._watch_streams if not stream.call.exchange.is_finished]:
                if stream.can_resume_exactly(status.get("compaction_revision", 0)):
                    stream.close()
                    _redirect(stream.call)

    @property
    def _is_blocked(self) -> bool:
        return not self._condition.can_read

    def _update(self) -> None:
        # A read-only node responds without a leader: it rejects writes, and as the sole voter it serves all reads.
        is_unavailable = self._is_starting or self._is_blocked or not self._has_leader
        self.is_active = is_unavailable and self._condition.can_vote
        if not self.is_active:
            self._retries = Retries()
            for call in list(self._held_calls):
                if call in self._held_calls:
                    self._release(call).serve()

    @property
    def _election_left_ms(self) -> float:
        return 0 if self._is_blocked else 1_000 * (self._election_ends_at - monotonic())

    # ---------------------------------------------------------------- unary calls

    def should_defer_leader_check(self, call: Rpc) -> bool:
        """Whether a call that requires a leader goes to `serve` although the node reports none."""
        return self._is_blocked and _is_write(call) and _is_go_client(call.exchange.headers.fields)

    def serve(
        self, serve: Callable[[Rpc, Client], None], needs_leader: Callable[[Any], bool], call: Rpc, client: Client
    ) -> None:
        """Serve a unary call with `serve`, but hold it if it may be redirected. `needs_leader` takes its request."""
        serve(call, client)
        if _is_go_client(call.exchange.headers.fields):
            # A held call must not keep room in a window.
            call.exchange.on_long_message = ignore
            call.on_message = partial(self._on_request, needs_leader, call, client, call.on_message)

    def _on_request(
        self, needs_leader: Callable[[Any], bool], call: Rpc, client: Client, serve: Callable[[Any], None], request: Any
    ) -> None:
        exchange = call.exchange
        size_bytes = exchange.message_bytes + CALL_OVERHEAD_BYTES
        should_hold = (
            self.is_active
            and self._held_bytes + size_bytes <= MAX_HELD_BYTES
            and find_write_size_error(exchange.message_bytes, client.link.config) is None
            and needs_leader(request)
        )
        if should_hold:
            call.on_message = ignore
            call.on_end = ignore
            exchange.is_working = True
            exchange.on_close = partial(self._cancel, call)
            attempt = self._retries.identify(exchange, request.SerializeToString())
            self._hold(call, partial(serve, request), attempt, size_bytes)
        else:
            serve(request)

    def _should_fail_fast(self, call: Rpc, attempt: Attempt) -> bool:
        """Whether the call only looks for another endpoint, and does not wait for this node to recover.

        Equal calls without a deadline of their own look like retries, so waiting would expose them to a hung disk.
        """
        if self._is_starting:
            return False
        requires_leader = call.exchange.headers.fields.get(REQUIRE_LEADER_HEADER) == "true"
        return requires_leader or (self._is_blocked and attempt.timeout_ms > MAX_REQUEST_DURATION_MS)

    def _choose_wait_ms(self, attempt: Attempt) -> float:
        wait_ms = MIN_WAIT_MS << min(attempt.redirect_count, MAX_WAIT_DOUBLINGS)
        if self._is_starting:
            wait_ms = max(wait_ms, MIN_STARTING_WAIT_MS)
        return min(wait_ms, attempt.timeout_ms * MAX_WAIT_FRACTION, NODE_REQUEST_TIMEOUT_MS)

    def _hold(self, call: Rpc, serve: Callable[[], None], attempt: Attempt, size_bytes: int) -> None:
        if not self._should_fail_fast(call, attempt):
            wait_ms = max(self._choose_wait_ms(attempt), self._election_left_ms)
        elif self._is_blocked and _is_write(call) and attempt.redirect_count < MAX_FAIL_FAST_REDIRECTS:
            wait_ms = MIN_WAIT_MS
        elif _is_write(call):
            fail_with_no_leader_error(call)
            return
        else:
            serve()  # If the node rejects a read, the client retries it elsewhere.
            return

        spare_ms = attempt.timeout_ms - 1_000 * (monotonic() - attempt.arrived_at) - MIN_RETRY_TIME_MS
        if (self._is_starting or self._is_blocked) and spare_ms > MIN_WAIT_MS:
            # Unlike a node that only lacks a leader, this node would reject the call without waiting.
            wait_ms = min(wait_ms, spare_ms)
        if wait_ms > spare_ms:
            serve()
            return

        timer = asyncio.get_running_loop().call_later(wait_ms / 1_000, self._on_wait_end, call)
        self._held_calls[call] = _HeldCall(serve, attempt, size_bytes, timer)
        self._held_bytes += size_bytes

    def _on_wait_end(self, call: Rpc) -> None:
        held = self._release(call)
        if self._election_left_ms > 0:
            self._hold(call, held.serve, held.attempt, held.size_bytes)
        else:
            self._retries.expect_retry(held.attempt, RETRY_GAP_S)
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

    # ---------------------------------------------------------------- streams

    def admit_stream(self, call: Rpc) -> bool:
        """Admit a new watch or keep-alive stream, or redirect it and return False."""
        fields = call.exchange.headers.fields
        if not self._is_blocked or not _is_go_client(fields):
            return True

        max_redirects, gap_s = STREAM_RETRY_LIMITS.get(fields[":path"], (0, 0))
        attempt = self._retries.identify(call.exchange)
        if attempt.redirect_count >= max_redirects:
            return True
        # Without the wait, streams that are opened together would count as retries of each other.
        asyncio.get_running_loop().call_later(MIN_WAIT_MS / 1_000, self._redirect_new_stream, call, attempt, gap_s)
        return False

    def _redirect_new_stream(self, call: Rpc, attempt: Attempt, gap_s: float) -> None:
        if not call.exchange.is_finished:
            self._retries.expect_retry(attempt, gap_s)
            _redirect(call)

    def serve_watch(self, call: Rpc, client: Client) -> None:
        """Serve a watch stream, which may be ended if the node becomes blocked."""
        watches = WatchStream(call, client)
        watches.open()
        if _is_go_client(call.exchange.headers.fields):
            self._watch_streams.add(watches)

    def serve_keep_alive(self, serve: Callable[[Rpc, Client], None], call: Rpc, client: Client) -> None:
        """Serve a keep-alive stream with `serve`, and end it if it needs a renewal that this node cannot commit.

        The first request never ends a stream. It may be from `KeepAliveOnce`, which would retry without a pause or a
        limit. `KeepAlive` repeats an unanswered request twice per second.
        """
        serve(call, client)
        if not _is_go_client(call.exchange.headers.fields):
            return
        self._keep_alive_calls.add(call)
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
        wait_ms = self._election_left_ms
        if wait_ms > 0:
            self._streams_to_end.add(call)
            asyncio.get_running_loop().call_later(wait_ms / 1_000, self._end_after_election, call)
        else:
            _redirect(call)
