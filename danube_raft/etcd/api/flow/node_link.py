"""The etcd process's connection to the kv-server of its node.

It sends requests like any client, but only to this node, and retries only what the node has rejected as Overloaded
(`backlog.py`). The requests of one event-loop iteration are sent in one frame. On an overloaded host, writes and
linearizable reads may be held until more arrive (`batch_window.py`). Other requests overtake them, which is safe
because a held request has no response yet.

Each request gets exactly one response: the node's, or Uncertain if the connection is lost or the node does not respond.
A watch gets all of its frames, and `CONNECTION_LOST_REPLY` after a lost connection so that it can restart.

While the node is down or not reading, requests are queued here and not in ZeroMQ. This gives the queue a limit, beyond
which requests fail with Overloaded, and ensures that a request that has timed out or was cancelled is never sent. The
limit has a reserve for users with few requests (`kv/fair_share.py`).

`client_id` names the connection that a request is charged to wherever it waits: in the backlog, in the node's
queues, and with a large reply in `reply_queue.py`. Replies to requests without it are delivered in the node's order.

`user` names the user on whose behalf a request is sent (`pack_caller` in `node/handler.py`). With a
cluster key, the kv-server trusts it because the connection is authenticated with the node's own key.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Hashable, Iterable
from functools import lru_cache
from time import monotonic
from typing import Any, Final

import msgpack

from danube_raft.config import Config
from danube_raft.errors import Overloaded, RequestTooLarge, Timeout, Uncertain
from danube_raft.etcd.api.flow.backlog import RequestBacklog
from danube_raft.etcd.api.flow.batch_window import (
    SLOW_NETWORK_READ_WAIT_FRACTION,
    SLOW_NETWORK_WRITE_WAIT_FRACTION,
    BatchWindow,
)
from danube_raft.etcd.api.flow.batcher import Batcher
from danube_raft.etcd.api.flow.call_queue import StartedCall, create_call_queues
from danube_raft.etcd.api.flow.cpu_turns import CpuTurns
from danube_raft.etcd.api.flow.large_read_queue import LargeReads
from danube_raft.etcd.api.flow.node_socket import NodeSocket, SocketCallbacks
from danube_raft.etcd.api.flow.pending_request import PendingRequest, ReplyCallback, RequestQueue
from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.api.flow.reply_decoder import ReplyDecoder, read_request_id
from danube_raft.etcd.api.flow.reply_queue import ReplyQueue
from danube_raft.etcd.api.flow.send_queue import SendQueue, pack_frame
from danube_raft.flow.memory import MemoryAccount
from danube_raft.kv.fair_share import RESERVE_DIVISOR, RequestHoldings, limit_with_reserve
from danube_raft.node.handler import Credentials, unpack_caller
from danube_raft.node.system.host import cpu_times
from danube_raft.wire import codec
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, TIMEOUT_MS, VERSION, WireReply
from danube_raft.wire.codec import WireArray
from danube_raft.wire.credentials import NodeKeys
from danube_raft.wire.declarations import READ, WRITE
from danube_raft.wire.limits import GUARANTEED_FRAME_BYTES, MAX_COMMAND_BYTES, MAX_REQUEST_DURATION_MS
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.watch_operations import WINDOW_MARKER_ID, WatchCreditOp

_WRITE_OPERATIONS: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.kind == WRITE)
_OVERLOADED: Final = Overloaded.code
_TIMEOUT_CODES: Final = Timeout.code, Uncertain.code
MAX_PENDING_REQUESTS = 100_000
"""Requests without a response, whether they were sent or not. Waiting calls get what the requests leave."""
MAX_QUEUE_BYTES = 128 << 20
"""Requests that were not sent yet, or are in the backlog. Waiting calls get what the requests leave."""
REQUEST_OVERHEAD_BYTES: Final = 200
"""The memory that a waiting request is charged in addition to its packed size."""
TIMEOUT_SWEEP_INTERVAL_S = 1.0
"""How often new requests get their timers. Most have a response by then, and never need one."""
REPLY_GRACE_MS = 1_000
"""The node responds by the deadline. A response that is this much later is considered lost."""
MAX_RESERVED_TIME_S = 1.5
"""A request leaves the backlog with half of its timeout left, or with this much of its call's time if that is less.
Otherwise a lasting overload would give writes an unknown outcome."""
CONNECTION_LOST_REPLY: Final = (VERSION, 0, Uncertain.code, 0, 0, 0, 0, "the connection to this node was lost", None)
"""The response to every request that was in flight when the connection was lost."""
OVERLOADED_REPLY: Final = (VERSION, 0, Overloaded.code, 0, 0, 0, 0, "too many requests are waiting for this node", None)
BACKLOG_TIMEOUT_REPLY: Final = (VERSION, 0, Overloaded.code, 0, 0, 0, 0, "a queue of this node is full", None)
"""The response to a request that has waited in the backlog for too long."""
_TOO_LARGE_MESSAGE: Final = f"the limit is {MAX_COMMAND_BYTES} bytes after the translation for the node"
TOO_LARGE_REPLY: Final = (VERSION, 0, RequestTooLarge.code, 0, 0, 0, 0, _TOO_LARGE_MESSAGE, None)


log = logging.getLogger("danube_raft.etcd")


def _invoke_reply_callback(callback: ReplyCallback, reply: WireReply) -> None:
    """Invoke a response callback. A failure for one client must not prevent the responses to others."""
    try:
        callback(reply)
    except MemoryError:
        raise  # The event loop's exception handler exits the process.
    except Exception:
        log.exception("failed to deliver a response to an etcd client")


def _deduct_queue_time(frame: list[PendingRequest]) -> list[PendingRequest]:
    """Return the requests that have not expired, each packed with the time that it has left."""
    now = monotonic()
    live_requests = [request for request in frame if request.deadline > now]
    for request in live_requests:
        request.repack(now)
    return live_requests


@lru_cache(maxsize=1_000)
def _read_credential(user: bytes) -> bytes:
    """Return the part of the token or certificate that is the same for all hosts of a user. Empty if there is none."""
    packed_credentials, _ = unpack_caller((b"", user, b""))
    credentials = Credentials.unpack(packed_credentials)
    return credentials.token.partition(b".")[0] or credentials.name


def find_holder(user: bytes, client_id: int | None) -> Hashable:
    """Return the identity that holds a request: its user, or without credentials its connection or host."""
    return _read_credential(user) or client_id or user


class NodeLink:
    """Sends requests and delivers the responses to callbacks."""

    def __init__(self, config: Config, address: str, keys: NodeKeys | None) -> None:
        # These four are taken from the newest response.
        self.cluster_id = 0
        self.node_id = 0
        self.term = 0
        self.revision = 0

        self.config = config
        self.memory = MemoryAccount()
        self.rejections = Rejections()
        reserve = MAX_PENDING_REQUESTS // RESERVE_DIVISOR, MAX_QUEUE_BYTES // RESERVE_DIVISOR
        self.call_queues = create_call_queues(self.rejections, self._measure_free_space, reserve)
        """Where unary calls wait before they use this link."""
        self.large_reads = LargeReads(self.memory)
        """Where large reads wait before they use this link."""
        self._loop = asyncio.get_running_loop()

        self._request_ids = itertools.count(1)
        self._pending_requests: dict[int, PendingRequest] = {}
        """In the order of their IDs."""
        self.cpu_turns = CpuTurns(self._pending_requests)
        self._holdings: RequestHoldings | None = None
        """The pending requests by holder. They are tracked only near the limit."""
        self._last_swept_id = 0
        self._watches: dict[int, ReplyCallback] = {}
        self._reply_queue = ReplyQueue(self._dispatch_deferred_reply)
        self._backlog = RequestBacklog(self._resend)
        self.call_queues[READ].has_waiting_replies = self._reply_queue.has_replies
        for queue in self.call_queues.values():
            queue.is_link_almost_full = self._is_almost_full
        self._send_queue = SendQueue()
        self._queued_bytes = 0
        """The size of the requests that are in a queue."""

        max_wait_s = config.etcd_batch_max_ms / 1_000
        self._writes = Batcher(BatchWindow(max_wait_s, SLOW_NETWORK_WRITE_WAIT_FRACTION, cpu_times))
        self._reads = Batcher(BatchWindow(max_wait_s, SLOW_NETWORK_READ_WAIT_FRACTION, cpu_times))
        self._batchers = self._writes, self._reads
        self._is_send_scheduled = False
        """Whether the next batch is sent in this event-loop iteration."""

        self._decoder = ReplyDecoder(self._watches, self._try_defer)
        self._pack = codec.packer()
        self._timeout_sweep_timer = self._loop.call_later(TIMEOUT_SWEEP_INTERVAL_S, self._sweep_timeouts)
        callbacks = SocketCallbacks(self._receive, self.poll_soon, self._fail_all)
        self._socket = NodeSocket(config, address, keys, callbacks)

    # ---------------------------------------------------------------- requests

    def request(
        self,
        user: bytes,
        op: str,
        arguments: WireArray,
        callback: ReplyCallback,
        consistency: str | None = None,
        timeout_ms: int = 5_000,
        client_id: int | None = None,
        call_deadline: float | None = None,
        slot: StartedCall | None = None,
    ) -> int:
        """Send a request on behalf of `user` and return its ID. `callback` is called with the response.

        With `call_deadline`, a monotonic time, a wait in the backlog counts against that instead of `timeout_ms`.
        """
        request_id = next(self._request_ids)

        fields = (VERSION, op, request_id, timeout_ms, consistency, None, client_id, None, None, *arguments)
        packed = self._pack(fields)
        if len(packed) > GUARANTEED_FRAME_BYTES:
            self._pack = codec.packer()  # A packer never shrinks its buffer.
            if len(packed) > MAX_COMMAND_BYTES:
                self._loop.call_soon(_invoke_reply_callback, callback, TOO_LARGE_REPLY)
                return request_id

        deadline = monotonic() + min(timeout_ms, MAX_REQUEST_DURATION_MS) / 1_000
        size = len(packed) + REQUEST_OVERHEAD_BYTES
        is_full = len(self._pending_requests) >= MAX_PENDING_REQUESTS or self._queued_bytes >= MAX_QUEUE_BYTES
        # The process's own few requests have no user. They bypass the limit, or overload would look like leader loss.
        if user and is_full and not self._fits_reserve(user, client_id, size):
            self._loop.call_soon(_invoke_reply_callback, callback, OVERLOADED_REPLY)
            return request_id

        if self._holdings is not None:
            self._holdings.add(find_holder(user, client_id), size)
        request = PendingRequest(
            request_id, user, fields, packed, size, callback, deadline, client_id, call_deadline, slot
        )
        self._pending_requests[request_id] = request
        if self._reply_queue.is_full and self._has_waiting_replies(request):
            self._add_to_backlog(request)
            return request_id

        if op in _WRITE_OPERATIONS:
            batcher = self._writes
        elif consistency == LINEARIZABLE:
            batcher = self._reads
        else:
            batcher = None
        self._move(request, batcher or self._send_queue)
        if batcher is None or len(batcher.held) >= batcher.window.target_size:
            self.poll_soon()
        elif batcher.timer is None:
            batcher.timer = self._loop.call_later(batcher.window.closes_at - monotonic(), self._send_batch, batcher)
        return request_id

    def _has_waiting_replies(self, request: PendingRequest) -> bool:
        """Whether this is a read of a connection that has replies in the reply queue."""
        return request.kind == READ and self._reply_queue.has_replies_for(request.client_id)

    def _fits_reserve(self, user: bytes, client_id: int | None, size: int) -> bool:
        if self._holdings is None:
            self._holdings = RequestHoldings(MAX_PENDING_REQUESTS, MAX_QUEUE_BYTES)
            for request in self._pending_requests.values():
                self._holdings.add(find_holder(request.user, request.client_id), request.size_bytes)
        holder = find_holder(user, client_id)
        return self._holdings.has_room(holder, size, len(self._pending_requests), self._queued_bytes)

    def _measure_free_space(self) -> tuple[int, int]:
        """Return how many more calls, and how many more bytes, may wait in `call_queues`."""
        free_count = MAX_PENDING_REQUESTS - len(self._pending_requests)
        free_bytes = MAX_QUEUE_BYTES - self._queued_bytes
        for queue in self.call_queues.values():
            free_count -= queue.waiting_count
            free_bytes -= queue.waiting_bytes
        return free_count, free_bytes

    def _is_almost_full(self) -> bool:
        """Whether the remaining room must be left to the calls that start in their turn, such as light clients'."""
        return (
            limit_with_reserve(len(self._pending_requests)) >= MAX_PENDING_REQUESTS
            or limit_with_reserve(self._queued_bytes) >= MAX_QUEUE_BYTES
        )

    def _move(self, request: PendingRequest, queue: RequestQueue | None) -> None:
        """Move a request from its queue, if it is in one, to another or to none."""
        if request.queue is not None:
            request.queue.remove(request)
            self._queued_bytes -= request.size_bytes
        request.queue = queue
        if queue is not None:
            queue.add(request)
            self._queued_bytes += request.size_bytes

    def cancel(self, request_id: int) -> None:
        """Abandon a request whose client is gone. If the node has it, await its response, but never send it again."""
        if (request := self._pending_requests.get(request_id)) is None:
            return
        if request.queue is not None:
            self.abandon(request_id)
        else:
            request.is_cancelled = True
            self._reply_queue.record_loss(request.client_id)
        self._backlog.record_loss(request)

    def abandon(self, request_id: int, reply: WireReply = CONNECTION_LOST_REPLY) -> None:
        """Stop waiting for the response to a request. Its callback receives `reply`."""
        if (request := self._pending_requests.get(request_id)) is not None:
            self._finish(request, reply)

    def _finish(self, request: PendingRequest, reply: WireReply) -> None:
        del self._pending_requests[request.id]
        if self._holdings is not None:
            self._holdings.remove(find_holder(request.user, request.client_id), request.size_bytes)
        if request.queue is not None:
            self._move(request, None)
        if request.timer is not None:
            request.timer.cancel()

        for batcher in self._batchers:
            batcher.pending_ids.discard(request.id)
            if batcher.timed_request is request:
                batcher.finish_timing(reply, self.term, monotonic())
        assert request.callback is not None
        _invoke_reply_callback(request.callback, reply)

    def _stop_batching_with(self, request: PendingRequest) -> None:
        """The response is delayed, so no batch window must wait for the next request of its client."""
        for batcher in self._batchers:
            batcher.pending_ids.discard(request.id)

    # ---------------------------------------------------------------- the backlog

    def _add_to_backlog(self, request: PendingRequest) -> None:
        half_timeout_s = min(request.fields[TIMEOUT_MS], MAX_REQUEST_DURATION_MS) / 2_000
        if request.call_deadline is None:
            expires_at = request.deadline - half_timeout_s
        else:
            expires_at = request.call_deadline - min(half_timeout_s, MAX_RESERVED_TIME_S)

        wait_s = 0 if request.is_cancelled else max(0, expires_at - monotonic())
        request.set_timer(self._loop.call_later(wait_s, self._expire, request))
        self._stop_batching_with(request)
        self._move(request, self._backlog)

    def _resend(self, request_id: int) -> None:
        """Send a request of the backlog again."""
        request = self._pending_requests[request_id]
        assert request.timer is not None
        if request.is_cancelled or request.timer.when() <= self._loop.time():
            self._expire(request)
        elif self._reply_queue.is_full and self._has_waiting_replies(request):
            self._move(request, self._backlog)
        else:
            if request.call_deadline is not None:
                request.deadline = min(request.call_deadline, monotonic() + request.fields[TIMEOUT_MS] / 1_000)
            request.repack(monotonic())
            self._start_reply_timer(request)
            self._move(request, self._send_queue)
            self.poll_soon()

    def _expire(self, request: PendingRequest) -> None:
        self._finish(request, BACKLOG_TIMEOUT_REPLY)
        self._backlog.record_loss(request)

    # ---------------------------------------------------------------- watches

    def watch(
        self, user: bytes, op: str, arguments: WireArray, callback: ReplyCallback, client_id: int | None = None
    ) -> int:
        """Start a watch and return its ID. `callback` receives its responses until `remove_watch` is called."""
        request_id = next(self._request_ids)
        self._watches[request_id] = callback
        if self._queued_bytes >= MAX_QUEUE_BYTES and not self._fits_reserve(user, client_id, REQUEST_OVERHEAD_BYTES):
            self._loop.call_later(TIMEOUT_SWEEP_INTERVAL_S, self._fail_watch, request_id)
        else:
            self._enqueue_watch_request(user, op, request_id, arguments, client_id)
        return request_id

    def _fail_watch(self, request_id: int) -> None:
        if request_id in self._watches:
            _invoke_reply_callback(self._watches.pop(request_id), CONNECTION_LOST_REPLY)

    def send_one_way(self, user: bytes, op: str, *arguments: Any) -> None:
        """Send a request and ignore its response."""
        self._enqueue_watch_request(user, op, next(self._request_ids), arguments)

    def remove_watch(self, request_id: int) -> None:
        """Ignore all further frames of a watch."""
        self._watches.pop(request_id, None)

    def _enqueue_watch_request(
        self, user: bytes, op: str, request_id: int, arguments: WireArray, client_id: int | None = None
    ) -> None:
        """Send a watch request, which is not tracked as pending."""
        serial = 1 if client_id else None
        fields = (VERSION, op, request_id, None, None, None, client_id, serial, None, *arguments)
        packed = self._pack(fields)
        request = PendingRequest(request_id, user, fields, packed, len(packed) + REQUEST_OVERHEAD_BYTES)
        self._move(request, self._send_queue)
        self.poll_soon()

    # ---------------------------------------------------------------- sending

    def poll_soon(self) -> None:
        """Send and receive in this event-loop iteration, without waiting for the socket's descriptor."""
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            self._loop.call_soon(self._send_batch)

    def _send_batch(self, due_batcher: Batcher | None = None) -> None:
        if self._socket.is_closed:
            return
        self._is_send_scheduled = False
        for batcher in self._batchers:
            if batcher is due_batcher or (batcher.held and len(batcher.held) >= batcher.window.target_size):
                for request in batcher.close_window(monotonic()):
                    request.queue = self._send_queue
                    self._send_queue.add(request)

        if not self._socket.is_blocked or self._socket.is_writable():
            self._send_frames()
        self._socket.receive()

    def _send_frames(self) -> None:
        """Send until the queue is empty or the socket blocks."""
        while self._send_queue.requests_by_user:
            frame = self._send_queue.select_frame()
            live_requests = _deduct_queue_time(frame) if self._socket.is_blocked else frame
            if live_requests and not self._socket.send(*pack_frame(live_requests)):
                return
            self._queued_bytes -= self._send_queue.remove_frame(frame)
        self._socket.is_blocked = False

    # ---------------------------------------------------------------- receiving

    def _receive(self, body: bytes) -> None:
        for batcher in self._batchers:
            if batcher.pending_ids:
                batcher.window.record_in_flight(len(batcher.pending_ids))
        self._dispatch_replies(self._decoder.decode(body))

    def _try_defer(self, reply: memoryview) -> bool:
        """Move a large reply to the reply queue, if its request has a client ID."""
        request = self._pending_requests.get(read_request_id(reply))
        if request is None or request.client_id is None:
            return False
        if request.slot is not None:
            request.slot.queue.record_later_wait()
        self._stop_batching_with(request)
        self._reply_queue.add(request.client_id, bytes(reply))
        return True

    def _dispatch_deferred_reply(self, reply: bytes) -> None:
        request = self._pending_requests.get(read_request_id(memoryview(reply)))
        if request is None:
            return
        if request.is_cancelled and request.kind == READ:
            self.abandon(request.id)
            self._backlog.release(READ)
            return

        # A deferred reply may be older than those that were dispatched in the meantime.
        newest_term = self.term
        self._dispatch_replies((msgpack.unpackb(reply, use_list=False, max_ext_len=0),))
        self.term = max(self.term, newest_term)

    def _dispatch_replies(self, replies: Iterable[WireReply]) -> None:
        for reply in replies:
            _, request_id, status, self.cluster_id, self.node_id, self.term, revision = reply[:REPLY_RESULT]
            if revision > self.revision:  # noqa: PLR1730 -- without a call
                self.revision = revision

            if (request := self._pending_requests.get(request_id)) is None:
                if (callback := self._watches.get(request_id)) is not None:
                    _invoke_reply_callback(callback, reply)
                elif request_id == WINDOW_MARKER_ID and not status:
                    self.send_one_way(b"", WatchCreditOp.declaration.name, WINDOW_MARKER_ID, *reply[REPLY_RESULT:])
            elif status == _OVERLOADED:
                self._add_to_backlog(request)
                if request.slot is not None:
                    request.slot.queue.record_node_full(request.slot, self._backlog.queues[request.kind].count)
            elif self._backlog.queues:
                if status in _TIMEOUT_CODES:
                    self._backlog.record_loss(request)
                # This may run callbacks, which may abandon the request.
                self._backlog.release(request.kind)
                self.abandon(request_id, reply)
            else:
                self._finish(request, reply)

    # ---------------------------------------------------------------- an unresponsive node

    def _fail_all(self) -> None:
        """Fail the requests and watches of a lost connection, but not those that their callbacks start."""
        request_ids = list(self._pending_requests)
        watch_ids = list(self._watches)
        while self._send_queue.requests_by_user:
            self._queued_bytes -= self._send_queue.remove_frame(self._send_queue.select_frame())
        for request_id in request_ids:
            self.abandon(request_id)
        for watch_id in watch_ids:
            self._fail_watch(watch_id)

    def _start_reply_timer(self, request: PendingRequest) -> None:
        wait_s = request.deadline + REPLY_GRACE_MS / 1_000 - monotonic()
        request.set_timer(self._loop.call_later(max(0, wait_s), self.abandon, request.id))

    def _sweep_timeouts(self) -> None:
        if 2 * len(self._pending_requests) < MAX_PENDING_REQUESTS and 2 * self._queued_bytes < MAX_QUEUE_BYTES:
            self._holdings = None
        for request in reversed(self._pending_requests.values()):
            if request.id <= self._last_swept_id:
                break
            if request.timer is None:
                self._start_reply_timer(request)
        self._last_swept_id = next(reversed(self._pending_requests), 0)
        self._timeout_sweep_timer = self._loop.call_later(TIMEOUT_SWEEP_INTERVAL_S, self._sweep_timeouts)

    def close(self) -> None:
        """Close the connection."""
        self._timeout_sweep_timer.cancel()
        for request in self._pending_requests.values():
            if request.timer is not None:
                request.timer.cancel()
        for queue in self.call_queues.values():
            queue.close()
        self._reply_queue.close()
        self.cpu_turns.close()
        self._socket.close()
