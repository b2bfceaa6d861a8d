"""Building blocks of the kv-server: the `Service` base class, the shared `Replica`, and bounded request queues.

A service implements one feature of the kv-server. It declares the client operations and consensus messages that it
handles, and overrides the hooks that it needs. `handler.py` calls these hooks through a list of services.

**An idle service costs nothing.** Its `tick` runs only after it has called `wake`, which it does when a request, a
message or an applied entry creates work, and at the end of each `tick` for its next timer. `applied` is called only
for services that have called `listen`. An event-loop iteration therefore touches one timer table and the services that
have work.
"""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Generic, Protocol, TypeVar

from danube_raft.config import NEVER, Config
from danube_raft.errors import DanubeRaftError, Overloaded
from danube_raft.kv.machine import Machine
from danube_raft.node.boot import Identity
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.kv_server.requests import ClientRequest, Replies, SlowRequests
from danube_raft.wire import local
from danube_raft.wire.client import REQUEST_ID, STATUS_OK
from danube_raft.wire.entry import Entry
from danube_raft.wire.limits import REQUEST_MS
from danube_raft.wire.status import KvStatus


class Pace:
    """Rate-limits expensive commands: after each one, pause for twice the time that it took to be applied locally.

    The pause lets slower nodes finish too, because their clients are blocked until they have applied the command.
    """

    SHARE = 2
    PAUSE_MAX_MS = 400

    def __init__(self) -> None:
        self.free_at = 0
        """Earliest time at which the next command may be proposed."""
        self._began_at = 0
        self._is_applied = False

    def begin(self, now: int) -> None:
        """Record a proposal. It is considered lost if it is not applied within `REQUEST_MS`."""
        self._began_at, self.free_at = now, now + REQUEST_MS

    def applied(self) -> None:
        """Record that the command was applied."""
        self._is_applied = True

    def update(self, now: int) -> None:
        """Call this in each iteration before reading `free_at`."""
        if self._is_applied:
            self._is_applied = False
            self.free_at = now + min(self.SHARE * (now - self._began_at), self.PAUSE_MAX_MS)


class Service:
    """One feature of the kv-server. Subclasses override the hooks that they need."""

    operations: Mapping[str, Callable[[ClientRequest, int], None]] = {}
    """Request handlers by operation name. An error that a handler raises becomes the response."""
    messages: Mapping[type, Callable[[Any, int], None]] = {}
    """Handlers for consensus messages, by message type."""
    _replica: Replica

    def wake(self, at: int = 0) -> None:
        """Schedule `tick` for time `at` or earlier. The default is the current event-loop iteration."""
        timers = self._replica.timers
        if at < timers[self]:  # noqa: PLR1730 -- avoids the cost of calling min()
            timers[self] = at

    def listen(self, on: bool = True) -> None:
        """Enable or disable calls to `applied` for subsequent entries."""
        if on:
            self._replica.listeners[self] = None
        else:
            self._replica.listeners.pop(self, None)

    def start(self, now: int) -> None:
        """Called when the process starts. May raise DiskFailed."""

    def role_changed(self, now: int) -> None:
        """Called when consensus has reported a role, which is in `Replica.role`."""

    def applied(self, entry: Entry, now: int) -> None:  # noqa: ARG002
        """Called after each applied entry while this service is listening."""
        self.wake()

    def state_shrunk(self, before_bytes: int, now: int) -> None:
        """Called after an entry has shrunk the history from a size of `before_bytes`."""

    def state_replaced(self, now: int) -> None:
        """Called after a snapshot has replaced the replica's state."""

    def tick(self, now: int) -> None:
        """Do the work that is due, then call `wake` for the next timer. Runs after pending messages are received."""

    def report(self) -> KvStatus:
        """Return this service's fields for `status` and the metrics."""
        return {}

    def close(self) -> None:
        """Stop all background jobs."""


class Replica:
    """State shared by all services: the state machine, the Raft role and outgoing messages."""

    def __init__(self, config: Config, identity: Identity, counters: Counter[str]) -> None:
        self.config = config
        self.identity = identity
        self.counters = counters
        self.machine = Machine()
        """An installed snapshot replaces it: never keep a reference to it or to its parts."""
        self.role = local.Role("starting", 0, 0, 0, 0, 0)
        """The last role that consensus has reported."""
        self.outbox: list[tuple[str, Any]] = []
        self.replies = Replies(identity.cluster_id, identity.node_id)
        self.slow = SlowRequests(config)
        self.applied_bytes = 0
        """Bytes of the log that were applied since the process started."""
        self.turns = 0
        self.requests = self.received_bytes = 0
        """Totals over all clients since the process started."""
        self.timers: dict[Service, int] = {}
        """Time of each service's next `tick`, in monotonic ms. Services run in the order of this dict."""
        self.listeners: dict[Service, None] = {}
        """The listening services, as an ordered set."""
        self.check: Callable[[ClientRequest], None] = lambda _: None
        """Raises an error if the sender has lost the permission for a request (`access.py`)."""

    def send(self, *messages: local.Message) -> None:
        """Send messages to consensus at the end of this event-loop iteration."""
        for message in messages:
            self.outbox.append((CONSENSUS, message))

    def answer(self, request: ClientRequest, result: tuple[Any, ...]) -> None:
        """Respond to a request at the current revision, or reject it if its sender has lost the permission."""
        if request.key:
            try:
                self.check(request)
            except DanubeRaftError as error:
                self.refuse(request, error)
                return
        self.replies.add(
            request.envelope, request.fields[REQUEST_ID], STATUS_OK, self.machine.revision, result, request
        )

    def refuse(self, request: ClientRequest, error: DanubeRaftError) -> None:
        self.replies.error(request.envelope, request.fields[REQUEST_ID], self.machine.revision, error, request)


OWNERS_SHARE = 4
"""A single owner may use at most 1/OWNERS_SHARE of a quota."""


class RequestQueue(Protocol):
    """A queue of pending requests that counts towards a `Quota`."""

    waiting_commands: int
    waiting_bytes: int

    def waiters(self) -> Iterable[ClientRequest]:
        """Return all pending requests."""


SMALL_BYTES = 4_096
"""An owner with no pending request may always queue one up to this size. Such requests exceed the limits by at most one
per connection."""


class Quota:
    """Limits the requests in a set of queues, in total and per owner, so that no client can starve the others.

    While the total is below one owner's share, no owner can exceed its share. Per-owner counts are therefore kept only
    above that level, and callers may skip `check` below it. `full` is the error message, with a placeholder for the
    number of pending requests.
    """

    def __init__(self, config: Config, full: str, *queues: RequestQueue) -> None:
        self.queues = list(queues)
        self._full = full
        self._max_commands = config.waiting_max_commands
        self._max_bytes = config.waiting_max_bytes
        self.commands = self._max_commands // OWNERS_SHARE
        """One owner's share in requests. `bytes` is its share in bytes."""
        self.bytes = self._max_bytes // OWNERS_SHARE
        self._owned: dict[str | bytes, tuple[int, int]] | None = None
        """Request count and bytes per owner, or None while they are not tracked."""

    def check(self, request: ClientRequest, joins: bool = True) -> None:
        """Raise Overloaded unless the request may be queued. `joins` means that the caller queues it immediately."""
        count, size = 0, request.size
        for queue in self.queues:
            count += queue.waiting_commands
            size += queue.waiting_bytes
        if self._owned is None:
            if self._fits_share(count, size):
                return
            self._owned = {}
            for each in itertools.chain.from_iterable(queue.waiters() for queue in self.queues):
                self._count(self._owned, each)
        own_count, own_size = self._owned.get(request.owner, (0, 0))
        # A few owners can exhaust the quota together, so an owner's first request is still admitted if it is small.
        is_full = count >= self._max_commands or size > self._max_bytes
        if is_full and (own_count or request.size > SMALL_BYTES):
            raise Overloaded(self._full.format(count))
        # The per-owner limit does not apply to an owner's first request, however large it is.
        if own_count and not self._fits_share(own_count, own_size + request.size):
            raise Overloaded(self._full.format(f"{own_count} of your"))
        if joins:
            self._count(self._owned, request)

    def _fits_share(self, count: int, size: int) -> bool:
        return count < self.commands and size <= self.bytes

    @staticmethod
    def _count(owned: dict[str | bytes, tuple[int, int]], request: ClientRequest) -> None:
        count, size = owned.get(request.owner, (0, 0))
        owned[request.owner] = (count + 1, size + request.size)

    def changed(self) -> None:
        """Invalidate the per-owner counts after requests have left a queue."""
        self._owned = None


K = TypeVar("K")

GARBAGE_MIN = 64
"""The deadline heap is rebuilt when it has more entries than twice the pending requests plus this number."""


class Waiting(Generic[K]):
    """Pending requests, each with a key that identifies what it waits for. `quota` limits their count and bytes."""

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        quota.queues.append(self)
        self.waiting_commands = self.waiting_bytes = 0
        self._requests: dict[int, tuple[K, ClientRequest]] = {}
        """Requests by number, in arrival order."""
        self._deadlines: list[tuple[int, int]] = []
        """A heap of (deadline, number). Entries of removed requests are discarded lazily."""
        self._last = 0

    def __len__(self) -> int:
        return len(self._requests)

    def waiters(self) -> list[ClientRequest]:
        return [request for _, request in self._requests.values()]

    def add(self, key: K, request: ClientRequest) -> None:
        """Add a request. Raises Overloaded."""
        self._quota.check(request)
        self.waiting_commands += 1
        self.waiting_bytes += request.size
        self._last += 1
        self._requests[self._last] = (key, request)
        if len(self._deadlines) > 2 * len(self._requests) + GARBAGE_MIN:
            self._deadlines = [(each.deadline, number) for number, (_, each) in self._requests.items()]
            heapq.heapify(self._deadlines)
        else:
            heapq.heappush(self._deadlines, (request.deadline, self._last))

    def take(self, ready: Callable[[K], bool]) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose key is ready."""
        numbers = [number for number, (key, _) in self._requests.items() if ready(key)]
        return [self._pop(number) for number in numbers]

    def _pop(self, number: int) -> tuple[K, ClientRequest]:
        found = self._requests.pop(number)
        self.waiting_commands -= 1
        self.waiting_bytes -= found[1].size
        self._quota.changed()
        return found

    def late(self, now: int) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose deadline has passed."""
        found = []
        while self._deadlines and self._deadlines[0][0] <= now:
            number = heapq.heappop(self._deadlines)[1]
            if number in self._requests:
                found.append(self._pop(number))
        return found

    def keys(self) -> list[K]:
        """Return the distinct keys of the pending requests."""
        return list(dict.fromkeys(key for key, _ in self._requests.values()))

    def replace(self, change: Callable[[K], K]) -> None:
        """Replace the key of every request by `change(key)`."""
        self._requests = {number: (change(key), request) for number, (key, request) in self._requests.items()}

    @property
    def deadline(self) -> int:
        """The earliest deadline, or NEVER if no request is pending."""
        while self._deadlines and self._deadlines[0][1] not in self._requests:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else NEVER
