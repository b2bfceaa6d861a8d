"""The etcd process's connection to the kv-server of its node.

It sends requests like any client, but only to this node, and retries only what the node has rejected as Overloaded
(`backlog.py`). The requests of one event-loop iteration are sent in one frame. On an overloaded host, writes and
linearizable reads may be held until more arrive (`batch_window.py`). Other requests overtake them, which is safe
because a held request has no response yet.

Each request gets exactly one response: the node's, or Uncertain if the connection is lost or the node does not respond.
A watch gets all of its frames, and `CONNECTION_LOST_REPLY` after a lost connection so that it can restart.

While the node is down or not reading, requests are queued here and not in ZeroMQ. This gives the queue a limit, beyond
which requests fail with Overloaded, and ensures that a request that has timed out or was cancelled is never sent.

`client_id` names the connection that a request is charged to wherever it waits: in the backlog, in the node's read
queue, and with a large reply in `reply_queue.py`. Replies to requests without it are delivered in the node's order.

`user` is a frame that names the user on whose behalf a request is sent (`pack_caller` in `node/handler.py`). With a
cluster key, the kv-server trusts that frame because the connection is authenticated with the node's own key.
"""

from __future__ import annotations

import asyncio
import io
import itertools
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from time import monotonic
from typing import Any, Final

import msgpack
import zmq
from zmq.utils.monitor import recv_monitor_message

from danube_raft.config import Config
from danube_raft.eintr import retry_on_eintr
from danube_raft.errors import Overloaded, RequestTooLarge, Timeout, Uncertain
from danube_raft.etcd.api.flow.backlog import Backlog
from danube_raft.etcd.api.flow.batch_window import (
    SLOW_NETWORK_READ_WAIT_FRACTION,
    SLOW_NETWORK_WRITE_WAIT_FRACTION,
    BatchWindow,
)
from danube_raft.etcd.api.flow.reply_queue import MAX_IMMEDIATE_REPLY_BYTES, ReplyQueue
from danube_raft.etcd.api.flow.turns import create_lanes
from danube_raft.node.handler import SUPERUSER, pack_caller
from danube_raft.node.system.host import cpu_times
from danube_raft.node.transport.authenticator import set_credentials
from danube_raft.node.transport.local_edge import open_context
from danube_raft.wire import codec
from danube_raft.wire.client import (
    CLIENT_ID,
    LINEARIZABLE,
    OP,
    REPLY_REQUEST_ID,
    REPLY_RESULT,
    REPLY_STATUS,
    STATUS_OK,
    TIMEOUT_MS,
    VERSION,
    WireReply,
)
from danube_raft.wire.codec import WireArray
from danube_raft.wire.credentials import CLIENT_PORT_LABEL, NodeKeys
from danube_raft.wire.declarations import READ, WRITE
from danube_raft.wire.lease_operations import LeaseKeepAliveOp
from danube_raft.wire.limits import (
    GUARANTEED_FRAME_BYTES,
    GUARANTEED_REQUESTS_PER_FRAME,
    MAX_COMMAND_BYTES,
    MAX_REQUEST_DURATION_MS,
    MIN_WATCH_IDLE_TIMEOUT_MS,
)
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.watch_operations import WatchCreditOp

ReplyCallback = Callable[[WireReply], None]

_SNDMORE, _NOBLOCK = int(zmq.SNDMORE), int(zmq.NOBLOCK)
_WRITE_OPERATIONS: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.kind == WRITE)
_READ_OPERATIONS: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.kind == READ)
_CALLBACK_TUPLE_INDEX: Final = 0
"""The position of the callback in the entry of a pending request or a watch."""
_OVERLOADED: Final = Overloaded.code
_TIMEOUT_CODES: Final = Timeout.code, Uncertain.code
_CANCELLED: Final = -math.inf
"""The deadline of a call whose client is gone."""
_REPLY_HEADER_BYTES: Final = 2
"""A reply has fewer than 16 fields and a version below 128, so each takes one byte."""
_UINT_SIZE_BY_FIRST_BYTE: Final = {**dict.fromkeys(range(0x80), 1), 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9}
"""The size of an unsigned integer in MessagePack, by its first byte."""
MAX_COPIED_BODY_BYTES = 4 << 20
MAX_PENDING_REQUESTS = 100_000
"""Requests without a response, whether they were sent or not."""
MAX_QUEUE_BYTES = 128 << 20
"""Requests that were not sent yet, or are in the backlog."""
REQUEST_OVERHEAD_BYTES = 200
"""The overhead that each request counts against `MAX_QUEUE_BYTES` in addition to its packed size."""
SOCKET_QUEUE_FRAMES = 32
"""Frames that ZeroMQ holds for a node that is connected but does not read."""
TIMEOUT_SWEEP_INTERVAL_S = 1.0
"""How often to check for requests whose response is overdue."""
WATCH_KEEP_ALIVE_INTERVAL_S = MIN_WATCH_IDLE_TIMEOUT_MS / 3_000
"""How often keep-alives for the watches are sent to the node."""
REPLY_GRACE_MS = 1_000
"""The node responds by the deadline. A response that is this much later is considered lost."""
MAX_RESERVED_TIME_S = 1.5
"""A request leaves the backlog with half of its timeout left, or with this much of its call's time if that is less.
Otherwise a lasting overload would give writes an unknown outcome."""
RECONNECT_INTERVAL_MS = 20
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


def _remaining_ms(reply_deadline: float) -> int:
    """The time that the node has left for a request."""
    return int((reply_deadline - monotonic()) * 1_000) - REPLY_GRACE_MS


def _pack_with_timeout(request: WireArray, timeout_ms: int) -> bytes:
    return codec.pack((*request[:TIMEOUT_MS], timeout_ms, *request[TIMEOUT_MS + 1 :]))


def _split_into_frames(requests: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Split packed requests into frames that every node accepts."""
    frame: list[bytes] = []
    frame_bytes = 0
    for request in requests:
        if frame and (
            len(frame) == GUARANTEED_REQUESTS_PER_FRAME or frame_bytes + len(request) > GUARANTEED_FRAME_BYTES
        ):
            yield frame
            frame, frame_bytes = [], 0
        frame.append(request)
        frame_bytes += len(request)
    if frame:
        yield frame


def _read_request_id(reply: memoryview) -> int:
    id_end = _REPLY_HEADER_BYTES + _UINT_SIZE_BY_FIRST_BYTE[reply[_REPLY_HEADER_BYTES]]
    return int(codec.unpack(reply[_REPLY_HEADER_BYTES:id_end]))


def _decode_replies(
    body: bytes, watch_ids: Container[int], try_defer: Callable[[memoryview], bool]
) -> Iterator[WireReply]:
    """Yield the replies in a message of the node, and decode a frame only once for all `watch_ids` that get it.

    Those replies are adjacent and differ only in the request ID:

        array header, version | request ID | status, cluster ID, node ID, term, revision, result
        ------- head --------                ----------------------- tail ----------------------

    MessagePack is self-delimiting, so the same head, an integer and the same tail are one complete reply with the same
    contents. Such replies share their immutable result, which makes comparing their events cheap.

    A large reply is first offered to `try_defer`, and is not decoded if that takes it.
    """
    # The decoder copies what it is fed, but reads a file piece by piece.
    file = io.BytesIO(body) if len(body) > MAX_COPIED_BODY_BYTES else None
    unpacker = msgpack.Unpacker(file, use_list=False, max_ext_len=0, max_buffer_size=max(len(body), 1))
    if file is None:
        unpacker.feed(body)
    end_offset, body_length, view = 0, len(body), memoryview(body)
    while end_offset < body_length:
        unpacker.skip()
        start_offset, end_offset = end_offset, unpacker.tell()
        if end_offset - start_offset > MAX_IMMEDIATE_REPLY_BYTES and try_defer(view[start_offset:end_offset]):
            continue
        reply = msgpack.unpackb(view[start_offset:end_offset], use_list=False, max_ext_len=0)
        yield reply
        if end_offset == body_length or reply[REPLY_REQUEST_ID] not in watch_ids:
            continue
        id_offset = start_offset + _REPLY_HEADER_BYTES
        shared_prefix, shared_suffix = (
            body[start_offset:id_offset],
            body[id_offset + _UINT_SIZE_BY_FIRST_BYTE[body[id_offset]] : end_offset],
        )
        prefix_fields, suffix_fields = reply[:REPLY_REQUEST_ID], reply[REPLY_STATUS:]
        while body.startswith(shared_prefix, end_offset):
            id_offset = end_offset + _REPLY_HEADER_BYTES
            suffix_offset = id_offset + _UINT_SIZE_BY_FIRST_BYTE[body[id_offset]]
            if not body.startswith(shared_suffix, suffix_offset):
                break
            end_offset = suffix_offset + len(shared_suffix)
            request_id = (
                body[id_offset]
                if suffix_offset == id_offset + 1
                else int.from_bytes(body[id_offset + 1 : suffix_offset])
            )
            yield (*prefix_fields, request_id, *suffix_fields)
        unpacker.read_bytes(end_offset - unpacker.tell())


class _Batcher:
    """The requests that share a batch window: either the writes or the linearizable reads."""

    def __init__(self, window: BatchWindow) -> None:
        self.window = window
        self.held: dict[int, tuple[bytes, bytes]] = {}
        """By ID: the user and the packed request of each request in the window. They count as queued bytes."""
        self.pending_ids: set[int] = set()
        """The requests without a response, whether they were sent or not."""
        self.is_timing = False
        """Whether the latency of a pending request is being measured for the window."""
        self.timer: asyncio.Handle | None = None
        """Sends the held requests when the window closes."""


class NodeLink:
    """Sends requests and delivers the responses to callbacks."""

    def __init__(self, config: Config, address: str, keys: NodeKeys | None) -> None:
        self.cluster_id = self.node_id = self.term = self.revision = 0
        """Taken from the newest response."""
        self.config, self._address, self._node_keys = config, address, keys
        self.lanes = create_lanes()
        """Where large reads wait before they use this link."""
        self._loop = asyncio.get_running_loop()
        self._context = open_context(io_threads=1)
        self._request_ids = itertools.count(1)
        self._pending_requests: dict[int, tuple[ReplyCallback, float, bytes, int | None, float | None, WireArray]] = {}
        """By ID: the callback, when the response counts as lost, user, client ID, the call's deadline, the request."""
        self._reply_queue = ReplyQueue(self._dispatch_deferred_reply)
        self._backlog = Backlog(self._resend)
        self._backlog_entries: dict[int, tuple[int, asyncio.TimerHandle]] = {}
        """By ID: the size of a request in the backlog, and the timer that ends its wait."""
        self._watches: dict[int, tuple[ReplyCallback, bytes]] = {}
        """By ID: the callback for the watch's frames, and the user."""
        self._next_keep_alive_at = 0.0
        self._send_queues: defaultdict[bytes, dict[int, bytes]] = defaultdict(dict)
        """By user and id: the packed requests of the next batch."""
        self._queued_bytes = 0
        self._is_send_blocked = False
        """Whether the socket has not taken all of the last batch."""
        max_wait_s = config.etcd_batch_max_ms / 1_000
        self._writes = _Batcher(BatchWindow(max_wait_s, SLOW_NETWORK_WRITE_WAIT_FRACTION, cpu_times))
        self._reads = _Batcher(BatchWindow(max_wait_s, SLOW_NETWORK_READ_WAIT_FRACTION, cpu_times))
        self._batchers = self._writes, self._reads
        self._is_send_scheduled = False
        """Whether the next batch is sent in this event-loop iteration."""
        self._is_receive_deferred = False
        self._pack = codec.packer()
        self._timeout_sweep_timer = self._loop.call_later(TIMEOUT_SWEEP_INTERVAL_S, self._sweep_timeouts)
        self._open_socket()
        self._connect()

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
    ) -> int:
        """Send a request on behalf of `user` and return its ID. `callback` is called with the response.

        With `call_deadline`, a monotonic time, a wait in the backlog counts against that instead of `timeout_ms`.
        """
        request_id = next(self._request_ids)
        # The process's own few requests have no user. They bypass the limit, or overload would look like leader loss.
        if user and (len(self._pending_requests) >= MAX_PENDING_REQUESTS or self._queued_bytes >= MAX_QUEUE_BYTES):
            self._loop.call_soon(_invoke_reply_callback, callback, OVERLOADED_REPLY)
            return request_id
        # A client ID needs a serial, which the node ignores in a read, but would use to deduplicate a write.
        reader_id, serial = (client_id, 1) if client_id and op in _READ_OPERATIONS else (None, None)
        request = (VERSION, op, request_id, timeout_ms, consistency, None, reader_id, serial, None, *arguments)
        packed = self._pack(request)
        if len(packed) > GUARANTEED_FRAME_BYTES:
            self._pack = codec.packer()  # A packer never shrinks its buffer.
            if len(packed) > MAX_COMMAND_BYTES:
                self._loop.call_soon(_invoke_reply_callback, callback, TOO_LARGE_REPLY)
                return request_id
        self._pending_requests[request_id] = (
            callback,
            monotonic() + (min(timeout_ms, MAX_REQUEST_DURATION_MS) + REPLY_GRACE_MS) / 1_000,
            user,
            client_id,
            call_deadline,
            request,
        )
        if self._reply_queue.is_full and self._reply_queue.has_replies_for(reader_id):
            self._add_to_backlog(request_id)
            return request_id
        self._queued_bytes += len(packed) + REQUEST_OVERHEAD_BYTES
        batcher = self._writes if op in _WRITE_OPERATIONS else self._reads if consistency == LINEARIZABLE else None
        if batcher is None:
            self._send_queues[user][request_id] = packed
        else:
            batcher.pending_ids.add(request_id)
            batcher.held[request_id] = user, packed
            if len(batcher.held) < batcher.window.target_size:
                if batcher.timer is None:
                    batcher.timer = self._loop.call_later(
                        batcher.window.closes_at - monotonic(), self._close_window, batcher
                    )
                return request_id
        if not self._is_send_scheduled:
            self._send_soon()
        return request_id

    def _close_window(self, batcher: _Batcher) -> None:
        self._release(batcher)
        self._send_batch()

    def _release(self, batcher: _Batcher) -> None:
        """Add the held requests of a batcher to the next batch, and open its next window."""
        if batcher.timer is not None:
            batcher.timer.cancel()
        requests, batcher.held, batcher.timer = batcher.held, {}, None
        batcher.window.record_in_flight(len(batcher.pending_ids))
        batcher.window.record_batch(len(requests), monotonic())
        for request_id, (user, packed) in requests.items():
            self._send_queues[user][request_id] = packed
            if not batcher.is_timing:
                self._time_request(batcher, request_id)

    def _time_request(self, batcher: _Batcher, request_id: int) -> None:
        """Report the latency of a request that is sent now to the batch window, if the request succeeds."""
        callback, reply_deadline, user, client_id, call_deadline, request = self._pending_requests[request_id]
        sent_at = monotonic()
        is_alone = len(batcher.pending_ids) == 1

        def on_reply(reply: WireReply) -> None:
            batcher.is_timing = False
            if reply[REPLY_STATUS] == STATUS_OK:
                was_alone = is_alone and not batcher.pending_ids
                batcher.window.record_latency(monotonic() - sent_at, self.term, was_alone)
            callback(reply)

        batcher.is_timing = True
        self._pending_requests[request_id] = on_reply, reply_deadline, user, client_id, call_deadline, request

    def _add_to_backlog(self, request_id: int) -> None:
        _, reply_deadline, user, client_id, call_deadline, request = self._pending_requests[request_id]
        half_timeout_s = min(request[TIMEOUT_MS], MAX_REQUEST_DURATION_MS) / 2_000
        if call_deadline is None:
            wait_s = _remaining_ms(reply_deadline) / 1_000 - half_timeout_s
        else:
            wait_s = call_deadline - monotonic() - min(half_timeout_s, MAX_RESERVED_TIME_S)
        size = len(codec.pack(request)) + REQUEST_OVERHEAD_BYTES
        self._backlog_entries[request_id] = size, self._loop.call_later(max(0, wait_s), self._expire, request_id)
        self._queued_bytes += size
        is_urgent = request[OP] == LeaseKeepAliveOp.declaration.name or user == pack_caller(SUPERUSER)
        self._backlog.add(OPERATIONS[request[OP]].kind, request_id, client_id, is_urgent)

    def _resend(self, request_id: int) -> None:
        """Send a request of the backlog again."""
        callback, reply_deadline, user, client_id, call_deadline, request = self._pending_requests[request_id]
        _, expiry_timer = self._backlog_entries[request_id]
        if expiry_timer.when() <= self._loop.time() or call_deadline == _CANCELLED:
            self._expire(request_id)
            return
        if call_deadline is not None:
            reply_deadline = min(call_deadline, monotonic() + request[TIMEOUT_MS] / 1_000) + REPLY_GRACE_MS / 1_000
            self._pending_requests[request_id] = callback, reply_deadline, user, client_id, call_deadline, request
        self._dequeue(request_id)
        if self._reply_queue.is_full and self._reply_queue.has_replies_for(request[CLIENT_ID]):
            self._add_to_backlog(request_id)
        else:
            self._enqueue(user, request_id, _pack_with_timeout(request, max(1, _remaining_ms(reply_deadline))))

    def _expire(self, request_id: int) -> None:
        _, _, _, client_id, _, request = self._pending_requests[request_id]
        self.abandon(request_id, BACKLOG_TIMEOUT_REPLY)
        self._backlog.record_loss(OPERATIONS[request[OP]].kind, client_id)

    def cancel(self, request_id: int) -> None:
        """Abandon a request whose client is gone. If the node has it, await its response, but never send it again."""
        if request_id not in self._pending_requests:
            return
        callback, reply_deadline, user, client_id, _, request = self._pending_requests[request_id]
        if self._dequeue(request_id):
            self.abandon(request_id)
        else:
            self._pending_requests[request_id] = callback, reply_deadline, user, client_id, _CANCELLED, request
            self._reply_queue.record_loss(client_id)
        self._backlog.record_loss(OPERATIONS[request[OP]].kind, client_id)

    def abandon(self, request_id: int, reply: WireReply = CONNECTION_LOST_REPLY) -> None:
        """Stop waiting for the response to a request. Its callback receives `reply`."""
        if request_id in self._pending_requests:
            for batcher in self._batchers:
                batcher.pending_ids.discard(request_id)
            self._dequeue(request_id)
            _invoke_reply_callback(self._pending_requests.pop(request_id)[_CALLBACK_TUPLE_INDEX], reply)

    def _dequeue(self, request_id: int) -> bool:
        """Remove a pending request from wherever it waits to be sent. Returns whether it was waiting."""
        _, _, user, client_id, _, request = self._pending_requests[request_id]
        previous_bytes = self._queued_bytes
        if request_id in self._backlog_entries:
            size, expiry_timer = self._backlog_entries.pop(request_id)
            expiry_timer.cancel()
            self._queued_bytes -= size
            self._backlog.remove(OPERATIONS[request[OP]].kind, request_id, client_id)
        for batcher in self._batchers:
            if request_id in batcher.held:
                _, packed = batcher.held.pop(request_id)
                self._queued_bytes -= len(packed) + REQUEST_OVERHEAD_BYTES
        queue = self._send_queues.get(user)
        if queue is not None and request_id in queue:
            self._queued_bytes -= len(queue.pop(request_id)) + REQUEST_OVERHEAD_BYTES
            if not queue:
                del self._send_queues[user]
        return self._queued_bytes < previous_bytes

    def watch(self, user: bytes, op: str, arguments: WireArray, callback: ReplyCallback) -> int:
        """Start a watch and return its ID. `callback` receives its responses until `remove_watch` is called."""
        request_id = next(self._request_ids)
        self._watches[request_id] = callback, user
        if self._queued_bytes >= MAX_QUEUE_BYTES:
            self._loop.call_later(TIMEOUT_SWEEP_INTERVAL_S, self._fail_watch, request_id)
        else:
            self._enqueue_watch_request(user, op, request_id, arguments)
        return request_id

    def _fail_watch(self, request_id: int) -> None:
        if request_id in self._watches:
            callback, _ = self._watches.pop(request_id)
            _invoke_reply_callback(callback, CONNECTION_LOST_REPLY)

    def send_one_way(self, user: bytes, op: str, *arguments: Any) -> None:
        """Send a request and ignore its response."""
        self._enqueue_watch_request(user, op, next(self._request_ids), arguments)

    def remove_watch(self, request_id: int) -> None:
        """Ignore all further frames of a watch."""
        self._watches.pop(request_id, None)

    def _enqueue_watch_request(self, user: bytes, op: str, request_id: int, arguments: WireArray) -> None:
        """Send a watch request, which is not tracked as pending."""
        packed = self._pack((VERSION, op, request_id, None, None, None, None, None, None, *arguments))
        self._enqueue(user, request_id, packed)

    def _enqueue(self, user: bytes, request_id: int, packed: bytes) -> None:
        self._send_queues[user][request_id] = packed
        self._queued_bytes += len(packed) + REQUEST_OVERHEAD_BYTES
        if not self._is_send_scheduled:
            self._send_soon()

    def _send_soon(self) -> None:
        self._is_send_scheduled = True
        self._loop.call_soon(self._send_batch)

    # ---------------------------------------------------------------- the socket

    def _open_socket(self) -> None:
        socket = self._context.socket(zmq.DEALER)
        socket.linger = 0
        socket.rcvhwm, socket.sndhwm = 0, SOCKET_QUEUE_FRAMES
        # Without a connection, a send fails. What ZeroMQ holds is dropped with the connection.
        socket.immediate = True
        socket.reconnect_ivl = RECONNECT_INTERVAL_MS
        if (keys := self._node_keys) is not None:
            set_credentials(socket, keys.cluster[0], CLIENT_PORT_LABEL, keys.node_secret)
        self._monitor_socket = retry_on_eintr(socket.get_monitor_socket, zmq.EVENT_DISCONNECTED)
        self._socket, self._poll_items = socket, [(socket, zmq.POLLIN)]
        self._loop.add_reader(int(socket.getsockopt(zmq.FD)), self._receive)
        self._loop.add_reader(int(self._monitor_socket.getsockopt(zmq.FD)), self._handle_disconnects)
        # A ZeroMQ descriptor signals nothing until its socket has been found empty.
        self._monitor_socket.poll(0)

    def _connect(self) -> None:
        if not self._socket.closed:
            self._socket.connect(self._address)
            self._receive()

    def _close_socket(self, socket: zmq.Socket[bytes], monitor_socket: zmq.Socket[bytes]) -> None:
        self._loop.remove_reader(int(socket.getsockopt(zmq.FD)))
        self._loop.remove_reader(int(monitor_socket.getsockopt(zmq.FD)))
        socket.disable_monitor()
        monitor_socket.close()
        socket.close()

    def _replace_socket(self) -> None:
        """Reconnect with a new socket, because libzmq never reconnects after it has failed to allocate a frame."""
        old_sockets = self._socket, self._monitor_socket
        try:
            self._open_socket()
        except zmq.ZMQError as error:
            log.warning("cannot open a new socket to the kv-server: %s; keeping the old socket", error)
            self._loop.call_later(TIMEOUT_SWEEP_INTERVAL_S, self._reset_unless_reconnected)
            return
        self._close_socket(*old_sockets)
        self._loop.call_later(RECONNECT_INTERVAL_MS / 1_000, self._connect)

    def _send_batch(self) -> None:
        if self._socket.closed:
            return
        self._is_send_scheduled = False
        for batcher in self._batchers:
            if batcher.held and len(batcher.held) >= batcher.window.target_size:
                self._release(batcher)
        if not self._is_send_blocked or self._socket_events() & zmq.POLLOUT:
            self._is_send_blocked = not all(map(self._send, list(self._send_queues)))
        # The descriptor is edge-triggered, and sending may have consumed the notification.
        self._receive()

    def _resume_receive(self) -> None:
        self._is_receive_deferred = False
        if not self._socket.closed:
            self._receive()

    def _receive(self) -> None:
        """Receive for up to `drain_max_ms`, so that a stream of large events cannot block the port."""
        if self._is_receive_deferred:
            return
        for batcher in self._batchers:
            batcher.window.record_in_flight(len(batcher.pending_ids))
        deadline = None
        while zmq.zmq_poll(self._poll_items, 0):
            if deadline is None:
                deadline = monotonic() + self.config.drain_max_ms / 1_000
            elif monotonic() > deadline:
                self._is_receive_deferred = True
                self._loop.call_soon(self._resume_receive)
                return
            frame = self._socket.recv(zmq.NOBLOCK, copy=False)
            # The parts of a message arrive together, and each poll costs three system calls.
            while frame.more:
                frame = self._socket.recv(zmq.NOBLOCK, copy=False)
            body = frame.bytes
            del frame
            self._dispatch_replies(_decode_replies(body, self._watches, self._try_defer))
        if self._is_send_blocked and not self._is_send_scheduled and self._socket_events():
            # The socket is writable again, or this query consumed a message notification. The next batch handles both.
            self._send_soon()

    def _socket_events(self) -> int:
        return int(self._socket.getsockopt(zmq.EVENTS))

    def _send(self, user: bytes) -> bool:
        """Send the requests of a user. Returns whether the socket took all of them; the rest stays in the queue."""
        queue, sent_count = self._send_queues.pop(user, {}), 0
        for frame in _split_into_frames(self._deduct_queue_time(queue) if self._is_send_blocked else queue.values()):
            body = b"".join(frame)
            if not self._send_frame(user, body):
                self._send_queues[user] = dict(itertools.islice(queue.items(), sent_count, None))
                return False
            sent_count += len(frame)
            self._queued_bytes -= len(body) + len(frame) * REQUEST_OVERHEAD_BYTES
        return True

    def _deduct_queue_time(self, queue: dict[int, bytes]) -> Iterator[bytes]:
        """Yield each request with the time that it has left, because the node counts from arrival. Drop expired ones.

        This is lazy, or a node that reads slowly would make this process pack the whole queue for every frame.
        """
        for request_id, packed in list(queue.items()):
            if request_id in self._pending_requests:
                _, reply_deadline, _, _, _, request = self._pending_requests[request_id]
                if (remaining_ms := _remaining_ms(reply_deadline)) <= 0:
                    self._queued_bytes -= len(queue.pop(request_id)) + REQUEST_OVERHEAD_BYTES
                    continue
                queue[request_id] = _pack_with_timeout(request, remaining_ms)
                self._queued_bytes += len(queue[request_id]) - len(packed)
            yield queue[request_id]

    def _send_frame(self, user: bytes, body: bytes) -> bool:
        """Return whether the socket accepted the frame. Only the first part of a message can block."""
        try:
            if user:
                self._socket.send(user, _SNDMORE | _NOBLOCK)
                self._socket.send(b"", _SNDMORE)
                self._socket.send(body)
            else:
                self._socket.send(body, _NOBLOCK)
        except zmq.Again:
            return False
        return True

    def _try_defer(self, reply: memoryview) -> bool:
        """Move a large reply to the reply queue, if its request has a client ID."""
        request_id = _read_request_id(reply)
        if request_id not in self._pending_requests:
            return False
        _, _, _, client_id, _, _ = self._pending_requests[request_id]
        if client_id is None:
            return False
        for batcher in self._batchers:
            # Otherwise the requests of other clients would wait in the batch window for this client's next request.
            batcher.pending_ids.discard(request_id)
        self._reply_queue.add(client_id, bytes(reply))
        return True

    def _dispatch_deferred_reply(self, reply: bytes) -> None:
        request_id = _read_request_id(memoryview(reply))
        if request_id not in self._pending_requests:
            return
        *_, call_deadline, request = self._pending_requests[request_id]
        if call_deadline == _CANCELLED and request[OP] in _READ_OPERATIONS:
            self.abandon(request_id)
            self._backlog.release(READ)
            return
        newest_term = self.term
        self._dispatch_replies((msgpack.unpackb(reply, use_list=False, max_ext_len=0),))
        self.term = max(self.term, newest_term)

    def _dispatch_replies(self, replies: Iterable[WireReply]) -> None:
        for reply in replies:
            _, request_id, status, self.cluster_id, self.node_id, self.term, revision = reply[:REPLY_RESULT]
            if revision > self.revision:  # noqa: PLR1730 -- without a call
                self.revision = revision
            self._writes.pending_ids.discard(request_id)
            self._reads.pending_ids.discard(request_id)
            if (status == _OVERLOADED or self._backlog.queues) and request_id in self._pending_requests:
                if status == _OVERLOADED:
                    self._add_to_backlog(request_id)
                    continue
                _, _, _, client_id, _, request = self._pending_requests[request_id]
                if status in _TIMEOUT_CODES:
                    self._backlog.record_loss(OPERATIONS[request[OP]].kind, client_id)
                self._backlog.release(OPERATIONS[request[OP]].kind)
            pending = self._pending_requests.pop(request_id, None) or self._watches.get(request_id)
            if pending is not None:
                _invoke_reply_callback(pending[_CALLBACK_TUPLE_INDEX], reply)

    # ---------------------------------------------------------------- an unresponsive node

    def _handle_disconnects(self) -> None:
        while self._monitor_socket.poll(0):
            recv_monitor_message(self._monitor_socket, zmq.NOBLOCK)
            self._reset_connection()

    def _reset_unless_reconnected(self) -> None:
        if self._socket.closed:
            return
        if not self._socket_events() & zmq.POLLOUT:
            self._reset_connection()
        self._receive()

    def _reset_connection(self) -> None:
        """Replace the socket, and fail all requests and watches."""
        self._replace_socket()
        for request_id in list(self._backlog_entries):
            self._dequeue(request_id)
        pending_requests, self._pending_requests = self._pending_requests, {}
        watches, self._watches = self._watches, {}
        self._send_queues.clear()
        for batcher in self._batchers:
            batcher.held.clear()
            batcher.pending_ids.clear()
        self._queued_bytes = 0
        for callback, *_ in pending_requests.values():
            _invoke_reply_callback(callback, CONNECTION_LOST_REPLY)
        for on_frame, _ in watches.values():
            _invoke_reply_callback(on_frame, CONNECTION_LOST_REPLY)

    def _sweep_timeouts(self) -> None:
        now = monotonic()
        for request_id in [
            request_id
            for request_id, (_, deadline, _, _, _, _) in self._pending_requests.items()
            if deadline < now and request_id not in self._backlog_entries
        ]:
            self.abandon(request_id)
        if now >= self._next_keep_alive_at and self._queued_bytes < MAX_QUEUE_BYTES:
            self._next_keep_alive_at = now + WATCH_KEEP_ALIVE_INTERVAL_S
            for request_id, (_, user) in self._watches.items():
                keep_alive_op = WatchCreditOp(watch=request_id, credit_bytes=0)
                self.send_one_way(user, keep_alive_op.declaration.name, *keep_alive_op.to_wire())
        self._timeout_sweep_timer = self._loop.call_later(TIMEOUT_SWEEP_INTERVAL_S, self._sweep_timeouts)

    def close(self) -> None:
        """Close the connection."""
        self._timeout_sweep_timer.cancel()
        self._reply_queue.close()
        self._close_socket(self._socket, self._monitor_socket)
        self._context.destroy(linger=0)
