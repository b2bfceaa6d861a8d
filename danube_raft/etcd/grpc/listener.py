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
from contextlib import ExitStack
from typing import Any

from danube_raft.etcd.grpc import limits
from danube_raft.log_rate_limiter import LogRateLimiter

LISTEN_BACKLOG = 1_024
"""Connections that the kernel queues until they are accepted."""
MAX_ACCEPTS_PER_ITERATION = 64
"""A TLS connection takes milliseconds to set up, so a whole backlog at once would stall the other clients."""
ACCEPT_RETRY_DELAY_S = 1.0
"""Pause after `accept` has failed, for example without free file descriptors."""
TLS_HANDSHAKE_RECORD = b"\x16"
"""The first byte of a TLS connection. No HTTP request starts with it."""
MAX_LOGGED_FAILURES = 5
FAILURE_LOG_WINDOW_S = 10
"""At most MAX_LOGGED_FAILURES failed handshakes are logged in this time. One more line counts the rest."""

log = logging.getLogger("danube_raft.etcd")


class Listener:
    """Accepts connections from its creation until `close`. Raises OSError.

    `get_tls_context` returns the context for a new connection, or None for no TLS. `has_capacity` returns
    whether one more connection may be opened. With `allows_plaintext`, the first byte of each connection determines
    whether it uses TLS.
    """

    def __init__(
        self,
        bound_socket: socket.socket,
        protocol_factory: Callable[[], asyncio.Protocol],
        get_tls_context: Callable[[], ssl.SSLContext | None],
        has_capacity: Callable[[], bool],
        allows_plaintext: bool,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket, self._protocol_factory, self._get_tls_context, self._has_capacity = (
            bound_socket,
            protocol_factory,
            get_tls_context,
            has_capacity,
        )
        self._allows_plaintext = allows_plaintext
        self._handshake_tasks: set[asyncio.Task[None]] = set()
        self.pending_protocols: set[asyncio.Protocol] = set()
        """The protocols of the connections in their handshake. The owner removes each in its `connection_made`."""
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
            if self._has_capacity():
                protocol = self._protocol_factory()
                self.pending_protocols.add(protocol)
                self._handshake_tasks.add(self._loop.create_task(self._open_connection(connection, peer, protocol)))
            else:
                connection.close()

    async def _open_connection(self, connection: socket.socket, peer: Any, protocol: asyncio.Protocol) -> None:
        try:
            is_plaintext = self._allows_plaintext and not await self._has_sent_tls_record(connection)
            context = None if is_plaintext else self._get_tls_context()
            await self._loop.connect_accepted_socket(
                lambda: protocol,
                connection,
                ssl=context,
                ssl_handshake_timeout=limits.PREFACE_TIMEOUT_S if context else None,
            )
        except ssl.SSLError as error:
            self.log_failed_handshake(peer, _describe_tls_error(error))
        except ConnectionAbortedError:
            self.log_failed_handshake(peer, f"timed out after {limits.PREFACE_TIMEOUT_S:g} s")
        except OSError as error:
            # This is normal for the TCP health checks of load balancers.
            log.debug("%s closed its connection during the TLS handshake: %r", peer, error)
        finally:
            self.pending_protocols.discard(protocol)
            self._handshake_tasks.discard(asyncio.current_task())

    async def _has_sent_tls_record(self, connection: socket.socket) -> bool:
        """Wait for the first byte, and leave it unread. Closes the connection if it raises OSError."""
        is_readable = asyncio.Event()
        self._loop.add_reader(connection, is_readable.set)
        with ExitStack() as exit_stack:
            exit_stack.enter_context(connection)
            try:
                await asyncio.wait_for(is_readable.wait(), limits.PREFACE_TIMEOUT_S)
            finally:
                self._loop.remove_reader(connection)
            first_byte = connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            exit_stack.pop_all()
        return first_byte == TLS_HANDSHAKE_RECORD

    def log_failed_handshake(self, peer: Any, cause: str) -> None:
        """Log a failure, within the rate limit."""
        limiter, previous_due_at = self._log_rate_limiter, self._log_rate_limiter.due_at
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


def _describe_tls_error(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client certificate was rejected: {error.verify_message}"
    if error.reason in ("HTTP_REQUEST", "WRONG_VERSION_NUMBER"):
        return "the client does not use TLS"
    reason = (error.reason or str(error)).lower().replace("_", " ")
    if reason == "peer did not return a certificate":
        return f"{reason}; give the client a certificate of a CA in etcd_client_ca_file"
    if " alert " in reason and ("certificate" in reason or "unknown ca" in reason):
        return f"{reason}; the client rejects etcd_cert_file, so check its CA file and the host name that it uses"
    return reason
