"""Accepts the connections of a port and performs their TLS handshakes.

asyncio's own server fixes its TLS context at the start, discards the cause of a failed handshake, and does not limit
the handshakes in flight. Here each connection gets the current context, counts against the port's limit from the moment
it is accepted, and has its failed handshake logged.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Any

from danube_raft.etcd.grpc.handshake_queue import HandshakeQueue, HostShard
from danube_raft.etcd.grpc.tls_handshake import HandshakeOptions, TlsHandshake
from danube_raft.log_rate_limiter import LogRateLimiter

LISTEN_BACKLOG = 65_535
"""Connections that the kernel queues until they are accepted. `net.core.somaxconn` caps it, as for etcd."""
MAX_ACCEPTS_PER_ITERATION = 128
"""Setting up a whole backlog at once would stall the other clients."""
ACCEPT_RETRY_DELAY_S = 1.0
"""Pause after `accept` has failed, for example without free file descriptors."""
MAX_LOGGED_FAILURES = 5
FAILURE_LOG_WINDOW_S = 10
"""At most MAX_LOGGED_FAILURES failed handshakes are logged in this time. One more line counts the rest."""

log = logging.getLogger("danube_raft.etcd")


class Listener:
    """Accepts connections from its creation until `close`. Raises OSError.

    `get_tls_context` returns the context for a new connection, and is None without TLS. `has_capacity` returns
    whether a host may open one more connection. With `allows_plaintext`, the first byte of each connection determines
    whether it uses TLS.
    """

    def __init__(
        self,
        bound_socket: socket.socket,
        protocol_factory: Callable[[], asyncio.Protocol],
        get_tls_context: Callable[[], ssl.SSLContext | None] | None,
        has_capacity: Callable[[str], bool],
        allows_plaintext: bool,
        shard: HostShard | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = bound_socket
        self._protocol_factory = protocol_factory
        self._has_capacity = has_capacity

        queue = HandshakeQueue(self._loop, shard or HostShard())
        self._handshake_options = (
            HandshakeOptions(queue, get_tls_context, allows_plaintext) if get_tls_context else None
        )
        self._handshake_tasks: set[asyncio.Task[None]] = set()
        self.pending_protocols: dict[asyncio.Protocol, str] = {}
        """The host of each connection in its handshake. The owner removes each in its `connection_made`."""

        summary_format = f"%d more TLS handshakes failed in the last {FAILURE_LOG_WINDOW_S} s"
        self._log_rate_limiter = LogRateLimiter(
            log, summary_format, max_lines=MAX_LOGGED_FAILURES, window_ms=FAILURE_LOG_WINDOW_S * 1_000
        )

        bound_socket.setblocking(False)
        bound_socket.listen(LISTEN_BACKLOG)
        self._resume_accepting()

    def close(self) -> None:
        """Stop listening and abort the handshakes in flight."""
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket)
            self._socket.close()
        for task in self._handshake_tasks:
            task.cancel()

    def _resume_accepting(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        for _ in range(MAX_ACCEPTS_PER_ITERATION):
            try:
                connection, peer = self._socket.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                log.warning("cannot accept connections on the etcd port: %s", error.strerror)
                self._loop.remove_reader(self._socket)
                self._loop.call_later(ACCEPT_RETRY_DELAY_S, self._resume_accepting)
                return

            host = peer_host(peer)
            if self._has_capacity(host):
                protocol = self._protocol_factory()
                self.pending_protocols[protocol] = host
                self._handshake_tasks.add(self._loop.create_task(self._open_connection(connection, peer, protocol)))
            else:
                connection.close()

    async def _open_connection(self, connection: socket.socket, peer: Any, protocol: asyncio.Protocol) -> None:
        try:
            options = self._handshake_options
            if options is None:
                await self._loop.connect_accepted_socket(lambda: protocol, connection)
            else:
                handshake = TlsHandshake(options, protocol, peer_host(peer))
                if cause := await self._run_handshake(connection, handshake):
                    self.log_failed_handshake(peer, cause)
        except OSError as error:
            log.debug("cannot set up the connection of %s: %r", peer, error)
        finally:
            self.pending_protocols.pop(protocol, None)
            self._handshake_tasks.discard(asyncio.current_task())

    async def _run_handshake(self, connection: socket.socket, handshake: TlsHandshake) -> str:
        transport, _ = await self._loop.connect_accepted_socket(lambda: handshake, connection)
        try:
            return await handshake.outcome
        except asyncio.CancelledError:
            transport.abort()
            raise

    def log_failed_handshake(self, peer: Any, cause: str) -> None:
        """Log a failure, within the rate limit."""
        limiter = self._log_rate_limiter
        previous_due_at = self._log_rate_limiter.due_at
        if limiter.should_log(int(self._loop.time() * 1_000)):
            log.warning("TLS handshake with %s failed: %s", _describe_peer(peer), cause)
        elif limiter.due_at != previous_due_at:
            self._loop.call_at(limiter.due_at / 1_000, limiter.tick, limiter.due_at)


def peer_host(peer: Any) -> str:
    """Return the IP address in a peer's socket address, or an empty string for a Unix socket."""
    host = str(peer[0]) if isinstance(peer, tuple) else ""
    # A socket that listens on both IP families reports IPv4 peers in IPv6 notation.
    return host.removeprefix("::ffff:") if "." in host else host


def _describe_peer(peer: Any) -> str:
    if not (host := peer_host(peer)):
        return "a client of a Unix socket"
    return f"[{host}]:{peer[1]}" if ":" in host else f"{host}:{peer[1]}"
