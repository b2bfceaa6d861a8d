"""A request and its response, independent of the HTTP version.

A handler sets the callbacks that it needs, then responds with `send_headers`, any number of `write` calls, and
`finish` or `finish_with_parts`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from asyncio import TimerHandle
from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol, TypeAlias

from danube_raft.grpc.headers import Headers
from danube_raft.grpc.limits import MAX_MESSAGE_BYTES

HeaderFields: TypeAlias = Mapping[str, str]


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


class Exchange(ABC):
    """A single request. Subclasses implement sending the response."""

    __slots__ = (
        "caller",
        "deadline_timer",
        "headers",
        "is_finished",
        "is_working",
        "max_message_bytes",
        "message_bytes",
        "on_close",
        "on_data",
        "on_end",
        "on_sent",
    )

    def __init__(self, headers: Headers, caller: Caller) -> None:
        self.headers = headers
        self.caller = caller
        self.is_finished = False
        """Whether the response is complete or aborted, so that nothing more can be sent."""
        self.is_working = False
        """Whether work that the client cannot cancel is in progress. Request data is ignored in the meantime."""
        self.max_message_bytes = MAX_MESSAGE_BYTES
        """The limit on a request message in the form that the client sends, and also after decompression."""
        self.message_bytes = 0
        """The size of the last request message as protobuf."""
        self.on_data: Callable[[bytes], None] = ignore
        """Receives the request body in chunks."""
        self.on_end: Callable[[], None] = ignore
        """Called when the request body is complete."""
        self.on_close: Callable[[], None] = ignore
        """Called once, when the response has been sent, the client has cancelled, or the connection is lost."""
        self.on_sent: Callable[[], None] = ignore
        """Called whenever all written data has been handed to the transport."""
        self.deadline_timer: TimerHandle | None = None
        """Enforces the deadline of the request. It is cancelled when the exchange closes."""

    def notify_closed(self) -> None:
        """Call `on_close` and drop all callbacks, whose reference cycles would keep the request alive until a GC."""
        on_close = self.on_close
        self.on_data = self.on_end = self.on_close = self.on_sent = ignore
        if self.deadline_timer is not None:
            self.deadline_timer.cancel()
        on_close()

    def set_partial_bytes(self, size: int) -> bool:  # noqa: ARG002
        """Set the number of bytes buffered for an incomplete message. Returns whether that is within the limit."""
        return True

    @abstractmethod
    def send_headers(self, status: int, fields: HeaderFields) -> None:
        """Send the response status and headers."""

    @abstractmethod
    def write(self, data: bytes) -> None:
        """Send a chunk of the response body. It is buffered while the client is not reading."""

    @abstractmethod
    def finish(self, trailers: HeaderFields | None = None) -> None:
        """Complete the response."""

    @abstractmethod
    def finish_with_parts(self, parts: deque[bytes], trailers: HeaderFields | None = None) -> None:
        """Complete the response with a large body. Each part is removed from `parts`, and freed once it is sent.

        The limits on unsent data treat the parts as a single write.
        """

    def finish_trailers_only(self, headers: HeaderFields, trailers: HeaderFields) -> None:
        """End a response with status 200. If no headers were sent yet, they share one block with the trailers."""
        self.send_headers(200, {**headers, **trailers})
        self.finish(trailers)


class RequestHandler(Protocol):
    """A request handler. It sets the callbacks of the exchange, and responds immediately or later."""

    def __call__(self, exchange: Exchange) -> None: ...
