"""Building blocks of the kv-server: the `Service` base class, the shared `Replica`, and bounded request queues.

A service implements one feature of the kv-server. It declares the client operations and consensus messages that it
handles, and overrides the hooks that it needs. `handler.py` calls these hooks through a list of services.

**An idle service costs nothing.** Its `tick` runs only after it has called `wake`, which it does when a request, a
message or an applied entry creates work, and at the end of each `tick` for its next timer. `entry_applied` is called
only for services that have called `subscribe_to_applied_entries`. An event-loop iteration therefore touches one timer
table and the services that have work.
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
from danube_raft.node.kv_server.requests import ClientRequest, Replies, SlowRequestLog
from danube_raft.wire import local
from danube_raft.wire.client import REQUEST_ID, STATUS_OK
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import OperationT
from danube_raft.wire.entry import Entry
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.status import KvStatus


class ProposalPacer:
    """Rate-limits expensive commands: after each one, pause for twice the time that it took to be applied locally.

    The pause lets slower nodes finish too, because their clients are blocked until they have applied the command.
    """

    PAUSE_TO_LATENCY_RATIO = 2
    PAUSE_MAX_MS = 400

    def __init__(self) -> None:
        self.ready_at = 0
        """Earliest time at which the next command may be proposed."""
        self._proposed_at = 0
        self._is_last_proposal_applied = False

    def record_proposal(self, now: int) -> None:
        """Record a proposal. It is considered lost if it is not applied within `MAX_REQUEST_DURATION_MS`."""
        self._proposed_at, self.ready_at = now, now + MAX_REQUEST_DURATION_MS

    def record_applied(self) -> None:
        """Record that the command was applied."""
        self._is_last_proposal_applied = True

    def update(self, now: int) -> None:
        """Call this in each iteration before reading `ready_at`."""
        if self._is_last_proposal_applied:
            self._is_last_proposal_applied = False
            self.ready_at = now + min(self.PAUSE_TO_LATENCY_RATIO * (now - self._proposed_at), self.PAUSE_MAX_MS)


RequestHandler = Callable[[ClientRequest, int], None]


def route(
    operation_type: type[OperationT], handler: Callable[[OperationT, ClientRequest, int], None]
) -> dict[str, RequestHandler]:
    """Return the item of `Service.operations` for a handler that takes the operation's named arguments."""
    return {operation_type.declaration.name: lambda request, now: handler(request.parse(operation_type), request, now)}


class Service:
    """One feature of the kv-server. Subclasses override the hooks that they need."""

    operations: Mapping[str, RequestHandler] = {}
    """Request handlers by operation name (see `route`). An error that a handler raises becomes the response."""
    messages: Mapping[type, Callable[[Any, int], None]] = {}
    """Handlers for consensus messages, by message type."""
    _replica: Replica

    def wake(self, wake_at: int = 0) -> None:
        """Schedule `tick` for time `wake_at` or earlier. The default is the current event-loop iteration."""
        timers = self._replica.timers
        if wake_at < timers[self]:  # noqa: PLR1730 -- avoids the cost of calling min()
            timers[self] = wake_at

    def subscribe_to_applied_entries(self, enabled: bool = True) -> None:
        """Enable or disable calls to `entry_applied` for subsequent entries."""
        if enabled:
            self._replica.listeners[self] = None
        else:
            self._replica.listeners.pop(self, None)

    def start(self, now: int) -> None:
        """Called when the process starts. May raise DiskFailed."""

    def role_changed(self, now: int) -> None:
        """Called when consensus has reported a role, which is in `Replica.role`."""

    def entry_applied(self, entry: Entry, now: int) -> None:  # noqa: ARG002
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
        self.slow_log = SlowRequestLog(config)
        self.applied_bytes = 0
        """Bytes of the log that were applied since the process started."""
        self.iterations = 0
        self.requests = self.received_bytes = 0
        """Totals over all clients since the process started."""
        self.timers: dict[Service, int] = {}
        """Time of each service's next `tick`, in monotonic ms. Services run in the order of this dict."""
        self.listeners: dict[Service, None] = {}
        """The listening services, as an ordered set."""
        self.authorize: Callable[[ClientRequest], None] = lambda _: None
        """Raises an error if the sender has lost the permission for a request (`access.py`)."""

    def send(self, *messages: local.Message) -> None:
        """Send messages to consensus at the end of this event-loop iteration."""
        for message in messages:
            self.outbox.append((CONSENSUS, message))

    def respond(self, request: ClientRequest, result: WireArray) -> None:
        """Respond to a request at the current revision, or reject it if its sender has lost the permission."""
        if request.key:
            try:
                self.authorize(request)
            except DanubeRaftError as error:
                self.reject(request, error)
                return
        self.replies.add(
            request.envelope, request.fields[REQUEST_ID], STATUS_OK, self.machine.revision, result, request
        )

    def reject(self, request: ClientRequest, error: DanubeRaftError) -> None:
        self.replies.add_error(request.envelope, request.fields[REQUEST_ID], self.machine.revision, error, request)


PER_CLIENT_QUOTA_DIVISOR = 4
"""A single owner may use at most 1/PER_CLIENT_QUOTA_DIVISOR of a quota."""


class RequestQueue(Protocol):
    """A queue of pending requests that counts towards a `Quota`."""

    waiting_commands: int
    waiting_bytes: int

    def waiters(self) -> Iterable[ClientRequest]:
        """Return all pending requests."""


MAX_QUOTA_EXEMPT_REQUEST_BYTES = 4_096
"""An owner with no pending request may always queue one up to this size. Such requests exceed the limits by at most one
per connection."""


class Quota:
    """Limits the requests in a set of queues, in total and per owner, so that no client can starve the others.

    While the total is below one owner's share, no owner can exceed its share. Per-owner counts are therefore built only
    above that level, and callers that never call `release` may skip `check` below it. `overloaded_message` is the error
    message, with a placeholder for the number of pending requests.
    """

    def __init__(self, config: Config, overloaded_message: str, *queues: RequestQueue) -> None:
        self.queues = list(queues)
        self._overloaded_message = overloaded_message
        self._max_commands = config.waiting_max_commands
        self._max_bytes = config.waiting_max_bytes
        self.max_commands_per_owner = self._max_commands // PER_CLIENT_QUOTA_DIVISOR
        """One owner's share in requests. `bytes` is its share in bytes."""
        self.max_bytes_per_owner = self._max_bytes // PER_CLIENT_QUOTA_DIVISOR
        self._usage_by_owner: dict[str | bytes, tuple[int, int]] | None = None
        """Request count and bytes per owner, or None while they are not tracked."""

    def check(self, request: ClientRequest, reserve: bool = True) -> None:
        """Raise Overloaded unless the request may be queued. `reserve` means that the caller queues it immediately."""
        pending_count, total_bytes = 0, request.size
        for queue in self.queues:
            pending_count += queue.waiting_commands
            total_bytes += queue.waiting_bytes
        if self._usage_by_owner is None:
            if self._fits_owner_limit(pending_count, total_bytes):
                return
            self._usage_by_owner = {}
            for pending_request in itertools.chain.from_iterable(queue.waiters() for queue in self.queues):
                self._add_to_owner_usage(self._usage_by_owner, pending_request)
        owner_request_count, owner_bytes = self._usage_by_owner.get(request.owner, (0, 0))
        # A few owners can exhaust the quota together, so an owner's first request is still admitted if it is small.
        is_full = pending_count >= self._max_commands or total_bytes > self._max_bytes
        if is_full and (owner_request_count or request.size > MAX_QUOTA_EXEMPT_REQUEST_BYTES):
            raise Overloaded(self._overloaded_message.format(pending_count))
        # The per-owner limit does not apply to an owner's first request, however large it is.
        if owner_request_count and not self._fits_owner_limit(owner_request_count, owner_bytes + request.size):
            raise Overloaded(self._overloaded_message.format(f"{owner_request_count} of your"))
        if reserve:
            self._add_to_owner_usage(self._usage_by_owner, request)

    def _fits_owner_limit(self, count: int, size: int) -> bool:
        return count < self.max_commands_per_owner and size <= self.max_bytes_per_owner

    @staticmethod
    def _add_to_owner_usage(usage_by_owner: dict[str | bytes, tuple[int, int]], request: ClientRequest) -> None:
        count, size = usage_by_owner.get(request.owner, (0, 0))
        usage_by_owner[request.owner] = (count + 1, size + request.size)

    def release(self, request: ClientRequest) -> None:
        """Account for a request that has passed `check` and left its queue.

        With several queues the owners are recounted, because requests move between the queues without a check.
        """
        if self._usage_by_owner is None or len(self.queues) > 1:
            self._usage_by_owner = None
            return
        count, size = self._usage_by_owner.pop(request.owner)
        if count > 1:
            self._usage_by_owner[request.owner] = (count - 1, size - request.size)

    def invalidate_owner_usage(self) -> None:
        """Invalidate the per-owner counts after requests have left a queue."""
        self._usage_by_owner = None


K = TypeVar("K")

DEADLINE_HEAP_REBUILD_MARGIN = 64
"""The deadline heap is rebuilt when it has more entries than twice the pending requests plus this number."""


class PendingRequests(Generic[K]):
    """Pending requests, each with a key that identifies what it waits for. `quota` limits their count and bytes."""

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        quota.queues.append(self)
        self.waiting_commands = self.waiting_bytes = 0
        self._requests: dict[int, tuple[K, ClientRequest]] = {}
        """Requests by waiter ID, in arrival order."""
        self._deadline_heap: list[tuple[int, int]] = []
        """A heap of (deadline, waiter ID). Entries of removed requests are discarded lazily."""
        self._last_waiter_id = 0

    def __len__(self) -> int:
        return len(self._requests)

    def waiters(self) -> list[ClientRequest]:
        return [request for _, request in self._requests.values()]

    def add(self, key: K, request: ClientRequest) -> None:
        """Add a request. Raises Overloaded."""
        self._quota.check(request)
        self.waiting_commands += 1
        self.waiting_bytes += request.size
        self._last_waiter_id += 1
        self._requests[self._last_waiter_id] = (key, request)
        if len(self._deadline_heap) > 2 * len(self._requests) + DEADLINE_HEAP_REBUILD_MARGIN:
            self._deadline_heap = [(pending.deadline, waiter_id) for waiter_id, (_, pending) in self._requests.items()]
            heapq.heapify(self._deadline_heap)
        else:
            heapq.heappush(self._deadline_heap, (request.deadline, self._last_waiter_id))

    def pop_matching(self, predicate: Callable[[K], bool]) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose key is ready."""
        waiter_ids = [waiter_id for waiter_id, (key, _) in self._requests.items() if predicate(key)]
        return [self._pop(waiter_id) for waiter_id in waiter_ids]

    def _pop(self, waiter_id: int) -> tuple[K, ClientRequest]:
        key, request = self._requests.pop(waiter_id)
        self.waiting_commands -= 1
        self.waiting_bytes -= request.size
        self._quota.release(request)
        return key, request

    def pop_overdue(self, now: int) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose deadline has passed."""
        overdue_requests = []
        while self._deadline_heap and self._deadline_heap[0][0] <= now:
            _, waiter_id = heapq.heappop(self._deadline_heap)
            if waiter_id in self._requests:
                overdue_requests.append(self._pop(waiter_id))
        return overdue_requests

    def keys(self) -> list[K]:
        """Return the distinct keys of the pending requests."""
        return list(dict.fromkeys(key for key, _ in self._requests.values()))

    @property
    def deadline(self) -> int:
        """The earliest deadline, or NEVER if no request is pending."""
        while self._deadline_heap and self._deadline_heap[0][1] not in self._requests:
            heapq.heappop(self._deadline_heap)
        return self._deadline_heap[0][0] if self._deadline_heap else NEVER
