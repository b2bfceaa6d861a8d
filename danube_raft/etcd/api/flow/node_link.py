"""The etcd process's connection to the kv-server of its node.

It sends requests like any client, but only to this node, and never twice. The requests of one event-loop iteration are
sent in one frame. On an overloaded host, writes and linearizable reads may be held until more arrive
(`batch_window.py`). Other requests overtake them, which is safe because a held request has no response yet.

Each request gets exactly one response: the node's, or Uncertain if the connection is lost or the node does not respond.
A watch gets all of its frames, and `CONNECTION_LOST_REPLY` after a lost connection so that it can restart.

While the node is down or not reading, requests wait here and not in ZeroMQ, so that one that has timed out or was
cancelled is never sent. The callers bound their number (`unary.py`).

`user` names the user on whose behalf a request is sent (`pack_caller` in `node/handler.py`). With a
cluster key, the kv-server trusts it because the connection is authenticated with the node's own key.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final, TypeAlias

from danube_raft.config import Config
from danube_raft.errors import RequestTooLarge, Uncertain
from danube_raft.etcd.api.flow.batch_window import (
    SLOW_NETWORK_READ_WAIT_FRACTION,
    SLOW_NETWORK_WRITE_WAIT_FRACTION,
    BatchWindow,
)
from danube_raft.etcd.api.flow.batcher import Batcher
from danube_raft.etcd.api.flow.call_queue import CallQueue
from danube_raft.etcd.api.flow.cpu_queue import CpuQueue
from danube_raft.etcd.api.flow.large_read_queue import LargeReads
from danube_raft.etcd.api.flow.node_socket import NodeSocket, SocketCallbacks
from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.api.flow.reply_decoder import ReplyDecoder, decode_reply, read_request_id
from danube_raft.etcd.api.flow.upload_queue import UploadQueue
from danube_raft.flow.memory import MemoryAccount
from danube_raft.flow.ticket import Ticket
from danube_raft.node.handler import SEVERAL_CALLERS
from danube_raft.node.system.host import cpu_times
from danube_raft.wire import codec
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_REVISION, TIMEOUT_MS, VERSION, WireReply
from danube_raft.wire.codec import WireArray
from danube_raft.wire.credentials import NodeKeys
from danube_raft.wire.declarations import READ, WRITE
from danube_raft.wire.limits import (
    GUARANTEED_FRAME_BYTES,
    GUARANTEED_REQUESTS_PER_FRAME,
    MAX_COMMAND_BYTES,
    MAX_REQUEST_DURATION_MS,
)
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.watch_operations import WINDOW_MARKER_ID, WatchCreditOp

_WRITE_OPERATIONS: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.kind == WRITE)
WINDOW_DIVISOR: Final = 4
"""The calls of one kind may have this fraction of `waiting_max_bytes` in flight."""
TIMEOUT_SWEEP_INTERVAL_S = 1.0
"""How often new requests get their timers. Most have a response by then, and never need one."""
REPLY_GRACE_MS = 1_000
"""The node responds by the deadline. A response that is this much later is considered lost."""
CONNECTION_LOST_REPLY: Final = (VERSION, 0, Uncertain.code, 0, 0, 0, 0, "the connection to this node was lost", None)
"""The response to every request that was in flight when the connection was lost."""
_TOO_LARGE_MESSAGE: Final = f"the limit is {MAX_COMMAND_BYTES} bytes after the translation for the node"
TOO_LARGE_REPLY: Final = (VERSION, 0, RequestTooLarge.code, 0, 0, 0, 0, _TOO_LARGE_MESSAGE, None)

ReplyCallback: TypeAlias = Callable[[WireReply], None]
_PendingRequest: TypeAlias = tuple[ReplyCallback, float, Ticket | None, Batcher | None]
"""The callback, the time by which the node must have responded, the ticket, and the batcher that counts the request."""

log = logging.getLogger("danube_raft.etcd")


def _invoke_reply_callback(callback: ReplyCallback, reply: WireReply) -> None:
    """Invoke a response callback. A failure for one client must not prevent the responses to others."""
    try:
        callback(reply)
    except MemoryError:
        raise  # The event loop's exception handler exits the process.
    except Exception:
        log.exception("failed to deliver a response to an etcd client")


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
        self.large_reads = LargeReads(self.memory)
        """Where large reads wait before they use this link."""
        self.uploads = UploadQueue(self.memory, self.rejections)
        max_window_bytes = config.waiting_max_bytes // WINDOW_DIVISOR
        self.call_queues = {
            kind: CallQueue(self.memory, self.rejections, self.large_reads.backlogs, max_window_bytes)
            for kind in (READ, WRITE)
        }
        """Where unary calls wait before they use this link."""
        self.cpu_queue = CpuQueue()
        self._loop = asyncio.get_running_loop()
        self.call_at_iteration_end: Callable[[Callable[[], None]], object] = self._loop.call_soon

        self._last_request_id = 0
        self._pending_requests: dict[int, _PendingRequest] = {}
        """In the order of their IDs."""
        self._reply_timers: dict[int, asyncio.TimerHandle] = {}
        self._last_swept_id = 0
        self._watches: dict[int, ReplyCallback] = {}
        self._unsent: OrderedDict[int, tuple[bytes, bytes]] = OrderedDict()
        """The user and the packed request, by its ID."""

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
        ticket: Ticket | None = None,
    ) -> int:
        """Send a request on behalf of `user` and return its ID. `callback` is called with the response.

        Replies to requests without a `ticket` are delivered in the node's order.
        """
        self._last_request_id = request_id = self._last_request_id + 1
        client_id = None if ticket is None else ticket.connection
        packed = self._pack((VERSION, op, request_id, timeout_ms, consistency, None, client_id, None, None, *arguments))
        if len(packed) > GUARANTEED_FRAME_BYTES:
            self._pack = codec.packer()  # A packer never shrinks its buffer.
            if len(packed) > MAX_COMMAND_BYTES:
                self._loop.call_soon(_invoke_reply_callback, callback, TOO_LARGE_REPLY)
                return request_id

        batcher = self._writes if op in _WRITE_OPERATIONS else self._reads if consistency == LINEARIZABLE else None
        timeout_s = (timeout_ms if timeout_ms < MAX_REQUEST_DURATION_MS else MAX_REQUEST_DURATION_MS) / 1_000
        self._pending_requests[request_id] = callback, monotonic() + timeout_s, ticket, batcher
        if batcher is None:
            self._unsent[request_id] = user, packed
        else:
            batcher.held[request_id] = user, packed
            batcher.pending_count += 1
            window = batcher.window
            if window.target_size and len(batcher.held) < window.target_size:
                if batcher.timer is None:
                    batcher.timer = self._loop.call_later(window.closes_at - monotonic(), self._send_batch, batcher)
                return request_id
        if not self._is_send_scheduled:
            self.poll_soon()
        return request_id

    def cancel(self, request_id: int) -> None:
        """Abandon a request whose client is gone, unless the node has it."""
        if request_id in self._unsent or request_id in self._writes.held or request_id in self._reads.held:
            self.abandon(request_id)

    def abandon(self, request_id: int) -> None:
        """Stop waiting for the response to a request. Its callback receives `CONNECTION_LOST_REPLY`."""
        if request_id in self._pending_requests:
            for unsent in (self._unsent, self._writes.held, self._reads.held):
                unsent.pop(request_id, None)
            _invoke_reply_callback(self._finish(request_id, has_succeeded=False), CONNECTION_LOST_REPLY)

    def _finish(self, request_id: int, has_succeeded: bool) -> ReplyCallback:
        callback, _, _, batcher = self._pending_requests[request_id]
        del self._pending_requests[request_id]
        if request_id in self._reply_timers:
            self._reply_timers.pop(request_id).cancel()
        if batcher is not None:
            batcher.pending_count -= 1
            if batcher.timed_id == request_id:
                batcher.finish_timing(has_succeeded, self.term)
        return callback

    # ---------------------------------------------------------------- watches

    def watch(
        self, user: bytes, op: str, arguments: WireArray, callback: ReplyCallback, client_id: int | None = None
    ) -> int:
        """Start a watch and return its ID. `callback` receives its responses until `remove_watch` is called."""
        request_id = self._send_untracked(user, op, arguments, client_id)
        self._watches[request_id] = callback
        return request_id

    def send_one_way(self, user: bytes, op: str, *arguments: Any) -> None:
        """Send a request and ignore its response."""
        self._send_untracked(user, op, arguments)

    def remove_watch(self, request_id: int) -> None:
        """Ignore all further frames of a watch."""
        self._watches.pop(request_id, None)

    def _send_untracked(self, user: bytes, op: str, arguments: WireArray, client_id: int | None = None) -> int:
        self._last_request_id = request_id = self._last_request_id + 1
        serial = 1 if client_id else None
        fields = (VERSION, op, request_id, None, None, None, client_id, serial, None, *arguments)
        self._unsent[request_id] = user, self._pack(fields)
        self.poll_soon()
        return request_id

    # ---------------------------------------------------------------- sending

    def poll_soon(self) -> None:
        """Send and receive in this event-loop iteration, without waiting for the socket's descriptor."""
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            self.call_at_iteration_end(self._send_batch)

    def _send_batch(self, due_batcher: Batcher | None = None) -> None:
        if self._socket.is_closed:
            return
        self._is_send_scheduled = False
        for batcher in self._batchers:
            if batcher is due_batcher or (batcher.held and len(batcher.held) >= batcher.window.target_size):
                self._unsent |= batcher.close_window()

        if not self._socket.is_blocked or self._socket.is_writable():
            while self._unsent and self._try_send_frame():
                pass
            self._socket.is_blocked = bool(self._unsent)
        self._socket.receive()

    def _try_send_frame(self) -> bool:
        """Send as many requests as every node accepts in one frame. Those of a user stay in order."""
        parts_by_user: defaultdict[bytes, list[bytes]] = defaultdict(list)
        frame_ids: list[int] = []
        frame_bytes = 0
        for request_id, (user, packed) in islice(self._unsent.items(), GUARANTEED_REQUESTS_PER_FRAME):
            frame_bytes += len(packed) + (0 if user in parts_by_user else len(user))
            if frame_ids and frame_bytes > GUARANTEED_FRAME_BYTES:
                break
            frame_ids.append(request_id)
            if part := self._deduct_wait(request_id, packed) if self._socket.is_blocked else packed:
                parts_by_user[user].append(part)

        if len(parts_by_user) > 1:
            bodies = [(user, b"".join(parts)) for user, parts in parts_by_user.items()]
            parts_by_user = defaultdict(list, {SEVERAL_CALLERS: [codec.pack(bodies)]})
        for user in parts_by_user:
            if not self._socket.send(user, b"".join(parts_by_user[user])):
                return False
        for request_id in frame_ids:
            del self._unsent[request_id]
        return True

    def _deduct_wait(self, request_id: int, packed: bytes) -> bytes:
        """Pack a request with the time that it has left, because the node counts from arrival. Empty if it has none."""
        if request_id not in self._pending_requests:
            return packed
        _, deadline, _, _ = self._pending_requests[request_id]
        timeout_ms = int(1_000 * (deadline - monotonic()))
        fields = codec.unpack(packed)
        return codec.pack((*fields[:TIMEOUT_MS], timeout_ms, *fields[TIMEOUT_MS + 1 :])) if timeout_ms > 0 else b""

    # ---------------------------------------------------------------- receiving

    def _receive(self, body: bytes) -> None:
        for batcher in self._batchers:
            if batcher.pending_count > 1:
                batcher.window.record_in_flight(batcher.pending_count)
        self._dispatch_replies(self._decoder.decode(body))

    def _try_defer(self, reply: memoryview) -> bool:
        """Let a large reply wait for CPU time, if its request has a ticket."""
        request_id = read_request_id(reply)
        if request_id not in self._pending_requests:
            return False
        _, _, ticket, _ = self._pending_requests[request_id]
        if ticket is None:
            return False
        callback = self._finish(request_id, has_succeeded=True)
        self.cpu_queue.add(ticket, partial(self._deliver_deferred_reply, callback, bytes(reply)))
        return True

    def _deliver_deferred_reply(self, callback: ReplyCallback, packed: bytes) -> None:
        reply = decode_reply(packed)
        self.revision = max(self.revision, reply[REPLY_REVISION])
        _invoke_reply_callback(callback, reply)

    def _dispatch_replies(self, replies: Iterable[WireReply]) -> None:
        for reply in replies:
            _, request_id, status, self.cluster_id, self.node_id, self.term, revision = reply[:REPLY_RESULT]
            if revision > self.revision:  # noqa: PLR1730 -- without a call
                self.revision = revision

            if request_id in self._pending_requests:
                _invoke_reply_callback(self._finish(request_id, not status), reply)
            elif request_id in self._watches:
                _invoke_reply_callback(self._watches[request_id], reply)
            elif request_id == WINDOW_MARKER_ID and not status:
                self.send_one_way(b"", WatchCreditOp.declaration.name, WINDOW_MARKER_ID, *reply[REPLY_RESULT:])

    # ---------------------------------------------------------------- an unresponsive node

    def _fail_all(self) -> None:
        """Fail the requests and watches of a lost connection, but not those that their callbacks start."""
        request_ids = list(self._pending_requests)
        watch_ids = list(self._watches)
        self._unsent.clear()
        for request_id in request_ids:
            self.abandon(request_id)
        for watch_id in watch_ids:
            if watch_id in self._watches:
                _invoke_reply_callback(self._watches.pop(watch_id), CONNECTION_LOST_REPLY)

    def _sweep_timeouts(self) -> None:
        for request_id, (_, deadline, _, _) in reversed(self._pending_requests.items()):
            if request_id <= self._last_swept_id:
                break
            wait_s = max(0, deadline + REPLY_GRACE_MS / 1_000 - monotonic())
            self._reply_timers[request_id] = self._loop.call_later(wait_s, self.abandon, request_id)
        self._last_swept_id = self._last_request_id
        self._timeout_sweep_timer = self._loop.call_later(TIMEOUT_SWEEP_INTERVAL_S, self._sweep_timeouts)

    def close(self) -> None:
        """Close the connection."""
        for timer in (self._timeout_sweep_timer, *self._reply_timers.values()):
            timer.cancel()
        for queue in (self.uploads, *self.call_queues.values()):
            queue.close()
        self.cpu_queue.close()
        self._socket.close()
