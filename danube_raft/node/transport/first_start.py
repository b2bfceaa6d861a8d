"""Lets the first start of a restored node end its wait for a seed that is down (`node/bootstrap/restored.py`).

Invariant: a restored node's Raft port listens without a gap, from before its first probe until consensus exits. The
phases of the start share one listening socket, and connections wait in its backlog between two phases.

- A seed that refuses a connection therefore has not started. When it does, it finds this node's port open.
- A seed that accepts a connection and sends nothing may be between two phases, so it gets more time.
- Any other result proves nothing, because a proxy closes a connection while the node behind it starts.
"""

from __future__ import annotations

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
from danube_raft.wire.address import split_host_port

ZMTP_SIGNATURE_AND_VERSION = b"\xff" + bytes(8) + b"\x7f\x03\n"
"""The last byte is the minor version to ZeroMQ, and makes an HTTP server respond instead of waiting."""
CONNECT_TIMEOUT_S = 2.0
PROBE_INTERVAL_S = 0.25
REFUSAL_INTERVAL_S = 0.05
"""The time between the two refusals that show a seed to be down. A running node may reopen its port (`rebind`)."""
SILENCE_S = 0.5
"""How long an open port may send nothing before its node counts as starting."""
STARTING_GRACE_S = 2.0
"""How long a node still counts as starting afterwards, so that a query can reach it."""
MAX_STARTING_S = 10.0
"""The port of a hung process is silent too."""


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
        self._probes: dict[str, _Probe] = {}
        self._ruled_out_addresses: set[str] = set()
        self._is_finished = threading.Event()

    def open(self, config: Config, member_urls: MemberUrls) -> None:
        """Listen, and then start to probe the seeds. Raises PortInUse."""
        for address in config.raft_listen_addresses:
            self.listeners = (*self.listeners, open_raft_listener(address))

        seeds = [seed for seed in config.seed_nodes if not is_same_address(seed, config.raft_address)]
        for address in {each for seed in seeds for each in list_dial_addresses(seed, member_urls)}:
            # Without a thread, the state of the port stays unknown.
            with suppress(RuntimeError):
                self._probes[address] = _Probe(address, self._is_finished)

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
        """Stop the probes, and return the listeners for consensus. Only the first call returns them."""
        self._is_finished.set()
        listeners = self.listeners
        self.listeners = ()
        return listeners

    def close(self) -> None:
        for listener in self.hand_over():
            listener.close()


class _Probe:
    """Connects to one address repeatedly. It has its own thread, so that a host that drops packets delays nothing."""

    def __init__(self, address: str, is_finished: threading.Event) -> None:
        self._address = address
        self._is_finished = is_finished
        self._started_at = time.monotonic()
        self._starting_until = 0.0
        self._refusal_count = 0
        """Consecutive refusals."""
        self._has_connected = False
        threading.Thread(target=self._run, name="seed-probe", daemon=True).start()

    def read_state(self) -> SeedPort:
        now = time.monotonic()
        is_unreachable = not self._has_connected and now >= self._started_at + CONNECT_TIMEOUT_S
        if self._refusal_count > 1 or is_unreachable:
            return SeedPort.DOWN
        is_starting = now < min(self._starting_until, self._started_at + MAX_STARTING_S)
        return SeedPort.STARTING if is_starting else SeedPort.UNKNOWN

    def _run(self) -> None:
        while not self._is_finished.is_set():
            self._refusal_count = self._refusal_count + 1 if self._is_refused() else 0
            self._is_finished.wait(REFUSAL_INTERVAL_S if self._refusal_count == 1 else PROBE_INTERVAL_S)

    def _is_refused(self) -> bool:
        """Make one attempt. Returns whether every IP address of the host has refused it."""
        try:
            target = resolvable_host(parse_host(self._address)), int(split_host_port(self._address).port)
            with socket.create_connection(target, CONNECT_TIMEOUT_S, all_errors=True) as connection:
                self._has_connected = True
                self._refusal_count = 0
                self._await_response(connection)
        except ExceptionGroup as group:
            return all(isinstance(error, ConnectionRefusedError) for error in group.exceptions)
        except (OSError, ValueError):
            pass
        return False

    def _await_response(self, connection: socket.socket) -> None:
        connection.settimeout(SILENCE_S)
        connection.sendall(ZMTP_SIGNATURE_AND_VERSION)
        while not self._is_finished.is_set():
            with suppress(TimeoutError):
                connection.recv(1)
                return
            self._starting_until = time.monotonic() + STARTING_GRACE_S
