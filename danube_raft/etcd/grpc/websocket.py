"""WebSocket (RFC 6455) on an HTTP/1.1 connection, built on wsproto. Import this module only when a client needs it.

After the handshake, the connection has one last exchange, in which each message takes the place of a body:

    a text or binary message from the client    `on_data` for each chunk, then `on_end`
    `write`                                     one text message in one frame, because Vitastor cannot join fragments
    `finish`                                    a close frame, after which the connection closes

The limits of HTTP/1.1 on unsent data apply to all frames. The handler limits the size of a message, as for a body.
"""

from __future__ import annotations

from time import monotonic
from typing import Final

from wsproto.connection import SERVER, Connection
from wsproto.events import CloseConnection, Event, Message, Ping, TextMessage
from wsproto.frame_protocol import CloseReason
from wsproto.utilities import generate_accept_token

from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.exchange import HeaderFields, RequestHandler
from danube_raft.etcd.grpc.headers import Headers
from danube_raft.etcd.grpc.http1 import Http1Exchange

WEBSOCKET_VERSION: Final = "13"


class HandshakeError(Exception):
    """A request for a WebSocket is invalid."""


def accept_websocket(request: Http1Exchange, serve: RequestHandler, subprotocol: str, fields: HeaderFields) -> None:
    """Respond to a complete upgrade request, and pass the WebSocket to `serve`. Raises HandshakeError.

    `subprotocol` may be empty. `fields` are the headers of the new exchange.
    """
    request_fields = request.headers.fields
    if request_fields.get("sec-websocket-version") != WEBSOCKET_VERSION:
        raise HandshakeError(f"Sec-WebSocket-Version must be {WEBSOCKET_VERSION}")
    if not (key := request_fields.get("sec-websocket-key")):
        raise HandshakeError("the header Sec-WebSocket-Key is missing")

    response_fields = {
        "Upgrade": "websocket",
        "Connection": "Upgrade",
        "Sec-WebSocket-Accept": generate_accept_token(key.encode("latin-1")).decode(),
    }
    if subprotocol:
        response_fields["Sec-WebSocket-Protocol"] = subprotocol

    websocket = WebSocketExchange(request, Headers(fields))
    early_data = request.connection.switch_protocol(response_fields, websocket, websocket.receive)
    serve(websocket)
    websocket.receive(early_data)


class WebSocketExchange(Http1Exchange):
    """An open WebSocket."""

    __slots__ = ("_control_frame_count", "_count_reset_at", "_protocol")

    def __init__(self, request: Http1Exchange, headers: Headers) -> None:
        super().__init__(request.connection, headers, request.caller)
        self.max_message_bytes = request.max_message_bytes
        self._has_sent_headers = True
        self._protocol = Connection(SERVER)
        self._control_frame_count = 0
        self._count_reset_at = 0.0

    def receive(self, data: bytes) -> None:
        """Process bytes received from the client."""
        if self.is_finished:
            return
        self._protocol.receive_data(data)
        for event in self._protocol.events():
            self._process_event(event)
            if self.is_finished:
                return

    def _process_event(self, event: Event) -> None:
        carries_request = isinstance(event, Message) and event.data
        if isinstance(event, CloseConnection):
            # wsproto also reports a malformed frame in this way.
            self._close(event.code, event.reason)
        elif not carries_request and self._has_too_many_control_frames():
            self._close(CloseReason.POLICY_VIOLATION, "too many frames without a request")
        elif isinstance(event, Ping):
            self._write_encoded(self._protocol.send(event.response()))
        elif isinstance(event, Message):
            self.on_data(event.data.encode() if isinstance(event.data, str) else bytes(event.data))
            if event.message_finished:
                self.on_end()

    def _has_too_many_control_frames(self) -> bool:
        """Count a frame that carries no request. Returns whether the client has exceeded the limit."""
        now = monotonic()
        if now >= self._count_reset_at:
            self._control_frame_count = 0
            self._count_reset_at = now + 1
        self._control_frame_count += 1
        return self._control_frame_count > limits.MAX_CONTROL_FRAMES_PER_S

    def write(self, data: bytes | memoryview) -> None:
        if not self.is_finished:
            self._write_encoded(self._protocol.send(TextMessage(str(data, "utf-8"))))

    def finish(self, trailers: HeaderFields | None = None) -> None:  # noqa: ARG002
        self._close(CloseReason.NORMAL_CLOSURE)

    def _close(self, code: int, reason: str | None = None) -> None:
        if not self.is_finished:
            self.connection.write(self._protocol.send(CloseConnection(code, reason)))
            self.abort()
