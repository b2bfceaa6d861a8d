"""Serves `watch_poll`, the watch of a client that gets exactly one response per request.

A poll without events is *parked* until one of its keys changes, or until its deadline. Like watches, small polls are
limited per connection and *exempt* from the queue limits, so that thousands of clients can share a user. Polls
outlast their connections, so beyond `waiting_max_commands` a node exempts only a connection's first poll, while

    exempt polls < waiting_max_commands + 2 * open connections

The polls of the internal port are always exempt. They count in `watch_memory.py` while they are parked, and so does a
poll with many prefixes, which takes as much memory as several watches.

A node that is partitioned or lags has no events either. While a poll with `current` is parked, the node therefore runs
the ReadIndex rounds of `watch_heartbeats.py`. It rejects such polls if it has completed no round for longer than an
election takes, so that their clients fail over.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

from danube_raft.config import NEVER
from danube_raft.errors import NoLeader
from danube_raft.kv.events import Selection, event_bytes, poll
from danube_raft.node.condition import Ability
from danube_raft.node.kv_server.clients.queues import MAX_EXEMPT_REQUEST_BYTES, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.key_waiters import KeyWaiters
from danube_raft.node.kv_server.data.reads import ReadQueue, ReadService
from danube_raft.node.kv_server.data.watch_memory import estimate_watch_bytes
from danube_raft.node.kv_server.data.watches import WatchService, select_events
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.client import CONSISTENCY, STALE
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.status import CLIENT_CONNECTIONS, KvStatus
from danube_raft.wire.watch_operations import HEARTBEAT_INTERVAL_MS, WatchPollOp, WatchPollResult

LAG_MARGIN_MS = 1_000
"""Covers the interval between two rounds, and the round trips of an election."""
RESPONSE_WORK_UNITS = 40
"""One event can end thousands of polls. They are spread over many iterations, because each write needs several."""
CURVE_CONNECTION_MS = 3
"""What a new connection costs a node. If all polls moved at once, lease renewals would wait behind their handshakes."""
FLEET_CONNECTIONS = 2_500
"""Each further connection counts three times, because the renewals of so many clients need most of the handshakes."""
MAX_UNCOUNTED_PREFIXES = 4
LAG_MESSAGE = "this node has lost its leader or lags, so its events may be late; try another node"

_Wait = tuple[int, int, int, int, int]
"""The revision after which a poll waits, its arrival time, its own revision, since when its client has waited for a
round, and the memory for which it is counted. Both times are NEVER without `current`."""
_ARRIVED_AT: Final = 1
_OWN_REVISION: Final = 2
_WAITING_SINCE: Final = 3
_COUNTED_BYTES: Final = 4


class LongPollService(Service):
    """The polls of a node, from their arrival to their response."""

    def __init__(
        self,
        replica: Replica,
        read_queue: ReadQueue,
        reads: ReadService,
        watches: WatchService,
        spare_bytes: Callable[[], int],
    ) -> None:
        self._replica = replica
        self._read_queue = read_queue
        self._reads = reads
        self._watches = watches
        self._spare_bytes = spare_bytes
        self.parked = KeyWaiters[_Wait](QueueLimit(replica.config, "watch polls"))
        self._exempt_counts: Counter[bytes] = Counter()
        """The queued and parked polls of the client port that are exempt, by connection."""
        self._exempt_total = 0
        self._users_change_count = 0
        self._check_lag_at = NEVER

    def serve_poll(self, request: ClientRequest, now: int) -> None:
        op = request.parse(WatchPollOp)
        config = self._replica.config
        excess_count = self._exempt_total - config.waiting_max_commands
        if excess_count < 0:
            max_count = config.watches_per_connection_max
        elif excess_count < 2 * self._replica.counters[CLIENT_CONNECTIONS]:
            max_count = 1
        else:
            max_count = 0
        is_exempt = request.is_internal or (
            request.size <= MAX_EXEMPT_REQUEST_BYTES and self._exempt_counts[request.envelope[0]] < max_count
        )

        request = request._replace(deadline=now + min(op.wait_ms, MAX_REQUEST_DURATION_MS), is_exempt=is_exempt)
        self._count(request, 1)
        self._read_queue.serve(request, partial(self._complete_or_park, op.after_revision), now)

    def _complete_or_park(self, after_revision: int, request: ClientRequest, now: int) -> None:
        """Respond to a poll that has events or has reached its deadline. Otherwise wait for its keys to change."""
        self._count(request, -1)
        if request.envelope[0] in self._read_queue.closed_connections:
            return
        replica = self._replica
        op = request.parse(WatchPollOp)
        if not replica.condition.can_read and request.fields[CONSISTENCY] != STALE:
            raise replica.condition.error(Ability.READ)

        selection = Selection(*select_events(op))
        events, after_revision, has_more, work_units = poll(
            self._watches.index, selection, after_revision, replica.config.watch_frame_max_bytes, self._spare_bytes
        )
        is_complete = bool(events) or has_more or now >= request.deadline
        if is_complete:
            work_units += RESPONSE_WORK_UNITS
        self._read_queue.spend_budget(work_units, sum(map(event_bytes, events)))

        if is_complete:
            # A poll that is shorter than an election ends before `_reject_if_lagging` would reject it.
            is_unconfirmed = self._reads.heartbeats.confirmed_at < request.arrived_at and op.wait_ms >= LAG_MARGIN_MS
            if op.current and is_unconfirmed and not (events or has_more):
                raise NoLeader(LAG_MESSAGE)

            connection_count = replica.counters[CLIENT_CONNECTIONS]
            weighted_count = max(1, connection_count, 3 * connection_count - 2 * FLEET_CONNECTIONS)
            spread_ms = weighted_count * CURVE_CONNECTION_MS if request.key else weighted_count
            result = WatchPollResult(events, after_revision, has_more, spread_ms)
            replica.respond(request, result if op.current else result[:-1])
            return

        replica.authorize(request)
        counted_bytes = 0
        prefix_count = len(op.prefixes) if isinstance(op.prefixes, tuple) else 1
        if request.is_internal or prefix_count > MAX_UNCOUNTED_PREFIXES:
            counted_bytes = estimate_watch_bytes(request, prefix_count, request.is_internal)
            self._watches.memory.check(request.user, counted_bytes, now)
        if op.current:
            waiting_since = self._find_start_of_wait(request)
            wait = (after_revision, request.arrived_at, op.after_revision, waiting_since, counted_bytes)
        else:
            wait = (after_revision, NEVER, op.after_revision, NEVER, counted_bytes)
        self.parked.wait(wait, request, selection.prefixes, replica.machine.revision)
        if counted_bytes:
            self._watches.memory.add(request.user, counted_bytes)
        self._count(request, 1)
        if op.current:
            # The rounds must not stop between this poll and the client's next.
            self._reads.run_rounds_until(request.deadline + HEARTBEAT_INTERVAL_MS, now)
            self._check_lag_at = min(self._check_lag_at, now + replica.config.election_max_ms)
        self.subscribe_to_applied_entries()
        self.wake(min(request.deadline, self._check_lag_at))

    def _find_start_of_wait(self, request: ClientRequest) -> int:
        """A series of short polls must notice a partition as soon as one long poll does.

        Every other poll waits for a whole election from its arrival. It belongs to a fleet, or to a client that has
        come from another node, and such clients must reconnect slowly while no node has a leader.
        """
        heartbeats = self._reads.heartbeats
        max_lag_ms = self._replica.config.election_max_ms + LAG_MARGIN_MS
        is_short = request.deadline < request.arrived_at + max_lag_ms
        is_lagging = request.arrived_at >= heartbeats.confirmed_at + max_lag_ms
        if is_short and not is_lagging:
            return min(request.arrived_at, heartbeats.unconfirmed_since)
        return request.arrived_at

    def _count(self, request: ClientRequest, change: int) -> None:
        if request.is_exempt and not request.is_internal:
            self._exempt_total += change
            count = self._exempt_counts.pop(request.envelope[0], 0) + change
            if count:
                self._exempt_counts[request.envelope[0]] = count

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self._retry_all()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        if not self._replica.condition.can_read:
            self._retry_all()

    def tick(self, now: int) -> None:
        """Retry the polls whose keys or permissions may have changed, or that have reached their deadline."""
        machine = self._replica.machine
        parked = self.parked
        if machine.users.change_count != self._users_change_count:
            self._users_change_count = machine.users.change_count
            self._retry_all()

        scanned_revision = parked.scanned_revision
        if scanned_revision != machine.revision:
            self._retry(parked.pop_waiters_of_changed_keys(machine.history), scanned_revision)
        self._retry(parked.pop_overdue(now), parked.scanned_revision)

        if now >= self._check_lag_at:
            self._reject_if_lagging(now)
            self._complete_before_compaction(now)

        self.subscribe_to_applied_entries(len(parked) > 0)
        self.wake(min(parked.deadline, self._check_lag_at))

    def _retry_all(self) -> None:
        self._retry(self.parked.pop_matching(lambda _: True), self.parked.scanned_revision)

    def _retry(self, polls: list[tuple[_Wait, ClientRequest]], scanned_revision: int) -> None:
        """Queue polls that have no events up to `scanned_revision`."""
        for (after_revision, *_, counted_bytes), request in polls:
            if counted_bytes:
                self._watches.memory.release(request.user, counted_bytes)
            self._read_queue.add(request, partial(self._complete_or_park, max(after_revision, scanned_revision)))

    def _reject_if_lagging(self, now: int) -> None:
        """Reject the polls whose clients have waited for longer than an election takes."""
        heartbeats = self._reads.heartbeats
        election_ms = self._replica.config.election_max_ms
        self._check_lag_at = heartbeats.confirmed_at + election_ms + LAG_MARGIN_MS
        if now >= self._check_lag_at:
            self._check_lag_at = now + HEARTBEAT_INTERVAL_MS if now < heartbeats.needed_until else NEVER
            for wait, request in self.parked.pop_matching(lambda wait: wait[_WAITING_SINCE] + election_ms <= now):
                if wait[_COUNTED_BYTES]:
                    self._watches.memory.release(request.user, wait[_COUNTED_BYTES])
                self._count(request, -1)
                self._replica.reject(request, NoLeader(LAG_MESSAGE))

    def _complete_before_compaction(self, now: int) -> None:
        """End the polls from the older half of the history, because a failover would retry them at that revision."""
        history = self._replica.machine.history
        confirmed_at = self._reads.heartbeats.confirmed_at
        if history.compaction_revision:
            middle = (history.compaction_revision + history.revision) // 2
            polls = self.parked.pop_matching(
                lambda wait: wait[_OWN_REVISION] < middle and wait[_ARRIVED_AT] <= confirmed_at
            )
            self._retry([(wait, each._replace(deadline=now)) for wait, each in polls], self.parked.scanned_revision)

    def report(self) -> KvStatus:
        return {"watchers": self._watches.count + len(self.parked)}
