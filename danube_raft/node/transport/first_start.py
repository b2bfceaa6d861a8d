"""Lets the first start of a restored node end its wait for a seed that is absent (`node/bootstrap/restored.py`).

Invariant: a restored node's Raft port listens and responds without a gap, from before its first probe until consensus
exits. The phases of the start share one listening socket. Between two phases, however long that takes, a thread
responds with `STARTING_SIGNATURE`.

- A seed that refuses a connection therefore has not started. When it does, it finds this node's port open.
- A seed that has sent nothing within `SILENCE_S` is unreachable or frozen.
- A seed that responds with another origin tag (`origin_tag.py`), or in another protocol, is no sibling.
- A seed that has shown this node's own tag stays *related* if it stops responding, because it may have served.
- A connection that is closed without a response proves nothing, because a proxy does that while its node starts.
"""

from __future__ import annotations

import selectors
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from danube_raft.config import Config, is_same_address, split_listen_address
from danube_raft.config.peer_urls import MemberUrls, list_dial_addresses
from danube_raft.errors import PortInUse
from danube_raft.net import bind_tcp_socket, parse_host, resolvable_host
from danube_raft.node.handler import SeedPort
from danube_raft.node.transport.client_port import resolve_listen_address
from danube_raft.node.transport.origin_tag import NOT_RESTORED, SIGNATURE_BYTES, UNKNOWN_ORIGIN, parse_origin_tag
from danube_raft.wire.address import split_host_port

ZMTP_SIGNATURE_AND_VERSION = b"\xff" + bytes(8) + b"\x7f\x03\n"
"""The last byte is the minor version to ZeroMQ, and makes an HTTP server respond instead of waiting."""
STARTING_SIGNATURE = b"\xffstarting\x7f"
"""A valid signature to ZeroMQ, which therefore connects again when the connection closes."""
SILENCE_S = 1.5
"""The limit for connecting, and then for the response. Linux repeats a lost SYN after 1 s."""
ACCEPT_DELAY_S = 0.25
"""How long a connection is left to the current phase of the start."""
MAX_ACCEPT_BATCH = 128
PROBE_INTERVAL_S = 0.25
REFUSAL_INTERVAL_S = 0.05
"""The time between the two refusals that show a seed to be down. A running node may reopen its port (`rebind`)."""
STARTING_SILENCE_S = 10.0
"""How long a seed may be silent after it has responded that it is starting."""
STARTING_GRACE_S = 2.0
"""How long a seed still counts as starting once a phase responds, so that a query can reach it."""
MAX_STARTING_S = 60.0
"""A start may never finish, for example on a hung disk."""


def open_raft_listener(address: str) -> socket.socket:
    """Return a non-blocking socket that listens on an address of `raft_listen`. Raises PortInUse."""
    try:
        with ExitStack() as exit_stack:
            host, port = split_listen_address("raft_listen", resolve_listen_address(address))
            listener = exit_stack.enter_context(bind_tcp_socket(host, port))
            listener.listen()
            exit_stack.pop_all()
    except OSError as error:
        raise PortInUse(f"cannot listen on {address} (raft_listen): {error.strerror or error}") from None
    listener.setblocking(False)
    return listener


class FirstStart:
    """The Raft port of a restored node, and the probes of its seeds. It has neither until `open` is called."""

    def __init__(self) -> None:
        self.listeners: Sequence[socket.socket] = ()
        """One for each address of `raft_listen`. Each phase listens on a duplicate."""
        self.origin_tag = NOT_RESTORED
        self._responder: _StartingResponder | None = None
        self._probes: dict[str, _Probe] = {}
        self._ruled_out_addresses: set[str] = set()
        self._is_finished = threading.Event()

    def open(self, config: Config, member_urls: MemberUrls, origin_tag: int) -> None:
        """Listen, and then start to probe the seeds. Raises PortInUse."""
        self.origin_tag = origin_tag
        for address in config.raft_listen_addresses:
            self.listeners = (*self.listeners, open_raft_listener(address))
        self._responder = _StartingResponder(self.listeners)

        seeds = [seed for seed in config.seed_nodes if not is_same_address(seed, config.raft_address)]
        for address in {each for seed in seeds for each in list_dial_addresses(seed, member_urls)}:
            # Without a thread, the state of the port stays unknown.
            with suppress(RuntimeError):
                self._probes[address] = _Probe(address, origin_tag, self._is_finished)

    def read_seed_port(self, address: str) -> SeedPort:
        """Return what the probes of an address have shown so far."""
        if address in self._ruled_out_addresses:
            return SeedPort.DOWN
        probe = self._probes.get(address)
        return SeedPort.UNKNOWN if probe is None else probe.read_state()

    def rule_out(self, address: str) -> None:
        """Count a seed as down, because the node there has shown that it is no sibling."""
        self._ruled_out_addresses.add(address)

    def hand_over(self) -> Sequence[socket.socket]:
        """Stop the probes, and return the sockets for `Boot.raft_port_fds`. Only the first call returns them."""
        self._is_finished.set()
        sockets = self.listeners
        self.listeners = ()
        return (*sockets, self._responder.keep_alive) if sockets and self._responder else sockets

    def close(self) -> None:
        for each in self.hand_over():
            each.close()
        if self._responder is not None:
            self._responder.close()
            self._responder = None


class _StartingResponder:
    """Responds to the connections that no phase accepts, until every copy of `keep_alive` is closed."""

    def __init__(self, listeners: Sequence[socket.socket]) -> None:
        self.keep_alive, self._stop_socket = socket.socketpair()
        self._listeners = [listener.dup() for listener in listeners]
        self._thread = threading.Thread(target=self._run, name="starting-responder", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self._close_listeners()

    def close(self) -> None:
        """Return when the thread no longer holds the port."""
        self._stop_socket.shutdown(socket.SHUT_RDWR)
        if self._thread.is_alive():
            self._thread.join()
        self._stop_socket.close()

    def _close_listeners(self) -> None:
        for listener in self._listeners:
            listener.close()

    def _run(self) -> None:
        with ExitStack() as exit_stack:
            exit_stack.callback(self._close_listeners)
            stop_selector = exit_stack.enter_context(selectors.PollSelector())
            stop_selector.register(self._stop_socket, selectors.EVENT_READ)
            selector = exit_stack.enter_context(selectors.PollSelector())
            for each in (self._stop_socket, *self._listeners):
                selector.register(each, selectors.EVENT_READ)

            while selector.select() and not stop_selector.select(ACCEPT_DELAY_S):
                for listener in self._listeners:
                    self._respond(listener)

    def _respond(self, listener: socket.socket) -> None:
        for _ in range(MAX_ACCEPT_BATCH):
            try:
                connection, _address = listener.accept()
            except OSError:
                return
            with connection, suppress(OSError):
                connection.setblocking(False)
                connection.send(STARTING_SIGNATURE)
                # Closing with an unread request would reset the connection, and a lost response would not be resent.
                connection.recv(len(ZMTP_SIGNATURE_AND_VERSION))


class _Probe:
    """Connects to one address repeatedly. It has its own thread, so that a host that drops packets delays nothing.

    Only a finished attempt changes the state, so a seed never counts as silent because this node is slow.
    """

    def __init__(self, address: str, origin_tag: int, is_finished: threading.Event) -> None:
        self._address = address
        self._origin_tag = origin_tag
        self._is_finished = is_finished
        self._started_at = time.monotonic()
        self._state = SeedPort.UNKNOWN
        self._starting_until = 0.0
        self._has_responded = False
        threading.Thread(target=self._run, name="seed-probe", daemon=True).start()

    def read_state(self) -> SeedPort:
        state = self._state
        is_starting = time.monotonic() < min(self._starting_until, self._started_at + MAX_STARTING_S)
        return SeedPort.STARTING if is_starting and state is SeedPort.UNKNOWN else state

    def _run(self) -> None:
        refusal_count = 0
        while not self._is_finished.is_set():
            refusal_count = refusal_count + 1 if self._is_refused() else 0
            if refusal_count > 1 and self._state is not SeedPort.RELATED:
                self._state = SeedPort.DOWN
            self._is_finished.wait(REFUSAL_INTERVAL_S if refusal_count == 1 else PROBE_INTERVAL_S)

    def _is_refused(self) -> bool:
        """Make one attempt, and record any other result. Returns whether every IP address of the host has refused."""
        try:
            target = resolvable_host(parse_host(self._address)), int(split_host_port(self._address).port)
            with socket.create_connection(target, SILENCE_S, all_errors=True) as connection:
                self._record_response(_fetch_signature(connection))
                return False
        except ExceptionGroup as group:
            if all(isinstance(error, ConnectionRefusedError) for error in group.exceptions):
                return True
        except (OSError, ValueError):
            pass

        if not self._has_responded and time.monotonic() >= self._started_at + SILENCE_S:
            self._state = SeedPort.DOWN
        return False

    def _record_response(self, signature: bytes) -> None:
        now = time.monotonic()
        if signature == STARTING_SIGNATURE:
            self._starting_until = now + STARTING_SILENCE_S
        else:
            self._starting_until = min(self._starting_until, now + STARTING_GRACE_S)

        is_other_protocol = signature[:1] not in (b"", STARTING_SIGNATURE[:1])
        origin_tag = parse_origin_tag(signature)
        self._has_responded = True
        if is_other_protocol or origin_tag not in (self._origin_tag, UNKNOWN_ORIGIN):
            self._state = SeedPort.UNRELATED
        elif origin_tag == self._origin_tag:
            self._state = SeedPort.RELATED
        elif self._state is not SeedPort.RELATED:
            self._state = SeedPort.UNKNOWN


def _fetch_signature(connection: socket.socket) -> bytes:
    """Return the first bytes of the response, which are fewer if the connection closes. Raises OSError."""
    signature = b""
    with suppress(ConnectionError):
        connection.sendall(ZMTP_SIGNATURE_AND_VERSION)
        while len(signature) < SIGNATURE_BYTES and (chunk := connection.recv(SIGNATURE_BYTES - len(signature))):
            signature += chunk
    return signature
