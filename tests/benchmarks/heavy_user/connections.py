"""Connections to both ports that need little CPU time, so that the nodes are the bottleneck.

They never retry or fail over, so a slow or failed request is not hidden. Each uses one node.
"""

from __future__ import annotations

import abc
import asyncio
import functools
import itertools
import secrets
import struct
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, NamedTuple

import hpack
import msgpack
import zmq
import zmq.asyncio

from danube_raft import errors
from danube_raft.etcd.api.messages import METHODS
from danube_raft.etcd.grpc.call import Status
from danube_raft.wire import codec
from danube_raft.wire.client import ARGS, REPLY_RESULT, VERSION, needs_deduplication_serial
from danube_raft.wire.credentials import public_key
from tests.benchmarks.heavy_user.requests import NO_RESPONSE, OK, PATHS, Call, Request, RequestError, native

MAX_BODY_REQUESTS, MAX_BODY_BYTES = 1_000, 256 << 10
FIRST_REQUEST_ID = 1 << 32
"""Lower IDs are left to the requests that name their own."""
WATCHES = frozenset(("watch", "watch_key", "watch_range"))
NATIVE_STREAMS = WATCHES | {"watch_heartbeat"}
ERROR_NAMES = {
    error.code: name
    for name, error in vars(errors).items()
    if isinstance(error, type) and issubclass(error, errors.DanubeRaftError) and "code" in vars(error)
}
GRACE_S = 2
"""A response may follow its timeout by this much."""


class Address(NamedTuple):
    """The ports of a node. etcd has no native port."""

    native: str | None
    etcd: str


class Credentials(NamedTuple):
    """What identifies a user on each port. It is empty without authentication."""

    token: str = ""
    secret_keys: tuple[bytes, ...] = ()
    server_key: str = ""


class Connection(abc.ABC):
    """`outcomes` counts the successful responses, and the errors by name."""

    def __init__(self, timeout_s: float, outcomes: Counter[str] | None) -> None:
        self.timeout_s = timeout_s
        self._outcomes = Counter() if outcomes is None else outcomes
        self._calls: dict[int, Call] = {}

    @abc.abstractmethod
    def send(self, request: Request, on_response: Callable[[Any], object] | None = None) -> Call:
        """Start a call."""

    @abc.abstractmethod
    def cancel(self, call: Call) -> None:
        """Close a stream if it is open."""

    @abc.abstractmethod
    async def close(self) -> None:
        """Close the connection and its streams."""

    async def fetch(self, request: Request) -> Any:
        """Return the first response. Raises RequestError."""
        responses: list[Any] = []
        call = self.send(request, responses.append)
        try:
            await self.await_success(call)
        finally:
            self.cancel(call)
        return responses[0]

    async def await_success(self, call: Call) -> None:
        """Wait for the outcome of a call. Raises RequestError."""
        await asyncio.wait([call.outcome], timeout=self.timeout_s + GRACE_S)
        outcome = call.outcome.result() if call.outcome.done() else NO_RESPONSE
        if outcome != OK:
            raise RequestError(outcome)


# ---------------------------------------------------------------- the client port


class Session:
    """A client ID and its serials. It can outlive a connection."""

    def __init__(self) -> None:
        self.client_id = 1 + secrets.randbits(52)
        self.serials = itertools.count(1)


class NativeConnection(Connection):
    """A DEALER socket. A response is the list of its result fields."""

    def __init__(
        self,
        address: Address,
        credentials: Credentials,
        timeout_s: float,
        outcomes: Counter[str] | None = None,
        session: Session | None = None,
    ) -> None:
        super().__init__(timeout_s, outcomes)
        self.cluster_id = 0
        self._session = session or Session()
        self._serials_in_flight: dict[int, int] = {}
        """By request ID, oldest first."""
        self._request_ids = itertools.count(FIRST_REQUEST_ID)
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0

        self._socket = socket = zmq.asyncio.Context.instance().socket(zmq.DEALER)
        socket.linger = socket.sndhwm = socket.rcvhwm = 0
        if credentials.secret_keys:
            secret_key = credentials.secret_keys[0]
            socket.curve_secretkey = secret_key
            socket.curve_publickey = public_key(secret_key).encode()
            socket.curve_serverkey = credentials.server_key.encode()
        socket.connect(f"tcp://{address.native}")
        self._receiver = asyncio.create_task(self._receive())

    def send(self, request: Request, on_response: Callable[[Any], object] | None = None) -> Call:
        """See Connection."""
        call = Call(request, self._outcomes, on_response)
        call.id = request.request_id or next(self._request_ids)
        if request.operation not in ("watch_credit", "watch_progress"):
            self._calls[call.id] = call

        timeout_ms = request.timeout_ms or round(1_000 * self.timeout_s)
        fields = (VERSION, request.operation, call.id, timeout_ms, request.consistency, request.min_revision)
        header = codec.pack((*fields, *self._assign_serial(call)))
        self._write(b"\xdc" + (ARGS + request.argument_count).to_bytes(2) + header[1:] + request.body)
        return call

    def _assign_serial(self, call: Call) -> tuple[int | None, int | None, int | None]:
        if not needs_deduplication_serial(call.request.operation):
            return None, None, None
        if call.request.has_new_client_id:
            return Session().client_id, 1, 1
        serial = self._serials_in_flight[call.id] = next(self._session.serials)
        return self._session.client_id, serial, next(iter(self._serials_in_flight.values()))

    def _write(self, data: bytes) -> None:
        if len(self._unsent) == MAX_BODY_REQUESTS or self._unsent_bytes + len(data) > MAX_BODY_BYTES:
            self._flush()
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append(data)
        self._unsent_bytes += len(data)

    def _flush(self) -> None:
        if self._unsent and not self._socket.closed:
            self._socket.send(b"".join(self._unsent), copy=False)
        self._unsent.clear()
        self._unsent_bytes = 0

    async def _receive(self) -> None:
        unpacker = msgpack.Unpacker(max_buffer_size=1 << 30, strict_map_key=False)
        received_bytes = 0
        while True:
            body = await self._socket.recv(copy=False)
            unpacker.feed(body.buffer)
            received_bytes += len(body)
            while unpacker.tell() < received_bytes:
                self._read_response(unpacker)
            await asyncio.sleep(0)  # `recv` does not yield while messages wait.

    def _read_response(self, unpacker: msgpack.Unpacker) -> None:
        field_count = unpacker.read_array_header()
        _, request_id, status, self.cluster_id, *_ = [unpacker.unpack() for _ in range(REPLY_RESULT)]
        call = self._calls.get(request_id)
        read_field = unpacker.unpack if call and call.on_response else unpacker.skip
        result = [read_field() for _ in range(REPLY_RESULT, field_count)]
        if call is None:
            return

        if not status:
            if call.on_response:
                call.on_response(result)
            call.count_response()
        if status or call.request.operation not in NATIVE_STREAMS:
            del self._calls[request_id]
            self._serials_in_flight.pop(request_id, None)
            call.finish(ERROR_NAMES[status] if status else OK)

    def cancel(self, call: Call) -> None:
        """See Connection."""
        if call.request.operation in NATIVE_STREAMS and self._calls.pop(call.id, None):
            call.finish(OK)
            if call.request.operation in WATCHES:
                self._write(codec.pack((VERSION, "watch_cancel", 1, *[None] * (ARGS - 3), call.id)))

    async def close(self) -> None:
        """See Connection. A node keeps the watches of a closed connection for a while, so they are canceled first."""
        watches = [call for call in self._calls.values() if call.request.operation in WATCHES]
        for call in watches:
            self.cancel(call)
        if watches:
            await asyncio.wait([self.send(native("watch_positions", [1])).outcome], timeout=self.timeout_s)
        self._receiver.cancel()
        self._socket.close()


# ---------------------------------------------------------------- the etcd port

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
HEADER_TABLE_SIZE, INITIAL_WINDOW_SIZE = 1, 4
CANCEL = 8
FRAME_HEADER_BYTES, MESSAGE_HEADER_BYTES = 9, 5
MAX_FRAME_BYTES, DEFAULT_WINDOW_BYTES, MAX_WINDOW_BYTES = 16_384, 65_535, (1 << 31) - 1
MAX_WATCH_ERROR_BYTES = 256


def _encode_frame(kind: int, flags: int, stream_id: int, payload: bytes | memoryview) -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream_id) + payload


@functools.cache
def _encode_headers(method: str, token: str, timeout_ms: int | None) -> bytes:
    fields = {":method": "POST", ":scheme": "http", ":path": PATHS[method], ":authority": "localhost"}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    if token:
        fields["token"] = token
    if timeout_ms:
        fields["grpc-timeout"] = f"{timeout_ms}m"
    return hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*field) for field in fields.items()])


@functools.cache
def _decode_outcome(trailers: bytes) -> str:
    """The server has no header table, so a block does not depend on earlier ones."""
    status = int(dict(hpack.Decoder().decode(trailers))["grpc-status"])
    return Status(status).name if status else OK


class _Stream(Call):
    """A call, with the state of its HTTP/2 stream."""

    unsent: memoryview
    received: bytearray
    window_change = 0
    """The send window, relative to the server's initial window."""


class GrpcConnection(Connection, asyncio.Protocol):
    """HTTP/2 without TLS. A response is a protobuf message."""

    def __init__(
        self, address: Address, credentials: Credentials, timeout_s: float, outcomes: Counter[str] | None = None
    ) -> None:
        super().__init__(timeout_s, outcomes)
        self._token = credentials.token
        self._stream_ids = itertools.count(1, 2)
        self._uploads: deque[_Stream] = deque()
        self._window = self._initial_stream_window = DEFAULT_WINDOW_BYTES
        self._unacknowledged_bytes = 0
        self._received = bytearray()
        self._transport: asyncio.Transport | None = None
        self._is_lost = False

        settings = struct.pack(">HIHI", HEADER_TABLE_SIZE, 0, INITIAL_WINDOW_SIZE, MAX_WINDOW_BYTES)
        self._unsent = [PREFACE, _encode_frame(SETTINGS, 0, 0, settings)]
        self._write_frame(WINDOW_UPDATE, 0, 0, (MAX_WINDOW_BYTES - DEFAULT_WINDOW_BYTES).to_bytes(4))
        self._connecting = asyncio.create_task(self._connect(address.etcd))

    async def _connect(self, address: str) -> None:
        host, _, port = address.partition(":")
        try:
            self._transport, _ = await asyncio.get_running_loop().create_connection(lambda: self, host, int(port))
        except OSError as error:
            self.connection_lost(error)
        self._flush()

    def send(self, request: Request, on_response: Callable[[Any], object] | None = None) -> Call:
        """See Connection."""
        stream = _Stream(request, self._outcomes, on_response)
        if self._is_lost:
            asyncio.get_running_loop().call_later(0.1, stream.finish, "connection lost")
            return stream
        stream.id = next(self._stream_ids)
        stream.unsent = memoryview(request.body)
        stream.received = bytearray()
        self._calls[stream.id] = stream

        timeout_ms = round(1_000 * self.timeout_s) if request.response_count is None else None
        self._write_frame(HEADERS, END_HEADERS, stream.id, _encode_headers(request.operation, self._token, timeout_ms))
        self._uploads.append(stream)
        return stream

    def _write_frame(self, kind: int, flags: int, stream_id: int, payload: bytes | memoryview) -> None:
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append(_encode_frame(kind, flags, stream_id, payload))

    def _flush(self) -> None:
        if self._transport is None or self._is_lost:
            return
        for _ in range(len(self._uploads)):
            if self._window <= 0:
                break
            stream = self._uploads.popleft()
            if stream.id in self._calls and not self._upload(stream):
                self._uploads.append(stream)
        self._transport.write(b"".join(self._unsent))
        self._unsent.clear()

    def _upload(self, stream: _Stream) -> bool:
        """Send as much of a request as the windows allow. Returns whether it is complete."""
        while stream.unsent:
            stream_window = self._initial_stream_window + stream.window_change
            size = min(len(stream.unsent), MAX_FRAME_BYTES, self._window, stream_window)
            if size <= 0:
                return False
            is_last = size == len(stream.unsent) and not METHODS[PATHS[stream.request.operation]].is_client_streaming
            self._unsent.append(_encode_frame(DATA, END_STREAM if is_last else 0, stream.id, stream.unsent[:size]))
            stream.unsent = stream.unsent[size:]
            stream.window_change -= size
            self._window -= size
        return True

    def data_received(self, data: bytes) -> None:
        """See asyncio.Protocol."""
        self._received += data
        offset = 0
        while len(self._received) - offset >= FRAME_HEADER_BYTES:
            size_and_kind, flags, stream_id = struct.unpack_from(">IBI", self._received, offset)
            start = offset + FRAME_HEADER_BYTES
            end = start + (size_and_kind >> 8)
            if end > len(self._received):
                break
            self._on_frame(size_and_kind & 0xFF, flags, stream_id, self._received[start:end])
            offset = end
        del self._received[:offset]

        if self._uploads:
            self._flush()

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytearray) -> None:
        stream = self._calls.get(stream_id)
        if kind == DATA:
            self._replenish_window(len(payload))
            if stream:
                self._on_data(stream, payload)
        elif kind == HEADERS and stream and flags & END_STREAM:
            self._calls.pop(stream_id).finish(_decode_outcome(bytes(payload)))
        elif kind == RST_STREAM and stream:
            # etcd resets a stream at its deadline.
            is_canceled = int.from_bytes(payload) == CANCEL
            self._calls.pop(stream_id).finish(Status.DEADLINE_EXCEEDED.name if is_canceled else "stream reset")
        elif kind == WINDOW_UPDATE and stream:
            stream.window_change += int.from_bytes(payload)
        elif kind == WINDOW_UPDATE and not stream_id:
            self._window += int.from_bytes(payload)
        elif kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", payload))
            self._initial_stream_window = settings.get(INITIAL_WINDOW_SIZE, self._initial_stream_window)
            self._write_frame(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            self._write_frame(PING, ACK, 0, payload)

    def _replenish_window(self, data_bytes: int) -> None:
        self._unacknowledged_bytes += data_bytes
        if self._unacknowledged_bytes > MAX_WINDOW_BYTES // 2:
            self._write_frame(WINDOW_UPDATE, 0, 0, self._unacknowledged_bytes.to_bytes(4))
            self._unacknowledged_bytes = 0

    def _on_data(self, stream: _Stream, payload: bytearray) -> None:
        received = stream.received
        received += payload
        while len(received) >= (end := MESSAGE_HEADER_BYTES + int.from_bytes(received[1:MESSAGE_HEADER_BYTES])):
            is_watch_status = stream.request.operation == "Watch/Watch" and end <= MAX_WATCH_ERROR_BYTES
            response = None
            if stream.on_response or is_watch_status:
                response_class = METHODS[PATHS[stream.request.operation]].response
                response = response_class.FromString(bytes(received[MESSAGE_HEADER_BYTES:end]))
            del received[:end]

            if is_watch_status and response.canceled:
                stream.finish(response.cancel_reason or "watch compacted")
                continue
            if stream.on_response:
                stream.on_response(response)
            stream.count_response()

    def connection_lost(self, exc: Exception | None) -> None:
        """See asyncio.Protocol."""
        self._is_lost = True
        while self._calls:
            self._calls.popitem()[1].finish("connection lost")

    def cancel(self, call: Call) -> None:
        """See Connection."""
        if self._calls.pop(call.id, None):
            call.finish(OK)
            self._write_frame(RST_STREAM, 0, call.id, CANCEL.to_bytes(4))

    async def close(self) -> None:
        """See Connection."""
        self._connecting.cancel()
        self._calls.clear()
        if self._transport:
            self._transport.abort()
