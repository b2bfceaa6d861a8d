"""Services, and the `Execution` that runs their procedures.

A service returns a *procedure*: a generator that yields requests to the node, receives their replies, and returns the
response for its client.

    def compact(request):
        reply = yield NodeRequest(CompactOp(revision=request.revision))
        return with_header(messages.CompactionResponse(), reply)

Before a large read, a procedure yields `TakeTurn` (`flow/turns.py`). Its result then arrives as a `TurnResult`.

A lagging node may not have applied a new token or permission yet. After a denial, the port therefore waits until the
node has caught up (`READ_BARRIER`) and retries the request once. This is safe because a denied request was not applied:
a delete that is denied halfway fails as Uncertain instead.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Generator, Hashable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, NamedTuple, TypeAlias

from danube_raft.errors import Overloaded, Timeout, Uncertain
from danube_raft.etcd.api.flow.call_queue import RELEASE, CallQueue, ParsedCall, StartedCall
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.client_ids import assign_client_id, assign_release_id
from danube_raft.etcd.api.flow.cpu_turns import TakeCpuTurn
from danube_raft.etcd.api.flow.node_link import BACKLOG_TIMEOUT_REPLY, CONNECTION_LOST_REPLY, NodeLink, find_holder
from danube_raft.etcd.api.flow.turns import LONG_LANE, TakeTurn, Turn, TurnResult, send_response
from danube_raft.etcd.api.records import ACCESS_DENIED_CODES, EtcdError, translate_error
from danube_raft.etcd.api.request_limits import find_write_size_error
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, Rpc, Status
from danube_raft.etcd.grpc.exchange import Exchange, ignore
from danube_raft.kv.users import NO_CREDENTIALS
from danube_raft.log_rate_limiter import LogRateLimiter
from danube_raft.node.handler import EXTRA_ATTEMPT, NEW_WATCH, RESUMED_WATCH, SUPERUSER, Credentials, pack_caller
from danube_raft.node.sender import DENIAL_SUMMARY_FORMAT, THIS_NODE, Sender
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_STATUS, WireReply
from danube_raft.wire.cluster_operations import LeadershipPollOp, StatusOp
from danube_raft.wire.declarations import WRITE, Operation
from danube_raft.wire.key_operations import EMPTY_RANGE_READ, RangeOp
from danube_raft.wire.lease_operations import LockWaiterOp
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.status import NodeStatus
from danube_raft.wire.user_operations import WhoamiOp
from danube_raft.wire.watch_operations import WatchPollOp

NODE_REQUEST_TIMEOUT_MS = 7_000
"""The longest wait for one request to the node, as in etcd.

After it the call fails with UNAVAILABLE, so that its client tries another node.
"""
REQUEST_BYTES_PER_ADDED_MS = 256
"""A large request waits longer, because it can take seconds even with a quorum."""
WAIT_UNTIL_CLIENT_DEADLINE = -1
"""A timeout value that waits until the client's deadline, for work that may be slow even with a quorum."""
MAX_DEADLINE_MARGIN_S = 0.5
SHORT_DEADLINE_S = 1.0
"""See `usable_time_s`."""

_WATCH_POLL_OP_NAME = WatchPollOp.declaration.name
"""The operation with which a procedure waits for changes by other clients."""
_CANCELLABLE_READ_OP_NAMES = tuple(op.declaration.name for op in (RangeOp, LockWaiterOp, LeadershipPollOp))
"""The reads whose result is dropped once the client is gone."""
_OVERLOAD_CODES = (Timeout.code, Uncertain.code, Overloaded.code)

log = logging.getLogger("danube_raft.etcd")
_denial_limiter = LogRateLimiter(log, DENIAL_SUMMARY_FORMAT)


class _AdminRequiredError(EtcdError):
    """A denial by the port itself. The kv-server logs all other denials."""

    def __init__(self, user: str, action: str) -> None:
        super().__init__(Status.PERMISSION_DENIED, "etcdserver: permission denied")
        self._user = user
        self._reason = f"user {user} may not {action}: admin permission is required"

    def log_denial(self, host: str) -> None:
        if _denial_limiter.should_log(int(monotonic() * 1_000), f"{host} {self._reason}"):
            Sender(host, port=0, user=self._user, is_etcd=True).log_denial(log, self._reason)


class NodeRequest(NamedTuple):
    """An operation for the node, with the options of its request."""

    operation: Operation[Any]
    consistency: str | None = None
    timeout_ms: int | None = None
    """None: until the client's deadline, but no longer than `NODE_REQUEST_TIMEOUT_MS`."""
    user: bytes | None = None
    """The user on whose behalf the node serves the request. None means the client."""
    retries_denial: bool = True
    """Whether a denial is retried after `READ_BARRIER`, which needs a quorum."""
    is_cleanup: bool = False
    """Whether the request is sent even if its call was cancelled or has expired."""
    logs_denial: bool = True
    """False in a retry or a size estimate, so that each denied call is logged once."""


INTERNAL_SUPERUSER = pack_caller(SUPERUSER)
"""The user for the port's own requests. It has unrestricted access."""
OBSERVER = b"observer"
"""Stands for `Client.observer` in a request that only reads the status, the members or the alarms."""
READ_BARRIER = NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE, user=INTERNAL_SUPERUSER)
"""After its response, the node has applied every change that was acknowledged before."""

Procedure: TypeAlias = Generator[NodeRequest | TakeTurn | TakeCpuTurn, WireReply, Any]
Service: TypeAlias = Callable[[Any], Procedure]
"""Takes a client's request and returns a procedure, whose result is the response. Raises EtcdError."""


def parse_status(reply: WireReply) -> NodeStatus:
    """The result in the reply to a `status` request."""
    return StatusOp.read_result(reply[REPLY_RESULT:]).status


def usable_time_s(timeout_ms: int) -> float:
    """How long a call with this client timeout keeps trying.

    A short deadline is used completely. A longer one leaves a margin, so that the client receives the reason for the
    failure instead of its own timeout.
    """
    timeout_s = timeout_ms / 1_000
    return timeout_s - min(MAX_DEADLINE_MARGIN_S, max(0, timeout_s - SHORT_DEADLINE_S) / 8)


class Client(NamedTuple):
    """The caller's identity, and the link to the node that serves it."""

    link: NodeLink
    user: bytes
    """The user on whose behalf the node serves the requests; see `NodeLink`."""
    credentials: Credentials = Credentials(has_open_access=False)
    """The credentials that are packed into `user`."""
    host: str = ""
    password_error: Callable[[], EtcdError] | None = None
    """Returns why this client may use neither passwords nor tokens; None if it may."""
    is_token_ignored: bool = False
    """Whether `password_error` is the reason why the client has no credentials."""
    retry_until: float = 0.0
    """In a call of the Auth service: the monotonic time after which it no longer retries."""
    observer: bytes | None = None
    """Replaces `user` in the requests that name `OBSERVER`."""
    deadline: float | None = None
    """In a call that runs several procedures: `Exchange.deadline`."""

    def user_for_watch(self, is_resumed: bool) -> bytes:
        """The user for all requests of a watch. As in etcd, an open watch neither needs nor renews its token."""
        if not self.credentials.token:
            return self.user
        credentials = self.credentials._replace(watch_kind=RESUMED_WATCH if is_resumed else NEW_WATCH)
        return pack_caller(credentials.pack(), self.host.encode())

    def translate_error(self, reply: WireReply) -> EtcdError:
        """The error for this client when the node has rejected its request."""
        error = translate_error(reply)
        if self.password_error is not None and self.is_token_ignored and error.details == NO_CREDENTIALS:
            return self.password_error()
        return error

    async def request(self, node_request: NodeRequest) -> WireReply:
        """Send one request to the node, and return its reply. Raises EtcdError."""
        reply: WireReply = await self.result(send_request(node_request))
        return reply

    async def result(self, procedure: Procedure) -> Any:
        """Run a procedure, and return its result. Raises EtcdError."""
        outcomes: asyncio.Queue[Any] = asyncio.Queue(1)
        execution = self.run(procedure, outcomes.put_nowait, outcomes.put_nowait)
        try:
            outcome = await outcomes.get()
        except asyncio.CancelledError:
            execution.cancel()
            raise
        if isinstance(outcome, EtcdError):
            raise outcome
        return outcome

    def run(
        self,
        procedure: Procedure,
        on_result: Callable[[Any], None],
        on_error: Callable[[EtcdError], None],
        exchange: Exchange | None = None,
    ) -> Execution:
        """Run a procedure to completion. `on_result` receives its result, and `on_error` its error."""
        execution = Execution(self, procedure, on_result, on_error, NODE_REQUEST_TIMEOUT_MS, exchange, self.deadline)
        execution.step(None)
        return execution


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
    _turn: Turn | None = None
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
        elif self._turn is not None and self._turn.resume is not None:
            self._turn.release()
            self.step(CONNECTION_LOST_REPLY)
        elif self._last_op_name and not self._is_cleaning_up:
            self._client.link.cancel(self._request_id)

    def step(self, reply: WireReply | None, turn_error: EtcdError | None = None) -> None:
        """Resume the procedure with a reply or with the outcome of `TakeTurn`, or start it."""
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
            turn = self._turn
            self._turn = None
            self._on_result(stop.value if turn is None else TurnResult(stop.value, turn))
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
            elif isinstance(node_request, TakeTurn):
                self._take_turn(node_request)
            else:
                self._wait_for_cpu(node_request)

    def _fail(self, error: EtcdError) -> None:
        if isinstance(error, _AdminRequiredError):
            error.log_denial(self._client.host or THIS_NODE.host)
        self._last_op_name = ""

        # Without a deadline, the node's own timeout says nothing about the patience of the client.
        has_timed_out = error.code in _OVERLOAD_CODES and not self._is_cancelled
        if has_timed_out and self.deadline is not None and self.slot is not None:
            self.slot.queue.record_loss(self.slot)

        self._leave_window(has_timed_out=has_timed_out)
        if self._turn is not None:
            self._turn.release()
            if self._is_cancelled or (self.deadline is not None and self.deadline <= monotonic()):
                self._turn.lane.lifo.record_loss(self._turn.exchange.connection)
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

    def _take_turn(self, turn_request: TakeTurn) -> None:
        assert self._exchange is not None
        lane = self._client.link.lanes[turn_request.lane_name]
        self._last_op_name = ""
        self._leave_window()
        if self._is_cancelled:
            self.step(CONNECTION_LOST_REPLY)
            return

        if self._turn is None or self._turn.lane is not lane:
            if self._turn is not None:
                self._turn.release()
            self._turn = Turn(lane, self._exchange, turn_request.ticket)
        lane.take(self._turn, turn_request.held_bytes, partial(self.step, None))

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
                # A lane counts as a client, or else all of it would wait for the other reads of one connection.
                client_id = assign_client_id(self._exchange.connection if self._turn is None else self._turn.lane)
            if self._client.link.cpu_turns.pauses.heavy_users:
                self._client.link.cpu_turns.record_request(self._find_user())

        self._request_id = self._client.link.request(
            caller, op_name, operation, on_reply, consistency, timeout_ms, client_id, call_deadline, self.slot
        )
        self._last_op_name = op_name


def _is_write(node_request: NodeRequest | TakeTurn | TakeCpuTurn) -> bool:
    return isinstance(node_request, NodeRequest) and node_request.operation.declaration.kind == WRITE


def send_request(node_request: NodeRequest) -> Procedure:
    """The procedure that consists of one request, and returns its reply."""
    return (yield node_request)


def _read_identity() -> Generator[NodeRequest, WireReply, dict[str, Any]]:
    reply = yield NodeRequest(WhoamiOp())
    return WhoamiOp.read_result(reply[REPLY_RESULT:]).identity


def require_admin(action: str) -> Generator[NodeRequest, WireReply, None]:
    """Raise EtcdError unless the client is an admin or has the role root. The log names the denied `action`."""
    identity = yield from _read_identity()
    if identity["admin"]:
        return

    # This node may not have applied a new role yet.
    yield READ_BARRIER
    identity = yield from _read_identity()
    if not identity["admin"]:
        raise _AdminRequiredError(identity["user"], action)


@dataclass(slots=True, eq=False, repr=False)
class _UnaryCall:
    """The handlers of a unary call. One object takes less time to allocate than a closure for each of them."""

    _service: Service
    _call: Rpc
    _client: Client
    _queue: CallQueue | None
    _detect_release: Callable[[Any], bool] | None
    _is_release: bool = False

    def on_request(self, request: Any) -> None:
        # A unary call has one message. Once work has started, later input must cause neither more work nor an error.
        call = self._call
        call.on_message = ignore
        call.on_end = ignore
        call.exchange.is_working = True
        if self._detect_release is not None and self._detect_release(request):
            self._is_release = True
            if self._queue is not None:
                self._queue = self._client.link.call_queues[RELEASE]
        if self._queue is not None and self._queue.must_wait(call.exchange.connection):
            ParsedCall(call, partial(self._start, request)).wait_in(self._queue)
        else:
            self._start(request)

    def _start(self, request: Any) -> None:
        exchange = self._call.exchange
        try:
            procedure = self._service(request)
        except EtcdError as error:
            self._on_error(error)
            return

        timeout_ms = exchange.headers.timeout_ms or MAX_REQUEST_DURATION_MS
        execution = Execution(self._client, procedure, self._on_result, self._on_error, timeout_ms, exchange)
        execution.deadline = exchange.deadline
        execution.is_release = self._is_release
        execution.node_timeout_ms += exchange.message_bytes // REQUEST_BYTES_PER_ADDED_MS
        execution.write_error = find_write_size_error(exchange.message_bytes, self._client.link.config)
        if self._queue is not None:
            execution.slot = self._queue.enter(exchange)
        exchange.on_close = execution.cancel
        execution.step(None)

    def _on_result(self, response: Any) -> None:
        if type(response) in (ChunkedMessage, TurnResult):
            send_response(self._call, response, self._client.link.lanes[LONG_LANE])
        else:
            self._call.finish(response.SerializeToString())

    def _on_error(self, error: EtcdError) -> None:
        if error.text == TOO_MANY_REQUESTS:
            self._client.link.rejections.record(self._call.exchange.caller.host)
        self._call.finish(status=error.status, text=error.text)

    def on_end(self) -> None:
        self._call.finish(status=Status.INTERNAL, text="grpc: the call has no message")


def serve_unary(
    service: Service,
    call: Rpc,
    client: Client,
    queue_kind: str | None = None,
    detect_release: Callable[[Any], bool] | None = None,
) -> None:
    """Serve a unary call. With `queue_kind`, it takes its turn in that queue of `NodeLink.call_queues`.

    If `detect_release` is true for its request, it waits only behind other releases.
    """
    queue = None if queue_kind is None else client.link.call_queues[queue_kind]
    unary_call = _UnaryCall(service, call, client, queue, detect_release)
    call.on_message = unary_call.on_request
    call.on_end = unary_call.on_end


def serve_coroutine(service: Callable[[Any, Client], Awaitable[Any]], call: Rpc, client: Client) -> None:
    """Like `serve_unary`, for a service that awaits more than node replies. It is cancelled if the client goes away."""

    def on_request(request: Any) -> None:
        call.on_message = ignore
        call.on_end = ignore
        call.exchange.is_working = True
        task = asyncio.ensure_future(service(request, client._replace(deadline=call.exchange.deadline)))
        task.add_done_callback(finish)
        call.exchange.on_close = task.cancel

    def finish(task: asyncio.Future[Any]) -> None:
        if task.cancelled():
            call.finish(status=Status.CANCELLED, text="context canceled")
        elif (error := task.exception()) is None:
            call.finish(task.result().SerializeToString())
        elif isinstance(error, EtcdError):
            call.finish(status=error.status, text=error.text)
        else:
            log.error("internal error while serving an etcd request", exc_info=error)
            call.finish(status=Status.INTERNAL, text="etcdserver: internal error")

    call.on_message = on_request
    call.on_end = partial(call.finish, None, Status.INTERNAL, "grpc: the call has no message")
