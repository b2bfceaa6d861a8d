"""The socket for probes, which identify the node that listens at an address.

Links are for members, whose IDs are known (`peers.py`). A probe authenticates with only the cluster key.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

import zmq

from danube_raft.config import Config
from danube_raft.net import is_literal, search
from danube_raft.node.handler import FromPeer, NoNode, Question
from danube_raft.node.transport.authenticator import prove
from danube_raft.node.transport.client_port import read_frames
from danube_raft.node.transport.local_edge import FIRST_THREAD, end_context, open_context
from danube_raft.node.transport.peers import PEER_FRAMES_MAX, reconnect, unpacked
from danube_raft.wire import peer
from danube_raft.wire.credentials import PEER_PORT_LABEL, ClusterKey
from danube_raft.wire.status import PEER_MESSAGES_UNSENT

QUESTIONS_MAX = 2
"""The number of probes per address that may wait for a connection. More would only arrive late."""
ADDRESSES_MAX = 32
_SEPARATOR = b"+"

_numbers = itertools.count()


class Questions:
    """A ROUTER that connects on demand to each probed address and receives the replies.

    It keeps connections to the last `ADDRESSES_MAX` addresses. Each connection has a unique number, because an address
    may lead to a different node next time. Name resolution results arrive on the same socket.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        config: Config,
        counters: Counter[str],
        cluster: tuple[ClusterKey, ...] = (),
    ) -> None:
        self.socket = context.socket(zmq.ROUTER)
        self._context = context
        self._cluster = cluster
        self.socket.affinity = FIRST_THREAD
        self.socket.linger = 0
        self.socket.sndhwm = QUESTIONS_MAX
        self.socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.socket.setsockopt(zmq.MAXMSGSIZE, config.peer_frame_max_bytes)
        reconnect(self.socket)
        self._counters = counters
        self._connected: dict[str, tuple[str, list[bytes]]] = {}
        """By address: the literal address that it last resolved to, and the routing IDs of the connections."""
        self._waiting: dict[str, list[bytes]] = {}
        """Probes for addresses that are still being resolved."""

    def receive(self) -> Sequence[FromPeer | NoNode] | None:
        """Receive one reply or name resolution result."""
        received = read_frames(self.socket, PEER_FRAMES_MAX)
        if received is None or not received[0]:
            return None if received is None else ()
        frames, key, last = received
        if frames[0].startswith(b"\0"):
            # All connections to nodes have explicit routing IDs, so this message comes from the resolver.
            address, literal = frames[1].decode(), frames[2].decode()
            for frame in self._waiting.pop(address, ()):
                self._ask(address, literal, frame)
            return ()
        frames[0] = frames[0].partition(_SEPARATOR)[0]
        return unpacked((frames, key, last), 1, self._counters) or (NoNode(frames[0].decode(errors="replace")),)

    def send(self, messages: list[Question]) -> list[Any]:
        """Send probes. Those that cannot be sent are dropped, since callers must tolerate lost replies anyway."""
        for address, header, message in messages:
            frame = peer.pack(header, message)
            if is_literal(address):
                self._ask(address, address, frame)
            elif address in self._waiting:
                self._waiting[address] = [*self._waiting[address], frame][-QUESTIONS_MAX:]
            else:
                try:
                    search(self._context, address, self.socket)
                except (ValueError, RuntimeError):
                    self._counters[PEER_MESSAGES_UNSENT] += 1
                else:
                    self._waiting[address] = [frame]
        return []

    def close(self) -> None:
        self.socket.close()

    def _ask(self, address: str, literal: str, frame: bytes) -> None:
        try:
            for name in self._names(address, literal):
                self.socket.send_multipart([name, frame], zmq.NOBLOCK)
        except zmq.ZMQError as error:
            self._counters[PEER_MESSAGES_UNSENT] += 1
            if not isinstance(error, zmq.Again):
                self._connected.pop(address, None)

    def _names(self, address: str, literal: str) -> list[bytes]:
        """Return the routing IDs for an address. During a cluster key rotation there are two, and only one connects."""
        before, names = self._connected.get(address, ("", []))
        if not literal or before == literal:
            return names
        if before:
            self._disconnect(address)
        elif len(self._connected) >= ADDRESSES_MAX:
            self._disconnect(next(iter(self._connected)))
        self.socket.ipv6 = literal.startswith("[")
        names = []
        for cluster in self._cluster or (None,):
            if cluster is not None:
                prove(self.socket, cluster, PEER_PORT_LABEL, None)
            names.append(address.encode() + _SEPARATOR + str(next(_numbers)).encode())
            self.socket.setsockopt(zmq.CONNECT_ROUTING_ID, names[-1])
            self.socket.connect(f"tcp://{literal}")
        self._connected[address] = literal, names
        return names

    def _disconnect(self, address: str) -> None:
        self.socket.disconnect(f"tcp://{self._connected.pop(address)[0]}")


def ask_seeds(config: Config, cluster: tuple[ClusterKey, ...], wait_ms: int) -> dict[str, peer.NodeInfo]:
    """Probe all seeds concurrently, for a command-line tool. Returns the replies that arrive in time, by address."""
    context = open_context()
    questions = Questions(context, config, Counter(), cluster)
    found: dict[str, peer.NodeInfo] = {}
    try:
        header = peer.Header(0, 0, 0, 0, 0)
        questions.send([Question(address, header, peer.GetNodeInfo(1)) for address in config.seed_nodes])
        deadline = time.monotonic() + wait_ms / 1000
        while len(found) < len(config.seed_nodes) and (rest := deadline - time.monotonic()) > 0:
            questions.socket.poll(int(rest * 1000) + 1)
            for reply in questions.receive() or ():
                if isinstance(reply, FromPeer) and isinstance(reply.message, peer.NodeInfo):
                    found[reply.envelope[0].decode()] = reply.message
    finally:
        questions.close()
        end_context(context)
    return found
