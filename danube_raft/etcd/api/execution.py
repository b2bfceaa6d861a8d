"""Runs a procedure (`procedure.py`): sends each of its requests to the node, and resumes it with the reply.

A lagging node may not have applied a new token or permission yet. After a denial, the port therefore waits until the
node has caught up (`READ_BARRIER`) and retries the request once. This is safe because a denied request was not applied:
a delete that is denied halfway fails as Uncertain instead.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, Protocol

from danube_raft.errors import Timeout, Uncertain
from danube_raft.etcd.api.flow.call_queue import CallQueue
from danube_raft.etcd.api.flow.large_read_queue import LargeRead, LargeResult, WaitForMemory
from danube_raft.etcd.api.flow.node_link import CONNECTION_LOST_REPLY, NodeLink
from danube_raft.etcd.api.procedure import (
    NODE_REQUEST_TIMEOUT_MS,
    OBSERVER,
    READ_BARRIER,
    WAIT_UNTIL_CLIENT_DEADLINE,
    AdminRequiredError,
    NodeRequest,
    Procedure,
)
from danube_raft.etcd.api.records import ACCESS_DENIED_CODES, EtcdError
from danube_raft.etcd.grpc.call import Status
from danube_raft.etcd.grpc.exchange import Exchange
from danube_raft.flow.ticket import Ticket
from danube_raft.node.handler import EXTRA_ATTEMPT
from danube_raft.node.sender import THIS_NODE
from danube_raft.wire.client import REPLY_STATUS, WireReply
from danube_raft.wire.cluster_operations import LeadershipPollOp
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.key_operations import GetOp, RangeOp
from danube_raft.wire.lease_operations import LockWaiterOp
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.transactions import ReadTxnOp
from danube_raft.wire.watch_operations import WatchPollOp

_WATCH_POLL_OP_NAME = WatchPollOp.declaration.name
"""The operation with which a procedure waits for changes by other clients."""
_CANCELLABLE_READ_OP_NAMES = tuple(op.declaration.name for op in (RangeOp, LockWaiterOp, LeadershipPollOp))
"""The reads whose result is dropped once the client is gone."""
_LIMITED_READ_OPS = (GetOp, RangeOp, ReadTxnOp)
"""The reads that return nothing if their result exceeds their `max_bytes`."""
_TIMEOUT_CODES = (Timeout.code, Uncertain.code)

log = logging.getLogger("danube_raft.etcd")


class _Client(Protocol):
    """The part of `client.Client` that an execution needs."""

    @property
    def link(self) -> NodeLink: ...
    @property
    def user(self) -> bytes: ...
    @property
    def host(self) -> str: ...
    @property
    def observer(self) -> bytes | None: ...
    def translate_error(self, reply: WireReply) -> EtcdError: ...


@dataclass(slots=True, eq=False, repr=False)
class Execution:
    """A running procedure. Each reply from the node advances it by one step."""

    _client: _Client
    _procedure: Procedure
    _on_result: Callable[[Any], None]
    _on_error: Callable[[EtcdError], None]
    _timeout_ms: int
    """Limits each request."""
    _deadline: float
    _exchange: Exchange | None
    """A procedure that takes turns needs the exchange of its call."""
    _ticket: Ticket | None
    _queue: CallQueue | None = None
    """The queue in whose window the call is. It leaves before it waits for anything but the node's capacity."""
    _node_timeout_ms: int = NODE_REQUEST_TIMEOUT_MS
    _write_error: EtcdError | None = None
    """Fails the procedure instead of its first write."""
    _large_read: LargeRead | None = None
    _reserved_bytes: int = 0
    """The memory that is set aside for its result, unless it is a large read."""
    _is_cleaning_up: bool = False
    _is_cancelled: bool = False
    """Whether the client has cancelled or disconnected."""
    _last_op_name: str = ""
    """The operation name of the last request."""
    _request_id: int = 0
    """The ID of the last request."""
    _retryable_request: NodeRequest | None = None
    """The last request, while it is still eligible for one retry after a denial."""

    def cancel(self) -> None:
        """Handle the loss of the client.

        The procedure runs to completion, but its waits and unsent requests fail immediately, except for a cleanup.
        """
        self._is_cancelled = True
        if self._last_op_name == _WATCH_POLL_OP_NAME:
            self._client.link.abandon(self._request_id)
        elif self._large_read is not None and self._large_read.resume is not None:
            self._large_read.release()
            self.step(CONNECTION_LOST_REPLY)
        elif self._last_op_name and not self._is_cleaning_up:
            self._client.link.cancel(self._request_id)

    def step(self, reply: WireReply | None, turn_error: EtcdError | None = None) -> None:
        """Resume the procedure with a reply or with the outcome of `WaitForMemory`, or start it."""
        if self._is_cancelled and self._last_op_name in _CANCELLABLE_READ_OP_NAMES:
            # Drop the result. Otherwise the procedure could acquire a lock for a client that is gone.
            reply = CONNECTION_LOST_REPLY

        last_request = self._retryable_request
        self._retryable_request = None
        is_denied = reply is not None and reply[REPLY_STATUS] in ACCESS_DENIED_CODES
        if is_denied and last_request is not None and last_request.retries_denial:
            self._send(READ_BARRIER, partial(self._resend_after_read_barrier, last_request))
            return

        try:
            if reply is None:
                node_request = next(self._procedure) if turn_error is None else self._procedure.throw(turn_error)
            elif reply[REPLY_STATUS]:
                node_request = self._procedure.throw(self._client.translate_error(reply))
            else:
                node_request = self._procedure.send(reply)
            if self._write_error is not None and _is_write(node_request):
                node_request = self._procedure.throw(self._write_error)
        except StopIteration as stop:
            self._last_op_name = ""
            self._leave_window(has_completed=True)
            read = self._large_read
            self._large_read = None
            self._on_result(stop.value if read is None else LargeResult(stop.value, read))
        except EtcdError as error:
            self._fail(error.with_traceback(None))
        except Exception:
            log.exception("internal error while serving an etcd request")
            self._fail(EtcdError(Status.INTERNAL, "etcdserver: internal error"))
        else:
            if isinstance(node_request, NodeRequest):
                self._retryable_request = node_request
                self._send(node_request, self.step)
            else:
                self._wait_for_memory(node_request)

    def _fail(self, error: EtcdError) -> None:
        if isinstance(error, AdminRequiredError):
            error.log_denial(self._client.host or THIS_NODE.host)
        self._last_op_name = ""

        self._leave_window(has_completed=error.code in _TIMEOUT_CODES and self._request_id != 0)
        if self._large_read is not None:
            self._large_read.release()
        self._on_error(error)

    def _leave_window(self, has_completed: bool = False) -> None:
        """A call that has timed out counts as completed, because it shows a lower bound of the latency."""
        if self._reserved_bytes:
            assert self._exchange is not None
            self._client.link.large_reads.backlogs.add(self._exchange.connection, -self._reserved_bytes)
            self._reserved_bytes = 0
        if (queue := self._queue) is not None and self._ticket is not None:
            self._queue = None
            queue.leave(self._ticket, has_completed)

    def _wait_for_memory(self, request: WaitForMemory) -> None:
        assert self._exchange is not None
        assert self._ticket is not None
        queue = self._client.link.large_reads.queues[request.kind]
        self._last_op_name = ""
        self._leave_window()
        if self._is_cancelled:
            self.step(CONNECTION_LOST_REPLY)
            return

        if self._large_read is None or self._large_read.queue is not queue:
            if self._large_read is not None:
                self._large_read.release()
            self._large_read = LargeRead(queue, self._ticket.user, self._exchange, request.share)
        queue.wait(self._large_read, request.held_bytes, partial(self.step, None))

    def _resend_after_read_barrier(self, node_request: NodeRequest, barrier_reply: WireReply) -> None:
        if barrier_reply[REPLY_STATUS]:
            self.step(barrier_reply)
        else:
            self._send(node_request._replace(logs_denial=False), self.step)

    def _send(self, node_request: NodeRequest, on_reply: Callable[[WireReply], None]) -> None:
        operation, consistency, timeout_ms, user, _, is_cleanup, logs_denial = node_request
        op_name = operation.declaration.name
        if is_cleanup:
            self._is_cleaning_up = True

        remaining_ms = self._timeout_ms
        if self._is_cleaning_up:
            # The node drops a write that expires in its queue, and a lock's key would then block all later waiters.
            timeout_ms = MAX_REQUEST_DURATION_MS
        else:
            if (left_ms := 1_000 * (self._deadline - monotonic())) < remaining_ms:
                remaining_ms = math.ceil(left_ms)
            if self._is_cancelled or remaining_ms <= 0:
                on_reply(CONNECTION_LOST_REPLY)
                return

        if timeout_ms is None:
            timeout_ms = remaining_ms if remaining_ms < self._node_timeout_ms else self._node_timeout_ms
        else:
            if operation.declaration.kind != WRITE:
                # It waits for other clients.
                self._leave_window()
            if timeout_ms == WAIT_UNTIL_CLIENT_DEADLINE:
                timeout_ms = remaining_ms

        if user is OBSERVER:
            user = self._client.observer
        caller = user or self._client.user
        if not logs_denial:
            caller = EXTRA_ATTEMPT + caller

        ticket = self._ticket
        if ticket is not None and self._large_read is not None:
            # Other large reads wait for this one.
            ticket = ticket.for_second_line()
        elif isinstance(operation, _LIMITED_READ_OPS) and operation.max_bytes and self._exchange is not None:
            if not self._reserved_bytes:
                backlogs = self._client.link.large_reads.backlogs
                self._reserved_bytes = backlogs.reserve(self._exchange.connection, operation.max_bytes)
            if self._reserved_bytes < operation.max_bytes:
                operation = operation._replace(max_bytes=self._reserved_bytes)
        self._request_id = self._client.link.request(
            caller, op_name, operation, on_reply, consistency, timeout_ms, ticket
        )
        self._last_op_name = op_name


def _is_write(node_request: NodeRequest | WaitForMemory) -> bool:
    return isinstance(node_request, NodeRequest) and node_request.operation.declaration.kind == WRITE
