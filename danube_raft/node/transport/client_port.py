"""The client port of a node: the ROUTER sockets for clients and for the node's own processes, and a connection count.

With `client_listen = local`, the port is a Unix socket in a directory that only the node's user can enter. The file
system has then authenticated every client, so the socket uses no CURVE, and its clients are admins.
"""

from __future__ import annotations

import errno
import logging
import os
import struct
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from socket import SHUT_RDWR, SocketType
from socket import socket as TcpSocket  # noqa: N812 -- `socket` means a ZeroMQ socket here
from typing import Any

import zmq

from danube_raft.config import WILDCARD_HOSTS, Config, split_listen_address
from danube_raft.config.addresses import RUN_DIR, local_socket_path
from danube_raft.eintr import retry_on_eintr
from danube_raft.errors import PortInUse
from danube_raft.net import (
    bind_tcp_socket,
    describe_dns_failures,
    enable_keepalive,
    ipc_url,
    is_ip_address,
    lookup,
    resolve_wildcard,
)
from danube_raft.node.handler import (
    INTERNAL_IDENTITY_PREFIX,
    SEVERAL_CALLERS,
    ClientDisconnected,
    ClientQueueFull,
    Envelope,
    FromClient,
    OpenPort,
)
from danube_raft.node.system.clocks import monotonic_ms
from danube_raft.node.system.descriptors import max_client_port_connections, read_descriptor_limit
from danube_raft.node.system.host import UNIX_PEER_HOST
from danube_raft.node.transport.authenticator import INTERNAL_ZAP_DOMAIN, require_authentication
from danube_raft.node.transport.connection_owners import ConnectionOwners
from danube_raft.node.transport.local_edge import DEFAULT_IO_THREAD_MASK, bind_or_connect
from danube_raft.storage.files import make_private
from danube_raft.wire import codec
from danube_raft.wire.credentials import CLIENT_PORT_LABEL, NodeKeys
from danube_raft.wire.limits import MAX_COMMAND_BYTES
from danube_raft.wire.status import CLIENT_CONNECTIONS

_SEND_MORE_FLAGS = int(zmq.NOBLOCK | zmq.SNDMORE)
_SOURCE_FD_OPTION = int(zmq.SRCFD)
MAX_FRAMES_PER_CLIENT_MESSAGE = 4
"""Identity, REQ's correlation id, empty frame, body. No client needs more."""
MAX_RECEIVE_QUEUE = 16
"""The receive queue length per connection, in messages of up to `client_frame_max_bytes`. More wait at the client."""
LISTEN_BACKLOG = 65_535
"""All clients of a failed node connect at once. The kernel lowers this to `net.core.somaxconn`."""
KEEPALIVE_TIMEOUT_MS = 60_000
"""The port closes a connection when the client's host has been unreachable for this long, or the client has read
nothing from a full queue for this long. Otherwise the connection would hold its file descriptor forever."""
REBIND_STALL_THRESHOLD_MS = 2_500
"""After a longer pause, a client that uses ZeroMQ heartbeats with a 4 s timeout may have disconnected. The margin
exists because two readings of the loop's clock may be 1.5 s apart without a pause."""
UNBIND_TIMEOUT_S = 3.0
"""ZeroMQ closes a port within this time, in another thread.

It takes a few milliseconds, unless the machine is overloaded.
"""
MAX_MERGED_REPLY_BYTES = 32 << 10
"""The etcd process handles a whole message before it reads from its clients again."""
LINGER_MS = 200
"""How long a stopping node waits for its last responses to be sent."""


log = logging.getLogger("danube_raft.port")


ReceivedFrames = tuple[list[bytes] | None, str, zmq.Frame]
"""The result of `read_frames`. It is a plain tuple, because one is built for every message."""


def read_frames(socket: zmq.Socket[bytes], max_frames: int, *, has_cluster_key: bool = False) -> ReceivedFrames | None:
    """Receive the next message, or return None if none is pending.

    Returns the frames before the last (None if the message has more than `max_frames`), the connection's public key if
    `has_cluster_key` is set, and the last frame, which is not copied and carries further connection metadata.
    """
    try:
        # Use `Frame.more`, because querying the socket for RCVMORE would take longer than receiving.
        frame = socket.recv(zmq.NOBLOCK, copy=False)
    except zmq.Again:
        return None
    public_key = str(frame.get("User-Id")) if has_cluster_key else ""

    envelope: list[bytes] = []
    for _ in range(max_frames):
        if not frame.more:
            return envelope, public_key, frame
        envelope.append(frame.bytes)
        frame = socket.recv(zmq.NOBLOCK, copy=False)
    while frame.more:
        frame = socket.recv(zmq.NOBLOCK, copy=False)
    return None, public_key, frame


def _is_from_req_socket(frame: zmq.Frame) -> bool:
    """Read the sender's socket type from its handshake, because a DEALER may send the same frames as a REQ socket."""
    try:
        return frame.get("Socket-Type") == "REQ"
    except zmq.ZMQError:
        # The handshakes before ZMTP 3 leave no metadata.
        return False


def _read_peer_host(frame: zmq.Frame) -> str:
    """Read the IP address that libzmq saved when it accepted the connection. A handshake cannot replace it.

    The descriptor would not do, because the client may have disconnected, and another one may have its number.
    """
    try:
        address = str(frame.get("Peer-Address"))
    except (zmq.ZMQError, UnicodeError):
        return ""
    # If the connection was reset before it was accepted, the property can only come from the handshake.
    return "" if " " in address else address.removeprefix("::ffff:")


def resolve_listen_address(address: str) -> str:
    """Resolve a listen address, preferring IPv4. A host name that cannot be resolved is returned unchanged."""
    host, port = split_listen_address("", address)
    if host in WILDCARD_HOSTS:
        return f"{resolve_wildcard(host)}:{port}"
    if is_ip_address(address):
        return address
    ipv4_first = sorted(lookup(address), key=lambda ip_address: ip_address[0] == "[")
    return next(iter(ipv4_first), address)


def _bind(socket: zmq.Socket[bytes], address: str, open_listener: TcpSocket | None = None) -> None:
    """Hand libzmq a listening socket, which is a duplicate of `open_listener` if that is given. Raises OSError.

    libzmq's own bind lists the network interfaces, and aborts the process if a sandbox denies netlink sockets.
    """
    with open_listener.dup() if open_listener else bind_tcp_socket(*split_listen_address("", address)) as listener:
        listener.listen(socket.getsockopt(zmq.BACKLOG))  # type: ignore[arg-type]
        listener.setblocking(False)
        socket.setsockopt(zmq.USE_FD, listener.detach())
    try:
        socket.bind(f"tcp://{address}")
    finally:
        socket.setsockopt(zmq.USE_FD, -1)


def listen(socket: zmq.Socket[bytes], address: str, open_listener: TcpSocket | None = None) -> str:
    """Bind to a TCP address, which may contain a host name. Returns the endpoint for `rebind`. Raises PortInUse."""
    address = resolve_listen_address(address)
    dns_failure = describe_dns_failures([address])
    try:
        _bind(socket, address, open_listener)
    except OSError as error:
        socket.close()
        raise PortInUse(
            f"cannot listen on {address}: {dns_failure or error.strerror or error}; "
            "free the port or correct the address"
        ) from None
    return socket.getsockopt_string(zmq.LAST_ENDPOINT)


def rebind(socket: zmq.Socket[bytes], address: str) -> None:
    """Close all connections to an endpoint that `listen` returned, and listen there again. Raises PortInUse.

    After a pause, this avoids a crash in libzmq 4.3.5: if a remote end that uses ZeroMQ heartbeats disconnects while
    more of its messages are pending than the port's queue can hold, libzmq aborts the process that reads them.
    """
    # Unbinding also closes the accepted connections.
    retry_on_eintr(socket.unbind, address)
    deadline = time.monotonic() + UNBIND_TIMEOUT_S
    while True:
        try:
            _bind(socket, address.removeprefix("tcp://"))
        except OSError as error:
            if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                raise PortInUse(f"cannot listen on {address} again: {error.strerror}; free the port") from None
            time.sleep(0.001)
        else:
            log.info("closed all connections to %s after a pause, because some clients may have disconnected", address)
            return


class _RequestRouter(ABC):
    """A ROUTER socket that receives requests and sends replies."""

    _identity_prefix = b""
    """Distinguishes this socket's connections from those of the other socket."""

    def __init__(self, context: zmq.Context[Any], counters: Counter[str], keys: NodeKeys | None) -> None:
        self.socket = context.socket(zmq.ROUTER)
        require_authentication(self.socket, keys, CLIENT_PORT_LABEL)
        self.socket.affinity = DEFAULT_IO_THREAD_MASK
        self.socket.linger = LINGER_MS
        self.socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.socket.rcvhwm = MAX_RECEIVE_QUEUE
        self._local_client_key = ""
        """The public key for a connection without CURVE, which only `client_listen = local` accepts."""
        self._tcp_endpoint = ""
        """Empty until the port listens, and for a Unix socket."""
        self.owners = ConnectionOwners()
        """Empty unless a `ConnectionCounter` watches the socket."""
        self._counters = counters
        self._has_cluster_key = keys is not None
        self._queue_drained_at = 0
        self._is_listening = False
        self._was_file_missing = False

    @abstractmethod
    def start_listening(self) -> None:
        """Bind the socket. Later calls restore its file, if that was removed."""

    def receive(self) -> Sequence[FromClient] | None:
        """Receive one body of requests with its envelope. A REQ client sends an empty frame between the two."""
        received_frames = read_frames(self.socket, MAX_FRAMES_PER_CLIENT_MESSAGE, has_cluster_key=self._has_cluster_key)
        if received_frames is None:
            self._queue_drained_at = monotonic_ms()
            return None

        envelope, public_key, last_frame = received_frames
        # An envelope of several frames must end with an empty frame, and no sender may choose an internal identity.
        if not envelope or (envelope[1:] and envelope[-1]) or envelope[0].startswith(INTERNAL_IDENTITY_PREFIX):
            self._counters["client_frames_refused"] += 1
            return ()

        envelope[0] = self._identity_prefix + envelope[0]
        key = public_key or self._local_client_key
        is_req_socket = not self._identity_prefix and len(envelope) > 1 and _is_from_req_socket(last_frame)
        host = _read_peer_host(last_frame) if self._tcp_endpoint else UNIX_PEER_HOST
        descriptor = last_frame.get(_SOURCE_FD_OPTION)
        credential = public_key or host
        credentials = self.owners.credential_by_descriptor
        if descriptor in credentials and credentials[descriptor] != credential:
            self.owners.record_message(descriptor, credential)
        return (
            codec.new_tuple(FromClient, (tuple(envelope), last_frame.buffer, key, descriptor, is_req_socket, host)),
        )

    def send(self, messages: list[tuple[Envelope, bytes] | OpenPort]) -> list[ClientDisconnected | ClientQueueFull]:
        """Send replies. If a client's queue is full, drop that reply and its later ones in this iteration.

        Otherwise a later frame of a watch could arrive without an earlier one.
        """
        send_failures: dict[bytes, ClientDisconnected | ClientQueueFull] = {}
        dropped: dict[bytes, list[tuple[Envelope, bytes]]] = {}
        for message in messages:
            if isinstance(message, OpenPort):
                self.start_listening()
                continue

            envelope, body = message
            identity = envelope[0]
            if identity not in send_failures:
                try:
                    self.socket.send(identity.removeprefix(self._identity_prefix), _SEND_MORE_FLAGS)
                    for frame in envelope[1:]:
                        self.socket.send(frame, _SEND_MORE_FLAGS)
                    self.socket.send(body, zmq.NOBLOCK)
                    continue
                except zmq.Again:
                    send_failures[identity] = ClientQueueFull(identity, dropped.setdefault(identity, []))
                except zmq.ZMQError as error:
                    if error.errno != errno.EHOSTUNREACH:
                        raise
                    send_failures[identity] = ClientDisconnected(identity)
            dropped.setdefault(identity, []).append(message)
            self._counters["client_replies_dropped"] += 1

        return list(send_failures.values()) if send_failures else []

    def _is_still_missing(self, path: Path) -> bool:
        """Whether the file was missing at the previous call too. The delay lets a running `rm -r` finish."""
        was_missing = self._was_file_missing
        self._was_file_missing = not os.path.lexists(path)
        return was_missing and self._was_file_missing


def split_by_caller(message: FromClient) -> Sequence[FromClient]:
    """Split a message of the etcd process, as if each caller had sent its own. Raises ValueError or TypeError."""
    identity, *callers = message.envelope
    if SEVERAL_CALLERS not in callers:
        return (message,)
    parts = codec.unpack(message.body)
    if not all(isinstance(caller, bytes) and isinstance(body, bytes) for caller, body in parts):
        raise TypeError("a caller or its requests are not bytes")
    return [
        FromClient((identity, caller, b"") if caller else (identity,), body, message.public_key, message.descriptor)
        for caller, body in parts
    ]


class InternalPort(_RequestRouter):
    """The socket for the supervisor and the etcd process.

    ZeroMQ takes one message from each connection of a socket in turn, whatever it costs. On the clients' socket, each
    small message of the etcd process would wait for a large message of every other client.

    No connection limit applies, and the connections survive a pause, because etcd clients do not retry a lost write.
    """

    _identity_prefix = INTERNAL_IDENTITY_PREFIX

    def __init__(
        self, context: zmq.Context[Any], address: str, counters: Counter[str], keys: NodeKeys | None = None
    ) -> None:
        super().__init__(context, counters, keys)
        # The etcd process has already applied the limits to its clients' requests, and bounds their number.
        self.socket.setsockopt(zmq.MAXMSGSIZE, MAX_COMMAND_BYTES)
        self.socket.sndhwm = 0
        self.socket.zap_domain = INTERNAL_ZAP_DOMAIN
        self._address = address
        self._path = Path(address.removeprefix("ipc://"))
        self._file_fd: int | None = None
        """Keeps the socket reachable after its name is removed."""

    def start_listening(self) -> None:
        if self._is_listening:
            self._restore_internal_socket()
            return
        self._is_listening = True
        bind_or_connect(self.socket, self._address, bind=True)
        # A temporary socket directory is not restored, because any user could have recreated it.
        if self._path.parent == Path(RUN_DIR):
            with suppress(OSError):
                self._file_fd = os.open(self._path, os.O_PATH)

    def receive(self) -> Sequence[FromClient] | None:
        messages = super().receive()
        try:
            return split_by_caller(messages[0]) if messages else messages
        except (ValueError, TypeError):
            self._counters["client_frames_refused"] += 1
            return ()

    def send(self, messages: list[tuple[Envelope, bytes] | OpenPort]) -> list[ClientDisconnected | ClientQueueFull]:
        """Merge adjacent replies for the hosts and users of one connection. Its process needs no envelope."""
        merged: list[tuple[Envelope, bytes] | OpenPort] = []
        for message in messages:
            if isinstance(message, OpenPort):
                merged.append(message)
                continue

            envelope, body = message
            connection = envelope[:1]
            if merged and not isinstance(last := merged[-1], OpenPort):
                last_connection, last_body = last
                if last_connection == connection and len(last_body) + len(body) <= MAX_MERGED_REPLY_BYTES:
                    merged[-1] = connection, last_body + body
                    continue
            merged.append((connection, body))
        return super().send(merged)

    def _restore_internal_socket(self) -> None:
        """Link to the removed socket, so that a restarted etcd process can connect."""
        if self._file_fd is not None and self._is_still_missing(self._path):
            with suppress(OSError):
                self._path.symlink_to(f"/proc/{os.getpid()}/fd/{self._file_fd}")

    def close(self) -> None:
        self.socket.close()
        if self._file_fd is not None:
            os.close(self._file_fd)
            self._file_fd = None


class ClientPort(_RequestRouter):
    """The socket for clients. It and `internal_port` start to listen on `OpenPort`, when the node can serve."""

    def __init__(
        self,
        context: zmq.Context[Any],
        config: Config,
        counters: Counter[str],
        keys: NodeKeys | None = None,
        internal_port: InternalPort | None = None,
    ) -> None:
        super().__init__(context, counters, keys)
        self.socket.setsockopt(zmq.MAXMSGSIZE, config.client_frame_limit_bytes)
        # A client that reconnects with its own routing ID replaces its old connection. This is disabled with a cluster
        # key, because it would let any user hijack another user's responses.
        self.socket.setsockopt(zmq.ROUTER_HANDOVER, int(keys is None))
        self.socket.setsockopt(zmq.BACKLOG, LISTEN_BACKLOG)
        enable_keepalive(self.socket, KEEPALIVE_TIMEOUT_MS)
        self.socket.sndhwm = config.client_queue_max_messages
        self._config = config
        self.max_connections = max_client_port_connections(read_descriptor_limit(), config.connections_max)
        self._local_client_key = "" if keys is None or config.has_client_port else min(keys.admin_keys)
        self._internal_port = internal_port

    def key_of_connection(self, public_key: str) -> str:
        """Return the key whose permissions a connection has. `public_key` is empty for a connection without CURVE."""
        return public_key or self._local_client_key

    def start_listening(self) -> None:
        if self._is_listening:
            self._restore_local_socket(local_socket_path(self._config.data_dir))
        if self._internal_port is not None:
            self._internal_port.start_listening()
        if self._is_listening:
            return
        self._is_listening = True
        if self._config.has_client_port:
            self._tcp_endpoint = listen(self.socket, self._config.client_listen)
        else:
            self._listen_locally(local_socket_path(self._config.data_dir))

    def _listen_locally(self, path: Path) -> None:
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            # A default ACL overrides the umask, and Kubernetes opens the directories of a volume to its `fsGroup`.
            make_private(path.parent)
            url = ipc_url(self._config.client_listen_endpoint)
        except OSError as error:
            self.socket.close()
            raise PortInUse(f"cannot listen on {path}: {error.strerror}; check the owner of {path.parent}") from None
        self.socket.curve_server = False
        bind_or_connect(self.socket, url, bind=True)

    def _restore_local_socket(self, path: Path) -> None:
        if not self._config.has_client_port and self._is_still_missing(path):
            with suppress(OSError, zmq.ZMQError):
                path.parent.mkdir(mode=0o700, exist_ok=True)
                make_private(path.parent)
                self.socket.bind(ipc_url(self._config.client_listen_endpoint))

    def resume(self, pause_ms: int) -> None:
        """After a long pause, drop all TCP connections, unless the handler drained the port during a long operation."""
        if not self._tcp_endpoint:
            return
        unread_ms = min(pause_ms, monotonic_ms() - self._queue_drained_at)
        if unread_ms > REBIND_STALL_THRESHOLD_MS:
            rebind(self.socket, self._tcp_endpoint)

    def close(self) -> None:
        self.socket.close()


class ConnectionCounter:
    """Tracks the number of client connections in `counters`. As a loop endpoint, it yields no handler messages.

    With `closes_excess`, it closes new connections beyond the port's `max_connections`. The authenticator cannot bound
    them: it always admits admins, and a silent or rejected client keeps its descriptor until its handshake times out.
    """

    NAME = CLIENT_CONNECTIONS
    _MONITOR_EVENT_FORMAT = struct.Struct("=Hi")
    """The event, and the descriptor of the connection."""

    def __init__(
        self, context: zmq.Context[Any], port: ClientPort, counters: Counter[str], *, closes_excess: bool
    ) -> None:
        self._port = port
        self._closes_excess = closes_excess
        self.socket: zmq.Socket[bytes] = context.socket(zmq.PULL)
        # Unbounded, because a full queue would block the I/O thread that serves the port.
        self.socket.rcvhwm = 0
        retry_on_eintr(
            port.socket.monitor, "inproc://connections", zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED
        )
        self.socket.connect("inproc://connections")
        self._counters = counters
        counters[self.NAME] = 0

    def receive(self) -> Sequence[Any] | None:
        try:
            event_frame, endpoint_frame = self.socket.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return None

        event, descriptor = self._MONITOR_EVENT_FORMAT.unpack(event_frame)
        owners = self._port.owners
        open_descriptors = owners.credential_by_descriptor
        if event == zmq.EVENT_ACCEPTED:
            if self._closes_excess and len(open_descriptors) >= self._port.max_connections:
                self._counters["connections_refused"] += 1
                _shut_down_connection(descriptor, os.fsdecode(endpoint_frame))
            else:
                owners.record_opened(descriptor)
        elif event == zmq.EVENT_CLOSED:
            # The port has closed, and with it all its connections.
            for open_descriptor in list(open_descriptors):
                owners.record_closed(open_descriptor)
        else:
            owners.record_closed(descriptor)
        self._counters[self.NAME] = len(open_descriptors)
        return ()

    def send(self, messages: list[Any]) -> list[Any]:
        """Nothing is ever sent here."""
        raise AssertionError(messages)

    def close(self) -> None:
        self.socket.close()


def _shut_down_connection(descriptor: int, endpoint: str) -> None:
    """Make libzmq close a connection, unless it has done so and the descriptor now has another purpose."""
    with suppress(OSError):
        connection = SocketType(fileno=descriptor)
        try:
            address = connection.getsockname()
            endpoint_suffix = f":{address[1]}" if isinstance(address, tuple) else f"//{address}"
            if endpoint.endswith(endpoint_suffix):
                connection.shutdown(SHUT_RDWR)
        finally:
            connection.detach()
