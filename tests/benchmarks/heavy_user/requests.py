"""Requests of both ports, encoded once, and the calls that await their responses."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from danube_raft.etcd.api.messages import METHODS
from danube_raft.wire import codec
from danube_raft.wire.operations import OPERATIONS

NATIVE, ETCD_PORT = "native", "etcd port"
PATHS = {path.rpartition(".")[2]: path for path in METHODS}
"""The path of each gRPC method by its short name, such as `KV/Put`."""
OK = "ok"
NO_RESPONSE = "no response"


class Request(NamedTuple):
    """A native operation or a gRPC method, with its encoded arguments or messages."""

    operation: str
    body: bytes
    argument_count: int = 0
    response_count: int | None = None
    """A caller continues after this many responses, and with None after the last."""
    consistency: str | None = None
    min_revision: tuple[int, int] | None = None
    request_id: int | None = None
    timeout_ms: int | None = None
    has_new_client_id: bool = False

    @property
    def port(self) -> str:
        """The port that serves the request."""
        return NATIVE if self.operation in OPERATIONS else ETCD_PORT


def native(operation: str, *arguments: object, **options: Any) -> Request:
    """A native request. `options` are fields of `Request`."""
    assert operation in OPERATIONS, operation
    return Request(operation, b"".join(map(codec.pack, arguments)), len(arguments), **options)


def grpc(method: str, **fields: object) -> Request:
    """A gRPC call with one message."""
    return Request(method, _encode_message(method, fields))


def grpc_stream(method: str, messages: list[dict[str, Any]], response_count: int | None = None) -> Request:
    """A gRPC call that the server never ends. By default, a caller awaits one response for each message."""
    body = b"".join([_encode_message(method, fields) for fields in messages])
    return Request(method, body, response_count=len(messages) if response_count is None else response_count)


def _encode_message(method: str, fields: dict[str, Any]) -> bytes:
    message = METHODS[PATHS[method]].request(**fields).SerializeToString()
    return b"\0" + len(message).to_bytes(4) + message


def prefix_bounds(prefix: str) -> dict[str, bytes]:
    """The fields of a gRPC message that select all keys under a prefix that ends with a slash."""
    return {"key": prefix.encode(), "range_end": f"{prefix[:-1]}0".encode()}


class RequestError(Exception):
    """A request has failed. The message is the name of its status."""


class Call:
    """A request that was sent. A response is decoded only if there is an `on_response`."""

    def __init__(self, request: Request, outcomes: Counter[str], on_response: Callable[[Any], object] | None) -> None:
        self.request = request
        self.on_response = on_response
        self.id = 0
        self.outcome: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """OK or the name of an error, once the caller may continue."""
        self.error = ""
        """The error that has ended the call. A stream can fail after its `outcome`."""
        self._outcomes = outcomes
        self._response_count = 0

    def count_response(self) -> None:
        """Record a successful response."""
        self._outcomes[OK] += 1
        self._response_count += 1
        if self._response_count == self.request.response_count and not self.outcome.done():
            self.outcome.set_result(OK)

    def finish(self, outcome: str) -> None:
        """Record the end of the call."""
        if outcome != OK:
            self.error = outcome
            self._outcomes[outcome] += 1
        if not self.outcome.done():
            self.outcome.set_result(outcome)
