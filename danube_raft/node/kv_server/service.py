"""The parts of the kv-server: services, the replica that they share, and waiting requests.

A service is one thing that the kv-server does. It declares which operations of clients and which messages of consensus it
processes, and overrides the hooks that it needs. The hub (`handler.py`) knows services only as a list.

**An idle service costs nothing.** Its `turn` is called only if the service has called `wake`: when a request, a
message or an applied entry needs work, and at the end of each turn for its next timer. `applied` is called only for a service that
listens (`listen`). So a turn of the process touches one table of timers, and the services that have work.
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


class Pace:
    """When this node may propose the next of its large changes: after a pause twice as long as the last one took to be applied here.

    Other nodes may be slower, and their clients wait until these have applied it, too.
    """

    SHARE = 2
    PAUSE_MAX_MS = 400

    def __init__(self) -> None:
        self.free_at = 0
        """When to propose the next one."""
        self._began_at = 0
        self._is_applied = False

    def begin(self, now: int) -> None:
        """A change is proposed. If it is never applied, it is lost after this time."""
        self._began_at, self.free_at = now, now + REQUEST_MS

    def applied(self) -> None:
        """The change is applied."""
        self._is_applied = True

    def update(self, now: int) -> None:
        """Call this in each turn, before `free_at` is read."""
        if self._is_applied:
            self._is_applied = False
            self.free_at = now + min(self.SHARE * (now - self._began_at), self.PAUSE_MAX_MS)


class Service:
    """One thing that the kv-server does. Override the hooks that it needs."""

    operations: Mapping[str, Callable[[ClientRequest, int], None]] = {}
    """By name: the method that serves a request. An error that it raises is the answer."""
    messages: Mapping[type, Callable[[Any, int], None]] = {}
    """By type: the method that processes a message of consensus."""
    _replica: Replica

    def wake(self, at: int = 0) -> None:
        """Call `turn` at this time at the latest; by default in this turn of the process."""
        timers = self._replica.timers
        if at < timers[self]:  # noqa: PLR1730 -- without a call
            timers[self] = at

    def listen(self, on: bool = True) -> None:
        """Whether to call `applied` for each entry from now on."""
        if on:
            self._replica.listeners[self] = None
        else:
            self._replica.listeners.pop(self, None)

    def start(self, now: int) -> None:
        """The process starts. Raises DiskFailed."""

    def role_changed(self, now: int) -> None:
        """Consensus has reported a role; `Replica.role` has it."""

    def applied(self, entry: Entry, now: int) -> None:  # noqa: ARG002
        """An entry was applied, and this service listens."""
        self.wake()

    def state_shrunk(self, before_bytes: int, now: int) -> None:
        """An entry has compacted the history, whose size was `before_bytes`."""

    def state_replaced(self, now: int) -> None:
        """A snapshot has replaced the state in the replica."""

    def turn(self, now: int) -> None:
        """All waiting messages were received: do what is due, then `wake` at the next timer."""

    def report(self) -> dict[str, Any]:
        """Figures for `status` and for metrics."""
        return {}

    def close(self) -> None:
        """End all work in the background."""


class Replica:
    """What services share: the state machine, the role, and what they send."""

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
        """Of all clients, since the process started."""
        self.timers: dict[Service, int] = {}
        """When to call `turn` of each service next, in monotonic ms. In the order of the calls."""
        self.listeners: dict[Service, None] = {}
        """The services that listen, as an ordered set."""
        self.check: Callable[[ClientRequest], None] = lambda _: None
        """Raises an error if the sender has lost the permission for a request (`access.py`)."""

    def send(self, *messages: local.Message) -> None:
        """Send messages to consensus at the end of this turn."""
        for message in messages:
            self.outbox.append((CONSENSUS, message))

    def answer(self, request: ClientRequest, result: tuple[Any, ...]) -> None:
        """Answer a request from the state as it is now, unless its sender has lost the right to it."""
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
        self.replies.error(
            request.envelope, request.fields[REQUEST_ID], self.machine.revision, error, request
        )


OWNERS_SHARE = 4
"""One owner may have this fraction (1/n) of all that waits."""


class RequestQueue(Protocol):
    """Requests that wait for the same thing."""

    waiting_commands: int
    waiting_bytes: int

    def waiters(self) -> Iterable[ClientRequest]:
        """All of them."""


SMALL_BYTES = 4_096
"""An owner without a waiting request may always have one of this size. So these exceed the limits by one for each connection at most."""


class Quota:
    """Limits the requests in some queues: in all, and for each owner, so that nobody keeps all others out.

    While less than an owner's share waits in all, nobody can have more. So the owners are counted only above that, and a caller need not
    call `check` below it. `full` is the text of the error, with a placeholder for the number of waiting requests.
    """

    def __init__(self, config: Config, full: str, *queues: RequestQueue) -> None:
        self.queues = list(queues)
        self._full = full
        self._max_commands = config.waiting_max_commands
        self._max_bytes = config.waiting_max_bytes
        self.commands = self._max_commands // OWNERS_SHARE
        """The share of one owner, and the same in bytes."""
        self.bytes = self._max_bytes // OWNERS_SHARE
        self._owned: dict[str | bytes, tuple[int, int]] | None = None
        """By owner: the number and the bytes of its requests. None: they are not counted."""

    def check(self, request: ClientRequest, joins: bool = True) -> None:
        """Raise Overloaded unless one more request may wait. `joins`: it is added to a queue right after this."""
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
        # A few owners can use up all shares. So the first request of an owner may wait all the same, if it is small.
        is_full = count >= self._max_commands or size > self._max_bytes
        if is_full and (own_count or request.size > SMALL_BYTES):
            raise Overloaded(self._full.format(count))
        # The first one may wait, however large it is.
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
        """Some requests have left a queue: count the owners again when that matters."""
        self._owned = None


K = TypeVar("K")

GARBAGE_MIN = 64
"""Deadlines of answered requests are removed when there are more of them than this, and than waiting requests."""


class Waiting(Generic[K]):
    """Waiting requests, each with a key that tells what it waits for. `quota` limits their number and bytes."""

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        quota.queues.append(self)
        self.waiting_commands = self.waiting_bytes = 0
        self._requests: dict[int, tuple[K, ClientRequest]] = {}
        """By number, in the order of their arrival."""
        self._deadlines: list[tuple[int, int]] = []
        """A heap of (deadline, number). The deadline of a request stays when the request was taken."""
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
        """What the requests wait for, each once."""
        return list(dict.fromkeys(key for key, _ in self._requests.values()))

    def replace(self, change: Callable[[K], K]) -> None:
        """Replace the key of every request by `change(key)`."""
        self._requests = {number: (change(key), request) for number, (key, request) in self._requests.items()}

    @property
    def deadline(self) -> int:
        """The earliest deadline; NEVER: no request waits."""
        while self._deadlines and self._deadlines[0][1] not in self._requests:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else NEVER
