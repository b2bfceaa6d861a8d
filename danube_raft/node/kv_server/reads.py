"""Serves each read as soon as the state is recent enough for its consistency level.

- session: this node must have applied the last revision that the client has seen. The request carries that revision
  and the cluster ID.
- linearizable: the read joins a ReadIndex round that has *not been sent yet*, and waits until the index in the reply is
  applied. If no reply arrives within `READ_INDEX_RETRY_MS`, the round's reads join a new round with a new ID, so a late
  reply to the old round is never mistaken for a reply to the new round.
- stale: served immediately.

The number of pending reads is bounded, and each read gets a response by its deadline.

To keep event-loop iterations short, all reading requests share a per-iteration budget of keys and events visited and of
response bytes. `ReadQueue` serves a request on arrival if budget remains and its queue is empty. Otherwise the request
is deferred, and the queue is served round-robin by owner. A client that reads little therefore waits for one request of
each other client, not for another client's entire backlog. Requests and watches each get half of the budget, so that
neither starves the other.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from danube_raft.errors import DanubeRaftError, NoLeader, Timeout
from danube_raft.kv import reads as pages
from danube_raft.node.kv_server.requests import STAGE_APPLY, STAGE_READ_INDEX, STAGE_WAITING_FOR_REVISION, ClientRequest
from danube_raft.node.kv_server.service import PendingRequests, Quota, Replica, Service
from danube_raft.wire.client import CONSISTENCY, LINEARIZABLE, MIN_REVISION, MIN_REVISION_NUMBER, OP, STALE
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import READ
from danube_raft.wire.limits import MAX_READ_RECORDS
from danube_raft.wire.local import ReadIndex, ReadReady
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.status import KvStatus

READ_INDEX_RETRY_MS = 200

ReadBarrier = tuple[int, int]
"""The (revision, round ID) that a read waits for. A component that is 0 does not apply."""
_BARRIER_REVISION_FIELD: Final = 0
_BARRIER_READ_INDEX_ID_FIELD: Final = 1

ReadHandler = Callable[[ClientRequest, int], None]
"""Serves a request at the given time and reports its cost to `spend_budget`.

An error that it raises becomes the response.
"""

QueryHandler = Callable[[ClientRequest], tuple[WireArray, int]]
"""Serves a read of the state outside the key space. Returns the result, and the number of items that it has visited."""

WORK_UNITS_PER_REQUEST = 20
"""Fixed cost of a request, in keys visited."""


class ReadQueue(Service):
    """Serves requests within the budget of each event-loop iteration."""

    def __init__(self, replica: Replica) -> None:
        config = replica.config
        self._replica = replica
        self._budget_per_iteration = (config.turn_work_max // 2, config.turn_reply_max_bytes // 2)
        self._work_budget_left, self._response_budget_bytes = self._budget_per_iteration
        """The remaining budget. The last request of an iteration may exceed it."""
        self._last_budget_reset_iteration = 0
        self._requests_by_owner: dict[str | bytes, deque[tuple[ClientRequest, ReadHandler]]] = {}
        """Queued requests by owner, in round-robin order."""
        self._closed_connections: set[bytes] = set()
        """Identities of closed connections that may still have queued requests."""
        self.waiting_commands = self.waiting_bytes = 0
        self.quota = Quota(config, "{} reads are already pending; retry shortly", self)
        """Shared by all pending reads, whatever they wait for."""

    def waiters(self) -> list[ClientRequest]:
        return [request for requests in self._requests_by_owner.values() for request, _ in requests]

    def spend_budget(self, work_units: int, size: int) -> None:
        """Charge a request to the budget: `work_units` keys or events visited, and `size` response bytes."""
        self._work_budget_left -= work_units + WORK_UNITS_PER_REQUEST
        self._response_budget_bytes -= size

    def _is_budget_spent(self) -> bool:
        if self._last_budget_reset_iteration != self._replica.iterations:
            self._last_budget_reset_iteration = self._replica.iterations
            self._work_budget_left, self._response_budget_bytes = self._budget_per_iteration
        return self._work_budget_left <= 0 or self._response_budget_bytes <= 0

    def serve(self, request: ClientRequest, read_handler: ReadHandler, now: int) -> None:
        """Serve or queue a new request. Raises Overloaded, and any error of `read_handler`."""
        if self._requests_by_owner or self._is_budget_spent():
            self.quota.check(request)
            self.add(request, read_handler)
        else:
            read_handler(request, now)

    def resume(self, request: ClientRequest, read_handler: ReadHandler, now: int) -> None:
        """Like `serve`, for a request that has already passed the quota check. An error becomes its response."""
        if self._requests_by_owner or self._is_budget_spent():
            self.add(request, read_handler)
            return
        try:
            read_handler(request, now)
        except DanubeRaftError as error:
            self._replica.reject(request, error)

    def add(self, request: ClientRequest, read_handler: ReadHandler) -> None:
        """Queue a request without a quota check. It is served in this iteration if the budget allows."""
        self._closed_connections.discard(request.envelope[0])
        self._requests_by_owner.setdefault(request.owner, deque()).append((request, read_handler))
        self.waiting_commands += 1
        self.waiting_bytes += request.size
        self.wake()

    def tick(self, now: int) -> None:
        while self._requests_by_owner and not self._is_budget_spent():
            request, read_handler = self._pop_next()
            if request.envelope[0] in self._closed_connections:
                continue
            try:
                read_handler(request, now)
            except DanubeRaftError as error:
                self._replica.reject(request, error)
        if self._requests_by_owner:
            self.wake()
        else:
            self._closed_connections.clear()

    def connection_closed(self, identity: bytes) -> None:
        """Drop the queued requests of a closed connection."""
        if self._requests_by_owner:
            self._closed_connections.add(identity)

    def _pop_next(self) -> tuple[ClientRequest, ReadHandler]:
        owner = next(iter(self._requests_by_owner))
        requests = self._requests_by_owner.pop(owner)
        request, read_handler = requests.popleft()
        if requests:
            # Move this owner to the back of the queue.
            self._requests_by_owner[owner] = requests
        self.waiting_commands -= 1
        self.waiting_bytes -= request.size
        self.quota.invalidate_owner_usage()
        return request, read_handler


class ReadService(Service):
    """Holds each read until its consistency level is satisfied, then serves it."""

    def __init__(self, replica: Replica, read_queue: ReadQueue, query_handlers: Mapping[str, QueryHandler]) -> None:
        config = replica.config
        self._query_handlers = query_handlers
        self.operations = {op: self.read for op, operation in OPERATIONS.items() if operation.kind == READ}
        self.messages = {ReadReady: self._on_read_ready}
        self._replica = replica
        self._read_queue = read_queue
        self._page_limits = pages.PageLimits(config.page_max_records, config.page_max_bytes)
        self._pending_reads: PendingRequests[ReadBarrier] = PendingRequests(read_queue.quota)
        self._next_read_index_id = 1
        """ID of the unsent round, which new reads join."""
        self._next_read_index_waiter_count = 0
        """Number of reads that have joined the unsent round."""
        self._retry_time_by_read_index_id: dict[int, int] = {}
        """Retry time of each round that has no reply yet."""
        self._confirmed_read_indexes: dict[int, tuple[int, int]] = {}
        """For each confirmed round, the index that must be applied and the arrival time of the reply."""

    def read(self, request: ClientRequest, now: int) -> None:
        """Serve or queue a read. Raises an error if the read is rejected."""
        consistency_level = request.fields[CONSISTENCY]
        if consistency_level == LINEARIZABLE:
            self._pending_reads.add((0, self._next_read_index_id), request)
            self._next_read_index_waiter_count += 1
            self.wake()
            return
        min_revision = request.fields[MIN_REVISION]
        client_seen_revision = 0 if min_revision is None else min_revision[MIN_REVISION_NUMBER]
        if (
            client_seen_revision
            and consistency_level != STALE
            and client_seen_revision > self._replica.machine.revision
        ):
            self._pending_reads.add((client_seen_revision, 0), request)
            self.wake()
            return
        self._read_queue.serve(request, self._serve_read, now)

    # ---------------------------------------------------------------- rounds

    def _on_read_ready(self, reply: ReadReady, now: int) -> None:
        """Handle a ReadIndex reply. Index -1 means that no leader confirmed it: retry after `READ_INDEX_RETRY_MS`."""
        if reply.index >= 0 and self._retry_time_by_read_index_id.pop(reply.id, None) is not None:
            self._confirmed_read_indexes[reply.id] = (reply.index, now)
            self.wake()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """Retry the unfinished rounds with the new leader.

        Rounds that were sent to a previous leader are lost. The log may never reach an index that such a leader has
        confirmed, because the index need not be committed.
        """
        applied_index = self._replica.machine.applied_index
        rounds = {round_id for round_id, (index, _) in self._confirmed_read_indexes.items() if index > applied_index}
        rounds.update(self._retry_time_by_read_index_id)
        if self._replica.role.leader_id and rounds:
            self._retry_read_index_requests(rounds)
            self.wake()

    def _retry_read_index_requests(self, rounds: set[int]) -> None:
        """Move the reads of these rounds to the next round."""
        for round_id in rounds:
            self._retry_time_by_read_index_id.pop(round_id, None)
            self._confirmed_read_indexes.pop(round_id, None)

        def move_to_next_round(barrier: ReadBarrier) -> ReadBarrier:
            if barrier[_BARRIER_READ_INDEX_ID_FIELD] not in rounds:
                return barrier
            self._next_read_index_waiter_count += 1
            return 0, self._next_read_index_id

        self._pending_reads.replace_keys(move_to_next_round)

    def _send_read_index(self, now: int) -> None:
        self._retry_time_by_read_index_id[self._next_read_index_id] = now + READ_INDEX_RETRY_MS
        self._replica.send(ReadIndex(self._next_read_index_id))
        self._next_read_index_id += 1
        self._next_read_index_waiter_count = 0

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def tick(self, now: int) -> None:
        """Fail overdue reads, serve ready reads, and send the next round if any reads have joined it."""
        for barrier, request in self._pending_reads.pop_overdue(now):
            self._fail_timed_out_read(barrier, request, now)
        timed_out_read_index_ids = {
            round_id for round_id, retry_at in self._retry_time_by_read_index_id.items() if now >= retry_at
        }
        if timed_out_read_index_ids:
            self._retry_read_index_requests(timed_out_read_index_ids)
        self._serve_ready_reads(now)
        if self._next_read_index_waiter_count:
            self._send_read_index(now)
        self.subscribe_to_applied_entries(len(self._pending_reads) > 0)
        self.wake(min([self._pending_reads.deadline, *self._retry_time_by_read_index_id.values()]))

    def _serve_ready_reads(self, now: int) -> None:
        machine = self._replica.machine
        applied_read_index_ids = {
            round_id for round_id, (index, _) in self._confirmed_read_indexes.items() if index <= machine.applied_index
        }
        applied_read_index_ids.add(0)
        revision, slow_log = machine.revision, self._replica.slow_log
        for (_, round_id), request in self._pending_reads.pop_matching(
            lambda barrier: (
                barrier[_BARRIER_REVISION_FIELD] <= revision
                and barrier[_BARRIER_READ_INDEX_ID_FIELD] in applied_read_index_ids
            )
        ):
            if now - request.arrived_at >= slow_log.threshold_ms:
                stages = (
                    ((STAGE_READ_INDEX, self._confirmed_read_indexes[round_id][1]), (STAGE_APPLY, now))
                    if round_id
                    else ((STAGE_WAITING_FOR_REVISION, now),)
                )
                slow_log.record(request.fields[OP], request.arrived_at, now, stages)
            self._read_queue.resume(request, self._serve_read, now)
        for round_id in applied_read_index_ids - {0}:
            del self._confirmed_read_indexes[round_id]

    def _fail_timed_out_read(self, barrier: ReadBarrier, request: ClientRequest, now: int) -> None:
        revision, round_id = barrier
        error: DanubeRaftError
        if revision:
            stage = STAGE_WAITING_FOR_REVISION
            error = Timeout(f"timed out waiting for revision {revision} to reach this node; try another node")
        elif round_id in self._confirmed_read_indexes and self._replica.role.leader_id:
            # A confirmed index need not be committed. Without a leader, no other node may be able to apply it either.
            stage = STAGE_APPLY
            error = Timeout("timed out waiting for this node to apply the committed entries; try another node")
        else:
            stage = STAGE_READ_INDEX
            error = NoLeader(
                "timed out waiting for a leader to confirm the read; check that a majority of the nodes are running"
            )
            self._next_read_index_waiter_count -= round_id == self._next_read_index_id
        self._replica.slow_log.observe_single_stage(request.fields, request.deadline, now, stage)
        self._replica.reject(request, error)

    def _serve_read(self, request: ClientRequest, now: int) -> None:
        """Serve a read from the current state. Raises Timeout, and any error of the read."""
        if now >= request.deadline:
            raise Timeout("the read timed out in the queue behind other reads; retry shortly")
        if request.fields[OP] in self._query_handlers:
            fields, work_units = self._query_handlers[request.fields[OP]](request)
            self._read_queue.spend_budget(work_units, 0)
            self._replica.respond(request, fields)
            return
        try:
            fields, visited_key_count, response_bytes, continue_token = pages.execute_read(
                self._replica.machine.history, request.fields, self._page_limits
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
