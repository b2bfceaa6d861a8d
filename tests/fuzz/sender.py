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
"""The number of concurrent connections to each port."""
NON_READING_CONNECTIONS = 3
"""The number of connections per port that never read their replies."""
MAX_MESSAGES_PER_CONNECTION = 2_000
"""The maximum lifetime of a connection, in messages. A failed send counts as `FAILED_SEND_COST` messages."""
FAILED_SEND_COST = 20
SEND_ATTEMPTS = 5
"""The number of connections to try for one input. With authentication, most identities cannot connect."""
MAX_RAW_SOCKETS = 3_000
"""The maximum number of raw TCP connections that stay open."""
SENDER_NICENESS = 10
RECENT_INPUT_COUNT = 2_000
"""The number of recent inputs that are saved for a failure report."""
SHOWN_BYTES = 200


class SenderConfig(NamedTuple):
    """Which inputs the sender process generates, and where it sends them."""

    seed: int
    first_input: int
    kinds: tuple[str, ...]
    cluster_info: tuple[ClusterInfo, ...]
    """One entry per node."""
    addresses: tuple[tuple[str, str], ...]
    """Client port and peer port of each node."""
    etcd_addresses: tuple[str, ...]
    """The etcd port of each node. Empty if that port is disabled."""
    per_second: int
    identities: tuple[Identity, ...]
    """The identities to connect with. The first is unencrypted. There are others only if authentication is enabled."""


class SenderTotals(NamedTuple):
    sent: Counter[str]
    replies: Counter[str]
    bytes_sent: int


class InputSender:
    def __init__(self, config):
        self._config = config
        self._rng = random.Random(config.seed)
        self._context = zmq.Context()
        # Without authentication, the nodes would legitimately execute disruptive requests.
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

    def run(self, ready_event, stop_event):
        """Send until `stop_event` is set. Sets `ready_event` once an input of every kind has been sent."""
        kinds = self._inputs[0].kinds
        started_at = time.monotonic()
        while not stop_event.is_set():
            self.send_next()
            if self.sent.keys() == kinds:
                ready_event.set()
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
        """Send the data and count the connection's replies. Returns whether the connection accepted the data."""
        was_sent = connection.send(data)
        if not was_sent:
            self.replies[f"not sent by {connection.name}: not connected, or the node has stopped reading"] += 1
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
        # A loopback connection is established immediately, unless the node has stopped accepting.
        with contextlib.suppress(OSError):
            raw_socket.send(data)


class FuzzConnection:
    """One connection to one port."""

    def __init__(self, context, port, address, identity, never_reads, max_messages):
        self._socket = context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.sndhwm = self._socket.rcvhwm = 10
        # Fail a send instead of queueing it for a connection that may never be established.
        self._socket.immediate = True
        identity.connect(self._socket, address, port == PEER_PORT)
        self.name = identity.name
        self._is_client_port = port == CLIENT_PORT
        self._never_reads = never_reads
        self.messages_left = max_messages

    def send(self, data):
        """Send a request body or a peer frame. Returns whether the socket accepted it."""
        self.messages_left -= 1
        try:
            self._socket.send_multipart([b"", data] if self._is_client_port else [data], zmq.NOBLOCK)
        except zmq.Again:
            self.messages_left -= FAILED_SEND_COST
            return False
        return True

    def read_outcomes(self):
        """Return the outcome of each reply that has arrived."""
        outcomes = []
        while not self._never_reads:
            try:
                body = self._socket.recv_multipart(zmq.NOBLOCK)[-1]
            except zmq.Again:
                break
            if self._is_client_port:
                outcomes += [_outcome_name(reply[client.REPLY_STATUS]) for reply in client.unpack_replies(body)]
            else:
                outcomes.append("a reply from the peer port")
        return outcomes

    def close(self):
        self._socket.close()


def _outcome_name(status):
    return BY_CODE[status].__name__ if status else "ok"


def _format_input(number, node_index, fuzz_input):
    """Format an input as one line of the failure report."""
    hex_prefix = fuzz_input.data[:SHOWN_BYTES].hex()
    return (
        f"{time.time():.3f} {number} to n{node_index}, {fuzz_input.port}: {fuzz_input.kind}, {len(fuzz_input.data)} "
        f"bytes: {hex_prefix}\n"
    )


def run_sender(config, last_messages, ready_event, stop_event, results):
    """Send inputs until `stop_event` is set. Then save the recent inputs, and send `SenderTotals` to `results`."""
    # A remote client would have its own CPU, so do not compete with the nodes and the ordinary clients.
    os.nice(SENDER_NICENESS)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    sender = InputSender(config)
    sender.run(ready_event, stop_event)
    Path(last_messages).write_text("".join(sender.recent_inputs))
    results.send(SenderTotals(sender.sent, sender.replies, sender.bytes_sent))
