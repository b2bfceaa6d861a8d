"""The streams of an HTTP/2 connection, and flow control for their responses (RFC 9113, 5.2).

Invariants:
- `unsent` is the total size of the streams' queues. Data is sent as far as both windows and the transport allow.
- A stream is in `_blocked` while it has queued data that cannot be sent.
- `_abandoned` counts cancelled requests whose work is still in progress: `len(streams) + _abandoned ≤ CALLS`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import lru_cache

from danube_raft.grpc import limits
from danube_raft.grpc.exchange import Caller, Exchange, Fields
from danube_raft.grpc.frames import END_HEADERS, END_STREAM, HEAD, NUMBER, Code, Kind, frame
from danube_raft.grpc.headers import NO_TABLE, Headers, literal

FIRST_WINDOW = 65_535
"""The initial flow-control window of both sides."""
_HEADERS, _DATA = int(Kind.HEADERS), int(Kind.DATA)
"""Plain integers for the hot path, because enum member lookup is slow."""


@lru_cache(512)
def _block(fields: tuple[tuple[str, str], ...]) -> bytes:
    return NO_TABLE + b"".join([literal(name, value) for name, value in fields])


def block_of(fields: Fields) -> bytes:
    """The header block of a response. Blocks are cached, because most responses share a few of them."""
    return _block(tuple(fields.items()))


class Stream(Exchange):
    """A request on an HTTP/2 connection."""

    __slots__ = (
        "_connection",
        "_ending",
        "_has_begun",
        "_held",
        "_queue",
        "_waiting",
        "has_ended",
        "is_closed",
        "number",
        "received",
        "window",
    )

    def __init__(self, connection: Streams, number: int, headers: Headers) -> None:
        Exchange.__init__(self, headers, connection.caller)
        self.number = number
        self.window = connection.first_window
        """The remaining send window of this stream."""
        self.received = 0
        self.has_ended = False
        """Whether the client has sent END_STREAM."""
        self.is_closed = False
        self._connection = connection
        self._queue: deque[bytes | memoryview] | None = None
        """Allocated on demand, because most responses are sent immediately."""
        self._waiting = 0
        self._ending: bytes | None = None
        """The final frame, set once the response is complete."""
        self._has_begun = False
        self._held = 0

    def is_long(self) -> bool:
        """Whether more than one frame of data is queued."""
        return self._waiting > limits.FRAME_BYTES

    def hold(self, size: int) -> bool:
        connection = self._connection
        connection.held += size - self._held
        self._held = size
        return connection.held <= limits.UNFINISHED_BYTES

    def begin(self, status: int, fields: Fields) -> None:
        if not self.is_over and not self._has_begun:
            self._has_begun = True
            block = block_of({":status": str(status), **fields})
            self._connection.write(frame(Kind.HEADERS, END_HEADERS, self.number, block))

    def write(self, data: bytes) -> None:
        connection, size = self._connection, len(data)
        if not size or self.is_over:
            return
        if connection.unsent > limits.UNSENT_BYTES and self._waiting + size > limits.FRAME_BYTES:
            connection.shed(self)
            return
        if self._queue is None:
            self._queue = deque()
        self._queue.append(data)
        self._waiting += size
        connection.unsent += size
        self.send()

    def finish(self, trailers: Fields | None = None) -> None:
        if trailers is None:
            self._end(frame(Kind.DATA, END_STREAM, self.number))
        else:
            self._end(frame(Kind.HEADERS, END_HEADERS | END_STREAM, self.number, block_of(trailers)))

    def finish_empty(self, head: Fields, trailers: Fields) -> None:
        self.finish(trailers if self._has_begun else {":status": "200", **head, **trailers})

    def _end(self, last: bytes) -> None:
        if self.is_working:
            self.is_working = False
            self._connection.work_done(self)
        if not self.is_over:
            self.is_over, self._ending = True, last
            self.send()

    def answer(self, head: bytes, body: bytes, trailers: bytes) -> None:
        """Send a complete response with pre-encoded headers. This is the fast path for the common case."""
        connection, size = self._connection, len(body)
        if (
            self._has_begun
            or self.is_over
            or connection.is_paused
            or size > connection.window
            or size > self.window
            or size > connection.frame_bytes
        ):
            if not self.is_over and not self._has_begun:
                self._has_begun = True
                connection.write(frame(Kind.HEADERS, END_HEADERS, self.number, head))
            self.write(body)
            self._end(frame(Kind.HEADERS, END_HEADERS | END_STREAM, self.number, trailers))
            return
        connection.window -= size
        connection.has_sent = True
        number = self.number
        connection.write(
            b"".join((
                HEAD.pack(len(head) << 8 | _HEADERS, END_HEADERS, number), head,
                HEAD.pack(size << 8 | _DATA, 0, number), body,
                HEAD.pack(len(trailers) << 8 | _HEADERS, END_HEADERS | END_STREAM, number), trailers,
            ))
        )  # fmt: skip
        self.is_working = False
        connection.remove(self)

    def send(self) -> None:
        """Send as much queued data as the windows allow, and the final frame once the queue is empty."""
        connection, queue = self._connection, self._queue
        while queue:
            if connection.window <= 0 or self.window <= 0 or connection.is_paused:
                connection.block(self)
                return
            data = queue.popleft()
            size = len(data)
            if size > connection.window or size > self.window or size > connection.frame_bytes:
                size = min(connection.window, self.window, connection.frame_bytes)
                # Copying the remainder for each frame would take seconds for a large response.
                data = memoryview(data)
                queue.appendleft(data[size:])
                data = data[:size]
            connection.window -= size
            self.window -= size
            self._waiting -= size
            connection.unsent -= size
            connection.has_sent = connection.has_moved = True
            connection.write(HEAD.pack(size << 8 | _DATA, 0, self.number) + data)
        if self._ending is not None:
            connection.write(self._ending)
            connection.remove(self)
        elif self._has_begun:
            self.on_sent()

    def drop(self) -> None:
        """Mark the stream as closed and discard its unsent data."""
        self.is_over = self.is_closed = True
        self.hold(0)
        self._connection.unsent -= self._waiting
        self._queue = None
        self._waiting = 0


class Streams:
    """The streams of one connection, and their shared state."""

    def __init__(self, write: Callable[[bytes], None], caller: Caller) -> None:
        self.write = write
        """Sends bytes. They may be buffered, but are never dropped while the connection is open."""
        self.caller = caller
        self.window = self.first_window = FIRST_WINDOW
        """The remaining send window of the connection, and the initial send window of a new stream."""
        self.frame_bytes = limits.FRAME_BYTES
        """The largest frame that the client accepts."""
        self.unsent = 0
        self.held = 0
        """Bytes buffered for incomplete messages."""
        self.is_paused = False
        """Whether the transport's write buffer is full."""
        self.has_sent = False
        """Whether response data has been sent since the last ping."""
        self.has_moved = False
        """Whether queued data has been sent since the last check."""
        self.streams: dict[int, Stream] = {}
        self._blocked: dict[int, Stream] = {}
        self._abandoned = 0

    def block(self, stream: Stream) -> None:
        """Record that a stream is blocked by flow control or by the transport."""
        self._blocked[stream.number] = stream

    def remove(self, stream: Stream) -> None:
        """Close a stream whose response has been sent."""
        stream.is_over = stream.is_closed = True
        if self.held:
            stream.hold(0)
        self.streams.pop(stream.number, None)
        if self._blocked:
            self._blocked.pop(stream.number, None)
        if not stream.has_ended:
            # The client can stop sending the rest of its request.
            self.write(frame(Kind.RST_STREAM, 0, stream.number, NUMBER.pack(Code.NO_ERROR)))
        stream.closed()

    def work_done(self, stream: Stream) -> None:
        """Record that the work for a request is done. For a cancelled request, this frees its slot in `CALLS`."""
        self._abandoned -= stream.is_closed

    def resume(self) -> None:
        """Retry the blocked streams after the transport has drained or a window has grown."""
        if not self._blocked:
            return
        blocked, self._blocked = self._blocked, {}
        # Short messages, such as watch events and lease renewals, go ahead of long responses.
        for stream in sorted(blocked.values(), key=Stream.is_long):
            stream.send()

    def shed(self, stream: Stream) -> None:
        """Reset a stream because too much data is queued. Unlike other codes, INTERNAL_ERROR lets etcd's Go client
        resume its watches."""
        self.write(frame(Kind.RST_STREAM, 0, stream.number, NUMBER.pack(Code.INTERNAL_ERROR)))
        self._give_up(stream)

    def lost(self) -> None:
        """Abort all streams because the connection is closed."""
        for stream in list(self.streams.values()):
            self._give_up(stream)

    def _give_up(self, stream: Stream) -> None:
        del self.streams[stream.number]
        self._blocked.pop(stream.number, None)
        stream.drop()
        self._abandoned += stream.is_working
        stream.closed()
