"""TLS over a blocking socket or inside another TLS session, with one deadline for the whole conversation.

`SSLSocket` is not used, because it takes over the socket, which another thread must be able to shut down. Some
supported Python releases also skip its handshake, or leak it, if the connection was reset first (CVE-2023-40217).
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

RECEIVE_BYTES = 16_384

Result = TypeVar("Result")


class TlsStream:
    """A connection whose handshake is complete. Without `host`, this end is the server. Every call raises OSError."""

    def __init__(
        self, connection: socket.socket | TlsStream, context: ssl.SSLContext, host: str | None, timeout_s: float
    ) -> None:
        self._connection = connection
        self._deadline = time.monotonic() + timeout_s
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.session = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self._complete(self.session.do_handshake)

    def sendall(self, data: bytes) -> None:
        self._complete(lambda: self.session.write(data))

    def recv(self, max_bytes: int) -> bytes:
        """Receive at least one byte. Raises ConnectionError if the other end has closed the connection."""
        data = self._complete(lambda: self.session.read(max_bytes))
        if not data:
            raise ConnectionAbortedError
        return data

    def _complete(self, operation: Callable[[], Result]) -> Result:
        while True:
            try:
                return operation()
            except ssl.SSLWantReadError:
                pass
            finally:
                # After a failure, this sends the alert. After a failed send, the other end's alert may be readable.
                with suppress(ConnectionError):
                    if self._outgoing.pending:
                        self._connection.sendall(self._outgoing.read())

            remaining_s = self._deadline - time.monotonic()
            if remaining_s <= 0:
                raise TimeoutError
            if not isinstance(self._connection, TlsStream):
                self._connection.settimeout(remaining_s)
            data = self._connection.recv(RECEIVE_BYTES)
            if not data:
                raise ConnectionAbortedError
            self._incoming.write(data)
