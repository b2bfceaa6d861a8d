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

from danube_raft.grpc import limits

LISTEN_BACKLOG = 1_024
"""Connections that the kernel queues until they are accepted."""
ACCEPT_RETRY_DELAY_S = 1.0
"""Pause after `accept` has failed, for example without free file descriptors."""
MAX_LOGGED_FAILURES = 5
FAILURE_LOG_WINDOW_S = 10.0
"""At most MAX_LOGGED_FAILURES failed handshakes are logged in this time. One more line counts the rest."""

log = logging.getLogger("danube_raft.etcd")


class Listener:
    """Accepts connections from its creation until `close`. Raises OSError.

    `get_tls_context` returns the context for a new connection, or None for no TLS. `has_capacity` returns
    whether one more connection may be opened.
    """

    def __init__(
        self,
        bound_socket: socket.socket,
        protocol_factory: Callable[[], asyncio.Protocol],
        get_tls_context: Callable[[], ssl.SSLContext | None],
        has_capacity: Callable[[], bool],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket, self._protocol_factory, self._get_tls_context, self._has_capacity = (
            bound_socket,
            protocol_factory,
            get_tls_context,
            has_capacity,
        )
        self._handshake_tasks: set[asyncio.Task[None]] = set()
        self.pending_protocols: set[asyncio.Protocol] = set()
        """The protocols of the connections in their handshake. The owner removes each in its `connection_made`."""
        self._failed_handshake_count = 0
        """Failed handshakes in the current window."""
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
        for _ in range(LISTEN_BACKLOG):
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

    async def _open_connection(
        self, connection: socket.socket, peer: tuple[str, int], protocol: asyncio.Protocol
    ) -> None:
        context = self._get_tls_context()
        try:
            await self._loop.connect_accepted_socket(
                lambda: protocol,
                connection,
                ssl=context,
                ssl_handshake_timeout=limits.PREFACE_TIMEOUT_S if context else None,
            )
        except ssl.SSLError as error:
            self._log_failed_handshake(peer, _describe_tls_error(error))
        except ConnectionAbortedError:
            self._log_failed_handshake(peer, f"timed out after {limits.PREFACE_TIMEOUT_S:g} s")
        except OSError as error:
            # This is normal for the TCP health checks of load balancers.
            log.debug("%s closed its connection during the TLS handshake: %r", peer, error)
        finally:
            self.pending_protocols.discard(protocol)
            self._handshake_tasks.discard(asyncio.current_task())

    def _log_failed_handshake(self, peer: tuple[str, int], cause: str) -> None:
        if not self._failed_handshake_count:
            self._loop.call_later(FAILURE_LOG_WINDOW_S, self._log_suppressed_failures)
        self._failed_handshake_count += 1
        if self._failed_handshake_count <= MAX_LOGGED_FAILURES:
            host, port = peer[:2]
            log.warning("TLS handshake with %s:%d failed: %s", f"[{host}]" if ":" in host else host, port, cause)

    def _log_suppressed_failures(self) -> None:
        unlogged_count, self._failed_handshake_count = self._failed_handshake_count - MAX_LOGGED_FAILURES, 0
        if unlogged_count > 0:
            log.warning("%d more TLS handshakes failed in the last %g s", unlogged_count, FAILURE_LOG_WINDOW_S)


def _describe_tls_error(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client certificate was rejected: {error.verify_message}"
    if error.reason in ("HTTP_REQUEST", "WRONG_VERSION_NUMBER"):
        return "the client does not use TLS"
    return (error.reason or str(error)).lower().replace("_", " ")
