"""A request and its response, independent of the HTTP version.

A handler sets the callbacks that it needs, then responds with `send_headers`, any number of `write` calls, and
`finish` or `finish_with_parts`.
"""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from asyncio import TimerHandle, get_running_loop
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from time import monotonic
from typing import Final, NamedTuple, TypeAlias

from danube_raft.etcd.grpc.headers import Headers
from danube_raft.etcd.grpc.limits import MAX_MESSAGE_BYTES

HeaderFields: TypeAlias = Mapping[str, str]

MAX_PART_BYTES = 64 << 10
"""The most that a response in parts writes at a time."""
OUTPUT_BUDGET_S = 0.002
"""After writing parts for this long, a response continues in the next event-loop iteration."""


def ignore(*_: object) -> None:
    """A callback that does nothing."""


class Caller(NamedTuple):
    """The identity of a connection's peer."""

    user: str | None = None
    """The user named in the client certificate, or None if there is no certificate."""
    host: str = ""
    uses_tls: bool = False
    is_local: bool = False
    """Whether the connection arrived at a listener that only this host can reach."""


UNKNOWN_CALLER = Caller()


_UNUSED_CONNECTION_IDS: Final = itertools.count(1, 2)


class Connection:
    """What the requests of a connection share, in either version of HTTP."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.id = next(_UNUSED_CONNECTION_IDS)
        """Odd, and never reused, or a new connection would inherit the debt of an old one in a fair queue."""
        self.received_at = 0.0
        """The monotonic time of its last input. Only HTTP/2 sets it."""
        self.is_behind = False
        """Whether more of its input probably waits in the socket."""

    def count_long_messages(self, change: int) -> None:
        """Record that calls with a long message have begun to wait, or with a negative number, have ceased to."""


class Exchange(ABC):
    """A single request. Subclasses implement sending the response."""

    connection: Connection

    __slots__ = (
        "arrived_at",
        "caller",
        "deadline",
        "deadline_timer",
        "headers",
        "held_bytes",
        "is_finished",
        "is_working",
        "max_message_bytes",
        "message_bytes",
        "on_close",
        "on_data",
        "on_end",
        "on_long_message",
        "on_sent",
    )

    def __init__(self, headers: Headers, caller: Caller, arrived_at: float | None = None) -> None:
        self.headers = headers
        self.caller = caller
        self.arrived_at = monotonic() if arrived_at is None else arrived_at
        """The monotonic time at which the headers arrived."""
        self.deadline = None if headers.timeout_ms is None else self.arrived_at + headers.timeout_ms / 1_000
        """The monotonic time at which the client gives up, if it has sent a timeout."""
        self.is_finished = False
        """Whether the response is complete or aborted, so that nothing more can be sent."""
        self.is_working = False
        """Whether work that the client cannot cancel is in progress. Request data is ignored in the meantime."""
        self.held_bytes = 0
        """What the handler counts for this response until it has been sent."""
        self.max_message_bytes = MAX_MESSAGE_BYTES
        """The limit on a request message in the form that the client sends, and also after decompression."""
        self.message_bytes = 0
        """The size of the last request message as protobuf. While a long one arrives, its size on the wire."""
        self.on_data: Callable[[bytes], None] = ignore
        """Receives the request body in chunks."""
        self.on_end: Callable[[], None] = ignore
        """Called when the request body is complete."""
        self.on_close: Callable[[], object] = ignore
        """Called once, when the response has been sent, the client has cancelled, or the connection is lost."""
        self.on_long_message: Callable[[int], None] = ignore
        """Receives the size of a message whose rest the client sends only with more credit (`withhold_credit`)."""
        self.on_sent: Callable[[], None] = ignore
        """Called whenever all written data has been handed to the transport."""
        self.deadline_timer: TimerHandle | None = None
        """Enforces the deadline of the request. It is cancelled when the exchange closes."""

    def notify_closed(self) -> None:
        """Call `on_close` and drop all callbacks, whose reference cycles would keep the request alive until a GC."""
        on_close = self.on_close
        self.on_data = ignore
        self.on_end = ignore
        self.on_close = ignore
        self.on_long_message = ignore
        self.on_sent = ignore
        if self.deadline_timer is not None:
            self.deadline_timer.cancel()
        on_close()

    def withhold_credit(self) -> None:  # noqa: B027 -- HTTP/1.1 has no credit
        """Let the client send no more of this request until `grant_credit`."""

    def grant_credit(self) -> None:  # noqa: B027
        """Let the client send the rest of this request."""

    def set_partial_bytes(self, size: int) -> bool:  # noqa: ARG002
        """Set the number of bytes buffered for an incomplete message. Returns whether that is within the limit."""
        return True

    @abstractmethod
    def send_headers(self, status: int, fields: HeaderFields) -> None:
        """Send the response status and headers."""

    @abstractmethod
    def write(self, data: bytes | memoryview) -> None:
        """Send a chunk of the response body. It is buffered while the client is not reading."""

    @abstractmethod
    def finish(self, trailers: HeaderFields | None = None) -> None:
        """Complete the response."""

    @abstractmethod
    def abort(self) -> None:
        """Give up the response, and discard its unsent data."""

    @property
    @abstractmethod
    def connection_unsent_bytes(self) -> int:
        """The data that the responses on this connection have queued, except for unary ones in HTTP/2."""

    def finish_with_parts(
        self, parts: Iterable[bytes], on_progress: Callable[[int], None], trailers: HeaderFields | None = None
    ) -> None:
        """Complete the response with a large body. Each part is taken from `parts` when the previous one has been sent.

        `on_progress` receives the number of bytes that have been sent. The caller must limit what `parts` holds.
        """
        if self.deadline_timer is not None:
            # The response has started, so an error cannot replace it.
            self.deadline_timer.cancel()
        if not self.is_finished:
            self.on_sent = _PartWriter(self, _split_parts(parts), on_progress, trailers).on_sent
            self.on_sent()

    def finish_trailers_only(self, headers: HeaderFields, trailers: HeaderFields) -> None:
        """End a response with status 200. If no headers were sent yet, they share one block with the trailers."""
        self.send_headers(200, {**headers, **trailers})
        self.finish(trailers)


def _split_parts(parts: Iterable[bytes]) -> Iterator[memoryview]:
    for part in parts:
        for offset in range(0, len(part), MAX_PART_BYTES):
            yield memoryview(part)[offset : offset + MAX_PART_BYTES]


@dataclass(eq=False, repr=False)
class _PartWriter:
    """Writes the parts of a response as fast as the client reads them."""

    _exchange: Exchange
    _parts: Iterator[memoryview]
    _on_progress: Callable[[int], None]
    _trailers: HeaderFields | None
    _unsent_bytes: int = 0
    _is_writing: bool = False
    """Whether `_write_parts` is running or scheduled."""

    def on_sent(self) -> None:
        self._on_progress(self._unsent_bytes)
        self._unsent_bytes = 0
        if not self._is_writing:
            self._is_writing = True
            self._write_parts()

    def _write_parts(self) -> None:
        exchange = self._exchange
        deadline = monotonic() + OUTPUT_BUDGET_S
        while not (self._unsent_bytes or exchange.is_finished):
            if monotonic() > deadline:
                get_running_loop().call_soon(self._write_parts)
                return
            if part := next(self._parts, None):
                self._unsent_bytes = len(part)
                exchange.write(part)
            else:
                exchange.finish(self._trailers)
        self._is_writing = False


RequestHandler: TypeAlias = Callable[[Exchange], None]
"""Sets the callbacks of the exchange, and responds immediately or later."""
