"""Building blocks of the kv-server: the `Service` base class and the shared `Replica`.

A service implements one feature of the kv-server. It declares the consensus messages that it handles, and overrides
the hooks that it needs. `handler.py` calls these hooks through a list of services. `routes.py` assigns the client
operations to their methods.

**An idle service costs nothing.** Its `tick` runs only after it has called `wake`, which it does when a request, a
message or an applied entry creates work, and at the end of each `tick` for its next timer. `entry_applied` is called
only for services that have called `subscribe_to_applied_entries`. An event-loop iteration therefore touches one timer
table and the services that have work.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from enum import IntEnum, auto
from typing import Any

from danube_raft.config import NEVER, Config
from danube_raft.errors import DanubeRaftError
from danube_raft.kv.machine import Machine
from danube_raft.node.boot import Identity
from danube_raft.node.condition import Condition
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.kv_server.clients.requests import ClientRequest, Replies, SlowRequestLog
from danube_raft.wire import local
from danube_raft.wire.client import REQUEST_ID, STATUS_OK
from danube_raft.wire.codec import WireArray
from danube_raft.wire.entry import Entry
from danube_raft.wire.status import KvStatus

RequestHandler = Callable[[ClientRequest, int], None]
"""Serves or queues a request, given the current time. An error that it raises becomes the response."""


class Stage(IntEnum):
    """When a service's `tick` runs in an event-loop iteration. Services must not depend on any other order."""

    PREPARE = auto()
    """Produces what other services act on: the results of jobs, the memory capacity, the end of the catch-up."""
    SERVE = auto()
    FLUSH = auto()
    """Sends the commands or reads that other services have queued, in one batch."""
    LOG = auto()


class Service:
    """One feature of the kv-server. Subclasses override the hooks that they need."""

    messages: Mapping[type, Callable[[Any, int], None]] = {}
    """Handlers for consensus messages, by message type."""
    stage = Stage.SERVE
    _replica: Replica

    def wake(self, wake_at: int = 0) -> None:
        """Schedule `tick` for time `wake_at` or earlier. The default is the current event-loop iteration."""
        replica = self._replica
        if wake_at < replica.timers[self]:
            replica.timers[self] = wake_at
            if wake_at < replica.next_tick_at:  # noqa: PLR1730 -- avoids the cost of calling min()
                replica.next_tick_at = wake_at

    def subscribe_to_applied_entries(self, enabled: bool = True) -> None:
        """Enable or disable calls to `entry_applied` for subsequent entries."""
        if enabled:
            self._replica.listeners[self] = None
        elif self in self._replica.listeners:
            del self._replica.listeners[self]

    def start(self, now: int) -> None:
        """Called when the process starts. May raise DiskFailed."""

    def role_changed(self, now: int) -> None:
        """Called when consensus has reported `Replica.role`, or a fault has changed `Replica.leader_id`."""

    def condition_changed(self, now: int) -> None:
        """Called when consensus has reported `Replica.condition` or `Replica.space`."""

    def entry_applied(self, entry: Entry, now: int) -> None:  # noqa: ARG002
        """Called after each applied entry while this service is listening."""
        self.wake()

    def state_shrunk(self, before_bytes: int, now: int) -> None:
        """Called after an entry has shrunk the history from a size of `before_bytes`."""

    def discarding_state(self) -> None:
        """Called before the state is released to make room for the leader's snapshot. `state_replaced` follows."""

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
    """State shared by all services: the state machine, the Raft role, the condition and outgoing messages."""

    def __init__(self, config: Config, identity: Identity, counters: Counter[str]) -> None:
        self.config = config
        self.identity = identity
        self.counters = counters
        self.machine = Machine()
        """An installed snapshot replaces it: never keep a reference to it or to its parts."""
        self.role = local.Role("starting", term=0, leader_id=0, time_base_ms=0, time_at_ms=0, commit_index=0)
        """The last role that consensus has reported."""
        self.space = local.SpaceStatus()
        self.condition = Condition()
        """The faults that consensus has reported."""
        self.is_draining = False
        """As in `local.Faults`."""
        self.store_condition = Condition()
        """The faults that this process detects. They are only reported: memory and quota are checked for each write."""
        self.leader_id = 0
        """The leader through which this node can serve clients; 0 if there is none, or if a fault prevents it."""
        self.caught_up = False
        """Whether the state has been current at some time since the start (`catch_up.py`)."""
        self.outbox: list[tuple[str, Any]] = []
        self.replies = Replies(identity.cluster_id, identity.node_id)
        self.slow_log = SlowRequestLog(config)
        self.applied_bytes = 0
        """Bytes of the log that were applied since the process started."""
        self.monitoring_requests = 0
        """Those of `requests` that do not count as load."""
        self.iteration_requests = 0
        """The number of requests that have arrived in this event-loop iteration."""
        self.apply_ms = 0
        """The time spent on applying entries in this event-loop iteration."""
        self.iterations = 0
        self.requests = 0
        """The number of requests from all clients since the process started."""
        self.received_bytes = 0
        """The bytes from all clients since the process started."""
        self.timers: dict[Service, int] = {}
        """Time of each service's next `tick`, in monotonic ms. Services run in the order of this dict."""
        self.next_tick_at = NEVER
        """No time in `timers` is earlier."""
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
        if request.key or self.machine.users.accounts.is_enabled:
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
