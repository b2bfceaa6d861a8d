"""Lets users take turns at the time that it takes to decode and validate large message bodies.

ZeroMQ delivers one message of each connection in turn, whatever it costs, and a body of a thousand transactions costs
a large part of a second. So large bodies wait here undecoded, while the event loop goes on to read the small bodies of
other connections. Each iteration then serves them for `BUDGET_NS`. As in `data/reads.py`, the time is shared among
users, and among the connections of each user. A body that takes long is followed by a pause (`node/pauses.py`).

Invariants:
- The bodies of a connection are served in the order of their arrival.
- No body is rejected. Beyond `MAX_QUEUED_BYTES`, each arrival serves waiting bodies, which slows down the senders.
- A request's timeout starts when it is decoded. A wait here is like a wait in the socket, and makes no request fail.

The etcd process has its own socket, and rations the requests of its clients itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable
from math import ceil
from typing import Final

from danube_raft.config import MIB
from danube_raft.node.fair_queue import FairQueue
from danube_raft.node.handler import INTERNAL_IDENTITY_PREFIX, SUPERUSER, FromClient, unpack_caller
from danube_raft.node.histogram import Stopwatch
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica, Service, Stage
from danube_raft.node.pauses import PAUSE_FRACTION, Pauses

MIN_LARGE_BODY_BYTES: Final = 4 << 10
"""A smaller body takes at most about a millisecond."""
BUDGET_NS: Final = 50_000_000
MIN_LONG_WORK_MS: Final = 100
MAX_QUEUED_BYTES = 32 * MIB
MESSAGE_OVERHEAD_BYTES: Final = 1 << 10
"""The memory of a waiting message besides its body."""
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
        self.pauses = Pauses()
        self._replica = replica
        self._access = access
        self._serve = serve
        self._stopwatch = stopwatch
        self._messages_by_user: dict[Hashable, FairQueue[FromClient]] = {}
        """The waiting messages of each user, by connection."""
        self._users: FairQueue[Hashable] = FairQueue()
        """The user of each waiting message."""
        self._queued_bytes = 0
        self._long_work: tuple[Hashable, int] | None = None
        """A user and a duration in ms. The pause starts in the next iteration, because this one may have more work."""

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

    def record_small_request(self, request: ClientRequest, now: int) -> None:
        """Note that the sender is active, unless it is the etcd process on its own behalf."""
        is_internal = request.envelope[0].startswith(INTERNAL_IDENTITY_PREFIX)
        caller, _ = unpack_caller(request.envelope)
        if not is_internal or caller not in (b"", SUPERUSER):
            self.pauses.record_request(request.user, now)

    def tick(self, now: int) -> None:
        if self._long_work is not None:
            user, duration_ms = self._long_work
            self._long_work = None
            self.pauses.record_work(user, now, PAUSE_FRACTION * duration_ms)

        spent_ns = 0
        while self.waiting_counts and spent_ns < BUDGET_NS:
            if self.pauses.must_wait(self._users.peek(), now):
                self.wake(ceil(self.pauses.pause_ends_at))
                return
            spent_ns += self._serve_next(now)
        if self.waiting_counts:
            self.wake()

    def _find_user(self, message: FromClient) -> Hashable:
        """Like `ClientRequest.user`, for a message that is not authenticated yet. All unknown keys share one turn."""
        if not message.public_key:
            return message.envelope[0], None
        credential = self._access.find_key_owner(message.public_key)
        return None if credential is None else credential.user

    def _add(self, message: FromClient) -> None:
        connection = message.envelope[0]
        user = self._find_user(message)
        first_cost = ESTIMATED_NS_PER_BYTE * len(message.body)
        if user not in self._messages_by_user:
            self._messages_by_user[user] = FairQueue()
        self._messages_by_user[user].push(connection, message, first_cost)
        self._users.push(user, user, first_cost)

        self.waiting_counts[connection] += 1
        self._queued_bytes += len(message.body) + MESSAGE_OVERHEAD_BYTES
        self.wake()

    def _serve_next(self, now: int) -> int:
        """Serve a waiting message, and return the nanoseconds that it has taken."""
        user = self._users.pop()
        messages = self._messages_by_user[user]
        message = messages.pop()

        connection = message.envelope[0]
        self.waiting_counts[connection] -= 1
        if not self.waiting_counts[connection]:
            del self.waiting_counts[connection]
        self._queued_bytes -= len(message.body) + MESSAGE_OVERHEAD_BYTES

        started_ns = self._stopwatch()
        self._serve(message, now)
        cost_ns = self._stopwatch() - started_ns

        messages.charge(cost_ns)
        self._users.charge(cost_ns)
        if not messages.items_by_client:
            del self._messages_by_user[user]

        cost_ms = cost_ns // 1_000_000
        if cost_ms >= MIN_LONG_WORK_MS:
            self._long_work = user, cost_ms
            self.wake()
        return cost_ns
