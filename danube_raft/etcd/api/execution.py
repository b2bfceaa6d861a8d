"""Runs a procedure (`procedure.py`): sends each of its requests to the node, and resumes it with the reply.

A lagging node may not have applied a new token or permission yet. After a denial, the port therefore waits until the
node has caught up (`READ_BARRIER`) and retries the request once. This is safe because a denied request was not applied:
a delete that is denied halfway fails as Uncertain instead.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any

from danube_raft.errors import Overloaded, Timeout, Uncertain
from danube_raft.etcd.api.flow.call_queue import StartedCall
from danube_raft.etcd.api.flow.client_ids import assign_client_id, assign_release_id
from danube_raft.etcd.api.flow.cpu_turns import TakeCpuTurn
from danube_raft.etcd.api.flow.large_read_queue import LargeRead, LargeResult, WaitForMemory
from danube_raft.etcd.api.flow.node_link import BACKLOG_TIMEOUT_REPLY, CONNECTION_LOST_REPLY, find_holder
from danube_raft.etcd.api.procedure import (
    MAX_DEADLINE_MARGIN_S,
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
from danube_raft.node.handler import EXTRA_ATTEMPT
from danube_raft.node.sender import THIS_NODE
from danube_raft.wire.client import REPLY_STATUS, WireReply
from danube_raft.wire.cluster_operations import LeadershipPollOp
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.key_operations import RangeOp
from danube_raft.wire.lease_operations import LockWaiterOp
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.watch_operations import WatchPollOp

if TYPE_CHECKING:
    from danube_raft.etcd.api.client import Client

_WATCH_POLL_OP_NAME = WatchPollOp.declaration.name
"""The operation with which a procedure waits for changes by other clients."""
_CANCELLABLE_READ_OP_NAMES = tuple(op.declaration.name for op in (RangeOp, LockWaiterOp, LeadershipPollOp))
"""The reads whose result is dropped once the client is gone."""
_OVERLOAD_CODES = (Timeout.code, Uncertain.code, Overloaded.code)

log = logging.getLogger("danube_raft.etcd")


@dataclass(slots=True, eq=False, repr=False)
class Execution:
    """A running procedure. Each reply from the node advances it by one step."""

    _client: Client
    _procedure: Procedure
    _on_result: Callable[[Any], None]
    _on_error: Callable[[EtcdError], None]
    _timeout_ms: int
    """Limits each request."""
    _exchange: Exchange | None
    """A procedure that takes turns needs the exchange of its call."""
    deadline: float | None = None
    node_timeout_ms: int = NODE_REQUEST_TIMEOUT_MS
    write_error: EtcdError | None = None
    """Fails the procedure instead of its first write."""
    slot: StartedCall | None = None
    """Its place in a window, which it leaves before it waits for anything but the node's capacity."""
    is_release: bool = False
    """Whether the call releases a lock, a leadership or a lease."""
    _large_read: LargeRead | None = None
    _has_waited_for_cpu: bool = False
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
        if self.slot is not None:
            self.slot.queue.record_loss(self.slot)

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
            if self.write_error is not None and _is_write(node_request):
                node_request = self._procedure.throw(self.write_error)
        except StopIteration as stop:
            self._last_op_name = ""
            self._leave_window()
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
                if not (self._client.link.cpu_turns.followers_by_connection and self._try_follow(node_request)):
                    self._send(node_request, self.step)
            elif isinstance(node_request, WaitForMemory):
                self._wait_for_memory(node_request)
            else:
                self._wait_for_cpu(node_request)

    def _fail(self, error: EtcdError) -> None:
        if isinstance(error, AdminRequiredError):
            error.log_denial(self._client.host or THIS_NODE.host)
        self._last_op_name = ""

        # Without a deadline, the node's own timeout says nothing about the patience of the client.
        has_timed_out = error.code in _OVERLOAD_CODES and not self._is_cancelled
        if has_timed_out and self.deadline is not None and self.slot is not None:
            self.slot.queue.record_loss(self.slot)

        self._leave_window(has_timed_out=has_timed_out)
        if self._large_read is not None:
            self._large_read.release()
        self._on_error(error)

    def _leave_window(self, *, has_timed_out: bool = False) -> None:
        if self.slot is not None:
            slot = self.slot
            self.slot = None
            is_lost = has_timed_out or self._is_cancelled
            has_succeeded = self._request_id != 0 and not is_lost
            slot.queue.leave(slot, has_succeeded, is_lost)

    def _find_user(self) -> Hashable:
        """The user that the caller claims to be, or its connection if it has no credentials."""
        assert self._exchange is not None
        return find_holder(self._client.user, assign_client_id(self._exchange.connection))

    def _wait_for_cpu(self, turn_request: TakeCpuTurn) -> None:
        assert self._exchange is not None
        self._has_waited_for_cpu = True
        if self.slot is not None:
            self.slot.queue.record_later_wait()
        task = partial(self._resume_with_cpu, turn_request)
        self._client.link.cpu_turns.add(self._find_user(), self._exchange.connection, task)

    def _try_follow(self, node_request: NodeRequest) -> bool:
        """Send a call's first request later, if it is a write that would overtake a transaction of its connection."""
        if self.slot is None or self._request_id or self._has_waited_for_cpu or not _is_write(node_request):
            return False
        followers = self._client.link.cpu_turns.followers_by_connection.get(self.slot.exchange.connection)
        if followers is None:
            return False
        followers.append(partial(self._send, node_request, self.step))
        return True

    def _resume_with_cpu(self, turn_request: TakeCpuTurn) -> int:
        if self._is_cancelled:
            self.step(CONNECTION_LOST_REPLY)
        elif self._is_too_late_for(turn_request):
            self.step(BACKLOG_TIMEOUT_REPLY)
        else:
            self.step(None)
        return self._request_id

    def _is_too_late_for(self, turn_request: TakeCpuTurn) -> bool:
        """In an overload, every call would otherwise be computed at the last moment, and none would end in time."""
        if self.deadline is None:
            return False
        remaining_s = self.deadline - monotonic()
        if remaining_s > MAX_DEADLINE_MARGIN_S:
            return False
        return remaining_s <= 0 or remaining_s <= turn_request.estimate_min_duration_s()

    def _wait_for_memory(self, request: WaitForMemory) -> None:
        assert self._exchange is not None
        queue = self._client.link.large_reads.queues[request.kind]
        self._last_op_name = ""
        self._leave_window()
        if self._is_cancelled:
            self.step(CONNECTION_LOST_REPLY)
            return

        if self._large_read is None or self._large_read.queue is not queue:
            if self._large_read is not None:
                self._large_read.release()
            self._large_read = LargeRead(queue, self._find_user(), self._exchange, request.share)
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

        now = monotonic()
        remaining_ms = self._timeout_ms
        call_deadline = None
        if self._is_cleaning_up:
            # The node drops a write that expires in its queue, and a lock's key would then block all later waiters.
            timeout_ms = MAX_REQUEST_DURATION_MS
        else:
            if self.deadline is not None:
                remaining_ms = min(remaining_ms, math.ceil(1_000 * (self.deadline - now)))
            if self._is_cancelled or remaining_ms <= 0:
                on_reply(CONNECTION_LOST_REPLY)
                return

        if timeout_ms is None:
            timeout_ms = remaining_ms if remaining_ms < self.node_timeout_ms else self.node_timeout_ms  # without a call
            call_deadline = now + remaining_ms / 1_000
        else:
            # A request with a timeout of its own waits for other clients, or for work that is paced.
            self._leave_window()
            if timeout_ms == WAIT_UNTIL_CLIENT_DEADLINE:
                timeout_ms = remaining_ms

        if user is OBSERVER:
            user = self._client.observer
        caller = user or self._client.user
        if not logs_denial:
            caller = EXTRA_ATTEMPT + caller

        client_id = None
        if self._exchange is not None:
            if self.is_release:
                client_id = assign_release_id(self._exchange.connection)
            else:
                # Large reads count as one client, or else all would wait for the other reads of one connection.
                read = self._large_read
                client_id = assign_client_id(self._exchange.connection if read is None else read.queue)
            if self._client.link.cpu_turns.pauses.heavy_users:
                self._client.link.cpu_turns.record_request(self._find_user())

        self._request_id = self._client.link.request(
            caller, op_name, operation, on_reply, consistency, timeout_ms, client_id, call_deadline, self.slot
        )
        self._last_op_name = op_name


def _is_write(node_request: NodeRequest | WaitForMemory | TakeCpuTurn) -> bool:
    return isinstance(node_request, NodeRequest) and node_request.operation.declaration.kind == WRITE
