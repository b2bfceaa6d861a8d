"""A connection to a TLS listener, until its handshake is complete.

The connection has no TLS state before `HandshakeQueue` starts it, so a client that is silent or has hung up causes no
cryptographic work. Once the server has responded, further input is processed at once.

The client has `PREFACE_TIMEOUT_S` for its hello, and again after the server's response. A connection does not time out
while it is queued, because its client would only connect again, and add to the storm.
"""

from __future__ import annotations

import asyncio
import select
import ssl
from collections.abc import Callable
from typing import NamedTuple

from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.client_hello import may_resume
from danube_raft.etcd.grpc.handshake_queue import HandshakeQueue
from danube_raft.etcd.grpc.tls_transport import MAX_RECORD_BYTES, TlsSession, TlsTransport

TLS_HANDSHAKE_RECORD = b"\x16"
"""The first byte of a TLS connection. No HTTP request starts with it."""


class HandshakeOptions(NamedTuple):
    """What the handshakes of a listener share."""

    queue: HandshakeQueue
    get_context: Callable[[], ssl.SSLContext | None]
    allows_plaintext: bool


class TlsHandshake(asyncio.Protocol):
    """Performs the handshake, and then passes the connection to `protocol`."""

    def __init__(self, options: HandshakeOptions, protocol: asyncio.Protocol, host: str) -> None:
        self._options = options
        self._protocol = protocol
        self.host = host
        self._input = b""
        self._session: TlsSession | None = None
        self._has_responded = False
        self._is_overdue = False
        self.outcome: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """The cause of a failure. It is empty on success, and if the client hangs up, as TCP health checks do."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._start_timer()

    def _start_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(limits.PREFACE_TIMEOUT_S, self._on_timeout)

    def _on_timeout(self) -> None:
        if self._input:
            self._is_overdue = True
        else:
            self._fail(f"timed out after {limits.PREFACE_TIMEOUT_S:g} s")

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002
        self._finish()

    def data_received(self, data: bytes) -> None:
        self._input += data
        if self._has_responded:
            self._process_input()
        elif self._session is not None or self._input.startswith(TLS_HANDSHAKE_RECORD):
            self._options.queue.add(self)
            if len(self._input) > MAX_RECORD_BYTES:
                self._transport.pause_reading()
        elif self._options.allows_plaintext:
            self._pass_connection(self._transport, self._protocol, data)
        else:
            self._fail("the client does not use TLS")

    def start_handshake(self) -> bool:
        """Process the queued input. Returns whether the server has responded, and waits for the client."""
        if self._transport.is_closing() or self._has_client_hung_up():
            self._transport.abort()
            return False

        if self._session is None:
            self._session = self._create_session()
        self._transport.resume_reading()
        self._process_input()
        if self.outcome.done():
            return False

        if self._has_responded:
            self._timer.cancel()
            self._start_timer()
        elif self._is_overdue:
            self._on_timeout()
        return self._has_responded

    def _create_session(self) -> TlsSession:
        context = self._options.get_context()
        incoming = ssl.MemoryBIO()
        outgoing = ssl.MemoryBIO()
        assert context is not None

        # A session copies this number when it is created. One ticket allows resumption.
        max_tickets = context.num_tickets
        useful_tickets = 1 if may_resume(self._input) else 0
        context.num_tickets = min(max_tickets, useful_tickets)
        try:
            return TlsSession(context.wrap_bio(incoming, outgoing, server_side=True), incoming, outgoing)
        finally:
            context.num_tickets = max_tickets

    def _has_client_hung_up(self) -> bool:
        """The transport reports the end of the input only one iteration after the input."""
        poller = select.poll()
        poller.register(self._transport.get_extra_info("socket"), select.POLLRDHUP)
        return bool(poller.poll(0))

    def _process_input(self) -> None:
        session = self._session
        assert session is not None

        is_complete = False
        while self._input and not is_complete:
            session.incoming.write(self._input[:MAX_RECORD_BYTES])
            self._input = self._input[MAX_RECORD_BYTES:]
            try:
                session.ssl_object.do_handshake()
                is_complete = True
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                self._transport.write(session.outgoing.read())  # OpenSSL's alert names the cause for the client.
                self._fail(_describe_tls_error(error))
                return

        if session.outgoing.pending:
            self._has_responded = True
            self._transport.write(session.outgoing.read())
        if is_complete:
            transport = TlsTransport(self._transport, session, self._protocol)
            self._pass_connection(transport, transport, session.incoming.read() + self._input)

    def _pass_connection(self, transport: asyncio.Transport, receiver: asyncio.Protocol, data: bytes) -> None:
        """Give `transport` to the protocol. `receiver` gets the socket's input, starting with `data`."""
        self._finish()
        self._transport.set_protocol(receiver)
        self._protocol.connection_made(transport)
        if data and not transport.is_closing():
            receiver.data_received(data)

    def _fail(self, cause: str) -> None:
        self._finish(cause)
        self._transport.abort()

    def _finish(self, failure_cause: str = "") -> None:
        self._timer.cancel()
        self._options.queue.discard(self)
        if not self.outcome.done():
            self.outcome.set_result(failure_cause)


def _describe_tls_error(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client certificate was rejected: {error.verify_message}"
    if error.reason == "WRONG_VERSION_NUMBER":
        return "the client does not use TLS"
    reason = (error.reason or str(error)).lower().replace("_", " ")
    if reason == "peer did not return a certificate":
        return f"{reason}; give the client a certificate of a CA in etcd_client_ca_file"
    if " alert " in reason and ("certificate" in reason or "unknown ca" in reason):
        return f"{reason}; the client rejects etcd_cert_file, so check its CA file and the host name that it uses"
    return reason
