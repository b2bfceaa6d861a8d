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
from tests.fuzz.inputs import BARE, CLIENT_PORT, ETCD_PORT, PEER_PORT, Inputs, Learnt

TALKERS = 8
"""Connections that speak at the same time, of each port."""
MUTE = 3
"""So many of them never read."""
LIFE = 2_000
"""Messages after which a connection is replaced. One that it does not take counts as `UNSENT` of them."""
UNSENT = 20
TRIES = 5
"""So many connections are tried for an input: most of those who attack a cluster with keys have none."""
BARE_MAX = 3_000
"""Bare connections that are open at the same time."""
ATTACKERS_NICE = 10
KEPT = 2_000
"""The last messages that a finding is told with."""
SHOWN_BYTES = 200


class Plan(NamedTuple):
    """What to send, to whom."""

    seed: int
    first: int
    kinds: tuple[str, ...]
    learnt: tuple[Learnt, ...]
    """Of each node."""
    addresses: tuple[tuple[str, str], ...]
    """Client port and peer port of each node."""
    etcd: tuple[str, ...]
    """The port for etcd's clients of each node, if they have one."""
    per_second: int
    identities: tuple[Identity, ...]
    """Who sends. The first speaks in the clear; if there are others, the nodes have keys."""


class Tally(NamedTuple):
    sent: Counter[str]
    replies: Counter[str]
    bytes_sent: int


class Attackers:
    def __init__(self, plan):
        self._plan = plan
        self._rng = random.Random(plan.seed)
        self._context = zmq.Context()
        # Without keys everybody may do what is left out.
        tame = len(plan.identities) == 1
        self._inputs = [Inputs(plan.seed, learnt, plan.kinds, tame=tame) for learnt in plan.learnt]
        self._talkers = {}
        self._bare = deque()
        self._number = plan.first
        self.sent = Counter()
        self.replies = Counter()
        self.bytes_sent = 0
        self.last = deque(maxlen=KEPT)

    def run(self, enough):
        begun = time.monotonic()
        while not enough.is_set():
            self.send_next()
            ahead = (self._number - self._plan.first) / self._plan.per_second - (time.monotonic() - begun)
            if ahead > 0:
                enough.wait(ahead)
        for talker in self._talkers.values():
            talker.close()
        for bare in self._bare:
            bare.close()
        self._context.destroy(0)

    def send_next(self):
        number, self._number = self._number, self._number + 1
        node = number % len(self._plan.addresses)
        made = self._inputs[node].take_snapshot(number)
        self.last.append(_line(number, node, made))
        if made.port == BARE:
            self._send_bare(self._rng.choice(self._plan.addresses[node]), made.data)
        elif made.port == ETCD_PORT:
            self._send_bare(self._plan.etcd[node], made.data)
        elif not any(self._passes(self._talker(made.port, node), made.data) for _ in range(TRIES)):
            return
        self.sent[made.kind] += 1
        self.bytes_sent += len(made.data)

    def _passes(self, talker, data):
        """Send over that connection, if it takes anything, and count its replies."""
        sent = talker.send(data)
        if not sent:
            self.replies[f"nothing to {talker.name}: not connected, or the node reads no more"] += 1
        self.replies.update(f"{outcome} to {talker.name}" for outcome in talker.read())
        return sent

    def _talker(self, port, node):
        key = (port, self._rng.randrange(TALKERS) * len(self._plan.addresses) + node)
        talker = self._talkers.get(key)
        if talker is None or talker.left <= 0:
            if talker is not None:
                talker.close()
            address = self._plan.addresses[node][port == PEER_PORT]
            mute = key[1] // len(self._plan.addresses) < MUTE
            identity = self._rng.choice(self._plan.identities)
            talker = self._talkers[key] = Talker(
                self._context, port, address, identity, mute, self._rng.randrange(1, LIFE)
            )
        return talker

    def _send_bare(self, address, data):
        if len(self._bare) >= BARE_MAX:
            self._bare.popleft().close()
        host, _, port = address.rpartition(":")
        bare = socket.socket()
        bare.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            bare.connect((host, int(port)))
        self._bare.append(bare)
        # The connection is there at once on a loopback address, unless the node accepts no more.
        with contextlib.suppress(OSError):
            bare.send(data)


class Talker:
    """One connection to one port."""

    def __init__(self, context, port, address, identity, mute, life):
        self._socket = context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.sndhwm = self._socket.rcvhwm = 10
        # What it takes is sent: nothing waits for a connection that is never made.
        self._socket.immediate = True
        identity.connect(self._socket, address, port == PEER_PORT)
        self.name = identity.name
        self._asks = port == CLIENT_PORT
        self._mute = mute
        self.left = life

    def send(self, data):
        """Send a body or a frame; whether the queue took it."""
        self.left -= 1
        try:
            self._socket.send_multipart([b"", data] if self._asks else [data], zmq.NOBLOCK)
        except zmq.Again:
            self.left -= UNSENT
            return False
        return True

    def read(self):
        """How each request was answered that has a reply by now."""
        found = []
        while not self._mute:
            try:
                body = self._socket.recv_multipart(zmq.NOBLOCK)[-1]
            except zmq.Again:
                break
            if self._asks:
                found += [_outcome(reply[client.R_STATUS]) for reply in client.unpack_replies(body)]
            else:
                found.append("an answer of the peer port")
        return found

    def close(self):
        self._socket.close()


def _outcome(status):
    return BY_CODE[status].__name__ if status else "ok"


def _line(number, node, made):
    """An input as people read it."""
    beginning = made.data[:SHOWN_BYTES].hex()
    return f"{time.time():.3f} {number} to n{node}, {made.port}: {made.kind}, {len(made.data)} bytes: {beginning}\n"


def attack(plan, last_messages, enough, results):
    """The process: sends until `enough`, then writes down the last messages and returns its `Tally`."""
    # Attackers have machines of their own. Here they take only what the nodes and the honest clients leave.
    os.nice(ATTACKERS_NICE)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    attackers = Attackers(plan)
    attackers.run(enough)
    Path(last_messages).write_text("".join(attackers.last))
    results.send(Tally(attackers.sent, attackers.replies, attackers.bytes_sent))
