"""Sends the inputs to the ports of real nodes, from a separate process.

Some connections never read replies, and some stay open after a partial handshake. Each connection is replaced after a
while. Replies are counted by outcome.
"""

import contextlib
import os
import random
import resource
import socket
import time
from collections import Counter, deque
from pathlib import Path
from typing import NamedTuple

import zmq

from danube_raft.errors import BY_CODE
from danube_raft.wire import client
from tests.fuzz.identities import Identity
from tests.fuzz.inputs import CLIENT_PORT, ETCD_PORT, PEER_PORT, RAW_SOCKET, ClusterInfo, InputGenerator

CONNECTIONS_PER_PORT = 8
"""Connections that speak at the same time, of each port."""
NON_READING_CONNECTIONS = 3
"""So many of them never read."""
MAX_MESSAGES_PER_CONNECTION = 2_000
"""Messages after which a connection is replaced. One that it does not take counts as `FAILED_SEND_COST` of them."""
FAILED_SEND_COST = 20
SEND_ATTEMPTS = 5
"""So many connections are tried for an input: most of those who attack a cluster with keys have none."""
MAX_RAW_SOCKETS = 3_000
"""Bare connections that are open at the same time."""
SENDER_NICENESS = 10
RECENT_INPUT_COUNT = 2_000
"""The last messages that a finding is told with."""
SHOWN_BYTES = 200


class SenderConfig(NamedTuple):
    """What to send, to whom."""

    seed: int
    first_input: int
    kinds: tuple[str, ...]
    cluster_info: tuple[ClusterInfo, ...]
    """Of each node."""
    addresses: tuple[tuple[str, str], ...]
    """Client port and peer port of each node."""
    etcd_addresses: tuple[str, ...]
    """The port for etcd's clients of each node, if they have one."""
    per_second: int
    identities: tuple[Identity, ...]
    """Who sends. The first speaks in the clear; if there are others, the nodes have keys."""


class SenderTotals(NamedTuple):
    sent: Counter[str]
    replies: Counter[str]
    bytes_sent: int


class InputSender:
    def __init__(self, config):
        self._config = config
        self._rng = random.Random(config.seed)
        self._context = zmq.Context()
        # Without keys everybody may do what is left out.
        is_nondisruptive = len(config.identities) == 1
        self._inputs = [
            InputGenerator(config.seed, cluster_info, config.kinds, is_nondisruptive=is_nondisruptive)
            for cluster_info in config.cluster_info
        ]
        self._connections = {}
        self._raw_sockets = deque()
        self._next_input = config.first_input
        self.sent = Counter()
        self.replies = Counter()
        self.bytes_sent = 0
        self.recent_inputs = deque(maxlen=RECENT_INPUT_COUNT)

    def run(self, stop_event):
        started_at = time.monotonic()
        while not stop_event.is_set():
            self.send_next()
            ahead_s = (self._next_input - self._config.first_input) / self._config.per_second - (
                time.monotonic() - started_at
            )
            if ahead_s > 0:
                stop_event.wait(ahead_s)
        for connection in self._connections.values():
            connection.close()
        for raw_socket in self._raw_sockets:
            raw_socket.close()
        self._context.destroy(0)

    def send_next(self):
        number, self._next_input = self._next_input, self._next_input + 1
        node_index = number % len(self._config.addresses)
        fuzz_input = self._inputs[node_index].generate(number)
        self.recent_inputs.append(_format_input(number, node_index, fuzz_input))
        if fuzz_input.port == RAW_SOCKET:
            self._send_raw(self._rng.choice(self._config.addresses[node_index]), fuzz_input.data)
        elif fuzz_input.port == ETCD_PORT:
            self._send_raw(self._config.etcd_addresses[node_index], fuzz_input.data)
        elif not any(
            self._try_send(self._choose_connection(fuzz_input.port, node_index), fuzz_input.data)
            for _ in range(SEND_ATTEMPTS)
        ):
            return
        self.sent[fuzz_input.kind] += 1
        self.bytes_sent += len(fuzz_input.data)

    def _try_send(self, connection, data):
        """Send over that connection, if it takes anything, and count its replies."""
        was_sent = connection.send(data)
        if not was_sent:
            self.replies[f"nothing to {connection.name}: not connected, or the node reads no more"] += 1
        self.replies.update(f"{outcome} to {connection.name}" for outcome in connection.read_outcomes())
        return was_sent

    def _choose_connection(self, port, node_index):
        key = (port, self._rng.randrange(CONNECTIONS_PER_PORT) * len(self._config.addresses) + node_index)
        connection = self._connections.get(key)
        if connection is None or connection.messages_left <= 0:
            if connection is not None:
                connection.close()
            address = self._config.addresses[node_index][port == PEER_PORT]
            never_reads = key[1] // len(self._config.addresses) < NON_READING_CONNECTIONS
            identity = self._rng.choice(self._config.identities)
            connection = self._connections[key] = FuzzConnection(
                self._context, port, address, identity, never_reads, self._rng.randrange(1, MAX_MESSAGES_PER_CONNECTION)
            )
        return connection

    def _send_raw(self, address, data):
        if len(self._raw_sockets) >= MAX_RAW_SOCKETS:
            self._raw_sockets.popleft().close()
        host, _, port = address.rpartition(":")
        raw_socket = socket.socket()
        raw_socket.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            raw_socket.connect((host, int(port)))
        self._raw_sockets.append(raw_socket)
        # The connection is there at once on a loopback address, unless the node accepts no more.
        with contextlib.suppress(OSError):
            raw_socket.send(data)


class FuzzConnection:
    """One connection to one port."""

    def __init__(self, context, port, address, identity, never_reads, max_messages):
        self._socket = context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.sndhwm = self._socket.rcvhwm = 10
        # What it takes is sent: nothing waits for a connection that is never made.
        self._socket.immediate = True
        identity.connect(self._socket, address, port == PEER_PORT)
        self.name = identity.name
        self._is_client_port = port == CLIENT_PORT
        self._never_reads = never_reads
        self.messages_left = max_messages

    def send(self, data):
        """Send a body or a frame; whether the queue took it."""
        self.messages_left -= 1
        try:
            self._socket.send_multipart([b"", data] if self._is_client_port else [data], zmq.NOBLOCK)
        except zmq.Again:
            self.messages_left -= FAILED_SEND_COST
            return False
        return True

    def read_outcomes(self):
        """How each request was answered that has a reply by now."""
        outcomes = []
        while not self._never_reads:
            try:
                body = self._socket.recv_multipart(zmq.NOBLOCK)[-1]
            except zmq.Again:
                break
            if self._is_client_port:
                outcomes += [_outcome_name(reply[client.R_STATUS]) for reply in client.unpack_replies(body)]
            else:
                outcomes.append("an answer of the peer port")
        return outcomes

    def close(self):
        self._socket.close()


def _outcome_name(status):
    return BY_CODE[status].__name__ if status else "ok"


def _format_input(number, node_index, fuzz_input):
    """An input as people read it."""
    hex_prefix = fuzz_input.data[:SHOWN_BYTES].hex()
    return f"{time.time():.3f} {number} to n{node_index}, {fuzz_input.port}: {fuzz_input.kind}, {len(fuzz_input.data)} bytes: {hex_prefix}\n"


def run_sender(config, last_messages, stop_event, results):
    """The process: sends until `stop_event`, then writes down the last messages and returns its `SenderTotals`."""
    # Attackers have machines of their own. Here they take only what the nodes and the honest clients leave.
    os.nice(SENDER_NICENESS)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    sender = InputSender(config)
    sender.run(stop_event)
    Path(last_messages).write_text("".join(sender.recent_inputs))
    results.send(SenderTotals(sender.sent, sender.replies, sender.bytes_sent))
