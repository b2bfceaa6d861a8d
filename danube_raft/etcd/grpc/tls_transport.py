"""Encrypts and decrypts the traffic of a connection after its TLS handshake.

asyncio's own TLS transport allocates 256 KiB per connection, and cannot defer a handshake. This transport has no buffer
of its own, and leaves flow control to the socket's transport. OpenSSL's two memory buffers never shrink, so data passes
through them one record at a time. No reference cycle outlives the connection.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import Any, NamedTuple

MAX_RECORD_BYTES = 16_384
"""The most plaintext in one TLS record (RFC 8446, section 5.1)."""
LINGER_S = 1.0
"""How long a closing connection waits for the client to close its side."""


class TlsSession(NamedTuple):
    """OpenSSL's state of a connection, and its buffers of encrypted data."""

    ssl_object: ssl.SSLObject
    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The transport of `protocol`, and the protocol of the socket's `transport`."""

    def __init__(self, transport: asyncio.Transport, session: TlsSession, protocol: asyncio.Protocol) -> None:
        self._transport = transport
        self._protocol = protocol
        self._ssl_object, self._incoming, self._outgoing = session
        self._linger_timer: asyncio.TimerHandle | None = None

    # ---------------------------------------------------------------- called by the socket's transport

    def data_received(self, data: bytes) -> None:
        if self._linger_timer is not None:
            return

        records: list[bytes] = []
        try:
            is_open = self._decrypt(data, records)
        except ssl.SSLError:
            self._transport.write(self._outgoing.read())
            self.abort()
            return

        if self._outgoing.pending:
            self._transport.write(self._outgoing.read())
        if records:
            self._protocol.data_received(b"".join(records))
        if not is_open:
            self.close()
            self._transport.close()

    def _decrypt(self, data: bytes, records: list[bytes]) -> bool:
        """Append the complete records. Returns False if the client has closed the session. Raises SSLError."""
        incoming = self._incoming
        for offset in range(0, len(data), MAX_RECORD_BYTES):
            incoming.write(data[offset : offset + MAX_RECORD_BYTES])
            try:
                while incoming.pending:
                    if not (record := self._ssl_object.read(MAX_RECORD_BYTES)):
                        return False
                    records.append(record)
            except ssl.SSLWantReadError:
                continue
        return True

    def connection_lost(self, error: Exception | None) -> None:
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        protocol = self._protocol
        self._protocol = asyncio.Protocol()
        protocol.connection_lost(error)
        # Finished calls may refer to this transport until they are collected.
        del self._ssl_object, self._incoming, self._outgoing

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    # ---------------------------------------------------------------- called by the protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.is_closing():
            return
        records = []
        view = memoryview(data)
        try:
            for offset in range(0, len(data), MAX_RECORD_BYTES):
                self._ssl_object.write(view[offset : offset + MAX_RECORD_BYTES])
                records.append(self._outgoing.read())
        except ssl.SSLError:
            self.abort()
        else:
            self._transport.write(b"".join(records))

    def close(self) -> None:
        """Send close_notify after the buffered output, and discard input until the client closes its side.

        A closed socket responds to input with a reset, which discards the output that the client has not received.
        """
        if not self.is_closing():
            self._linger()
            with suppress(ssl.SSLError):
                self._ssl_object.unwrap()
            self._transport.write(self._outgoing.read())
            self._transport.resume_reading()
            try:
                self._transport.write_eof()
            except OSError:
                self.abort()

    def _linger(self) -> None:
        """Close the socket `LINGER_S` after the write buffer is found empty."""
        callback = self._linger if self.get_write_buffer_size() else self._transport.close
        self._linger_timer = asyncio.get_running_loop().call_later(LINGER_S, callback)

    def abort(self) -> None:
        self._transport.abort()

    def is_closing(self) -> bool:
        return self._linger_timer is not None or self._transport.is_closing()

    def pause_reading(self) -> None:
        if self._linger_timer is None:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._transport.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._ssl_object if name == "ssl_object" else self._transport.get_extra_info(name, default)
