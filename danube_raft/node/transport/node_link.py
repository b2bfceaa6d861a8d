"""The etcd process's connection to the kv-server of its node.

It sends requests like any client, but only to this node, and never retries, because etcd clients have their own retry
logic. The requests of one event-loop iteration are sent in one frame, which on an overloaded host may wait for more
(`batch_window.py`). Each request gets exactly one response: the node's, or Uncertain if the connection is lost or the
node does not respond. A watch gets all of its frames, and `LOST` after a lost connection so that it can restart.

While the node is down or not reading, requests are queued here and not in ZeroMQ. This gives the queue a limit, beyond
which requests fail with Overloaded, and ensures that a request that timed out in the queue is never sent.

`user` is a frame that names the user on whose behalf a request is sent (`on_behalf` in `node/handler.py`). With a
cluster key, the kv-server trusts that frame because the connection is authenticated with the node's own key.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from time import monotonic
from typing import Any, Final

import msgpack
import zmq
from zmq.utils.monitor import recv_monitor_message

from danube_raft.config import Config
from danube_raft.errors import Overloaded, Uncertain
from danube_raft.node.system.host import processor_times
from danube_raft.node.transport.authenticator import prove
from danube_raft.node.transport.batch_window import BatchWindow
from danube_raft.node.transport.local_edge import open_context
from danube_raft.wire import codec
from danube_raft.wire.client import R_REQUEST_ID, R_RESULT, R_STATUS, TIMEOUT_MS, VERSION
from danube_raft.wire.credentials import CLIENT_PORT_LABEL, NodeKeys
from danube_raft.wire.limits import FRAME_BYTES, FRAME_REQUESTS, REQUEST_MS, WATCH_SILENCE_MS
from danube_raft.wire.operations import POLLS

Reply = tuple[Any, ...]
"""A response in the node's wire format; see `wire/client.py`."""
Done = Callable[[Reply], None]

_MORE, _NOBLOCK = int(zmq.SNDMORE), int(zmq.NOBLOCK)
_HEAD_BYTES: Final = 2
"""A watch's reply has fewer than 16 fields and a version below 128, so each takes one byte."""
_ID_BYTES: Final = {**dict.fromkeys(range(0x80), 1), 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9}
"""The size of an unsigned integer in MessagePack, by its first byte."""
WAITING_MAX = 100_000
"""Requests without a response, whether they were sent or not."""
QUEUE_BYTES = 128 << 20
"""Requests that were not sent yet."""
REQUEST_COST = 200
"""The overhead that each request counts against `QUEUE_BYTES` in addition to its packed size."""
SOCKET_FRAMES = 32
"""Frames that ZeroMQ holds for a node that is connected but does not read."""
SWEEP_S = 1.0
"""How often to check for requests whose response is overdue."""
KEEP_ALIVE_S = WATCH_SILENCE_MS / 3_000
"""How often keep-alives for the watches are sent to the node."""
LATE_MS = 1_000
"""The node responds by the deadline. A response that is this much later is considered lost."""
RECONNECT_MS = 20
LOST: Final = (VERSION, 0, Uncertain.code, 0, 0, 0, 0, "the connection to this node was lost", None)
"""The response to every request that was in flight when the connection was lost."""
FULL: Final = (VERSION, 0, Overloaded.code, 0, 0, 0, 0, "too many requests are waiting for this node", None)


log = logging.getLogger("danube_raft.etcd")


def _pass_on(done: Done, reply: Reply) -> None:
    """Invoke a response callback. A failure for one client must not prevent the responses to others."""
    try:
        done(reply)
    except Exception:
        log.exception("failed to deliver a response to an etcd client")


def _frames(requests: list[bytes]) -> Iterator[list[bytes]]:
    """Split packed requests into frames that every node accepts."""
    frame: list[bytes] = []
    size = 0
    for request in requests:
        if frame and (len(frame) == FRAME_REQUESTS or size + len(request) > FRAME_BYTES):
            yield frame
            frame, size = [], 0
        frame.append(request)
        size += len(request)
    if frame:
        yield frame


def _replies(body: bytes, watches: Container[int]) -> Iterator[Reply]:
    """Yield the replies in a message of the node, and decode a frame only once for all `watches` that get it.

    Those replies are adjacent and differ only in the request ID:

        array header, version | request ID | status, cluster ID, node ID, term, revision, result
        ------- head --------                ----------------------- tail ----------------------

    MessagePack is self-delimiting, so the same head, an integer and the same tail are one complete reply with the same
    contents. Such replies share their immutable result, which makes comparing their events cheap.
    """
    unpacker = msgpack.Unpacker(use_list=False, max_ext_len=0, max_buffer_size=max(len(body), 1))
    unpacker.feed(body)
    end, total = 0, len(body)
    while end < total:
        reply = unpacker.unpack()
        start, end = end, unpacker.tell()
        yield reply
        if end == total or reply[R_REQUEST_ID] not in watches:
            continue
        id_at = start + _HEAD_BYTES
        head, tail = body[start:id_at], body[id_at + _ID_BYTES[body[id_at]] : end]
        before, after = reply[:R_REQUEST_ID], reply[R_STATUS:]
        while body.startswith(head, end):
            id_at = end + _HEAD_BYTES
            tail_at = id_at + _ID_BYTES[body[id_at]]
            if not body.startswith(tail, tail_at):
                break
            end = tail_at + len(tail)
            number = body[id_at] if tail_at == id_at + 1 else int.from_bytes(body[id_at + 1 : tail_at])
            yield (*before, number, *after)
        unpacker.read_bytes(end - unpacker.tell())


class NodeLink:
    """Sends requests and delivers the responses to callbacks."""

    def __init__(self, config: Config, address: str, keys: NodeKeys | None, first: NodeLink | None = None) -> None:
        self.cluster_id = self.node_id = self.term = self.revision = 0
        """Taken from the newest response. Only the first connection keeps these values, on behalf of all."""
        self.config, self._address, self._keys = config, address, keys
        self._first = first or self
        self._next: NodeLink | None = None
        """An overflow connection for the watches that exceed this connection's limit."""
        self._loop = asyncio.get_running_loop()
        self._context = open_context(io_threads=1)
        self._socket = self._context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.rcvhwm, self._socket.sndhwm = 0, SOCKET_FRAMES
        # Without a connection, a send fails. What ZeroMQ holds is dropped with the connection.
        self._socket.immediate = True
        self._socket.reconnect_ivl = RECONNECT_MS
        self._monitor = self._socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        if keys is not None:
            prove(self._socket, keys.cluster[0], CLIENT_PORT_LABEL, keys.node_secret)
        self._socket.connect(address)
        self._numbers = itertools.count(1)
        self._waiting: dict[int, tuple[Done, float, bytes]] = {}
        """By id: the callback for the response, when the response counts as lost, and the user."""
        self._watches: dict[int, tuple[Done, bytes]] = {}
        """By ID: the callback for the watch's frames, and the user."""
        self._keep_alive_at = 0.0
        self._requests: defaultdict[bytes, dict[int, bytes]] = defaultdict(dict)
        """By user and id: the packed requests of the next batch."""
        self._queued_bytes = 0
        self._is_blocked = False
        """Whether the socket has not taken all of the last batch."""
        self._held = 0
        """The number of requests in the next batch that expect a response."""
        self._polls = 0
        """The number of pending polls. Batches do not wait for their clients."""
        self._window = BatchWindow(config.etcd_batch_max_ms / 1_000, processor_times)
        self._sending: asyncio.Handle | None = None
        """Sends the next batch."""
        self._is_due = False
        """Whether the next batch is sent in this event-loop iteration."""
        self._readable = [(self._socket, zmq.POLLIN)]
        self._pack = codec.packer()
        self._loop.add_reader(int(self._socket.getsockopt(zmq.FD)), self._receive)
        self._loop.add_reader(int(self._monitor.getsockopt(zmq.FD)), self._look_at_connection)
        self._sweeping = self._loop.call_later(SWEEP_S, self._sweep)
        # A ZeroMQ descriptor signals nothing until its socket has been found empty.
        self._look_at_connection()

    # ---------------------------------------------------------------- requests

    def ask(
        self,
        user: bytes,
        op: str,
        arguments: tuple[Any, ...],
        done: Done,
        consistency: str | None = None,
        timeout_ms: int = 5_000,
    ) -> int:
        """Send a request on behalf of `user` and return its ID. `done` is called with the response."""
        number = next(self._numbers)
        # The process's own few requests have no user. They bypass the limit, or overload would look like leader loss.
        if user and (len(self._waiting) >= WAITING_MAX or self._queued_bytes >= QUEUE_BYTES):
            self._loop.call_soon(_pass_on, done, FULL)
            return number
        if op in POLLS:
            done = self._counted_as_poll(done)
        packed = self._pack((VERSION, op, number, timeout_ms, consistency, None, None, None, None, *arguments))
        self._waiting[number] = done, monotonic() + (min(timeout_ms, REQUEST_MS) + LATE_MS) / 1_000, user
        self._requests[user][number] = packed
        self._queued_bytes += len(packed) + REQUEST_COST
        self._held += 1
        if not self._is_due:
            if self._held >= self._window.enough:
                self._send_soon()
            elif self._sending is None:
                self._sending = self._loop.call_later(self._window.closes_at - monotonic(), self._send_batch)
        return number

    def _counted_as_poll(self, done: Done) -> Done:
        def answered(reply: Reply) -> None:
            self._polls -= 1
            done(reply)

        self._polls += 1
        return answered

    def abandon(self, number: int) -> None:
        """Stop waiting for the response to a request. Its callback receives `LOST`."""
        waiting = self._waiting.pop(number, None)
        if waiting is not None:
            done, _, user = waiting
            self._dequeue(user, number)
            _pass_on(done, LOST)

    def _dequeue(self, user: bytes, number: int) -> None:
        """Remove a request from the queue, if it is still there."""
        queue = self._requests.get(user)
        if queue is not None and number in queue:
            self._queued_bytes -= len(queue.pop(number)) + REQUEST_COST
            if not queue:
                del self._requests[user]

    @property
    def watches(self) -> int:
        """The number of watches, including those on overflow connections."""
        return len(self._watches) + (0 if self._next is None else self._next.watches)

    def with_room(self) -> NodeLink:
        """Return a connection with capacity for another watch. The node limits the watches per connection."""
        link = self
        while len(link._watches) >= self.config.watches_per_connection_max:
            if link._next is None:
                link._next = NodeLink(self.config, self._address, self._keys, self)
            link = link._next
        return link

    def watch(self, user: bytes, op: str, arguments: tuple[Any, ...], frame: Done) -> int:
        """Start a watch and return its ID. `frame` is called with each of its responses until `forget` is called."""
        number = next(self._numbers)
        self._watches[number] = frame, user
        if self._queued_bytes >= QUEUE_BYTES:
            self._loop.call_later(SWEEP_S, self._lose_watch, number)
        else:
            self._post(user, op, number, arguments)
        return number

    def _lose_watch(self, number: int) -> None:
        if number in self._watches:
            _pass_on(self._watches.pop(number)[0], LOST)

    def tell(self, user: bytes, op: str, *arguments: Any) -> None:
        """Send a request and ignore its response."""
        self._post(user, op, next(self._numbers), arguments)

    def forget(self, number: int) -> None:
        """Ignore all further frames of a watch."""
        self._watches.pop(number, None)

    def _post(self, user: bytes, op: str, number: int, arguments: tuple[Any, ...]) -> None:
        """Send a watch request without waiting for the batch window, because the watch may need its credit."""
        packed = self._pack((VERSION, op, number, None, None, None, None, None, None, *arguments))
        self._requests[user][number] = packed
        self._queued_bytes += len(packed) + REQUEST_COST
        if not self._is_due:
            self._send_soon()

    def _send_soon(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
        self._sending, self._is_due = self._loop.call_soon(self._send_batch), True

    # ---------------------------------------------------------------- the socket

    def _send_batch(self) -> None:
        if self._socket.closed:
            return
        self._window.count(len(self._waiting) - self._polls)
        if self._held or not self._is_blocked:
            # The rest of a blocked batch is not a new batch.
            self._window.sent(self._held, monotonic())
        self._held, self._sending, self._is_due = 0, None, False
        if not self._is_blocked or self._events() & zmq.POLLOUT:
            self._is_blocked = not all(map(self._send, list(self._requests)))
        # The descriptor is edge-triggered, and sending may have consumed the notification.
        self._receive()

    def _receive(self) -> None:
        self._window.count(len(self._waiting) - self._polls)
        while zmq.zmq_poll(self._readable, 0):
            frame = self._socket.recv(zmq.NOBLOCK, copy=False)
            # The parts of a message arrive together, and each poll costs three system calls.
            while frame.more:
                frame = self._socket.recv(zmq.NOBLOCK, copy=False)
            self._take(frame.bytes)
        if self._is_blocked and not self._is_due and self._events():
            # The socket is writable again, or this query consumed a message notification. The next batch handles both.
            self._send_soon()

    def _events(self) -> int:
        return int(self._socket.getsockopt(zmq.EVENTS))

    def _send(self, user: bytes) -> bool:
        """Send the requests of a user. Returns whether the socket took all of them; the rest stays in the queue."""
        if self._is_blocked:
            self._shorten_timeouts(user)
        queue = self._requests.pop(user, {})
        requests, sent = list(queue.values()), 0
        for frame in _frames(requests):
            body = b"".join(frame)
            if not self._send_frame(user, body):
                self._requests[user] = dict(itertools.islice(queue.items(), sent, None))
                return False
            sent += len(frame)
            self._queued_bytes -= len(body) + len(frame) * REQUEST_COST
        return True

    def _shorten_timeouts(self, user: bytes) -> None:
        """Deduct queueing time from each timeout, because the node counts from arrival. Drop expired requests."""
        queue, now = self._requests[user], monotonic()
        for number in queue.keys() & self._waiting.keys():
            left_ms = int((self._waiting[number][1] - now) * 1_000) - LATE_MS
            if left_ms <= 0:
                self._dequeue(user, number)
                continue
            (request,) = codec.unpack_stream(queue[number])
            packed = self._pack((*request[:TIMEOUT_MS], left_ms, *request[TIMEOUT_MS + 1 :]))
            self._queued_bytes += len(packed) - len(queue[number])
            queue[number] = packed

    def _send_frame(self, user: bytes, body: bytes) -> bool:
        """Return whether the socket accepted the frame. Only the first part of a message can block."""
        try:
            if user:
                self._socket.send(user, _MORE | _NOBLOCK)
                self._socket.send(b"", _MORE)
                self._socket.send(body)
            else:
                self._socket.send(body, _NOBLOCK)
        except zmq.Again:
            return False
        return True

    def _take(self, body: bytes) -> None:
        first = self._first
        for reply in _replies(body, self._watches):
            _, number, _, first.cluster_id, first.node_id, first.term, revision = reply[:R_RESULT]
            if revision > first.revision:  # noqa: PLR1730 -- without a call
                first.revision = revision
            waiting = self._waiting.pop(number, None) or self._watches.get(number)
            if waiting is not None:
                _pass_on(waiting[0], reply)

    # ---------------------------------------------------------------- an unresponsive node

    def _look_at_connection(self) -> None:
        while self._monitor.poll(0):
            recv_monitor_message(self._monitor, zmq.NOBLOCK)
            waiting, self._waiting = self._waiting, {}
            watches, self._watches = self._watches, {}
            self._requests.clear()
            self._queued_bytes = 0
            for done, _, _ in waiting.values():
                _pass_on(done, LOST)
            for frame, _ in watches.values():
                _pass_on(frame, LOST)

    def _sweep(self) -> None:
        now = monotonic()
        for number in [number for number, (_, until, _) in self._waiting.items() if until < now]:
            self.abandon(number)
        if now >= self._keep_alive_at and self._queued_bytes < QUEUE_BYTES:
            self._keep_alive_at = now + KEEP_ALIVE_S
            for number, (_, user) in self._watches.items():
                self.tell(user, "watch_credit", number, 0)
        self._sweeping = self._loop.call_later(SWEEP_S, self._sweep)

    def close(self) -> None:
        """Close the connection, and those that were opened for more watches."""
        if self._next is not None:
            self._next.close()
        self._sweeping.cancel()
        self._loop.remove_reader(int(self._socket.getsockopt(zmq.FD)))
        self._loop.remove_reader(int(self._monitor.getsockopt(zmq.FD)))
        self._socket.disable_monitor()
        self._socket.close()
        self._context.destroy(linger=0)
