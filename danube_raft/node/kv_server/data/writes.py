"""The write path: batches client writes into log entries, applies committed entries, and sends the responses.

The writes of one event-loop iteration form a batch with a sequence number, `seq`. The batch is proposed repeatedly
until its entry is applied on this node, and its bytes never change while it may be in a log. The state machine applies
a batch only if its (boot epoch, seq) is the highest so far from this node, so a duplicate has no effect.

Invariants:
- A batch can no longer be applied once a batch with a higher seq has been applied. It is then *fenced*, and gets a new
  seq. This is done only for entries that were applied locally, because an installed snapshot does not record which
  batches were skipped.
- A request gets exactly one response, when it is applied or at its deadline. If its batch may be in any node's log
  (`proposals_in_doubt`), the response at the deadline is `Uncertain`. Otherwise it is `NoLeader` or `Timeout`, and the
  request is removed from the batch, so that it is never applied.
- A batch is not proposed once its requests are older than `MAX_REQUEST_DURATION_MS`, because their clients have given
  up. Below `features.EXPIRED_SESSIONS`, this also keeps a node that was partitioned for a long time from proposing
  duplicates whose sessions have expired. `housekeeping.py` retries its own commands from such a batch.
- Pending commands and bytes are bounded. Requests beyond the limit are rejected with `Overloaded`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from danube_raft.config import NEVER, Config
from danube_raft.errors import (
    DanubeRaftError,
    NoLeader,
    RaftStateLost,
    Timeout,
    Uncertain,
)
from danube_raft.kv.machine import Machine
from danube_raft.kv.results import Result, error_message, tuple_fields_size_bytes
from danube_raft.kv.transaction import estimate_visited_records
from danube_raft.node.condition import LOST_FILE
from danube_raft.node.histogram import Histogram
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.queues import QueueLimit
from danube_raft.node.kv_server.clients.requests import (
    STAGE_APPLY,
    STAGE_COMMIT,
    STAGE_WAITING_FOR_LEADER,
    ClientRequest,
    SlowRequestLog,
)
from danube_raft.node.kv_server.data.reads import ReadQueue
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire import codec
from danube_raft.wire.client import OP, REQUEST_ID, STATUS_OK
from danube_raft.wire.cluster_operations import RejectOp
from danube_raft.wire.codec import WireArray, as_named_tuple
from danube_raft.wire.commands import ARGUMENTS, NAME, Command, build_command, pack_batch, to_command
from danube_raft.wire.declarations import Operation
from danube_raft.wire.entry import Entry
from danube_raft.wire.lease_operations import LeaseListOp, LeaseListResult, LeaseRow
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE_ID, MAX_INTEGER, MAX_REQUEST_DURATION_MS
from danube_raft.wire.local import Propose, ProposeRejected
from danube_raft.wire.status import KvStatus
from danube_raft.wire.transactions import TXN, TxnOp

OnApplied = Callable[[], None]
"""Callback for a command that this node proposed on its own behalf, called when the command is applied."""


class ResultWaiter(NamedTuple):
    """Like `OnApplied`, for a callback that needs the command's result."""

    on_result: Callable[[Result], None]


ExpiredRequest = tuple[ClientRequest, DanubeRaftError]

BYTES_CHARGED_PER_VISITED_RECORD = 16
"""Added to a write's size for each record that it is expected to visit on every replica. As a result, fewer expensive
writes share an entry, and fewer can be pending."""
MIN_VISITED_RECORDS_ESTIMATE = 256
"""Lower bound of that record estimate, because a range may grow before the write is applied."""

BYTES_PER_RETRY_DELAY = 4 << 20

LARGE_RESPONSE_BYTES = 4 << 10
"""A write response above this size goes through the read queue, and may be deferred to a later iteration."""


class Batch:
    """Commands that share a log entry, with their request sizes and waiters. A waiter is None after its response."""

    __slots__ = (
        "arrived_at",
        "commands",
        "deadline",
        "first_proposed_at",
        "proposals_in_doubt",
        "request_sizes",
        "retry_at",
        "seq",
        "size",
        "waiters",
    )  # fmt: skip

    def __init__(self) -> None:
        self.seq = 0
        self.commands: list[Command] = []
        self.request_sizes: list[int] = []
        self.waiters: list[ClientRequest | OnApplied | ResultWaiter | None] = []
        self.size = 0
        self.deadline = NEVER
        self.arrived_at = 0
        """Arrival time of the requests, taken at the end of their event-loop iteration."""
        self.first_proposed_at = NEVER
        """Time of the first proposal that was not rejected."""
        self.retry_at = 0
        self.proposals_in_doubt = 0
        """Number of proposals that this node has not rejected. If positive, the batch may be in some node's log."""

    @property
    def retry_delay_factor(self) -> int:
        """A large batch takes long to commit, and each duplicate would delay it further."""
        return 1 + self.size // BYTES_PER_RETRY_DELAY


def cached_result(machine: Machine, command: Command) -> Result:
    """Return the cached session result of a write that an installed snapshot may contain, or Uncertain."""
    return machine.cached_result(command) or (Uncertain.code, machine.revision, (None,))


def _is_too_old_to_propose(batch: Batch, now: int) -> bool:
    """Whether all requests of a batch are older than the longest possible timeout."""
    return now - batch.arrived_at >= MAX_REQUEST_DURATION_MS


class BatchQueue:
    """The batches of this node, from the first request to the applied entry."""

    def __init__(self, config: Config, slow_log: SlowRequestLog | None = None) -> None:
        self._config = config
        self._slow_log = SlowRequestLog(config) if slow_log is None else slow_log
        self._open_batch = Batch()
        self._closed_batches: list[Batch] = []
        self.pending: dict[int, Batch] = {}
        """Closed batches that are not applied yet, by seq."""
        self._next_seq = 1
        self._has_leader = False
        self._overloaded_until = 0
        self.next_tick_at = NEVER
        """When to call `tick` next."""
        self.waiting_commands = 0
        self.waiting_bytes = 0
        self._limit = QueueLimit(config, "{} commands are already pending; retry shortly", self)
        self._latency_histogram = Histogram()
        self._command_count_by_latency_ms: dict[int, int] = {}
        """Command counts by latency in ms, not yet added to `_latency_histogram`."""
        self.timed_out_command_count = 0
        """Number of client commands whose deadline passed before they were applied."""

    @property
    def last_seq(self) -> int:
        """The seq of the newest closed batch, or 0 if there is none."""
        return self._next_seq - 1

    @property
    def durations(self) -> Histogram:
        """Latency of commands, from arrival to response."""
        while self._command_count_by_latency_ms:
            duration_ms, count = self._command_count_by_latency_ms.popitem()
            self._latency_histogram.observe(duration_ms * 1_000_000, count)
        return self._latency_histogram

    def unapplied(self) -> list[Batch]:
        """Return all batches with pending commands, including the open batch."""
        return [batch for batch in (*self.pending.values(), *self._closed_batches, self._open_batch) if batch.commands]

    def waiters(self) -> Iterator[ClientRequest]:
        """Yield the client requests of all pending commands."""
        for batch in self.unapplied():
            yield from (waiter for waiter in batch.waiters if isinstance(waiter, ClientRequest))

    def add(self, command: Command, size: int, waiter: ClientRequest | OnApplied | ResultWaiter) -> None:
        """Add a command to the open batch. `size` is the size of its request in bytes. Raises Overloaded."""
        config, batch = self._config, self._open_batch
        deadline = NEVER
        if isinstance(waiter, ClientRequest):
            deadline = waiter.deadline
            # Fast path: most puts need only these two comparisons.
            limit = self._limit
            if (
                self.waiting_commands >= limit.max_commands_per_owner
                or self.waiting_bytes + size > limit.max_bytes_per_owner
            ):
                limit.check(waiter)
        if batch.size and batch.size + size > config.batch_max_bytes:
            self._close_batch()
            batch = self._open_batch
        batch.commands.append(command)
        batch.request_sizes.append(size)
        batch.waiters.append(waiter)
        batch.size += size
        if deadline < batch.deadline:  # noqa: PLR1730 -- avoids the cost of calling min()
            batch.deadline = deadline
        self.waiting_commands += 1
        self.waiting_bytes += size

    def _close_batch(self) -> None:
        self._closed_batches.append(self._open_batch)
        self._open_batch = Batch()

    def flush(self, now: int) -> list[Propose]:
        """Close the open batch and return the new proposals in seq order."""
        if self._open_batch.commands:
            self._close_batch()
        proposals: list[Propose] = []
        for batch in self._closed_batches:
            batch.seq = self._next_seq
            batch.arrived_at = now
            self._next_seq += 1
            self.pending[batch.seq] = batch
            self.next_tick_at = min(self.next_tick_at, batch.deadline)
            if self._can_propose(now):
                proposals.append(self._propose(batch, now))
            else:
                self.next_tick_at = min(self.next_tick_at, self._overloaded_until or NEVER)
        self._closed_batches.clear()
        return proposals

    def _can_propose(self, now: int) -> bool:
        return self._has_leader and now >= self._overloaded_until

    def _propose(self, batch: Batch, now: int) -> Propose:
        batch.retry_at = now + self._config.propose_retry_ms * batch.retry_delay_factor
        batch.first_proposed_at = min(batch.first_proposed_at, now)
        batch.proposals_in_doubt += 1
        self.next_tick_at = min(self.next_tick_at, now + self._config.propose_retry_ms)
        return Propose(batch.seq, pack_batch(batch.commands))

    def leader_changed(self, has_leader: bool, now: int) -> Iterator[Propose]:
        """Propose all pending batches again, because a new leader may lack the proposals sent to its predecessor."""
        self._has_leader = has_leader
        yield from self._repropose_pending(now)

    def _repropose_pending(self, now: int) -> Iterator[Propose]:
        if self._has_leader:
            for batch in self.pending.values():
                if not _is_too_old_to_propose(batch, now):
                    yield self._propose(batch, now)

    def schedule_retry(self, seq: int, reason: str, by_other_node: bool, now: int) -> None:
        """Schedule the retry of a rejected proposal.

        If this node rejected it, the proposal is in no log. If another node did, a duplicate may still be in flight.
        """
        batch = self.pending.get(seq)
        if batch is None:
            return
        if not by_other_node:
            batch.proposals_in_doubt -= 1
            assert batch.proposals_in_doubt >= 0, "a proposal is rejected at most once"
        if not batch.proposals_in_doubt:
            batch.first_proposed_at = NEVER
        if reason == "overloaded":
            self._overloaded_until = now + self._config.retry_min_ms
        batch.retry_at = now + self._config.retry_min_ms * batch.retry_delay_factor
        self.next_tick_at = min(self.next_tick_at, now + self._config.retry_min_ms)

    def pop_applied(self, seq: int) -> Batch | None:
        """Remove and return batch `seq`, whose entry is being applied. Returns None if it is no longer pending."""
        batch = self.pending.pop(seq, None)
        if batch is not None:
            self._release_queue_space(len(batch.commands), batch.size)
        return batch

    def snapshot_installed(self, seq: int, now: int) -> tuple[list[Batch], list[Propose]]:
        """Handle an installed snapshot in which `seq` is the last batch of this boot epoch.

        Returns the batches up to `seq`, whose results this node did not see, and new proposals for the later batches,
        which may have been lost.
        """
        batches_in_snapshot = [self.pending.pop(batch_seq) for batch_seq in sorted(self.pending) if batch_seq <= seq]
        for batch in batches_in_snapshot:
            self._release_queue_space(len(batch.commands), batch.size)
        return batches_in_snapshot, list(self._repropose_pending(now))

    def record_latencies(self, batches: list[Batch], committed_at: int, now: int) -> None:
        """Record the latency of completed batches, and log their slow requests."""
        for batch in batches:
            duration_ms = now - batch.arrived_at
            self._command_count_by_latency_ms[duration_ms] = self._command_count_by_latency_ms.get(
                duration_ms, 0
            ) + len(batch.commands)
            if duration_ms < self._slow_log.threshold_ms:
                continue
            stages = (
                (STAGE_WAITING_FOR_LEADER, batch.first_proposed_at),
                (STAGE_COMMIT, committed_at),
                (STAGE_APPLY, now),
            )
            for command, waiter in zip(batch.commands, batch.waiters, strict=True):
                if isinstance(waiter, ClientRequest):
                    self._slow_log.record(command[NAME], batch.arrived_at, now, stages)

    def fence(self, seq: int, now: int) -> Iterator[Propose]:
        """Renumber and propose again the pending batches below `seq`, which can never be applied now that `seq` is."""
        overtaken_batch_seqs = [batch_seq for batch_seq in self.pending if batch_seq < seq]
        for old_seq in overtaken_batch_seqs:
            batch = self.pending.pop(old_seq)
            batch.seq = self._next_seq
            batch.proposals_in_doubt = 0
            self._next_seq += 1
            self.pending[batch.seq] = batch
            if self._can_propose(now) and not _is_too_old_to_propose(batch, now):
                yield self._propose(batch, now)

    def _release_queue_space(self, command_count: int, size: int) -> None:
        self.waiting_commands -= command_count
        self.waiting_bytes -= size
        self._limit.invalidate_owner_usage()
        assert self.waiting_commands >= 0 <= self.waiting_bytes, "each command is counted once"

    # ---------------------------------------------------------------- timers

    def tick(self, now: int) -> tuple[list[Propose], list[ExpiredRequest]]:
        """Return the proposals to retry, and the requests whose deadline has passed."""
        if now < self.next_tick_at:
            return [], []
        self.next_tick_at = NEVER
        retried_proposals: list[Propose] = []
        expired_requests: list[ExpiredRequest] = []
        for seq, batch in list(self.pending.items()):
            if now >= batch.deadline:
                expired_requests += self._expire_overdue_requests(batch, now)
                if not batch.commands:
                    del self.pending[seq]
                    continue
            if _is_too_old_to_propose(batch, now):
                del self.pending[seq]
                self._release_queue_space(len(batch.commands), batch.size)
                continue
            retry_at = batch.retry_at
            if self._has_leader and now >= retry_at and self._can_propose(now):
                retried_proposals.append(self._propose(batch, now))
            elif self._has_leader:
                self.next_tick_at = min(self.next_tick_at, max(retry_at, self._overloaded_until))
            self.next_tick_at = min(self.next_tick_at, batch.deadline, batch.arrived_at + MAX_REQUEST_DURATION_MS)
        return retried_proposals, expired_requests

    def expire_all(self, now: int) -> None:
        """Make the next `tick` fail every pending request."""
        for batch in self.pending.values():
            for position, waiter in enumerate(batch.waiters):
                if isinstance(waiter, ClientRequest):
                    batch.waiters[position] = waiter._replace(deadline=now)
                    batch.deadline = self.next_tick_at = now

    def _expire_overdue_requests(self, batch: Batch, now: int) -> list[ExpiredRequest]:
        client_waiters = [
            (position, waiter) for position, waiter in enumerate(batch.waiters) if isinstance(waiter, ClientRequest)
        ]
        overdue_positions = [position for position, waiter in client_waiters if waiter.deadline <= now]
        expired_requests = [
            (waiter, self._deadline_error(batch)) for _, waiter in client_waiters if waiter.deadline <= now
        ]
        self.timed_out_command_count += len(overdue_positions)
        if self._slow_log.is_slow(now - batch.arrived_at):
            stages = ((STAGE_WAITING_FOR_LEADER, min(batch.first_proposed_at, now)), (STAGE_COMMIT, now))
            for position in overdue_positions:
                self._slow_log.record(str(batch.commands[position][NAME]), batch.arrived_at, now, stages)
        if batch.proposals_in_doubt:
            for position in overdue_positions:
                batch.waiters[position] = None
        else:
            self._remove_commands(batch, set(overdue_positions))
        batch.deadline = min([waiter.deadline for _, waiter in client_waiters if waiter.deadline > now], default=NEVER)
        return expired_requests

    def _deadline_error(self, batch: Batch) -> DanubeRaftError:
        if batch.proposals_in_doubt:
            return Uncertain("the deadline passed before the write was applied; it may still be applied")
        if not self._has_leader:
            return NoLeader("timed out waiting for a leader; the write was not applied")
        return Timeout("timed out before the write could be proposed; it was not applied")

    def _remove_commands(self, batch: Batch, positions: set[int]) -> None:
        removed_bytes = sum(batch.request_sizes[position] for position in positions)
        remaining_positions = [position for position in range(len(batch.commands)) if position not in positions]
        batch.commands = [batch.commands[position] for position in remaining_positions]
        batch.request_sizes = [batch.request_sizes[position] for position in remaining_positions]
        batch.waiters = [batch.waiters[position] for position in remaining_positions]
        batch.size -= removed_bytes
        self._release_queue_space(len(positions), removed_bytes)


def _trim_lease_page_for_old_clients(request: ClientRequest, page: LeaseListResult) -> LeaseListResult:
    """Limit a page of leases to the IDs below 2^53 or 2^63 if it starts there, unless it is for the etcd process.

    Clients of releases 0.1.0 and 0.2.0 request the next page from the last ID plus one, and fail beyond those limits.
    """
    if request.is_from_etcd_port:
        return page
    first_id = request.parse(LeaseListOp).first
    id_limit = next((id_limit for id_limit in (MAX_INTEGER, FIRST_NEGATIVE_LEASE_ID) if first_id < id_limit), None)
    if id_limit is None:
        return page
    return LeaseListResult(tuple([row for row in page.rows if as_named_tuple(LeaseRow, row).lease < id_limit]))


class WriteService(Service):
    """Proposes client writes and this node's own commands, applies committed entries, and sends the responses."""

    def __init__(self, replica: Replica, access: Access, read_queue: ReadQueue) -> None:
        self.messages = {ProposeRejected: self._on_proposal_rejected}
        self.batches = BatchQueue(replica.config, replica.slow_log)
        self._replica = replica
        self._access = access
        self._read_queue = read_queue
        self._node_id, self._boot_epoch = replica.identity.node_id, replica.identity.boot_epoch
        self._completed_batches: list[Batch] = []

    def write(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        """Propose a client's write at the end of this event-loop iteration. Raises Overloaded."""
        self.batches.add(self.build_command(request), request.size, request)
        self.wake()

    def propose_rejection(self, request: ClientRequest, rejection: RejectOp) -> None:
        """Propose `rejection` in place of a client's write, with the write's session and serial. Raises Overloaded."""
        _, session, serial, low_water = self.build_command(request)[:ARGUMENTS]
        command = build_command(rejection, session=session, serial=serial, low_water=low_water)
        # The queue retains the whole request until the response.
        self.batches.add(command, request.size, request)
        self.wake()

    def build_command(self, request: ClientRequest) -> Command:
        """Build the log command for a request."""
        if request.key:
            return self._access.build_command(request)
        return to_command(request.fields, self._replica.machine.feature_level)

    def propose_read_heavy_write(self, request: ClientRequest, now: int) -> None:
        """Propose a write that may read as much as a range read, and may return far more data than it sends.

        Raises Overloaded, including when the read queue is full, because the response may have to be queued there.
        """
        self._read_queue.limit.check(request, reserve=False)
        op, mvcc_history = request.fields[OP], self._replica.machine.history
        estimated_visited_records = estimate_visited_records(mvcc_history, request.parse(TxnOp)) if op == TXN else None
        if estimated_visited_records is not None or op == "lease_list":
            request = request._replace(
                size=request.size
                + BYTES_CHARGED_PER_VISITED_RECORD * max(estimated_visited_records or 0, MIN_VISITED_RECORDS_ESTIMATE)
            )
        self.write(request._replace(on_success=self._respond_within_budget), now)

    def _respond_within_budget(self, request: ClientRequest, revision: int, result: WireArray) -> None:
        """Respond, passing a large response through the read queue.

        Encoding a thousand large responses in one iteration could exhaust memory.
        """
        if request.fields[OP] == "lease_list":
            result = _trim_lease_page_for_old_clients(request, LeaseListOp.read_result(result))
        size = tuple_fields_size_bytes(result)

        def respond(request: ClientRequest, now: int) -> None:  # noqa: ARG001
            self._read_queue.spend_budget(0, size)
            self._replica.replies.add(
                request.envelope, request.fields[REQUEST_ID], STATUS_OK, revision, result, request
            )

        if size > LARGE_RESPONSE_BYTES:
            self._read_queue.add(request, respond)
        else:
            respond(request, 0)

    def propose(self, op: Operation[Any], on_applied: OnApplied = lambda: None) -> None:
        """Propose a command on this node's own behalf at the end of this iteration.

        Calls `on_applied` once it is applied.
        """
        self.propose_command(build_command(op), on_applied)

    def propose_command(self, command: Command, on_applied: OnApplied | ResultWaiter = lambda: None) -> None:
        """Like `propose`, for a complete command of any session."""
        self.batches.add(command, len(codec.pack(command)), on_applied)
        self.wake()

    def tick(self, now: int) -> None:
        """Propose this iteration's batch, retry lost proposals, and fail overdue requests."""
        batches, replica = self.batches, self._replica
        replica.send(*batches.flush(now))
        if now >= batches.next_tick_at:
            retries, expired = batches.tick(now)
            replica.send(*retries)
            for request, error in expired:
                replica.reject(request, error)
        self.wake(batches.next_tick_at)

    def role_changed(self, now: int) -> None:
        self._replica.send(*self.batches.leader_changed(self._replica.leader_id != 0, now))
        self.wake(self.batches.next_tick_at)

    def condition_changed(self, now: int) -> None:
        if self._replica.condition.has(LOST_FILE):
            self.batches.expire_all(now)
            self.wake()

    def _on_proposal_rejected(self, message: ProposeRejected, now: int) -> None:
        self.batches.schedule_retry(message.seq, message.reason, message.by_other_node, now)
        self.wake(self.batches.next_tick_at)

    # ---------------------------------------------------------------- applying

    def apply(self, entry: Entry, now: int) -> None:
        """Apply a committed entry. If it is a batch from this node's current boot epoch, respond to its clients.

        This node applies its own batch from the commands that it still has in memory. The other replicas decode the
        same commands from the entry.
        """
        machine = self._replica.machine
        node_id, boot_epoch, seq = entry.origin
        if node_id != self._node_id or boot_epoch != self._boot_epoch:
            machine.apply(entry)
            if node_id == self._node_id:
                self._check_boot_epoch()
            return
        batch = self.batches.pop_applied(seq)
        results = machine.apply(entry, None if batch is None else batch.commands)
        if batch is None:
            self._check_boot_epoch()
        else:
            assert results is not None, "a pending batch has not been applied before"
            self._respond_to_batch(batch, results)
            self._completed_batches.append(batch)
        if self.batches.pending:
            self._replica.send(*self.batches.fence(seq, now))

    def record_latencies(self, committed_at: int, now: int) -> None:
        """Record latencies after all entries of a message have been applied."""
        if self._completed_batches:
            self.batches.record_latencies(self._completed_batches, committed_at, now)
            self._completed_batches.clear()

    def _respond_to_batch(self, batch: Batch, results: Sequence[Result]) -> None:
        add_reply = self._replica.replies.add
        for waiter, (status, revision, result) in zip(batch.waiters, results, strict=True):
            if isinstance(waiter, ClientRequest):
                if status != STATUS_OK:
                    result = error_message(status, *result), *result
                elif waiter.on_success is not None:
                    waiter.on_success(waiter, revision, result)
                    continue
                add_reply(waiter.envelope, waiter.fields[REQUEST_ID], status, revision, result, waiter)
            elif isinstance(waiter, ResultWaiter):
                waiter.on_result((status, revision, result))
            elif waiter is not None:
                waiter()

    def state_replaced(self, now: int) -> None:
        """Respond to the batches that the new state covers, using the results cached in their sessions."""
        self._check_boot_epoch()
        machine = self._replica.machine
        boot_epoch, seq = machine.origins.get(self._node_id, (0, 0))
        if boot_epoch == self._boot_epoch:
            covered_batches, retries = self.batches.snapshot_installed(seq, now)
            for batch in covered_batches:
                self._respond_to_batch(batch, [cached_result(machine, command) for command in batch.commands])
            self._replica.send(*retries)

    def _check_boot_epoch(self) -> None:
        """Raise RaftStateLost if the state has a batch from this node that is newer than any this process created.

        `boot_epoch.json` counts the node's starts, and replicas use that number to distinguish batches. If the file is
        a stale copy, they would discard this process's batches as duplicates. The applied batches are in the log or in
        a snapshot, so the node detects the problem before it creates its first batch.
        """
        applied_epoch, applied_seq = self._replica.machine.origins.get(self._node_id, (0, 0))
        if (applied_epoch, applied_seq) > (self._boot_epoch, self.batches.last_seq):
            raise RaftStateLost(
                f"boot_epoch.json is a stale copy: it gives this start boot epoch {self._boot_epoch}, but "
                f"a batch from boot epoch {applied_epoch} is already applied"
            )

    def report(self) -> KvStatus:
        return {
            "proposals_pending": self.batches.waiting_commands,
            "proposals_failed": self.batches.timed_out_command_count,
            "write_seconds": self.batches.durations.report(),
        }
