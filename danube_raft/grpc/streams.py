"""The requests under way on one connection of HTTP/2, and the flow control of their answers (RFC 9113, 5.2).

Invariants:
- `unsent` is the size of all that waits in the queues of the streams. It leaves as far as both windows and the transport allow.
- A stream is in `_blocked` while it has something to send that cannot leave.
- `_abandoned` counts the requests whose client has given up while work for them goes on. With the open streams, they are no more than `CALLS`.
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
"""Of both ends, until they say something else."""
_HEADERS, _DATA = int(Kind.HEADERS), int(Kind.DATA)
"""Plain numbers for the hot path: looking up a member of an enum is slow."""


@lru_cache(512)
def _block(fields: tuple[tuple[str, str], ...]) -> bytes:
    return NO_TABLE + b"".join([literal(name, value) for name, value in fields])


def block_of(fields: Fields) -> bytes:
    """The header block of an answer. Most answers have the same few."""
    return _block(tuple(fields.items()))


class Stream(Exchange):
    """One request on a connection of HTTP/2."""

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
        """How much the client still takes."""
        self.received = 0
        self.has_ended = False
        """Whether the client has sent everything."""
        self.is_closed = False
        self._connection = connection
        self._queue: deque[bytes | memoryview] | None = None
        """Most answers leave at once, and need none."""
        self._waiting = 0
        self._ending: bytes | None = None
        """The last frames, once the answer is complete."""
        self._has_begun = False
        self._held = 0

    def is_long(self) -> bool:
        """Whether more than a frame waits."""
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
        """Send a whole answer, whose headers are packed already: the usual case, and the fastest."""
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
        """Send what the windows allow, and the end after everything else."""
        connection, queue = self._connection, self._queue
        while queue:
            if connection.window <= 0 or self.window <= 0 or connection.is_paused:
                connection.block(self)
                return
            data = queue.popleft()
            size = len(data)
            if size > connection.window or size > self.window or size > connection.frame_bytes:
                size = min(connection.window, self.window, connection.frame_bytes)
                # A copy of the rest for each frame would take seconds for a large answer.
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
        """Forget what was not sent: the stream is closed."""
        self.is_over = self.is_closed = True
        self.hold(0)
        self._connection.unsent -= self._waiting
        self._queue = None
        self._waiting = 0


class Streams:
    """The streams of one connection, and what they share."""

    def __init__(self, write: Callable[[bytes], None], caller: Caller) -> None:
        self.write = write
        """Sends bytes. They may wait, but are never lost while the connection lives."""
        self.caller = caller
        self.window = self.first_window = FIRST_WINDOW
        """How much the client still takes, on the connection and in a new stream."""
        self.frame_bytes = limits.FRAME_BYTES
        """The largest frame that the client takes."""
        self.unsent = 0
        self.held = 0
        """Bytes of unfinished messages."""
        self.is_paused = False
        """Whether the transport has enough to do."""
        self.has_sent = False
        """Whether a part of an answer has left since the last ping."""
        self.has_moved = False
        """Whether the client has taken something that waited, since the last check."""
        self.streams: dict[int, Stream] = {}
        self._blocked: dict[int, Stream] = {}
        self._abandoned = 0

    def block(self, stream: Stream) -> None:
        """The stream has more to send than it may."""
        self._blocked[stream.number] = stream

    def remove(self, stream: Stream) -> None:
        """The answer has left."""
        stream.is_over = stream.is_closed = True
        if self.held:
            stream.hold(0)
        self.streams.pop(stream.number, None)
        if self._blocked:
            self._blocked.pop(stream.number, None)
        if not stream.has_ended:
            # The client need not send the rest.
            self.write(frame(Kind.RST_STREAM, 0, stream.number, NUMBER.pack(Code.NO_ERROR)))
        stream.closed()

    def work_done(self, stream: Stream) -> None:
        """The work for a request is done. If its client has given up, this makes room for another one."""
        self._abandoned -= stream.is_closed

    def resume(self) -> None:
        """Send what waits: the transport or the client takes more."""
        if not self._blocked:
            return
        blocked, self._blocked = self._blocked, {}
        # Short messages, such as events and renewals of leases, overtake long answers.
        for stream in sorted(blocked.values(), key=Stream.is_long):
            stream.send()

    def shed(self, stream: Stream) -> None:
        """Reset a request because too much waits for its client. After this code, unlike others, etcd's Go client resumes its watches."""
        self.write(frame(Kind.RST_STREAM, 0, stream.number, NUMBER.pack(Code.INTERNAL_ERROR)))
        self._give_up(stream)

    def lost(self) -> None:
        """The connection is closed."""
        for stream in list(self.streams.values()):
            self._give_up(stream)

    def _give_up(self, stream: Stream) -> None:
        del self.streams[stream.number]
        self._blocked.pop(stream.number, None)
        stream.drop()
        self._abandoned += stream.is_working
        stream.closed()
