"""Serves the connections of a port, and detects HTTP/2 or HTTP/1.1 from the first bytes of each."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from time import monotonic

from danube_raft.grpc import limits
from danube_raft.grpc.exchange import Caller, Serve
from danube_raft.grpc.frames import PREFACE, ConnectionFault
from danube_raft.grpc.http1 import Http1
from danube_raft.grpc.http2 import Http2
from danube_raft.grpc.listener import Listener

CHECK_S = 1.0
"""Interval between checks of the connection limits."""
TURN_BYTES = 1 << 20
"""Larger output is flushed before the event-loop iteration ends, so that the transport can apply backpressure."""
INPUT_S = 0.003
"""After processing the input of one connection for this long, the port leaves the rest to the next event-loop iteration. One read can
hold thousands of requests, and other clients would wait for all of them."""
CHUNK_BYTES = 16 << 10
"""Input that is processed between two checks of that time."""
LATER_S = 0.1
"""Maximum delay of a ping ack that waits to be sent with a response. Client keepalive timeouts are in seconds."""

log = logging.getLogger("danube_raft.etcd")


class HttpConnection(asyncio.Protocol):
    """A client connection. The output of one event-loop iteration is coalesced into one write."""

    def __init__(self, port: GrpcPort) -> None:
        self._port = port
        self._loop = asyncio.get_running_loop()
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._is_due = False
        """Whether a flush of `_out` is scheduled for the end of this iteration."""
        self._first = b""
        self._backlog = b""
        """Input that waits for the next iteration. The transport reads nothing while there is any."""
        self._speaks: Http1 | Http2 | None = None
        self._began_at = self._moved_at = self._loop.time()
        self._is_paused = False

    # ---------------------------------------------------------------- called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._port.connections.add(self)
        _prepare(transport.get_extra_info("socket"))

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002
        self._port.connections.discard(self)
        if self._speaks is not None:
            self._speaks.lost()
            self._speaks = None

    def data_received(self, data: bytes) -> None:
        if self._speaks is None:
            data = self._first + data
            if len(data) < len(PREFACE) and PREFACE.startswith(data):
                self._first = data
                return
            self._speaks = self._chosen(data)
            self._first = b""
        if self._backlog:
            self._backlog += data
        else:
            self._process(self._speaks, data)

    def _process(self, speaks: Http1 | Http2, data: bytes) -> None:
        """Process input for about `INPUT_S`, and keep the rest as the backlog."""
        until = monotonic() + INPUT_S
        try:
            speaks.receive(data[:CHUNK_BYTES])
            for start in range(CHUNK_BYTES, len(data), CHUNK_BYTES):
                if self._transport.is_closing():
                    return
                if monotonic() >= until:
                    self._backlog = data[start:]
                    self._transport.pause_reading()
                    self._loop.call_soon(self._process_backlog)
                    return
                speaks.receive(data[start : start + CHUNK_BYTES])
        except ConnectionFault as fault:
            assert isinstance(speaks, Http2)
            speaks.fail(fault)
            self.close()

    def _process_backlog(self) -> None:
        data, self._backlog = self._backlog, b""
        if self._speaks is None or self._transport.is_closing():
            return
        try:
            self._process(self._speaks, data)
        except Exception:
            # asyncio does the same if `data_received` fails. Otherwise the connection would stay paused.
            self.abort()
            raise
        if not self._backlog and not self._transport.is_closing():
            self._transport.resume_reading()

    def _chosen(self, data: bytes) -> Http1 | Http2:
        host, *_ = self._transport.get_extra_info("peername") or ("",)
        caller = Caller(self._port.user_of(self._transport.get_extra_info("ssl_object")), host)
        if data.startswith(PREFACE[:4]):
            return Http2(self.write, self._port.serve, caller, self.write_later)
        return Http1(self.write, self._port.serve, caller, self.close)

    def pause_writing(self) -> None:
        self._is_paused = True
        self._moved_at = self._loop.time()
        if self._speaks is not None:
            self._speaks.is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        if self._speaks is not None:
            self._speaks.is_paused = False
            self._speaks.resume()

    # ---------------------------------------------------------------- called by Http1 and Http2

    def write(self, data: bytes) -> None:
        """Send bytes at the end of this event-loop iteration."""
        if not self._is_due:
            self._is_due = True
            self._port.flush_soon(self)
        self._out.append(data)
        self._out_bytes += len(data)
        if self._out_bytes > TURN_BYTES:
            self.flush()

    def write_later(self, data: bytes) -> None:
        """Send a few bytes with the next write, or within `LATER_S`."""
        self._out.append(data)
        self._port.flush_later(self)

    def flush(self) -> None:
        """Hand the buffered output to the transport."""
        out, self._out, self._out_bytes, self._is_due = self._out, [], 0, False
        if out and not self._transport.is_closing():
            self._transport.write(b"".join(out))

    def close(self) -> None:
        """Flush the output and close the connection."""
        self.flush()
        self._transport.close()

    # ---------------------------------------------------------------- called by the port

    def burden(self) -> tuple[bool, int]:
        """Whether the client has stopped reading, and the bytes buffered for its responses and incomplete messages."""
        size = self._transport.get_write_buffer_size()
        if isinstance(self._speaks, Http2):
            return not self._speaks.has_moved, size + self._speaks.unsent + self._speaks.held
        return self._is_paused, size

    def abort(self) -> None:
        """Close the connection and discard buffered output."""
        self._transport.abort()

    def check(self, now: float) -> None:
        """Close the connection if its client is too slow."""
        if isinstance(self._speaks, Http2):
            self._speaks.check()
        has_spoken = self._speaks is not None and self._speaks.has_spoken
        is_silent = not has_spoken and now - self._began_at > limits.PREFACE_S
        if is_silent or (self._is_paused and now - self._moved_at > limits.SLOW_S):
            self._transport.abort()

    def leave(self) -> bool:
        """Start draining the connection. Returns whether it is idle and can be closed."""
        if isinstance(self._speaks, Http2):
            self._speaks.leave()
            return not self._speaks.streams
        return self._speaks is None or self._speaks.is_idle


def _prepare(connection: socket.socket) -> None:
    """Disable Nagle's algorithm, and enable TCP keepalive to detect unreachable clients."""
    if connection.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # asyncio sets this only if the listening socket specifies its protocol. Without it, a response may take 40 ms.
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    silent_s = int(limits.SILENT_S)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, silent_s // 4)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, silent_s // 4)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silent_s * 1_000)


class GrpcPort:
    """Serves all connections of an address."""

    def __init__(
        self,
        serve: Serve,
        connections_max: int,
        user_of: Callable[[ssl.SSLObject | None], str | None] = lambda _: None,
    ) -> None:
        """`user_of` extracts the user name from a client certificate."""
        self.serve = serve
        self.user_of = user_of
        self.connections: set[HttpConnection] = set()
        self._connections_max = connections_max
        self._refused = 0
        self._written: list[HttpConnection] = []
        self._postponed: set[HttpConnection] = set()
        self._server: Listener | None = None
        self._checks: asyncio.TimerHandle | None = None

    async def listen(self, bound: socket.socket, tls: Callable[[], ssl.SSLContext | None] = lambda: None) -> None:
        """Accept connections on a bound socket. `tls` returns the context for each new connection. Raises OSError."""
        self._server = Listener(bound, lambda: HttpConnection(self), tls, self._has_room)
        self._check()

    def _has_room(self, opening: int) -> bool:
        has_room = len(self.connections) + opening < self._connections_max
        self._refused += not has_room
        return has_room

    def flush_soon(self, connection: HttpConnection) -> None:
        """Flush a connection at the end of this event-loop iteration. One callback serves all connections."""
        if not self._written:
            asyncio.get_running_loop().call_soon(self._flush)
        self._written.append(connection)

    def _flush(self) -> None:
        written, self._written = self._written, []
        for connection in written:
            connection.flush()

    def flush_later(self, connection: HttpConnection) -> None:
        """Flush a connection within `LATER_S`. One timer serves all connections."""
        if not self._postponed:
            asyncio.get_running_loop().call_later(LATER_S, self._flush_postponed)
        self._postponed.add(connection)

    def _flush_postponed(self) -> None:
        postponed, self._postponed = self._postponed, set()
        for connection in postponed:
            connection.flush()

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        if self._refused:
            log.warning(
                "rejected %d connections on the etcd port: the limit of %d is reached",
                self._refused,
                self._connections_max,
            )
            self._refused = 0
        self._shed()
        for connection in tuple(self.connections):
            connection.check(loop.time())
        self._checks = loop.call_later(CHECK_S, self._check)

    def _shed(self) -> None:
        """Close connections until total buffering fits `PORT_BYTES`: stalled clients first, then by buffer size."""
        burdens = {connection: connection.burden() for connection in self.connections}
        excess = sum(size for _, size in burdens.values()) - limits.PORT_BYTES
        if excess <= 0:
            return
        closed = 0
        for connection in sorted(burdens, key=burdens.__getitem__, reverse=True):
            if excess > 0 and (size := burdens[connection][1]):
                connection.abort()
                excess -= size
                closed += 1
        log.warning(
            "closed %d connections on the etcd port: client buffers exceeded %d MiB",
            closed,
            limits.PORT_BYTES >> 20,
        )

    async def leave(self, wait_s: float) -> None:
        """Stop listening, and close each connection once its requests are complete, or after `wait_s` seconds."""
        if self._server is None:
            return
        self._server.close()
        if self._checks is not None:
            self._checks.cancel()
        loop = asyncio.get_running_loop()
        until = loop.time() + wait_s
        while self.connections and loop.time() < until:
            for connection in tuple(self.connections):
                if connection.leave():
                    connection.close()
            await asyncio.sleep(0.01)
        for connection in tuple(self.connections):
            connection.close()
