"""An HTTP/1.1 connection, built on h11. Requests are served sequentially."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import Final

import h11

from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.exchange import Caller, Connection, Exchange, HeaderFields, RequestHandler
from danube_raft.etcd.grpc.headers import TIMEOUT_HEADER, Headers, parse_timeout
from danube_raft.etcd.grpc.send_buffers import SendBuffers

REASON_PHRASES: Final = {status.value: status.phrase for status in HTTPStatus}


def is_websocket_request(fields: HeaderFields) -> bool:
    """Whether a request asks for a WebSocket. It is then an HTTP/1.1 request, because HTTP/2 forbids these headers."""
    return fields[":method"] == "GET" and all(
        token in map(str.strip, fields.get(name, "").lower().split(","))
        for name, token in (("upgrade", "websocket"), ("connection", "upgrade"))
    )


class Http1Exchange(Exchange):
    """An HTTP/1.1 request. The response uses chunked encoding unless it has a Content-Length header."""

    __slots__ = ("_has_sent_headers", "connection")

    def __init__(self, connection: Http1, headers: Headers, caller: Caller) -> None:
        super().__init__(headers, caller)
        self.connection: Http1 = connection
        self._has_sent_headers = False

    def send_headers(self, status: int, fields: HeaderFields) -> None:
        if not self._has_sent_headers and not self.is_finished:
            self._has_sent_headers = True
            self.connection.send(
                h11.Response(status_code=status, headers=list(fields.items()), reason=REASON_PHRASES.get(status, ""))
            )

    def set_partial_bytes(self, size: int) -> bool:
        self.connection.partial_message_bytes = size
        return True

    def write(self, data: bytes | memoryview) -> None:
        if not self.is_finished:
            self._write_encoded(self.connection.encode(h11.Data(data=bytes(data))))

    def _write_encoded(self, data: bytes) -> None:
        connection = self.connection
        if connection.buffers.is_over_limit(connection.unsent_bytes):
            self.abort()
            return
        connection.write(data)
        if connection.is_paused:
            connection.unsent_bytes += len(data)
        else:
            self.on_sent()

    def finish(self, trailers: HeaderFields | None = None) -> None:  # noqa: ARG002 -- HTTP/1.1 clients ignore trailers
        if not self.is_finished:
            self.is_finished = True
            self.connection.send(h11.EndOfMessage())
            self.notify_closed()
            self.connection.start_next_request()

    @property
    def connection_unsent_bytes(self) -> int:
        return self.connection.unsent_bytes

    def abort(self) -> None:
        if not self.is_finished:
            self.drop()
            self.connection.close()

    def drop(self) -> None:
        """End the exchange because the connection is closed, or has switched protocols."""
        if not self.is_finished:
            self.is_finished = True
            self.notify_closed()


class Http1(Connection):
    """The server side of an HTTP/1.1 connection."""

    def __init__(
        self, write: Callable[[bytes], None], serve: RequestHandler, caller: Caller, close: Callable[[], None]
    ) -> None:
        super().__init__(caller)
        self.buffers = SendBuffers()
        """The port replaces it with the account of all its connections."""
        self.is_paused = False
        self.unsent_bytes = 0
        """Bytes written since the transport paused. The port subtracts what the client has read meanwhile."""
        self.partial_message_bytes = 0
        """Bytes buffered for an incomplete body or WebSocket message."""
        self.has_received_opening = False
        """Whether the head of a request has arrived."""

        self.write = write
        self._request_handler = serve
        self.close = close

        self._parser = h11.Connection(h11.SERVER, max_incomplete_event_size=limits.MAX_HEADER_BYTES)
        self._exchange: Http1Exchange | None = None
        self._body_bytes = 0
        self._max_body_bytes = 0
        self._unparsed_bytes = 0
        """Bytes received since the parser last needed data: pipelined requests that wait for an earlier response."""
        self._is_parsing = False
        self._receive_after_switch: Callable[[bytes], None] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether no request is in flight."""
        return self._exchange is None

    @property
    def held_bytes(self) -> int:
        """What a response in parts that waits for the client has yet to write."""
        return self._exchange.held_bytes if self._exchange is not None and self.is_paused else 0

    def receive(self, data: bytes) -> None:
        """Process bytes received from the client."""
        if self._receive_after_switch is not None:
            self._receive_after_switch(data)
            return
        self._unparsed_bytes += len(data)
        if self._unparsed_bytes > limits.MAX_HEADER_BYTES + limits.MAX_MESSAGE_BYTES:
            self.close()
            return
        self._parser.receive_data(data)
        self._parse_input()

    def _reject(self, status: int, reason: str) -> None:
        body = reason.encode() + b"\n"
        fields = [("content-type", "text/plain"), ("content-length", str(len(body))), ("connection", "close")]
        self.send(h11.Response(status_code=status, headers=fields, reason=REASON_PHRASES.get(status, "")))
        self.send(h11.Data(data=body))
        self.send(h11.EndOfMessage())

    def _parse_input(self) -> None:
        if self._is_parsing:
            return  # Re-entered by a synchronous response. The outer call continues with the next request.
        self._is_parsing = True
        try:
            self._process_events()
        except h11.RemoteProtocolError as error:
            if self._parser.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                self._reject(error.error_status_hint, str(error))
            self.close()
        finally:
            self._is_parsing = False

    def _process_events(self) -> None:
        # Start no new request while the client is not reading responses.
        while self._exchange is not None or not self.is_paused:
            event = self._parser.next_event()
            if isinstance(event, h11.Request):
                self._start_exchange(event)
            elif isinstance(event, h11.Data):
                self._body_bytes += len(event.data)
                if self._body_bytes > self._max_body_bytes:
                    reason = f"the request body is too large: the limit is {self._max_body_bytes} bytes"
                    raise h11.RemoteProtocolError(reason, error_status_hint=413)
                if self._exchange is not None:
                    self._exchange.on_data(bytes(event.data))
            elif isinstance(event, h11.EndOfMessage):
                if self._exchange is not None:
                    self._exchange.on_end()
                else:
                    self.start_next_request()
            elif isinstance(event, h11.ConnectionClosed):
                self.close()
                return
            else:
                # The parser needs more data, or is paused until the current response is complete.
                if event is h11.NEED_DATA:
                    self._unparsed_bytes = 0
                if self._parser.they_are_waiting_for_100_continue:
                    self.send(h11.InformationalResponse(status_code=100, headers=[], reason="Continue"))
                return

    def _start_exchange(self, request: h11.Request) -> None:
        self._body_bytes = 0
        self.has_received_opening = True
        fields = {name.decode("latin-1"): value.decode("latin-1") for name, value in request.headers}
        headers = Headers(
            {**fields, ":method": request.method.decode(), ":path": request.target.decode("latin-1")},
            timeout_ms=parse_timeout(fields.get(TIMEOUT_HEADER, "")),
        )

        exchange = Http1Exchange(self, headers, self.caller)
        self._exchange = exchange
        self._request_handler(exchange)
        # The handler may have changed the limit.
        self._max_body_bytes = exchange.max_message_bytes

    def start_next_request(self) -> None:
        """Continue with the next request after a response is complete."""
        self._exchange = None
        self.partial_message_bytes = 0
        if self._parser.our_state is h11.DONE and self._parser.their_state is h11.DONE:
            self._parser.start_next_cycle()
            self._parse_input()
        elif self._parser.our_state is h11.MUST_CLOSE:
            self.close()

    def switch_protocol(self, fields: HeaderFields, exchange: Http1Exchange, receive: Callable[[bytes], None]) -> bytes:
        """Accept an upgrade request. `exchange` replaces it, and `receive` gets all further input.

        Returns the input that has already arrived after the request.
        """
        assert self._exchange is not None
        self._exchange.drop()
        self.send(h11.InformationalResponse(status_code=101, headers=list(fields.items()), reason=REASON_PHRASES[101]))
        self._exchange = exchange
        self._receive_after_switch = receive
        return self._parser.trailing_data[0]

    def encode(self, event: h11.Event) -> bytes:
        """The bytes of the next part of a response."""
        return self._parser.send(event) or b""

    def send(self, event: h11.Event) -> None:
        """Send part of a response."""
        self.write(self.encode(event))

    def resume(self) -> None:
        """Resume after the transport's write buffer has drained."""
        self.unsent_bytes = 0
        if self._exchange is not None:
            self._exchange.on_sent()
        else:
            self._parse_input()

    def connection_lost(self) -> None:
        """Abort the current request because the connection is closed."""
        if self._exchange is not None:
            self._exchange.drop()
