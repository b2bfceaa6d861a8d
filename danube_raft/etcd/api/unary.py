"""Serves a call that has one request and one response."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.execution import Execution
from danube_raft.etcd.api.flow.call_queue import RELEASE, CallQueue, ParsedCall
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.large_read_queue import LargeResult
from danube_raft.etcd.api.procedure import (
    REQUEST_BYTES_PER_ADDED_MS,
    Service,
)
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.api.request_limits import find_write_size_error
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, Rpc, Status
from danube_raft.etcd.grpc.exchange import ignore
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

log = logging.getLogger("danube_raft.etcd")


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
        if type(response) in (ChunkedMessage, LargeResult):
            self._client.link.large_reads.send(self._call, response)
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
