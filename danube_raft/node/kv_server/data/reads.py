"""Serves each read as soon as the state is recent enough for its consistency level.

- linearizable, the default: the read joins a ReadIndex round that has *not been sent yet*, and waits until the index in
  the reply is applied. A reply also confirms the reads of all earlier rounds, because they too arrived before its round
  was sent. If the latest round has no reply within `READ_INDEX_RETRY_MS`, another round follows. The earlier rounds
  stay valid, or no read could complete on a network with a longer round trip.
- session: this node must have applied the last revision that the client has seen. The request carries that revision
  and the cluster ID.
- stale: served immediately.
- `lease_confirm`, at any level: joins a round too, but waits only for the leader's commit index. The read index also
  covers commit offers, which stay uncommitted while the followers' disks are stalled.

The number of pending reads is bounded, and each read gets a response by its deadline.

To keep event-loop iterations short, all reading requests share a per-iteration budget of keys and events visited and of
response bytes. `ReadQueue` serves a request on arrival if budget remains and its queue is empty. Otherwise the request
is deferred. Requests and watches each get half of the budget, so that neither starves the other.

Deferred requests share the budget by fair queuing (`flow/queue.py`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from danube_raft.config import NEVER
from danube_raft.errors import DanubeRaftError, NoLeader, Timeout
from danube_raft.flow.queue import FairQueue
from danube_raft.kv import reads as pages
from danube_raft.node.kv_server.clients.queues import QueueLimit
from danube_raft.node.kv_server.clients.requests import (
    STAGE_APPLY,
    STAGE_READ_INDEX,
    STAGE_WAITING_FOR_REVISION,
    ClientRequest,
)
from danube_raft.node.kv_server.data.read_waiters import ReadBarrier, ReadWaiters
from danube_raft.node.kv_server.data.watch_heartbeats import WatchHeartbeats
from danube_raft.node.kv_server.service import Replica, Service, Stage
from danube_raft.wire.client import (
    CONSISTENCY,
    LINEARIZABLE,
    MIN_REVISION,
    MIN_REVISION_NUMBER,
    OP,
    STALE,
    STALE_READ_HINT,
)
from danube_raft.wire.codec import WireArray
from danube_raft.wire.key_operations import GetOp
from danube_raft.wire.lease_operations import LeaseConfirmOp
from danube_raft.wire.limits import MAX_READ_RECORDS
from danube_raft.wire.local import ReadIndex, ReadReady
from danube_raft.wire.peer import UNKNOWN_TIME
from danube_raft.wire.status import KvStatus

READ_INDEX_RETRY_MS = 200
MAX_DEADLINE_MARGIN_MS = 100
"""While other reads are queued, a read needs this time or a tenth of its timeout left. An overloaded node would
otherwise serve every read at the last moment, and no response would arrive in time."""

ReadHandler = Callable[[ClientRequest, int], None]
"""Serves a request at the given time and reports its cost to `spend_budget`.

An error that it raises becomes the response.
"""

QueryHandler = Callable[[ClientRequest], tuple[WireArray, int]]
"""Serves a read of the state outside the key space. Returns the result, and the number of items that it has visited."""

WORK_UNITS_PER_REQUEST = 20
"""Fixed cost of a request, in keys visited."""
MAX_VISITED_KEYS_PER_ITERATION = 4_000
"""Scans end an iteration after a few milliseconds, because each write and linearizable read needs several iterations.
Each request that has arrived adds its fixed cost to this limit, so that scans keep their share of a long iteration."""
_SINGLE_KEY_OPERATIONS: Final = frozenset((GetOp.declaration.name, LeaseConfirmOp.declaration.name))
"""Any other first request of a client is expected to be a scan."""


class ConfirmedRound(NamedTuple):
    """A ReadIndex round with a reply. Its reads, and those of earlier rounds, wait until `read_index` is applied."""

    round_id: int
    read_index: int
    commit_index: int
    confirmed_at: int


class ReadQueue(Service):
    """Serves requests within the budget of each event-loop iteration."""

    stage = Stage.FLUSH

    def __init__(self, replica: Replica) -> None:
        config = replica.config
        self._replica = replica
        self._budget_per_iteration = (config.turn_work_max // 2, config.turn_reply_max_bytes // 2)
        self._work_budget_left, self._response_budget_bytes = self._budget_per_iteration
        """The remaining budget. The last request of an iteration may exceed it."""
        self._scan_cost = min(1.0, MAX_VISITED_KEYS_PER_ITERATION / self._work_budget_left)
        self._visited_key_count = 0
        self._last_budget_reset_iteration = 0

        self._requests: FairQueue[tuple[ClientRequest, ReadHandler]] = FairQueue()
        self.closed_connections: set[bytes] = set()
        """Identities of closed connections that may still have queued requests."""
        self.waiting_commands = 0
        self.waiting_bytes = 0
        self.limit = QueueLimit(config, "reads", self)
        """Shared by all pending reads, whatever they wait for."""

    def waiters(self) -> list[ClientRequest]:
        return [request for request, _ in self._requests]

    def spend_budget(self, work_units: int, size: int) -> None:
        """Charge a request to the budget: `work_units` keys or events visited, and `size` response bytes."""
        self._work_budget_left -= work_units + WORK_UNITS_PER_REQUEST
        self._response_budget_bytes -= size
        self._visited_key_count += work_units

    def _is_budget_spent(self) -> bool:
        if self._last_budget_reset_iteration != self._replica.iterations:
            self._last_budget_reset_iteration = self._replica.iterations
            self._work_budget_left, self._response_budget_bytes = self._budget_per_iteration
            self._visited_key_count = 0

        max_visited_keys = MAX_VISITED_KEYS_PER_ITERATION + WORK_UNITS_PER_REQUEST * self._replica.iteration_requests
        return (
            self._work_budget_left <= 0
            or self._response_budget_bytes <= 0
            or self._visited_key_count >= max_visited_keys
        )

    def pace(self, read_handler: ReadHandler) -> ReadHandler:
        """Return a handler that passes each request to `read_handler` through `serve`."""
        return lambda request, now: self.serve(request, read_handler, now)

    def serve(self, request: ClientRequest, read_handler: ReadHandler, now: int) -> None:
        """Serve or queue a new request. Raises Overloaded, and any error of `read_handler`."""
        if self.waiting_commands or self._is_budget_spent():
            self.limit.check(request, reserve=False)
            self.add(request, read_handler)
        else:
            read_handler(request, now)

    def resume(self, request: ClientRequest, read_handler: ReadHandler, now: int) -> None:
        """Like `serve`, for a request that has already passed the queue limit. An error becomes its response."""
        if self.waiting_commands or self._is_budget_spent():
            self.add(request, read_handler)
            return
        try:
            read_handler(request, now)
        except DanubeRaftError as error:
            self._replica.reject(request, error)

    def add(self, request: ClientRequest, read_handler: ReadHandler) -> None:
        """Queue a request without checking the queue limit. It is served in this iteration if the budget allows."""
        self.closed_connections.discard(request.envelope[0])
        first_cost = 0.0 if request.fields[OP] in _SINGLE_KEY_OPERATIONS else self._scan_cost
        self._requests.push(request.user, request.connection, (request, read_handler), first_cost)

        self.waiting_commands += 1
        self.waiting_bytes += request.size
        self.limit.reserve(request)
        self.wake()

    def tick(self, now: int) -> None:
        while self.waiting_commands and not self._is_budget_spent():
            self._serve_next(now)
        if self.waiting_commands:
            self.wake()
        else:
            self.closed_connections.clear()

    def connection_closed(self, identity: bytes) -> None:
        """Drop the queued requests of a closed connection. The handler of a poll drops it itself."""
        if self.waiting_commands:
            self.closed_connections.add(identity)

    def _serve_next(self, now: int) -> None:
        request, read_handler = self._requests.pop()
        self.waiting_commands -= 1
        self.waiting_bytes -= request.size
        self.limit.release(request)

        work_units_before = self._work_budget_left
        bytes_before = self._response_budget_bytes
        if request.fields[OP] == "watch_poll" or request.envelope[0] not in self.closed_connections:
            try:
                read_handler(request, now)
            except DanubeRaftError as error:
                self._replica.reject(request, error)

        # The cost is the fraction of an iteration's budget, by whichever limit the request has used more of.
        max_work_units, max_bytes = self._budget_per_iteration
        work_units = max(work_units_before - self._work_budget_left, WORK_UNITS_PER_REQUEST)
        response_bytes = bytes_before - self._response_budget_bytes
        self._requests.charge(max(work_units / max_work_units, response_bytes / max_bytes))


class ReadService(Service):
    """Holds each read until its consistency level is satisfied, then serves it."""

    def __init__(self, replica: Replica, read_queue: ReadQueue) -> None:
        config = replica.config
        self.query_handlers: Mapping[str, QueryHandler] = {}
        """The reads whose result another service computes, by operation name (`routes.py`)."""
        self.messages = {ReadReady: self._on_read_ready}
        self.heartbeats = WatchHeartbeats(replica)
        self.leader_time_ms = UNKNOWN_TIME
        """The leader's cluster time in the latest confirmed round. It is newer than every read of a confirmed round."""

        self._replica = replica
        self._read_queue = read_queue
        self._page_limits = pages.PageLimits(config.page_max_records, config.page_max_bytes)
        self._pending_reads = ReadWaiters(read_queue.limit)
        self._checked_index = 0
        self._first_unchecked_round_id = 0
        """Earlier rounds have no ready reads while `_checked_index` is the applied index."""

        self._next_read_index_id = 1
        """ID of the unsent round, which new reads join."""
        self._is_next_round_needed = False
        self._first_open_round_id = 1
        """Replies to earlier rounds are ignored: they are redundant, or were requested from a previous leader."""
        self._retry_at = NEVER
        """When the latest round counts as lost. NEVER if it has a reply."""
        self._confirmed_rounds: list[ConfirmedRound] = []
        """The rounds whose reads have not been served yet, in the order of their IDs."""

    def read(self, request: ClientRequest, now: int) -> None:
        """Serve or queue a read. Raises an error if the read is rejected."""
        consistency_level = request.fields[CONSISTENCY]
        if consistency_level is None or consistency_level == LINEARIZABLE:
            self._join_next_round(request, skips_offers=False)
            return

        min_revision = request.fields[MIN_REVISION]
        client_seen_revision = 0 if min_revision is None else min_revision[MIN_REVISION_NUMBER]
        waits_for_revision = (
            client_seen_revision
            and consistency_level != STALE
            and client_seen_revision > self._replica.machine.revision
        )
        if waits_for_revision:
            self._pending_reads.add((client_seen_revision, 0, False), request)
            self.wake()
            return

        self._read_queue.serve(request, self._serve_read, now)

    def read_with_leader_time(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        """Queue a read until a new round has updated `leader_time_ms`, whatever its consistency level."""
        self._join_next_round(request, skips_offers=True)

    def open_heartbeat_stream(self, request: ClientRequest, now: int) -> None:
        self.heartbeats.open_stream(request, now)
        self.wake(self.heartbeats.next_round_at)

    def run_rounds_until(self, until: int, now: int) -> None:
        """Keep `heartbeats.confirmed_at` up to date until this time, even without a stream."""
        heartbeats = self.heartbeats
        heartbeats.needed_until = max(heartbeats.needed_until, until)
        if heartbeats.next_round_at == NEVER:
            heartbeats.next_round_at = now
            self.wake()

    # ---------------------------------------------------------------- rounds

    def _join_next_round(self, request: ClientRequest, *, skips_offers: bool) -> None:
        self._pending_reads.add((0, self._next_read_index_id, skips_offers), request)
        self._is_next_round_needed = True
        self.wake()

    def _on_read_ready(self, reply: ReadReady, now: int) -> None:
        """Handle a ReadIndex reply. Index -1 means that no leader confirmed it: retry after `READ_INDEX_RETRY_MS`."""
        if reply.index >= 0 and self._first_open_round_id <= reply.id < self._next_read_index_id:
            self._confirmed_rounds.append(ConfirmedRound(reply.id, reply.index, reply.commit_index, now))
            self.leader_time_ms = reply.time_ms
            self._first_open_round_id = reply.id + 1
            if self._first_open_round_id == self._next_read_index_id:
                self._retry_at = NEVER
            self.wake()

    def role_changed(self, now: int) -> None:
        """Confirm the pending reads with the new leader.

        Rounds that were sent to a previous leader are lost. The log may never reach an index that such a leader has
        confirmed, because the index need not be committed.
        """
        if self._replica.leader_id:
            self._confirmed_rounds.clear()
            self._first_open_round_id = self._next_read_index_id
            self._retry_at = now
            self.wake()

    def _is_confirmed(self, round_id: int) -> bool:
        return bool(self._confirmed_rounds) and round_id <= self._confirmed_rounds[-1].round_id

    def _has_unconfirmed_reads(self) -> bool:
        return not all(map(self._is_confirmed, self._pending_reads.outer_round_ids()))

    def _send_read_index(self, now: int) -> None:
        self._replica.send(ReadIndex(self._next_read_index_id))
        self._next_read_index_id += 1
        self._is_next_round_needed = False
        self._retry_at = now + READ_INDEX_RETRY_MS

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def tick(self, now: int) -> None:
        """Fail overdue reads, serve ready reads, and send the next round if any read needs it."""
        pending_reads = self._pending_reads
        if overdue_reads := pending_reads.pop_overdue(now):
            for barrier, request in overdue_reads:
                self._fail_timed_out_read(barrier, request, now)
            self._drop_rounds_without_reads()
        if self._confirmed_rounds or pending_reads.revision_barriers:
            self._serve_ready_reads(now)

        heartbeats = self.heartbeats
        if now >= heartbeats.next_round_at:
            if heartbeats.try_start_round(self._next_read_index_id, now):
                self._is_next_round_needed = True
            self._drop_rounds_without_reads()
        if self._is_next_round_needed or (now >= self._retry_at and self._has_unconfirmed_reads()):
            self._send_read_index(now)
        elif now >= self._retry_at:
            self._retry_at = NEVER

        self.subscribe_to_applied_entries(pending_reads.waiting_commands > 0 or heartbeats.round_id > 0)
        self.wake(min(pending_reads.deadline, self._retry_at, heartbeats.next_round_at))

    def _drop_rounds_without_reads(self) -> None:
        """Bound the confirmed rounds while apply is stalled."""
        oldest_round_id = min(self._pending_reads.outer_round_ids(), default=self._next_read_index_id)
        oldest_round_id = min(oldest_round_id, self.heartbeats.round_id or oldest_round_id)
        del self._confirmed_rounds[: self._count_rounds_before(oldest_round_id)]

    def _count_rounds_before(self, round_id: int) -> int:
        return bisect_left(self._confirmed_rounds, (round_id,))

    def _serve_ready_reads(self, now: int) -> None:
        machine = self._replica.machine
        confirmed_rounds = self._confirmed_rounds

        applied_round_id = 0
        committed_round_id = 0
        first_round_id = self._first_unchecked_round_id if machine.applied_index == self._checked_index else 0
        self._checked_index = machine.applied_index
        self._first_unchecked_round_id = self._first_open_round_id
        for confirmed_round in confirmed_rounds[self._count_rounds_before(first_round_id) :]:
            if confirmed_round.read_index <= machine.applied_index:
                applied_round_id = confirmed_round.round_id
                committed_round_id = confirmed_round.round_id
            elif confirmed_round.commit_index <= machine.applied_index:
                committed_round_id = confirmed_round.round_id

        revision = machine.revision
        slow_log = self._replica.slow_log
        for (_, round_id, _), request in self._pending_reads.pop_ready(revision, applied_round_id, committed_round_id):
            if now - request.arrived_at >= slow_log.threshold_ms:
                slow_log.record(request.fields[OP], request.arrived_at, now, self._list_stages(round_id, now))
            self._read_queue.resume(request, self._serve_read, now)
        if 0 < self.heartbeats.round_id <= applied_round_id:
            self.heartbeats.complete_rounds(applied_round_id, now)

        if applied_round_id:
            del confirmed_rounds[: self._count_rounds_before(applied_round_id + 1)]
        if committed_round_id > applied_round_id:
            self._drop_rounds_without_reads()

    def _list_stages(self, round_id: int, now: int) -> tuple[tuple[str, int], ...]:
        """Return the stages of a read that is served now, each with its end time."""
        if not round_id:
            return ((STAGE_WAITING_FOR_REVISION, now),)
        confirmed_at = self._confirmed_rounds[self._count_rounds_before(round_id)].confirmed_at
        return (STAGE_READ_INDEX, confirmed_at), (STAGE_APPLY, now)

    def _fail_timed_out_read(self, barrier: ReadBarrier, request: ClientRequest, now: int) -> None:
        revision, round_id, _ = barrier
        error: DanubeRaftError
        if revision:
            stage = STAGE_WAITING_FOR_REVISION
            error = Timeout(f"timed out waiting for revision {revision} to reach this node; try another node")
        elif self._is_confirmed(round_id) and self._replica.leader_id:
            # A confirmed index need not be committed. Without a leader, no other node may be able to apply it either.
            stage = STAGE_APPLY
            error = Timeout("timed out waiting for this node to apply the committed entries; try another node")
        else:
            stage = STAGE_READ_INDEX
            error = NoLeader(
                "timed out waiting for a leader to confirm the read; check that a majority of the nodes are running. "
                + STALE_READ_HINT
            )

        if self._replica.slow_log.is_slow(now - request.arrived_at):
            self._replica.slow_log.record(request.fields[OP], request.arrived_at, now, ((stage, now),))
        self._replica.reject(request, error)

    def _serve_read(self, request: ClientRequest, now: int) -> None:
        """Serve a read from the current state. Raises Timeout, and any error of the read."""
        deadline = request.deadline
        if self._read_queue.waiting_commands:
            deadline -= min((deadline - request.arrived_at) // 10, MAX_DEADLINE_MARGIN_MS)
        if now >= deadline:
            raise Timeout("the read timed out in the queue behind other reads; retry shortly")

        if request.fields[OP] in self.query_handlers:
            fields, work_units = self.query_handlers[request.fields[OP]](request)
            self._read_queue.spend_budget(work_units, 0)
            self._replica.respond(request, fields)
            return

        try:
            fields, visited_key_count, response_bytes, continue_token = pages.execute_read(
                self._replica.machine.history, request.fields, self._page_limits, self._replica.machine.lock_index
            )
        except DanubeRaftError:
            if request.fields[OP] == "read_txn":
                # Its last step may have failed after the others did all the permitted work.
                self._read_queue.spend_budget(MAX_READ_RECORDS, 0)
            raise

        self._read_queue.spend_budget(visited_key_count, response_bytes)
        if continue_token is None:
            self._replica.respond(request, fields)
        else:
            continuation_request = request._replace(fields=pages.with_continue_token(request.fields, continue_token))
            self._read_queue.add(continuation_request, self._serve_read)

    def report(self) -> KvStatus:
        return {"reads_pending": len(self._pending_reads) + self._read_queue.waiting_commands}
