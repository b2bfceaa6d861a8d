"""Calls to etcd over gRPC, on blocking sockets. Importing this module requires the `etcd` extra.

A connection carries one call at a time, so threads share nothing but the list of idle connections. Responses may have
any size.
"""

from __future__ import annotations

import socket
import ssl
import struct
from collections import deque
from collections.abc import Generator, Iterator
from typing import Any
from urllib.parse import unquote

from google.protobuf import json_format
from google.protobuf.message import DecodeError
from google.protobuf.message import Message as Protobuf
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error
from h2.settings import SettingCodes

from danube_raft.etcd.api.messages import METHODS

from .etcd_server import UNAVAILABLE, ConnectCallback, EtcdMethod, EtcdRequestError, GrpcUnsupported, Message, Server

FLOW_CONTROL_WINDOW_BYTES = 16 << 20
"""How much etcd may send before the client reads it."""
RECV_BUFFER_BYTES = 1 << 18
_MESSAGE_HEADER = struct.Struct(">BL")
"""Precedes each message: whether it is compressed, and its length."""


class GrpcTransport:
    """The gRPC services of one server."""

    def __init__(self, server: Server, timeout_s: float) -> None:
        self._server = server
        self._timeout_s = timeout_s
        self._idle_connections: list[_Connection] = []
        """At most one connection per calling thread."""

    def exchange(
        self, method: EtcdMethod, request: Message, token: str, on_connect: ConnectCallback | None = None
    ) -> Generator[Message]:
        """Send a request and yield its responses. With `on_connect`, they are a stream without a timeout."""
        message_types = METHODS[method.grpc]
        data = json_format.ParseDict(request, message_types.request()).SerializeToString()

        connection = self._acquire_connection()
        is_reusable = False
        try:
            if on_connect is not None:
                connection.socket.settimeout(None)
                on_connect(connection.socket)
            for response in connection.call(method.grpc, data, token, is_stream=on_connect is not None):
                yield _message_to_dict(message_types.response.FromString(response))
            is_reusable = on_connect is None
        except (OSError, H2Error, DecodeError) as error:
            self.close()
            failure = self._server.connection_error(error)
            is_http2_or_tls_alert = connection.is_http2 or "ALERT" in str(error)
            if is_http2_or_tls_alert:
                raise failure from None
            raise GrpcUnsupported(str(failure)) from None
        finally:
            if is_reusable:
                self._idle_connections.append(connection)
            else:
                connection.socket.close()

    def _acquire_connection(self) -> _Connection:
        try:
            return self._idle_connections.pop()
        except IndexError:
            pass

        host, port, tls = self._server
        try:
            sock = socket.create_connection((host, port), self._timeout_s)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls:
                # A server with only HTTP/1.1 would abort the handshake if h2 were the only offer.
                tls.set_alpn_protocols(["h2", "http/1.1"])
                sock = tls.wrap_socket(sock, server_hostname=host)
        except OSError as error:
            raise self._server.connection_error(error) from None
        return _Connection(self._server, sock)

    def close(self) -> None:
        """Close the idle connections."""
        idle_connections = self._idle_connections
        self._idle_connections = []
        for connection in idle_connections:
            connection.socket.close()


class _Connection:
    """One HTTP/2 connection."""

    def __init__(self, server: Server, sock: socket.socket) -> None:
        self.socket = sock
        self.is_http2 = False
        """Whether the server has sent a valid frame."""
        self._server = server
        self._h2_events: deque[events.Event] = deque()
        self._h2 = H2Connection(H2Configuration(client_side=True))
        self._h2.initiate_connection()
        self._h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: FLOW_CONTROL_WINDOW_BYTES})
        self._h2.increment_flow_control_window(FLOW_CONTROL_WINDOW_BYTES)

    def call(self, path: str, request: bytes, token: str, is_stream: bool) -> Iterator[bytes]:
        """Yield the encoded responses. Raises EtcdRequestError unless the status is OK."""
        stream_id = self._h2.get_next_available_stream_id()
        headers = {
            ":method": "POST",
            ":scheme": "https" if isinstance(self.socket, ssl.SSLSocket) else "http",
            ":path": path,
            ":authority": str(self._server),
            "content-type": "application/grpc",
            "te": "trailers",
        }
        if token:
            headers["token"] = token
        self._h2.send_headers(stream_id, list(headers.items()))

        data = _MESSAGE_HEADER.pack(0, len(request)) + request
        while data:
            chunk_bytes = min(self._h2.local_flow_control_window(stream_id), self._h2.max_outbound_frame_size)
            if chunk_bytes:
                self._h2.send_data(stream_id, data[:chunk_bytes], end_stream=len(data) <= chunk_bytes and not is_stream)
                data = data[chunk_bytes:]
            else:
                self._receive()
        return self._read_responses(stream_id)

    def _read_responses(self, stream_id: int) -> Iterator[bytes]:
        buffer = bytearray()
        headers: dict[bytes, bytes] = {}
        while True:
            while not self._h2_events:
                self._receive()
            event = self._h2_events.popleft()
            if getattr(event, "stream_id", None) != stream_id:
                continue
            if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                headers.update(event.headers)
                if not headers.get(b"content-type", b"").startswith(b"application/grpc"):
                    raise GrpcUnsupported(f"{self._server} does not serve gRPC")
            elif isinstance(event, events.DataReceived):
                self._h2.acknowledge_received_data(event.flow_controlled_length, stream_id)
                buffer += event.data
                yield from _pop_messages(buffer)
            elif isinstance(event, events.StreamReset):
                raise EtcdRequestError(f"{self._server} reset the call", UNAVAILABLE)
            elif isinstance(event, events.StreamEnded):
                break

        code = int(headers.get(b"grpc-status", UNAVAILABLE))
        if code:
            raise EtcdRequestError(unquote(headers.get(b"grpc-message", b"")) or f"gRPC status {code}", code)

    def _receive(self) -> None:
        self.socket.sendall(self._h2.data_to_send())
        data = self.socket.recv(RECV_BUFFER_BYTES)
        if not self.is_http2 and data.startswith((b"HTTP/", b"<")):
            raise GrpcUnsupported(f"{self._server} does not serve gRPC")
        if not data:
            raise ConnectionResetError
        self._h2_events += self._h2.receive_data(data)
        self.is_http2 = self.is_http2 or bool(self._h2_events)


def _pop_messages(buffer: bytearray) -> Iterator[bytes]:
    """Remove the complete messages from the buffer, and yield them."""
    while len(buffer) >= _MESSAGE_HEADER.size:
        end_offset = _MESSAGE_HEADER.size + _MESSAGE_HEADER.unpack_from(buffer)[1]
        if len(buffer) < end_offset:
            return
        yield bytes(buffer[_MESSAGE_HEADER.size : end_offset])
        del buffer[:end_offset]


def _message_to_dict(message: Protobuf) -> Message:
    """Like `json_format.MessageToDict`, but without converting bytes and integers to text."""
    return {field.name: _convert_field(field, value) for field, value in message.ListFields()}


def _convert_field(field: Any, value: Any) -> Any:
    if isinstance(value, bytes | str):
        return value
    if isinstance(value, int):
        enum_value = field.enum_type and field.enum_type.values_by_number.get(value)
        return enum_value.name if enum_value else value
    if isinstance(value, Protobuf):
        return _message_to_dict(value)
    return [_convert_field(field, element) for element in value]
