"""Serves the connections of a port, and detects HTTP/2 or HTTP/1.1 from the first bytes of each."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from time import monotonic
from typing import NamedTuple

from danube_raft.grpc import limits
from danube_raft.grpc.exchange import Caller, RequestHandler
from danube_raft.grpc.frames import PREFACE, ConnectionFault
from danube_raft.grpc.http1 import Http1
from danube_raft.grpc.http2 import Http2
from danube_raft.grpc.listener import Listener

CHECK_S = 1.0
"""Interval between checks of the connection limits."""
FLUSH_BYTES = 1 << 20
"""Larger output is flushed before the event-loop iteration ends, so that the transport can apply backpressure."""
INPUT_BUDGET_S = 0.003
"""After processing the input of one connection for this long, the port defers the rest to the next event-loop
iteration. One read can hold thousands of requests, and other clients would wait for all of them."""
CHUNK_BYTES = 16 << 10
"""Input that is processed between two checks of that time."""
DELAYED_FLUSH_S = 0.1
"""Maximum delay of a ping ack that waits to be sent with a response. Client keepalive timeouts are in seconds."""

log = logging.getLogger("danube_raft.etcd")


class BufferUsage(NamedTuple):
    """The memory that a connection holds. The port closes the connections that sort last."""

    is_stalled: bool
    """Whether the client has stopped reading."""
    size_bytes: int
    """Bytes buffered for responses and incomplete messages."""


class HttpConnection(asyncio.Protocol):
    """A client connection. The output of one event-loop iteration is coalesced into one write."""

    def __init__(self, port: GrpcPort) -> None:
        self._port = port
        self._loop = asyncio.get_running_loop()
        self._output: list[bytes] = []
        self._output_bytes = 0
        self._is_flush_scheduled = False
        """Whether a flush of `_output` is scheduled for the end of this iteration."""
        self._first_bytes = b""
        self._backlog = b""
        """Input that waits for the next iteration. The transport reads nothing while there is any."""
        self._protocol: Http1 | Http2 | None = None
        self._opened_at = self._paused_at = self._loop.time()
        self._is_paused = False

    # ---------------------------------------------------------------- called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._port.connections.add(self)
        _configure_socket(transport.get_extra_info("socket"))

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002
        self._port.connections.discard(self)
        if self._protocol is not None:
            self._protocol.connection_lost()
            self._protocol = None

    def data_received(self, data: bytes) -> None:
        if self._protocol is None:
            data = self._first_bytes + data
            if len(data) < len(PREFACE) and PREFACE.startswith(data):
                self._first_bytes = data
                return
            self._protocol = self._detect_protocol(data)
            self._first_bytes = b""
        if self._backlog:
            self._backlog += data
        else:
            self._process(self._protocol, data)

    def _process(self, protocol: Http1 | Http2, data: bytes) -> None:
        """Process input for about `INPUT_BUDGET_S`, and keep the rest as the backlog."""
        deadline = monotonic() + INPUT_BUDGET_S
        try:
            protocol.receive(data[:CHUNK_BYTES])
            for start in range(CHUNK_BYTES, len(data), CHUNK_BYTES):
                if self._transport.is_closing():
                    return
                if monotonic() >= deadline:
                    self._backlog = data[start:]
                    self._transport.pause_reading()
                    self._loop.call_soon(self._process_backlog)
                    return
                protocol.receive(data[start : start + CHUNK_BYTES])
        except ConnectionFault as fault:
            assert isinstance(protocol, Http2)
            protocol.fail(fault)
            self.close()

    def _process_backlog(self) -> None:
        data, self._backlog = self._backlog, b""
        if self._protocol is None or self._transport.is_closing():
            return
        try:
            self._process(self._protocol, data)
        except Exception:
            # asyncio does the same if `data_received` fails. Otherwise the connection would stay paused.
            self.abort()
            raise
        if not self._backlog and not self._transport.is_closing():
            self._transport.resume_reading()

    def _detect_protocol(self, data: bytes) -> Http1 | Http2:
        host, *_ = self._transport.get_extra_info("peername") or ("",)
        caller = Caller(self._port.certificate_user(self._transport.get_extra_info("ssl_object")), host)
        if data.startswith(PREFACE[:4]):
            return Http2(self.write, self._port.serve, caller, self.write_later)
        return Http1(self.write, self._port.serve, caller, self.close)

    def pause_writing(self) -> None:
        self._is_paused = True
        self._paused_at = self._loop.time()
        if self._protocol is not None:
            self._protocol.is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        if self._protocol is not None:
            self._protocol.is_paused = False
            self._protocol.resume()

    # ---------------------------------------------------------------- called by Http1 and Http2

    def write(self, data: bytes) -> None:
        """Send bytes at the end of this event-loop iteration."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._port.flush_soon(self)
        self._output.append(data)
        self._output_bytes += len(data)
        if self._output_bytes > FLUSH_BYTES:
            self.flush()

    def write_later(self, data: bytes) -> None:
        """Send a few bytes with the next write, or within `DELAYED_FLUSH_S`."""
        self._output.append(data)
        self._port.flush_later(self)

    def flush(self) -> None:
        """Hand the buffered output to the transport."""
        output, self._output, self._output_bytes, self._is_flush_scheduled = self._output, [], 0, False
        if output and not self._transport.is_closing():
            self._transport.write(b"".join(output))

    def close(self) -> None:
        """Flush the output and close the connection."""
        self.flush()
        self._transport.close()

    # ---------------------------------------------------------------- called by the port

    def buffer_usage(self) -> BufferUsage:
        """Return the memory that this connection holds."""
        size = self._transport.get_write_buffer_size()
        if isinstance(self._protocol, Http2):
            size += self._protocol.unsent_bytes + self._protocol.partial_bytes
            return BufferUsage(not self._protocol.has_progressed, size)
        return BufferUsage(self._is_paused, size)

    def abort(self) -> None:
        """Close the connection and discard buffered output."""
        self._transport.abort()

    def check(self, now: float) -> None:
        """Close the connection if its client is too slow."""
        if isinstance(self._protocol, Http2):
            self._protocol.check()
        has_opened = self._protocol is not None and self._protocol.has_opened
        is_silent = not has_opened and now - self._opened_at > limits.PREFACE_TIMEOUT_S
        if is_silent or (self._is_paused and now - self._paused_at > limits.SLOW_READER_TIMEOUT_S):
            self._transport.abort()

    def drain(self) -> bool:
        """Start draining the connection. Returns whether it is idle and can be closed."""
        if isinstance(self._protocol, Http2):
            self._protocol.drain()
            return not self._protocol.streams
        return self._protocol is None or self._protocol.is_idle


def _configure_socket(connection: socket.socket) -> None:
    """Disable Nagle's algorithm, and enable TCP keepalive to detect unreachable clients."""
    if connection.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # asyncio sets this only if the listening socket specifies its protocol. Without it, a response may take 40 ms.
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    timeout_s = int(limits.UNREACHABLE_TIMEOUT_S)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, timeout_s // 4)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, timeout_s // 4)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_s * 1_000)


class GrpcPort:
    """Serves all connections of an address."""

    def __init__(
        self,
        serve: RequestHandler,
        connections_max: int,
        certificate_user: Callable[[ssl.SSLObject | None], str | None] = lambda _: None,
    ) -> None:
        """`certificate_user` extracts the user name from a client certificate."""
        self.serve = serve
        self.certificate_user = certificate_user
        self.connections: set[HttpConnection] = set()
        self._connections_max = connections_max
        self._rejected_count = 0
        self._unflushed: list[HttpConnection] = []
        self._postponed: set[HttpConnection] = set()
        self._listener: Listener | None = None
        self._check_timer: asyncio.TimerHandle | None = None

    async def listen(
        self, bound_socket: socket.socket, tls: Callable[[], ssl.SSLContext | None] = lambda: None
    ) -> None:
        """Accept connections on a bound socket. `tls` returns the context for each new connection. Raises OSError."""
        self._listener = Listener(bound_socket, lambda: HttpConnection(self), tls, self._has_capacity)
        self._check()

    def _has_capacity(self, handshakes: int) -> bool:
        has_capacity = len(self.connections) + handshakes < self._connections_max
        self._rejected_count += not has_capacity
        return has_capacity

    def flush_soon(self, connection: HttpConnection) -> None:
        """Flush a connection at the end of this event-loop iteration. One callback serves all connections."""
        if not self._unflushed:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unflushed.append(connection)

    def _flush(self) -> None:
        unflushed, self._unflushed = self._unflushed, []
        for connection in unflushed:
            connection.flush()

    def flush_later(self, connection: HttpConnection) -> None:
        """Flush a connection within `DELAYED_FLUSH_S`. One timer serves all connections."""
        if not self._postponed:
            asyncio.get_running_loop().call_later(DELAYED_FLUSH_S, self._flush_postponed)
        self._postponed.add(connection)

    def _flush_postponed(self) -> None:
        postponed, self._postponed = self._postponed, set()
        for connection in postponed:
            connection.flush()

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        if self._rejected_count:
            log.warning(
                "rejected %d connections on the etcd port: the limit of %d is reached",
                self._rejected_count,
                self._connections_max,
            )
            self._rejected_count = 0
        self._shed_connections()
        for connection in tuple(self.connections):
            connection.check(loop.time())
        self._check_timer = loop.call_later(CHECK_S, self._check)

    def _shed_connections(self) -> None:
        """Close connections until all buffers fit `PORT_BUFFER_BYTES`: stalled clients first, then by buffer size."""
        usages = {connection: connection.buffer_usage() for connection in self.connections}
        excess = sum(usage.size_bytes for usage in usages.values()) - limits.PORT_BUFFER_BYTES
        if excess <= 0:
            return
        closed_count = 0
        for connection in sorted(usages, key=usages.__getitem__, reverse=True):
            if excess > 0 and (size := usages[connection].size_bytes):
                connection.abort()
                excess -= size
                closed_count += 1
        log.warning(
            "closed %d connections on the etcd port: client buffers exceeded %d MiB",
            closed_count,
            limits.PORT_BUFFER_BYTES >> 20,
        )

    async def drain(self, wait_s: float) -> None:
        """Stop listening, and close each connection once its requests are complete, or after `wait_s` seconds."""
        if self._listener is None:
            return
        self._listener.close()
        if self._check_timer is not None:
            self._check_timer.cancel()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        while self.connections and loop.time() < deadline:
            for connection in tuple(self.connections):
                if connection.drain():
                    connection.close()
            await asyncio.sleep(0.01)
        for connection in tuple(self.connections):
            connection.close()
