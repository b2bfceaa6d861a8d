"""Serves a call that has one request and one response."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any

from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.execution import Execution
from danube_raft.etcd.api.flow.call_queue import CallQueue, OpenCall
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.large_read_queue import LargeResult
from danube_raft.etcd.api.flow.upload_queue import Upload
from danube_raft.etcd.api.procedure import (
    NODE_REQUEST_TIMEOUT_MS,
    REQUEST_BYTES_PER_ADDED_MS,
    Service,
)
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.api.request_limits import find_write_size_error
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, Rpc, Status
from danube_raft.etcd.grpc.exchange import ignore
from danube_raft.etcd.grpc.limits import MESSAGE_START_BYTES
from danube_raft.flow.ticket import REQUEST_OVERHEAD_BYTES, Ticket
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

log = logging.getLogger("danube_raft.etcd")


@dataclass(slots=True, eq=False, repr=False)
class _UnaryCall:
    """The handlers of a unary call. One object takes less time to allocate than a closure for each of them.

    A call takes room in the window of its queue. One that passes the queues holds memory of the account instead.
    """

    _service: Service
    _call: Rpc
    _client: Client
    _queue: CallQueue | None
    _detect_release: Callable[[Any], bool] | None
    _is_costly: bool
    _ticket: Ticket | None = None
    """Set when the call leaves its queue, or passes it."""
    _request: Any = None
    _waiting: tuple[CallQueue, OpenCall] | None = None
    _is_long: bool = False
    """Whether its connection counts it as a long message that waits."""
    _upload: Upload | None = None

    def on_long_message(self, message_bytes: int) -> None:
        """Leave the rest of the message with its client until the port has the memory for it."""
        exchange = self._call.exchange
        exchange.on_long_message = ignore
        exchange.on_close = self._cancel
        exchange.withhold_credit()
        self._count_as_long()

        uploads = self._client.link.uploads
        if uploads.must_wait(exchange.connection, exchange.headers, message_bytes):
            self._wait(uploads, partial(self._start_upload, message_bytes), exchange.arrived_at, message_bytes, 0)
        else:
            self._start_upload(message_bytes)

    def _count_as_long(self) -> None:
        if not self._is_long:
            self._is_long = True
            self._call.exchange.connection.count_long_messages(1)

    def _start_upload(self, message_bytes: int) -> None:
        exchange = self._call.exchange
        ticket = self._client.issue_ticket(exchange, message_bytes)
        self._upload = self._client.link.uploads.start_upload(ticket, exchange.connection)
        exchange.grant_credit()

    def on_request(self, request: Any) -> None:
        # A unary call has one message. Once work has started, later input must cause neither more work nor an error.
        call = self._call
        exchange = call.exchange
        call.on_message = ignore
        call.on_end = ignore
        exchange.is_working = True
        self._request = request
        if self._is_long:
            # The message may have fitted in the initial window, and so have needed no turn.
            self._withdraw()
            exchange.set_partial_bytes(0)
            if self._upload is not None:
                self._upload.is_complete = True

        is_release = self._detect_release is not None and self._detect_release(request)
        if self._queue is None or is_release:
            self._stop_waiting()
            self._pass_queue(is_release)
        elif self._queue.must_wait(exchange.connection, exchange.headers, exchange.message_bytes):
            self._wait_for_turn(self._queue)
        else:
            self._take_turn()

    def _wait_for_turn(self, queue: CallQueue) -> None:
        exchange = self._call.exchange
        if exchange.message_bytes > MESSAGE_START_BYTES:
            self._count_as_long()
        # The call counts as short for its user's share, or a window full of slow calls would never have room for it.
        size_bytes = min(exchange.message_bytes, MESSAGE_START_BYTES)
        if self._upload is None:
            self._wait(queue, self._take_turn, exchange.arrived_at, size_bytes, exchange.message_bytes)
        else:
            # An upload has its memory. If it were late for its earlier wait, an overload would upload only to reject.
            self._wait(queue, self._take_turn, monotonic(), size_bytes, 0)

    def _pass_queue(self, is_release: bool) -> None:
        self._queue = None
        exchange = self._call.exchange
        ticket = self._client.issue_ticket(exchange, exchange.message_bytes)
        # The user's waiting calls may have used up its part of the account.
        if self._client.link.memory.try_hold((ticket.user,), ticket.cost):
            self._ticket = ticket.for_second_line() if is_release else ticket
            self._execute()
        else:
            self._client.link.rejections.record(exchange.caller.host)
            self._reject()

    def _wait(
        self, queue: CallQueue, start: Callable[[], None], since: float, size_bytes: int, held_bytes: int
    ) -> None:
        exchange = self._call.exchange
        held_bytes += REQUEST_OVERHEAD_BYTES
        call = OpenCall(
            start, self._reject, exchange.connection, -id(self), exchange.headers, since, held_bytes, size_bytes
        )
        self._waiting = queue, call
        exchange.on_close = self._cancel
        queue.add({call.key: call}, held_bytes)

    def _withdraw(self) -> None:
        if self._waiting is not None:
            queue, call = self._waiting
            self._waiting = None
            queue.withdraw(call)

    def _stop_waiting(self) -> None:
        """Return whatever the call holds before it starts."""
        self._withdraw()
        if self._is_long:
            self._is_long = False
            self._call.exchange.connection.count_long_messages(-1)
        if self._upload is not None:
            self._client.link.uploads.end_upload(self._upload)
            self._upload = None

    def _cancel(self) -> None:
        self._stop_waiting()
        self._call.finish(status=Status.CANCELLED, text="context canceled")

    def _reject(self) -> None:
        self._stop_waiting()
        self._call.exchange.on_close = ignore
        self._call.finish(status=Status.RESOURCE_EXHAUSTED, text=TOO_MANY_REQUESTS)

    def _take_turn(self) -> None:
        assert self._queue is not None
        if self._is_long or self._waiting is not None:
            self._stop_waiting()
        exchange = self._call.exchange
        self._ticket = self._client.issue_ticket(exchange, exchange.message_bytes)
        self._queue.enter(self._ticket)
        if self._is_costly and exchange.message_bytes > MESSAGE_START_BYTES:
            exchange.on_close = self._leave_window
            self._client.link.cpu_queue.add(self._ticket, self._execute)
        else:
            self._execute()

    def _leave_window(self) -> None:
        """The call has ended before its procedure started."""
        if self._queue is not None and self._ticket is not None:
            self._queue.leave(self._ticket, has_completed=False)
        self._call.exchange.on_close = ignore
        self._ticket = None
        self._call.finish(status=Status.CANCELLED, text="context canceled")

    def _execute(self) -> None:
        if (ticket := self._ticket) is None:
            return
        exchange = self._call.exchange
        message_bytes = exchange.message_bytes
        try:
            procedure = self._service(self._request)
        except EtcdError as error:
            if self._queue is not None:
                self._queue.leave(ticket, has_completed=False)
            exchange.on_close = ignore
            self._on_error(error)
            return

        execution = Execution(
            self._client,
            procedure,
            self._on_result,
            self._on_error,
            exchange.headers.timeout_ms or MAX_REQUEST_DURATION_MS,
            ticket.deadline,
            exchange,
            ticket,
            self._queue,
            NODE_REQUEST_TIMEOUT_MS + message_bytes // REQUEST_BYTES_PER_ADDED_MS,
            find_write_size_error(message_bytes, self._client.link.config),
        )
        self._request = None
        exchange.on_close = execution.cancel
        execution.step(None)

    def _on_result(self, response: Any) -> None:
        if self._queue is None:
            self._release_memory()
        if type(response) in (ChunkedMessage, LargeResult):
            self._client.link.large_reads.send(self._call, response)
        else:
            self._client.link.large_reads.backlogs.send(self._call, response.SerializeToString())

    def _on_error(self, error: EtcdError) -> None:
        if self._queue is None:
            self._release_memory()
        if error.text == TOO_MANY_REQUESTS:
            self._client.link.rejections.record(self._call.exchange.caller.host)
        self._call.finish(status=error.status, text=error.text)

    def _release_memory(self) -> None:
        assert self._ticket is not None
        self._client.link.memory.release((self._ticket.user,), self._ticket.cost)

    def on_end(self) -> None:
        self._call.finish(status=Status.INTERNAL, text="grpc: the call has no message")


def serve_unary(
    service: Service,
    call: Rpc,
    client: Client,
    queue_kind: str | None = None,
    detect_release: Callable[[Any], bool] | None = None,
    is_costly: bool = False,
) -> None:
    """Serve a unary call. With `queue_kind`, it takes its turn in that queue of `NodeLink.call_queues`.

    If `detect_release` is true for its request, it waits behind no other call. If the service `is_costly`, a long
    message also waits for CPU time.
    """
    queue = None if queue_kind is None else client.link.call_queues[queue_kind]
    unary_call = _UnaryCall(service, call, client, queue, detect_release, is_costly)
    call.on_message = unary_call.on_request
    call.on_end = unary_call.on_end
    if queue is not None:
        call.exchange.on_long_message = unary_call.on_long_message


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
