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

BACKLOG = 1_024
"""Connections that the kernel queues until they are accepted."""
ACCEPT_PAUSE_S = 1.0
"""Pause after `accept` has failed, for example without free file descriptors."""
FAILURE_LINES = 5
FAILURE_WINDOW_S = 10.0
"""At most FAILURE_LINES failed handshakes are logged in this time. One more line counts the rest."""

log = logging.getLogger("danube_raft.etcd")


class Listener:
    """Accepts connections from its creation until `close`. Raises OSError.

    `tls` returns the context for a new connection, or None for no TLS. `has_capacity` gets the number of accepted
    connections that have no protocol yet, and returns whether one more may be opened.
    """

    def __init__(
        self,
        bound_socket: socket.socket,
        protocol: Callable[[], asyncio.Protocol],
        tls: Callable[[], ssl.SSLContext | None],
        has_capacity: Callable[[int], bool],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket, self._protocol, self._tls, self._has_capacity = bound_socket, protocol, tls, has_capacity
        self._handshakes: set[asyncio.Task[None]] = set()
        self._failures = 0
        """Failed handshakes in the current window."""
        bound_socket.setblocking(False)
        bound_socket.listen(BACKLOG)
        self._resume()

    def close(self) -> None:
        """Stop listening and abort the handshakes in flight."""
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket)
            self._socket.close()
        for task in self._handshakes:
            task.cancel()

    def _resume(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        for _ in range(BACKLOG):
            try:
                connection, peer = self._socket.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                log.warning("cannot accept connections on the etcd port: %s", error.strerror)
                self._loop.remove_reader(self._socket)
                self._loop.call_later(ACCEPT_PAUSE_S, self._resume)
                return
            if self._has_capacity(len(self._handshakes)):
                self._handshakes.add(self._loop.create_task(self._open(connection, peer)))
            else:
                connection.close()

    async def _open(self, connection: socket.socket, peer: tuple[str, int]) -> None:
        context = self._tls()
        try:
            await self._loop.connect_accepted_socket(
                self._protocol,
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
            self._handshakes.discard(asyncio.current_task())

    def _log_failed_handshake(self, peer: tuple[str, int], cause: str) -> None:
        if not self._failures:
            self._loop.call_later(FAILURE_WINDOW_S, self._close_failure_window)
        self._failures += 1
        if self._failures <= FAILURE_LINES:
            host, port = peer[:2]
            log.warning("TLS handshake with %s:%d failed: %s", f"[{host}]" if ":" in host else host, port, cause)

    def _close_failure_window(self) -> None:
        unlogged, self._failures = self._failures - FAILURE_LINES, 0
        if unlogged > 0:
            log.warning("%d more TLS handshakes failed in the last %g s", unlogged, FAILURE_WINDOW_S)


def _describe_tls_error(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client certificate was rejected: {error.verify_message}"
    if error.reason in ("HTTP_REQUEST", "WRONG_VERSION_NUMBER"):
        return "the client does not use TLS"
    return (error.reason or str(error)).lower().replace("_", " ")
