"""Lets users take turns at the time that it takes to decode and validate large message bodies.

ZeroMQ delivers one message of each connection in turn, whatever it costs, and a body of a thousand transactions costs
a large part of a second. So large bodies wait here undecoded, while the event loop goes on to read the small bodies of
other connections. Each iteration then serves them for `BUDGET_NS`. The time is shared by `flow/queue.py`.

Invariants:
- The bodies of a connection are served in the order of their arrival.
- No body is rejected. Beyond `MAX_QUEUED_BYTES`, each arrival serves waiting bodies, which slows down the senders.
- A request's timeout starts when it is decoded. A wait here is like a wait in the socket, and makes no request fail.

The etcd process has its own socket, and rations the requests of its clients itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from danube_raft.config import MIB
from danube_raft.flow.queue import FairQueue
from danube_raft.flow.ticket import REQUEST_OVERHEAD_BYTES
from danube_raft.node.handler import INTERNAL_IDENTITY_PREFIX, FromClient
from danube_raft.node.histogram import Stopwatch
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.service import Replica, Service, Stage

MIN_LARGE_BODY_BYTES: Final = 4 << 10
"""A smaller body takes at most about a millisecond."""
BUDGET_NS: Final = 50_000_000
MAX_QUEUED_BYTES = 32 * MIB
ESTIMATED_NS_PER_BYTE: Final = 100
"""Until the cost of a sender's body is known, smaller bodies go first."""


class Intake(Service):
    """Passes each message to `serve`. A small one may bypass `receive` unless its connection is in `waiting_counts`."""

    stage = Stage.PREPARE

    def __init__(
        self, replica: Replica, access: Access, serve: Callable[[FromClient, int], None], stopwatch: Stopwatch
    ) -> None:
        self.waiting_counts: Counter[bytes] = Counter()
        """The number of waiting messages, for each connection that has any."""
        self._replica = replica
        self._access = access
        self._serve = serve
        self._stopwatch = stopwatch
        self._messages: FairQueue[FromClient] = FairQueue()
        self._queued_bytes = 0

    def receive(self, message: FromClient, now: int) -> None:
        """Serve a message now, or queue it."""
        connection = message.envelope[0]
        is_small = len(message.body) < MIN_LARGE_BODY_BYTES and connection not in self.waiting_counts
        if is_small or connection.startswith(INTERNAL_IDENTITY_PREFIX):
            self._serve(message, now)
            return

        self._add(message)
        while self._queued_bytes > MAX_QUEUED_BYTES:
            self._serve_next(now)

    def tick(self, now: int) -> None:
        spent_ns = 0
        while self.waiting_counts and spent_ns < BUDGET_NS:
            spent_ns += self._serve_next(now)
        if self.waiting_counts:
            self.wake()

    def _add(self, message: FromClient) -> None:
        connection = message.envelope[0]
        user = self._access.find_user(message.public_key)
        first_cost = ESTIMATED_NS_PER_BYTE * len(message.body)
        self._messages.push(connection if user is None else user, connection, message, first_cost)

        self.waiting_counts[connection] += 1
        self._queued_bytes += len(message.body) + REQUEST_OVERHEAD_BYTES
        self.wake()

    def _serve_next(self, now: int) -> int:
        """Serve a waiting message, and return the nanoseconds that it has taken."""
        message = self._messages.pop()
        connection = message.envelope[0]
        self.waiting_counts[connection] -= 1
        if not self.waiting_counts[connection]:
            del self.waiting_counts[connection]
        self._queued_bytes -= len(message.body) + REQUEST_OVERHEAD_BYTES

        started_ns = self._stopwatch()
        self._serve(message, now)
        cost_ns = self._stopwatch() - started_ns
        self._messages.charge(cost_ns)
        return cost_ns
