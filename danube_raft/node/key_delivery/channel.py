"""A TLS connection between two nodes, whose other end has passed every check of its certificate.

The checks are etcd's. Both ends verify the CA, the purpose, the validity period, the revocation list and the allowed
names. A server's certificate must also be valid for the host that was dialed, and a client's for its source address.
The files are read for every connection, so that renewed files apply immediately.

A member of etcd joins by dialing the others, so they verify it as a client. Here the node without a key is the one that
listens. The two ends therefore make a second handshake inside the first, with the roles exchanged:

    outer session    dialer: client certificate    listener: server certificate
    inner session    dialer: server certificate    listener: client certificate

All calls block, with a timeout. They run in threads that do nothing else.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from danube_raft.config import Config
from danube_raft.config.addresses import certificate_name, is_loopback
from danube_raft.config.tls.peer_certificates import build_peer_context
from danube_raft.config.tls.tls_context import read_revoked_serials
from danube_raft.config.tls.x509 import (
    is_valid_for_host,
    list_hosts,
    parse_ip,
    read_common_name,
)
from danube_raft.config.values import split_names
from danube_raft.errors import ConfigInvalid
from danube_raft.net import parse_host, resolvable_host
from danube_raft.node.key_delivery.tls_stream import TlsStream
from danube_raft.wire import key_delivery
from danube_raft.wire.address import split_host_port
from danube_raft.wire.codec import Malformed
from danube_raft.wire.key_delivery import (
    ALPN_PROTOCOL,
    HTTP_ALPN_PROTOCOL,
    CertificateRejected,
    DeliveryMessage,
)

CONNECT_TIMEOUT_S = 3.0
IO_TIMEOUT_S = 10.0
"""The limit for a whole connection, from the handshake to the last message."""
MAX_REASON_CHARS = 500

ExpectedMessage = TypeVar("ExpectedMessage", bound=DeliveryMessage)
Result = TypeVar("Result")


class ChannelFailed(Exception):
    """The text is a clause that gives the cause. "It" refers to the other end."""


class NotListening(ChannelFailed):
    """No connection could be established, which is normal while a node is down."""


class OtherProtocol(ChannelFailed):
    """The other end does not serve key delivery."""


class HttpReceived(OtherProtocol):
    """The other end only tests whether etcd is running."""


class OwnCertificateRejected(ChannelFailed):
    """This node's certificate has passed the handshake, but failed a later check of the other end."""


class PeerChannel:
    """Sends and receives the messages of key delivery. Only `dial` and `accept` create it."""

    def __init__(self, connection: TlsStream, is_local: bool = False) -> None:
        self.is_local = is_local
        """Whether this end has dialed its own host."""
        self._connection = connection

    def send(self, message: DeliveryMessage) -> None:
        self._connection.sendall(key_delivery.pack(message))

    def receive(self, *expected_types: type[ExpectedMessage]) -> ExpectedMessage:
        """Receive one message. Raises ConnectionError if the other end has closed the connection."""
        size = int.from_bytes(self._read(key_delivery.LENGTH_BYTES))
        message = key_delivery.unpack(self._read(size))
        if isinstance(message, CertificateRejected):
            raise OwnCertificateRejected(f"it rejects this node's certificate, {_make_printable(message.reason)}")
        if not isinstance(message, expected_types):
            raise Malformed(f"{type(message).__name__} is unexpected")
        return message

    def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            data += self._connection.recv(size - len(data))
        return data


def connect(address: str, source_host: str = "") -> socket.socket:
    """Open a TCP connection to a Raft address. By default, the kernel selects the source. Raises NotListening."""
    try:
        host = parse_host(address)
        port = int(split_host_port(address).port)
        source = (resolvable_host(source_host), 0) if source_host else None
        connection = socket.create_connection((resolvable_host(host), port), CONNECT_TIMEOUT_S, source)
    except (OSError, ValueError) as error:
        raise NotListening(f"cannot connect ({getattr(error, 'strerror', None) or error})") from None
    connection.settimeout(IO_TIMEOUT_S)
    return connection


def is_local_connection(connection: socket.socket) -> bool:
    """Whether both ends are on this host. Raises OSError."""
    ip = connection.getpeername()[0]
    return is_loopback(ip) or bool(ip == connection.getsockname()[0])


def run_exchange(config: Config, address: str, exchange: Callable[[PeerChannel], Result]) -> Result:
    """Dial a node without a key, and call `exchange`. Raises ChannelFailed.

    On a host with several addresses, the kernel may select a source that the certificate does not name. After a
    rejection, the node therefore dials from its advertised address, as etcd does with the gate `SetMemberLocalAddr`.
    """
    try:
        with dial(config, address) as channel:
            return exchange(channel)
    except OwnCertificateRejected:
        with suppress(NotListening), dial(config, address, parse_host(config.raft_address)) as channel:
            return exchange(channel)
        raise


@contextmanager
def dial(config: Config, address: str, source_host: str = "") -> Iterator[PeerChannel]:
    """Connect to a node without a key. Every failure, including those in the `with` block, raises ChannelFailed."""
    with _convert_errors(), connect(address, source_host) as tcp_connection:
        host = certificate_name(address)
        listener_ip = tcp_connection.getpeername()[0]
        is_local = is_local_connection(tcp_connection)
        outer = TlsStream(tcp_connection, build_peer_context(config, is_listener=False), host, IO_TIMEOUT_S)
        connection = outer
        _check_protocol(outer)

        if config.raft_cert_file:
            connection = TlsStream(outer, build_peer_context(config, is_listener=True), None, IO_TIMEOUT_S)
            # The listener has no source address, but could connect from the address at which it responds.
            client_rejection = describe_rejection(config, connection.session, listener_ip, host)
            server_rejection = describe_host_mismatch(outer.session, host) or describe_rejection(config, outer.session)
            _reject_if_any(connection, server_rejection or client_rejection)
        yield PeerChannel(connection, is_local)


@contextmanager
def accept(config: Config, tcp_connection: socket.socket, source_ip: str) -> Iterator[PeerChannel]:
    """Serve TLS on an accepted connection. Every failure, including those in the `with` block, raises ChannelFailed."""
    with _convert_errors():
        outer = TlsStream(tcp_connection, build_peer_context(config, is_listener=True), None, IO_TIMEOUT_S)
        connection = outer
        _check_protocol(outer)
        if config.raft_cert_file:
            # This end has dialed no host. The dialer's address is checked against its client certificate.
            connection = TlsStream(outer, build_peer_context(config, is_listener=False), source_ip, IO_TIMEOUT_S)
            rejection = describe_rejection(config, outer.session, source_ip)
            rejection = rejection or describe_rejection(config, connection.session)
            _reject_if_any(connection, rejection)
        yield PeerChannel(connection)


@contextmanager
def _convert_errors() -> Iterator[None]:
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise ChannelFailed(f"its certificate is invalid: {error.verify_message}") from None
    except ssl.SSLError as error:
        raise _convert_tls_error(error) from None
    except TimeoutError:
        raise ChannelFailed("the connection timed out") from None
    except ConnectionError:
        raise OtherProtocol("it closed the connection") from None
    except (OSError, ValueError) as error:
        raise ChannelFailed(f"the connection failed: {error}") from None
    except ConfigInvalid as error:
        raise ChannelFailed(error.message) from None


def _convert_tls_error(error: ssl.SSLError) -> ChannelFailed:
    reason = (getattr(error, "reason", None) or "the connection was closed").lower().replace("_", " ")
    _, is_alert, alert = reason.partition(" alert ")
    if reason == "peer did not return a certificate":
        return ChannelFailed("it has presented no certificate")
    if is_alert and ("certificate" in alert or alert in ("unknown ca", "decrypt error")):
        return ChannelFailed(f"it rejects this node's certificate (TLS alert: {alert}); its log has the details")
    return OtherProtocol(f"the TLS handshake failed: {reason}")


def _check_protocol(connection: TlsStream) -> None:
    """Raise OtherProtocol unless the other end serves key delivery."""
    protocol = connection.session.selected_alpn_protocol()
    if protocol == HTTP_ALPN_PROTOCOL:
        raise HttpReceived("it uses HTTP")
    if protocol != ALPN_PROTOCOL:
        raise OtherProtocol("it uses TLS but is not a danube-raft node; it may be a member of etcd")


def _reject_if_any(connection: TlsStream, reason: str) -> None:
    """Unless `reason` is empty, send it to the other end and raise ChannelFailed."""
    if reason:
        with suppress(OSError):
            connection.sendall(key_delivery.pack(CertificateRejected(reason)))
        raise ChannelFailed(f"this node rejects its certificate, {reason}")


def describe_host_mismatch(session: ssl.SSLObject, host: str) -> str:
    """Return a relative clause about a server's certificate that is not valid for `host`; empty if it is valid."""
    certificate = session.getpeercert()
    if is_valid_for_host(*list_hosts(certificate), host):
        return ""
    return f"{_describe_hosts(certificate)}, but not for {host}; reissue it with that host in its subjectAltName"


def describe_rejection(config: Config, session: ssl.SSLObject, source_ip: str = "", dialed_host: str = "") -> str:
    """Apply the checks of both roles that OpenSSL's handshake does not. An empty `source_ip` is not checked.

    Returns a relative clause about a certificate that must be rejected; empty if it is acceptable.
    """
    certificate = session.getpeercert()
    assert certificate, "the handshake requires a verified certificate"
    common_name = read_common_name(certificate)
    (names, ips) = list_hosts(certificate)

    if revoked_serials := _chain_serials(session) & read_revoked_serials(config, "raft_crl_file"):
        return (
            f"which is revoked in raft_crl_file (common name {common_name!r}, serial number "
            f"{min(revoked_serials):X}); issue a new certificate"
        )
    if config.raft_allowed_cns and common_name not in split_names(config.raft_allowed_cns):
        return f"whose common name {common_name!r} is not in raft_allowed_cns; add the name, or reissue the certificate"
    if config.raft_allowed_hostnames:
        allowed_hosts = split_names(config.raft_allowed_hostnames)
        if not any(is_valid_for_host(names, ips, host) for host in allowed_hosts):
            return f"{_describe_hosts(certificate)}, but for none of raft_allowed_hostnames; reissue it for one of them"

    if config.raft_skip_client_san or (dialed_host and is_valid_for_host(names, ips, dialed_host)):
        return ""
    if source_ip and (names or ips) and not _is_valid_for_source(names, ips, source_ip):
        return (
            f"{_describe_hosts(certificate)}, but not for the source address {source_ip}; reissue it with that "
            "address, or set raft_skip_client_san"
        )
    return ""


def _describe_hosts(certificate: Any) -> str:
    names, ips = list_hosts(certificate)
    valid_hosts = _make_printable(", ".join(names + ips)) or "no host"
    return f"which has the common name {read_common_name(certificate)!r} and is valid for {valid_hosts}"


def _verified_chain(session: Any) -> Any:
    # The public method exists only since Python 3.13, and returns undecoded certificates.
    return session._sslobj.get_verified_chain()  # noqa: SLF001


def _chain_serials(session: ssl.SSLObject) -> set[int]:
    """Return the serial numbers of the verified chain, so that revoking an intermediate CA takes effect.

    The root is exempt, because it may have the same serial number as a certificate that it has issued and revoked.
    """
    leaf, *issuers = (certificate.get_info() for certificate in _verified_chain(session))
    intermediates = (issuer for issuer in issuers if issuer["subject"] != issuer["issuer"])
    return {int(certificate["serialNumber"], 16) for certificate in (leaf, *intermediates)}


def _is_valid_for_source(names: list[str], ips: list[str], source_ip: str) -> bool:
    """Match a source address as etcd does: by IP address, by a forward lookup of the names, or by a reverse lookup."""
    if is_valid_for_host(names, ips, source_ip):
        return True
    for name in names:
        with suppress(OSError, UnicodeError):
            address_infos = () if name.startswith("*.") else socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
            if any(parse_ip(str(sockaddr[0])) == parse_ip(source_ip) for *_, sockaddr in address_infos):
                return True

    if names:
        with suppress(OSError, UnicodeError):
            host, aliases, _ = socket.gethostbyaddr(str(parse_ip(source_ip)))
            return any(
                source_name.endswith(name[1:]) if name.startswith("*.") else source_name == name
                for source_name in (host, *aliases)
                for name in names
            )
    return False


def _make_printable(text: str) -> str:
    """Make text from another node safe for a log line."""
    return "".join(char if char.isprintable() else "?" for char in text[:MAX_REASON_CHARS])
