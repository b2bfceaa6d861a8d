"""Serves the connections of a port, and detects HTTP/2 or HTTP/1.1 from the first bytes of each.

The periodic check of the limits visits only active connections, so an idle connection uses no CPU time. A connection
becomes active when it opens, receives, sends or queues data. It stays active until a check finds no buffered data, no
running timeout and no rate limit that has yet to recover.

A connection that keeps reading is never closed. One that has stopped is closed, the largest first, while watches or
calls wait for the memory that it holds. Otherwise it has `SLOW_READER_TIMEOUT_S`.

A full port has a reserve for the owners of few connections. A connection belongs to its host, until a certificate names
its user. Tokens do not count, because a client that is rejected only at its first call would not try another node.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from functools import partial
from operator import attrgetter, countOf
from time import monotonic
from typing import NamedTuple

from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.exchange import Caller, RequestHandler, ignore
from danube_raft.etcd.grpc.frames import ACK, PREFACE, ConnectionFault, FrameType, pack_frame
from danube_raft.etcd.grpc.handshake_queue import HostShard
from danube_raft.etcd.grpc.held_requests import NO_QUEUES, QueueByPath
from danube_raft.etcd.grpc.http1 import Http1
from danube_raft.etcd.grpc.http2 import Http2
from danube_raft.etcd.grpc.listener import Listener, peer_host
from danube_raft.etcd.grpc.send_buffers import CREDIT_FRACTION, SendBuffers

LIMIT_CHECK_INTERVAL_S = 1.0
"""Interval between checks of the connection limits."""
SLOW_UPLOAD_CHECKS = 3
"""An upload is slow if it needs more than this many intervals to send as much as the port buffers of it."""
STOPPED_READER_CHECKS = 3
"""A client has stopped reading if it has accepted nothing for this many intervals."""
MAX_KERNEL_UNSENT_BYTES = 128 << 10
"""The kernel would otherwise take megabytes, which count against the node's cgroup, and report a slow client's progress
only when a third of them has left."""
FLUSH_THRESHOLD_BYTES = 128 << 10
"""Larger output is flushed before the event-loop iteration ends, so that the transport can apply backpressure."""
INPUT_BUDGET_S = 0.003
"""After processing the input of one connection for this long, the port defers the rest to the next event-loop
iteration. One read can hold thousands of requests, and other clients would wait for all of them."""
INPUT_CHUNK_BYTES = 16 << 10
"""Input that is processed between two checks of that time."""
LARGE_READ_BYTES = 64 << 10
"""After a read of this size, more input probably waits in the socket."""
MAX_FLUSH_DELAY_S = 0.1
"""Maximum delay of a ping ack that waits to be sent with a response. Client keepalive timeouts are in seconds."""
GO_BANDWIDTH_PING_ACK = pack_frame(FrameType.PING, ACK, 0, bytes((2, 4, 16, 16, 9, 14, 7, 7)))
"""grpc-go sizes its windows with this ping, which has no timeout. It sends the next ping with the first response after
the ack, so prompt acks would add a packet in each direction to every call."""
BANDWIDTH_PING_INTERVAL_BYTES = 16 << 10
"""The least output between two such acks. grpc-go enlarges its windows only if 43 KiB arrive before an ack."""

log = logging.getLogger("danube_raft.etcd")


class BufferUsage(NamedTuple):
    """The memory that a connection holds."""

    is_sending_slowly: bool
    has_stopped_reading: bool
    request_bytes: int
    """Incomplete messages."""
    response_bytes: int
    held_bytes: int
    """The responses that their handlers count, and `response_bytes` leaves out."""


_NO_USAGE = BufferUsage(False, False, request_bytes=0, response_bytes=0, held_bytes=0)


class Owner(NamedTuple):
    """Who holds a connection: the user in its certificate, or else its host."""

    user: str = ""
    host: str = ""


class HttpConnection(asyncio.Protocol):
    """A client connection. The output of one event-loop iteration is coalesced into one write."""

    def __init__(self, port: GrpcPort, serve: RequestHandler, is_local: bool) -> None:
        self._port = port
        self._serve = serve
        self._is_local = is_local
        self._loop = asyncio.get_running_loop()

        self._output_chunks: list[bytes] = []
        self._output_bytes = 0
        self._is_flush_scheduled = False
        """Whether a flush of `_output_chunks` is scheduled for the end of this iteration."""
        self._bandwidth_ping_acks = b""
        self._bytes_since_bandwidth_ack = 0
        self._received_bytes = 0
        """The input since the last check of the limits."""
        self._unconfirmed_bytes = 0
        """What the transport held at the last check, and what it has been given since."""
        self._unread_checks = 0
        self._last_usage = _NO_USAGE
        self._charged_bytes = 0
        """The part of the transport's buffer that `GrpcPort.buffers` knows."""

        self._is_admitted = False
        self._partial_preface = b""
        self._input_backlog = b""
        """Input that waits for the next iteration. The transport reads nothing while there is any."""
        self._protocol: Http1 | Http2 | None = None

        self.owner = Owner()
        self.opened_at = 0.0
        self._is_writing_paused = False

    # ---------------------------------------------------------------- called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self.opened_at = self._loop.time()

        host = peer_host(transport.get_extra_info("peername"))
        session = transport.get_extra_info("ssl_object")
        self._caller = Caller(self._port.certificate_user(session), host, session is not None, self._is_local)
        self.owner = Owner(user=self._caller.user) if self._caller.user else Owner(host=host)
        has_room = self._port.check_room(self.owner)
        self._port.add_connection(self)

        _configure_socket(transport.get_extra_info("socket"))
        self._is_admitted = has_room and self._port.check_certificate(transport)
        if not self._is_admitted:
            transport.abort()

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002
        self._port.remove_connection(self)
        if self._protocol is not None:
            self._protocol.connection_lost()
            self._protocol = None
        self._charge(0)

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        if self._protocol is None:
            if not self._is_admitted:
                return
            data = self._partial_preface + data
            if len(data) < len(PREFACE) and PREFACE.startswith(data):
                self._partial_preface = data
                return
            self._protocol = self._detect_protocol(data)
            self._protocol.buffers = self._port.buffers
            self._partial_preface = b""

        self._protocol.is_behind = len(data) >= LARGE_READ_BYTES
        if self._input_backlog:
            self._input_backlog += data
        else:
            self._process_input(self._protocol, data)

    def _process_input(self, protocol: Http1 | Http2, data: bytes) -> None:
        """Process input for about `INPUT_BUDGET_S`, and keep the rest as the backlog."""
        if self not in self._port.active_connections:
            self._mark_active()
        deadline = monotonic() + INPUT_BUDGET_S

        try:
            protocol.receive(data[:INPUT_CHUNK_BYTES])
            for offset in range(INPUT_CHUNK_BYTES, len(data), INPUT_CHUNK_BYTES):
                if self._transport.is_closing():
                    return
                if monotonic() >= deadline:
                    self._input_backlog = data[offset:]
                    self._transport.pause_reading()
                    self._loop.call_soon(self._process_input_backlog)
                    return
                protocol.receive(data[offset : offset + INPUT_CHUNK_BYTES])
        except ConnectionFault as fault:
            assert isinstance(protocol, Http2)
            protocol.send_goaway(fault.code, fault.text)
            self.close()

    def _process_input_backlog(self) -> None:
        data = self._input_backlog
        self._input_backlog = b""
        if self._protocol is None or self._transport.is_closing():
            return
        self._protocol.is_behind = True
        try:
            self._process_input(self._protocol, data)
        except Exception:
            # asyncio does the same if `data_received` fails. Otherwise the connection would stay paused.
            self.abort()
            raise
        if not self._input_backlog and not self._transport.is_closing():
            self._transport.resume_reading()

    def _detect_protocol(self, data: bytes) -> Http1 | Http2:
        caller = self._caller
        if data.startswith(PREFACE[:4]):
            protocol = Http2(self.write, self._serve, caller, self.write_later, self._port.queue_by_path)
            protocol.on_blocked = self._mark_active
            return protocol
        return Http1(self.write, self._serve, caller, self.close)

    def _mark_active(self) -> None:
        self._port.active_connections.add(self)

    def pause_writing(self) -> None:
        self._mark_active()
        self._is_writing_paused = True
        if self._protocol is not None:
            self._protocol.is_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._charge(0)
        if self._protocol is not None:
            self._protocol.is_paused = False
            self._protocol.resume()

    # ---------------------------------------------------------------- called by Http1 and Http2

    def write(self, data: bytes) -> None:
        """Send bytes at the end of this event-loop iteration."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._port.flush_at_iteration_end(self)
        size = len(data)
        self._bytes_since_bandwidth_ack += size
        if self._bytes_since_bandwidth_ack >= BANDWIDTH_PING_INTERVAL_BYTES and self._bandwidth_ping_acks:
            self._release_bandwidth_acks()
        self._output_chunks.append(data)
        self._output_bytes += size
        if self._output_bytes > FLUSH_THRESHOLD_BYTES:
            self.flush()

    def write_later(self, data: bytes) -> None:
        """Send a ping ack with a later write, or within `MAX_FLUSH_DELAY_S` if the client waits for it."""
        if data != GO_BANDWIDTH_PING_ACK:
            self._output_chunks.append(data)
            self._port.flush_after_delay(self)
            return
        self._bandwidth_ping_acks += data
        if self._bytes_since_bandwidth_ack >= BANDWIDTH_PING_INTERVAL_BYTES:
            self._release_bandwidth_acks()

    def _release_bandwidth_acks(self) -> None:
        self._output_chunks.append(self._bandwidth_ping_acks)
        self._bandwidth_ping_acks = b""
        self._bytes_since_bandwidth_ack = 0

    def flush(self) -> None:
        """Hand the buffered output to the transport."""
        self._unconfirmed_bytes += self._output_bytes
        output = self._output_chunks
        self._output_chunks = []
        self._output_bytes = 0
        self._is_flush_scheduled = False
        if output and not self._transport.is_closing():
            if self not in self._port.active_connections:
                self._mark_active()
            self._transport.write(b"".join(output))
            if self._is_writing_paused:
                self._measure_transport_buffer()

    def _measure_transport_buffer(self) -> None:
        """HTTP/1.1 queues all its output in the transport, which reports nothing until it has drained."""
        buffered_bytes = self._transport.get_write_buffer_size() + self._output_bytes
        if isinstance(self._protocol, Http1):
            self._protocol.unsent_bytes = min(self._protocol.unsent_bytes, buffered_bytes)
        self._charge(buffered_bytes)

    def _charge(self, buffered_bytes: int) -> None:
        change_bytes = buffered_bytes - self._charged_bytes
        self._charged_bytes = buffered_bytes
        self._port.buffers.add(change_bytes)

    def close(self) -> None:
        """Flush the output and close the connection."""
        self.flush()
        self._transport.close()

    # ---------------------------------------------------------------- called by the port

    def check_buffers(self) -> BufferUsage:
        """Return the memory that this connection holds. Called once per check of the limits."""
        self._measure_transport_buffer()
        protocol = self._protocol
        request_bytes = 0 if protocol is None else protocol.partial_message_bytes
        held_bytes = 0 if protocol is None else protocol.held_bytes
        response_bytes = self._charged_bytes
        if isinstance(protocol, Http2):
            response_bytes += protocol.unsent_bytes

        is_unread = not self._check_progress() and response_bytes + held_bytes > 0
        self._unread_checks = self._unread_checks + 1 if is_unread else 0
        self._last_usage = BufferUsage(
            self._received_bytes * SLOW_UPLOAD_CHECKS < min(request_bytes, self._last_usage.request_bytes),
            self._unread_checks >= STOPPED_READER_CHECKS,
            request_bytes,
            response_bytes,
            held_bytes,
        )
        self._received_bytes = 0
        return self._last_usage

    def _check_progress(self) -> bool:
        """Whether the client has accepted response data since the last check."""
        buffered_bytes = self._transport.get_write_buffer_size()
        has_transport_sent = buffered_bytes < self._unconfirmed_bytes
        self._unconfirmed_bytes = buffered_bytes
        if isinstance(self._protocol, Http2):
            # A client that grants no window still accepts the acks of its pings.
            return self._protocol.has_sent_since_check or (has_transport_sent and self._is_writing_paused)
        return has_transport_sent

    def abort(self) -> None:
        """Close the connection and discard buffered output."""
        self._transport.abort()

    def check_timeouts(self, now: float) -> bool:
        """Close the connection if its client is too slow. Follows `check_buffers`. Returns whether it stays active."""
        if isinstance(self._protocol, Http2):
            self._protocol.check_unread_streams()
        has_recovered = not isinstance(self._protocol, Http2) or self._protocol.refresh_rate_limits()
        has_received_opening = self._protocol is not None and self._protocol.has_received_opening
        has_preface_timed_out = not has_received_opening and now - self.opened_at > limits.PREFACE_TIMEOUT_S
        unread_s = self._unread_checks * LIMIT_CHECK_INTERVAL_S
        has_reader_timed_out = self._is_writing_paused and unread_s > limits.SLOW_READER_TIMEOUT_S
        if has_preface_timed_out or has_reader_timed_out:
            self._transport.abort()
        return any(self._last_usage) or not has_received_opening or not has_recovered

    def drain(self) -> bool:
        """Start draining the connection. Returns whether it is idle and can be closed."""
        if isinstance(self._protocol, Http2):
            self._protocol.drain()
        return self.is_idle

    @property
    def is_idle(self) -> bool:
        """Whether no request is in flight."""
        return self._protocol is None or self._protocol.is_idle


def _call_soon(callback: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(callback)


def _configure_socket(connection: socket.socket) -> None:
    """Disable Nagle's algorithm, and enable TCP keepalive to detect unreachable clients."""
    if connection.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # asyncio sets this only if the listening socket specifies its protocol. Without it, a response may take 40 ms.
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, MAX_KERNEL_UNSENT_BYTES)
    timeout_s = int(limits.UNREACHABLE_TIMEOUT_S)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, timeout_s // 4)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, timeout_s // 4)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_s * 1_000)


def _close_largest(
    usages: dict[HttpConnection, BufferUsage], get_bytes: Callable[[BufferUsage], int], excess_bytes: int, content: str
) -> None:
    """Close connections until `excess_bytes` are freed: slow uploads first, and of those the largest."""
    if excess_bytes <= 0:
        return
    closed_count = 0
    freed_bytes = 0
    ranking = sorted(usages.items(), key=lambda item: (not item[1].is_sending_slowly, -get_bytes(item[1])))
    for connection, usage in ranking:
        if freed_bytes < excess_bytes and get_bytes(usage):
            connection.abort()
            freed_bytes += get_bytes(usage)
            closed_count += 1
    if closed_count:
        log.warning("closed %d connections on the etcd port: %s held %d MiB", closed_count, content, freed_bytes >> 20)


class GrpcPort:
    """Serves the connections of any number of listeners, which share its limits."""

    def __init__(
        self,
        serve: RequestHandler,
        connections_max: int,
        certificate_user: Callable[[ssl.SSLObject | None], str | None] = lambda _: None,
        describe_rejection: Callable[[ssl.SSLObject], str] = lambda _: "",
        *,
        evicts_idle: bool = False,
        queue_by_path: QueueByPath = NO_QUEUES,
        fits_reserve: Callable[[int, int], bool] = lambda _used, _held: False,
        buffers: SendBuffers | None = None,
    ) -> None:
        """`certificate_user` extracts the user name from a client certificate.

        `describe_rejection` returns why a client certificate that OpenSSL has verified is rejected, or an empty string.
        With `evicts_idle`, a full port closes its oldest idle connection in favor of a new one.
        `fits_reserve` gets the number of connections beyond `connections_max` and the number that an owner holds, and
        returns whether that owner may open another.
        """
        self._fits_reserve = fits_reserve
        self.count_by_owner: Counter[Owner] = Counter()
        self._evicts_idle = evicts_idle
        self._describe_rejection = describe_rejection
        self._serve = serve
        self.queue_by_path = queue_by_path
        self.certificate_user = certificate_user
        self.connections: set[HttpConnection] = set()
        self.active_connections: set[HttpConnection] = set()
        self.connections_max = connections_max
        self.host_shard = HostShard()
        self.buffers = buffers or SendBuffers()
        self.on_traffic: Callable[[], None] = ignore
        """Called at each check of the limits that finds an active connection."""
        self.call_at_iteration_end: Callable[[Callable[[], None]], object] = _call_soon

        self._rejected_connection_count = 0
        self._unflushed_connections: list[HttpConnection] = []
        self._delayed_flush_connections: set[HttpConnection] = set()
        self._listeners: list[Listener] = []
        self._limit_check_timer: asyncio.TimerHandle | None = None

    async def listen(
        self,
        bound_socket: socket.socket,
        tls: Callable[[], ssl.SSLContext | None] | None = None,
        *,
        allows_plaintext: bool = False,
        serve: RequestHandler | None = None,
        is_local: bool = False,
    ) -> None:
        """Accept connections on a bound socket. `tls` returns the context for each new connection. Raises OSError.

        `serve` replaces the port's handler for this socket. `is_local` is passed on in `Caller`.
        """
        protocol_factory = partial(HttpConnection, self, serve or self._serve, is_local)
        self._listeners.append(
            Listener(bound_socket, protocol_factory, tls, self._has_capacity, allows_plaintext, self.host_shard)
        )
        if self._limit_check_timer is None:
            self._enforce_connection_limits()

    @property
    def connection_count(self) -> int:
        """The connections that count against `connections_max`, including those in their TLS handshake."""
        return len(self.connections) + sum(len(listener.pending_protocols) for listener in self._listeners)

    def check_room(self, owner: Owner) -> bool:
        """Whether a connection that has completed its handshake may stay. The listener could check only its host."""
        excess_count = len(self.connections) - self.connections_max
        has_room = excess_count < 0 or not owner.user or self._fits_reserve(excess_count, self.count_by_owner[owner])
        if not has_room:
            self._rejected_connection_count += 1
        return has_room

    def add_connection(self, connection: HttpConnection) -> None:
        """Register a connection that has completed its handshake."""
        self.count_by_owner[connection.owner] += 1
        self.connections.add(connection)
        self.active_connections.add(connection)
        for listener in self._listeners:
            listener.pending_protocols.pop(connection, None)

    def remove_connection(self, connection: HttpConnection) -> None:
        """Unregister a closed connection."""
        if connection in self.connections:
            self.count_by_owner[connection.owner] -= 1
            if not self.count_by_owner[connection.owner]:
                del self.count_by_owner[connection.owner]
        self.connections.discard(connection)
        self.active_connections.discard(connection)

    def check_certificate(self, transport: asyncio.Transport) -> bool:
        """Whether a new connection may be served. Logs the reason if not."""
        session = transport.get_extra_info("ssl_object")
        if session is None:
            return True
        reason = self._describe_rejection(session)
        if reason:
            self._listeners[0].log_failed_handshake(
                transport.get_extra_info("peername"), f"the client certificate was rejected: {reason}"
            )
        return not reason

    def _evict_idle_connection(self) -> None:
        if idle_connections := [connection for connection in self.connections if connection.is_idle]:
            oldest = min(idle_connections, key=lambda connection: connection.opened_at)
            oldest.abort()
            self.remove_connection(oldest)

    def _has_capacity(self, host: str) -> bool:
        if self._evicts_idle and self.connection_count >= self.connections_max:
            self._evict_idle_connection()
        excess_count = self.connection_count - self.connections_max
        has_capacity = excess_count < 0 or self._fits_reserve(excess_count, self._count_held_by_host(host))
        if not has_capacity:
            self._rejected_connection_count += 1
        return has_capacity

    def _count_held_by_host(self, host: str) -> int:
        handshake_count = sum(countOf(listener.pending_protocols.values(), host) for listener in self._listeners)
        return self.count_by_owner[Owner(host=host)] + handshake_count

    def flush_at_iteration_end(self, connection: HttpConnection) -> None:
        """Flush a connection at the end of this event-loop iteration. One callback serves all connections."""
        if not self._unflushed_connections:
            self.call_at_iteration_end(self._flush)
        self._unflushed_connections.append(connection)

    def _flush(self) -> None:
        connections = self._unflushed_connections
        self._unflushed_connections = []
        for connection in connections:
            connection.flush()

    def flush_after_delay(self, connection: HttpConnection) -> None:
        """Flush a connection within `MAX_FLUSH_DELAY_S`. One timer serves all connections."""
        if not self._delayed_flush_connections:
            asyncio.get_running_loop().call_later(MAX_FLUSH_DELAY_S, self._flush_delayed_connections)
        self._delayed_flush_connections.add(connection)

    def _flush_delayed_connections(self) -> None:
        connections = self._delayed_flush_connections
        self._delayed_flush_connections = set()
        for connection in connections:
            connection.flush()

    def _enforce_connection_limits(self) -> None:
        loop = asyncio.get_running_loop()
        if self._rejected_connection_count:
            log.warning(
                "rejected %d connections on the etcd port: the limit of %d is reached (connections_max)",
                self._rejected_connection_count,
                self.connections_max,
            )
            self._rejected_connection_count = 0

        # Closing a connection's streams can mark it as active once more.
        self.active_connections &= self.connections
        if self.active_connections:
            self.on_traffic()
        self._shed_connections()
        now = loop.time()
        self.active_connections = {each for each in tuple(self.active_connections) if each.check_timeouts(now)}
        self._limit_check_timer = loop.call_later(LIMIT_CHECK_INTERVAL_S, self._enforce_connection_limits)

    def _shed_connections(self) -> None:
        """Close slow connections, the largest first, for each share of the memory that they have used up."""
        buffers = self.buffers
        # The share may have changed.
        buffers.add(0)
        usages = {connection: connection.check_buffers() for connection in tuple(self.active_connections)}

        # The uploads of streams and of JSON have no queue, so even those that are not slow may have to go.
        excess_bytes = sum(usage.request_bytes for usage in usages.values()) - buffers.memory.request_bytes
        _close_largest(usages, attrgetter("request_bytes"), excess_bytes, "incomplete requests")

        stopped_usages = {connection: usage for connection, usage in usages.items() if usage.has_stopped_reading}
        if buffers.is_full:
            excess_bytes = buffers.total_bytes - int(CREDIT_FRACTION * buffers.memory.response_bytes)
            _close_largest(stopped_usages, attrgetter("response_bytes"), excess_bytes, "unread responses")
        if buffers.are_calls_waiting():
            # With only a little room, the next read would soon wait again.
            excess_bytes = sum(usage.held_bytes for usage in usages.values()) * 3 // 4
            _close_largest(stopped_usages, attrgetter("held_bytes"), excess_bytes, "unread responses")

    async def drain(self, wait_s: float) -> None:
        """Stop listening, and close each connection once its requests are complete, or after `wait_s` seconds."""
        for listener in self._listeners:
            listener.close()
        if self._limit_check_timer is not None:
            self._limit_check_timer.cancel()

        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        while self.connections and loop.time() < deadline:
            for connection in tuple(self.connections):
                if connection.drain():
                    connection.close()
            await asyncio.sleep(0.01)

        for connection in tuple(self.connections):
            connection.close()
