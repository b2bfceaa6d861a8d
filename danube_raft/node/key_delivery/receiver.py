"""The TLS listener of a node that has no cluster key, and the file in which the node keeps the key.

The calling thread accepts connections and saves the key. Each connection has its own thread, and another thread makes
the attempts to generate the key, so that no stalled connection or name lookup blocks a delivery or a shutdown. One
lock guards the `KeyAgreement`. The port is closed on return, so that ZeroMQ can bind it.
"""

from __future__ import annotations

import logging
import secrets
import selectors
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import cast

from danube_raft.config import Config
from danube_raft.config.peer_urls import MemberUrls
from danube_raft.node.key_delivery.agreement import KeyAgreement
from danube_raft.node.key_delivery.channel import (
    IO_TIMEOUT_S,
    ChannelFailed,
    HttpReceived,
    OtherProtocol,
    PeerChannel,
    accept,
    run_exchange,
)
from danube_raft.node.key_delivery.cluster_match import describe_cluster_mismatch
from danube_raft.node.key_delivery.listeners import identify_listener
from danube_raft.node.key_delivery.log import log, new_limited_log
from danube_raft.node.key_delivery.restored import await_sibling_key
from danube_raft.node.system.clocks import monotonic_ms
from danube_raft.node.transport.first_start import FirstStart, open_raft_listener
from danube_raft.storage.cluster_key_file import read_delivered_keys, save_delivered_keys
from danube_raft.wire.credentials import ClusterKey, parse_keys
from danube_raft.wire.key_delivery import ConfirmNoKey, DeliverKey, DeliveryMessage, KeyWanted, TicketReply

ATTEMPT_INTERVAL_S = 0.5
POLL_INTERVAL_S = 0.05
"""How often the calling thread checks the results of the other threads."""
MAX_CONNECTIONS = 64
_TLS_FIRST_BYTE = b"\x16"


def await_cluster_keys(
    config: Config,
    directory: Path,
    addresses: Iterable[str],
    stop_descriptors: tuple[int, ...],
    *,
    may_generate: bool = True,
    member_urls: MemberUrls = (),
    cluster_id: int = 0,
    optional_node_count: int = 0,
    backup_id: int = 0,
    on_wait: Callable[[str], None] = lambda _: None,
    first_start: FirstStart | None = None,
) -> tuple[ClusterKey, ...]:
    """Return the keys in `directory`, after receiving or generating and then saving them if there are none.

    `addresses` are the Raft addresses of all nodes that share the key. `on_wait` receives the reason for waiting. The
    result is empty if one of `stop_descriptors` became readable first. Raises PortInUse, ConfigInvalid or DiskFailed.

    `backup_id` is set for a restored node that may have siblings, whose key then replaces the saved one.
    """
    saved_keys = read_delivered_keys(directory)
    if saved_keys and not backup_id:
        return saved_keys

    addresses = tuple(addresses) or (config.raft_address,)
    agreement = KeyAgreement(
        config.raft_address,
        addresses,
        may_generate,
        secrets.token_bytes,
        member_urls,
        cluster_id,
        config.seed_nodes,
        optional_node_count,
        backup_id,
    )
    first_start = first_start or FirstStart()
    receiver = _KeyReceiver(config, agreement, saved_keys, first_start)
    wait_log = new_limited_log()

    with ExitStack() as exit_stack:
        selector = exit_stack.enter_context(selectors.PollSelector())
        for descriptor in stop_descriptors:
            selector.register(descriptor, selectors.EVENT_READ)
        for index, address in enumerate(config.raft_listen_addresses):
            listener = first_start.listeners[index].dup() if first_start.listeners else open_raft_listener(address)
            exit_stack.enter_context(listener)
            selector.register(listener, selectors.EVENT_READ, listener)
        exit_stack.callback(receiver.close)
        threading.Thread(target=receiver.run_attempts, name="key-generator", daemon=True).start()

        while not (keys := receiver.agreement.keys):
            for selector_key, _ in selector.select(POLL_INTERVAL_S):
                if selector_key.data is None:
                    return ()
                receiver.accept_connection(selector_key.data)
            if wait_reason := receiver.wait_reason:
                on_wait(wait_reason)
                wait_log.log_once(logging.INFO, wait_reason, monotonic_ms())

    if keys != saved_keys:
        save_delivered_keys(directory, keys)
        log.info("%s", receiver.key_origin)
    return keys


class _KeyReceiver:
    """The threads that drive a `KeyAgreement`."""

    def __init__(
        self,
        config: Config,
        agreement: KeyAgreement,
        saved_keys: tuple[ClusterKey, ...],
        first_start: FirstStart,
    ) -> None:
        self.agreement = agreement
        self.wait_reason = ""
        self.key_origin = "generated the cluster key"
        self._config = config
        self._saved_keys = saved_keys
        self._first_start = first_start
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        self._failure_log = new_limited_log()
        self._source_by_connection: dict[socket.socket, str] = {}
        """The open connections, oldest first."""

    def close(self) -> None:
        """Wake the threads, which then exit. A reply that is about to be sent can still leave."""
        self._is_closed.set()
        with self._lock:
            for connection in self._source_by_connection:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RD)

    # ---------------------------------------------------------------- connections from other nodes

    def accept_connection(self, listener: socket.socket) -> None:
        try:
            connection, (source_ip, *_) = listener.accept()
        except OSError:
            self._is_closed.wait(POLL_INTERVAL_S)
            return
        source_ip = source_ip.removeprefix("::ffff:")
        with self._lock:
            if len(self._source_by_connection) >= MAX_CONNECTIONS:
                self._evict_connection()
            self._source_by_connection[connection] = source_ip
        try:
            threading.Thread(target=self._serve_connection, args=(connection, source_ip), daemon=True).start()
        except RuntimeError:
            self._close_connection(connection)

    def _evict_connection(self) -> None:
        """Drop the oldest connection of the host that has the most, so that one host cannot lock out the others."""
        ((busiest_ip, _),) = Counter(self._source_by_connection.values()).most_common(1)
        connection = next(connection for connection, ip in self._source_by_connection.items() if ip == busiest_ip)
        del self._source_by_connection[connection]
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)

    def _close_connection(self, connection: socket.socket) -> None:
        with self._lock:
            self._source_by_connection.pop(connection, None)
            connection.close()

    def _serve_connection(self, connection: socket.socket, source_ip: str) -> None:
        try:
            connection.settimeout(IO_TIMEOUT_S)
            # The links of the other nodes connect too. ZeroMQ would treat a TLS alert as a permanent error.
            if connection.recv(1, socket.MSG_PEEK) == _TLS_FIRST_BYTE:
                self._serve_request(connection, source_ip)
        except (OSError, HttpReceived):
            pass
        except ChannelFailed as error:
            if not self._is_closed.is_set():
                failure = f"a TLS connection from {source_ip} to the Raft port failed: {error}"
                self._failure_log.log_once(logging.WARNING, failure, monotonic_ms())
        finally:
            self._close_connection(connection)

    def _serve_request(self, connection: socket.socket, source_ip: str) -> None:
        # A dialer that only fetches the greeting closes the connection without a request.
        with accept(self._config, connection, source_ip) as channel, suppress(ConnectionError):
            channel.send(self.agreement.greeting)
            request = cast("ConfirmNoKey | DeliverKey", channel.receive(ConfirmNoKey, DeliverKey))
            if isinstance(request, DeliverKey) and not self._is_awaited(request, source_ip):
                channel.send(TicketReply(False))
                return
            with self._lock:
                reply = self.agreement.handle_request(request)
                if reply.accepted and isinstance(request, DeliverKey):
                    self.key_origin = f"received the cluster key from {source_ip}"
            channel.send(reply)

    def _is_awaited(self, delivery: DeliverKey, source_ip: str) -> bool:
        keys = parse_keys(delivery.key_file, ClusterKey, "the delivered text")
        greeting = self.agreement.greeting
        if 0 != greeting.backup_id == delivery.backup_id:
            return True  # every sender of a backup ID has checked the greeting's addresses
        if mismatch := describe_cluster_mismatch(self._config, greeting, keys, delivery.cluster_id, is_sender=False):
            failure = f"rejected a cluster key from {source_ip}: {mismatch}"
            self._failure_log.log_once(logging.WARNING, failure, monotonic_ms())
        return not mismatch

    # ---------------------------------------------------------------- connections to other nodes

    def run_attempts(self) -> None:
        if self.agreement.greeting.backup_id:
            greeting = self.agreement.greeting
            fetch_greeting = partial(self._exchange, request=None)
            await_sibling_key(greeting, fetch_greeting, self._record_wait, self._first_start, self._is_closed)
        if self._saved_keys:
            with self._lock:
                self.agreement.keys = self.agreement.keys or self._saved_keys
            return
        while not self._is_closed.is_set():
            self._record_wait(self._attempt_generation())
            self._is_closed.wait(ATTEMPT_INTERVAL_S)

    def _record_wait(self, cause: str) -> None:
        self.wait_reason = f"waiting for the cluster key: {cause}" if cause else ""

    def _attempt_generation(self) -> str:
        attempt = self.agreement.attempt_generation()
        try:
            with self._lock:
                address, request = next(attempt)
            while not self._is_closed.is_set():
                response = self._exchange(address, request)
                with self._lock:
                    address, request = attempt.send(response)
        except StopIteration as result:
            return str(result.value)
        return ""

    def _exchange(self, address: str, request: ConfirmNoKey | None) -> DeliveryMessage | str:
        def send_request(channel: PeerChannel) -> DeliveryMessage:
            greeting = channel.receive(KeyWanted)
            if request is None:
                return greeting
            channel.send(request)
            return channel.receive(TicketReply)

        try:
            return run_exchange(self._config, address, send_request)
        except ChannelFailed as error:
            kind = identify_listener(self._config, address) if isinstance(error, OtherProtocol) else None
            return str(error) if kind is None else kind.value
