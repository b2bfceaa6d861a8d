"""A request and its answer, whatever the version of HTTP.

The server sets the callbacks that it needs, and then answers: `begin`, any number of `write`s, and `finish`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from asyncio import TimerHandle
from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol, TypeAlias

from danube_raft.grpc.headers import Headers

Fields: TypeAlias = Mapping[str, str]


def ignore(*_: object) -> None:
    """A callback that does nothing."""


class Caller(NamedTuple):
    """Who is at the other end of a connection."""

    user: str | None = None
    """The user that its certificate names; None: there is no certificate."""
    host: str = ""


UNKNOWN = Caller()


class Exchange(ABC):
    """One request. The subclasses send the answer."""

    __slots__ = (
        "caller",
        "headers",
        "is_over",
        "is_working",
        "on_close",
        "on_data",
        "on_end",
        "on_sent",
        "timer",
    )

    def __init__(self, headers: Headers, caller: Caller) -> None:
        self.headers = headers
        self.caller = caller
        self.is_over = False
        """Whether nothing can be sent any more."""
        self.is_working = False
        """Whether work for this request is under way that the client cannot stop. What it sends meanwhile is ignored."""
        self.on_data: Callable[[bytes], None] = ignore
        """Gets the body of the request, in parts."""
        self.on_end: Callable[[], None] = ignore
        """Called when the client has sent all of it."""
        self.on_close: Callable[[], None] = ignore
        """Called once: when the answer has left, the client has given up, or its connection is lost."""
        self.on_sent: Callable[[], None] = ignore
        """Called each time when all that was written has left."""
        self.timer: TimerHandle | None = None
        """Enforces the deadline of the request. It is cancelled when the exchange closes."""

    def closed(self) -> None:
        """Call `on_close`, and drop all callbacks: they refer to this, so only the garbage collector could free a request."""
        on_close = self.on_close
        self.on_data = self.on_end = self.on_close = self.on_sent = ignore
        if self.timer is not None:
            self.timer.cancel()
        on_close()

    def hold(self, size: int) -> bool:  # noqa: ARG002
        """Whether the client may have so many bytes of an unfinished message wait here. They replace those of the last call."""
        return True

    @abstractmethod
    def begin(self, status: int, fields: Fields) -> None:
        """Send the status and the headers of the answer."""

    @abstractmethod
    def write(self, data: bytes) -> None:
        """Send a part of the body. It waits here while the client takes nothing."""

    @abstractmethod
    def finish(self, trailers: Fields | None = None) -> None:
        """The answer is complete."""

    def finish_empty(self, head: Fields, trailers: Fields) -> None:
        """End a response with status 200. If it has not started, headers and trailers are sent as one block (gRPC's Trailers-Only)."""
        self.begin(200, {**head, **trailers})
        self.finish(trailers)


class Serve(Protocol):
    """Takes each request, sets its functions, and answers now or later."""

    def __call__(self, exchange: Exchange) -> None: ...
