"""The write path: batches client writes into log entries, applies committed entries, and sends the responses.

`batch_queue.py` decides when a batch is proposed, and fails the requests that miss their deadlines.

If a batch only repeats writes that are already on their way, consensus replaces it with an empty batch
(`consensus/forwarding.py`). Its requests then get the results that the sessions hold at that entry, which are what
applying the duplicates would have returned. If a result is missing, the batch is proposed again in full.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from danube_raft.errors import RaftStateLost, Uncertain
from danube_raft.kv.machine import Machine
from danube_raft.kv.results import Result, error_message, tuple_fields_size_bytes
from danube_raft.kv.work import OPERATIONS_WITH_WORK, estimate_visited_records, estimate_work
from danube_raft.node.condition import LOST_FILE
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.histogram import Stopwatch
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.batch import BYTES_PER_WORK, Batch, OnApplied, ResultWaiter
from danube_raft.node.kv_server.data.batch_queue import BatchQueue
from danube_raft.node.kv_server.data.reads import ReadQueue
from danube_raft.node.kv_server.data.renewals import RenewalPacer
from danube_raft.node.kv_server.service import Replica, Service, Stage
from danube_raft.node.renewal_delay import HoldBackoff
from danube_raft.wire import codec
from danube_raft.wire.client import OP, REQUEST_ID, STATUS_OK, parse_operation
from danube_raft.wire.cluster_operations import RejectOp
from danube_raft.wire.codec import WireArray, as_named_tuple
from danube_raft.wire.commands import ARGUMENTS, EMPTY_BATCH, NO_SENDER, Command, build_command
from danube_raft.wire.declarations import Operation
from danube_raft.wire.entry import Entry
from danube_raft.wire.lease_operations import LeaseListOp, LeaseListResult, LeaseRow
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE_ID, MAX_INTEGER
from danube_raft.wire.local import ProposeRejected, Received
from danube_raft.wire.status import KvStatus
from danube_raft.wire.transactions import TXN, TxnOp

MIN_VISITED_RECORDS_ESTIMATE = 256
"""Each record that a transaction is expected to visit adds to its size, so that fewer expensive writes can be pending.
The estimate is at least this, because a range may grow before the write is applied."""

LARGE_RESPONSE_BYTES = 4 << 10
"""A write response above this size goes through the read queue, and may be deferred to a later iteration."""
MAX_MEASURED_RESPONSE_BYTES = 2 << 20
"""A larger response counts as the budget of a whole iteration, because measuring it takes longer than encoding it."""


def cached_result(machine: Machine, command: Command) -> Result:
    """Return the cached session result of a write that an installed snapshot may contain, or Uncertain."""
    return machine.cached_result(command) or (Uncertain.code, machine.revision, (None,))


def _trim_lease_page(request: ClientRequest, page: LeaseListResult) -> LeaseListResult:
    """Limit a page of leases to the IDs below 2^53 or 2^63 if it starts there, unless it is for the etcd process.

    The protocol guarantees this, because not every language represents larger IDs exactly.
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

    stage = Stage.FLUSH

    def __init__(self, replica: Replica, access: Access, read_queue: ReadQueue, stopwatch: Stopwatch) -> None:
        self.messages = {ProposeRejected: self._on_proposal_rejected, Received: self._on_received}
        self.batches = BatchQueue(replica.config, replica.slow_log, replica.reject)
        self._replica = replica
        self.build_command = access.build_command
        self._read_queue = read_queue
        self._stopwatch = stopwatch
        self._node_id = replica.identity.node_id
        self._boot_epoch = replica.identity.boot_epoch
        self._completed_batches: list[Batch] = []
        self._renewal_pacer = RenewalPacer()
        self._hold_backoff = HoldBackoff()
        self._last_applied_at = 0
        self._apply_ended_at = 0
        """`now` is older than this in an iteration that has applied expensive entries."""

    def write(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        """Propose a client's write at the end of this event-loop iteration. Raises Overloaded."""
        work = 0
        if request.fields[OP] in OPERATIONS_WITH_WORK:
            work = estimate_work(self._replica.machine, parse_operation(request.fields))
        self.batches.add(self.build_command(request), request.size, request, work=work)
        self.wake()

    def renew(self, request: ClientRequest, now: int) -> None:
        """Like `write`, for a lease renewal, which may wait for other commands to share its entry."""
        machine = self._replica.machine
        cluster_time_ms = machine.cluster_ms + now - self._last_applied_at
        delay_ms = self._renewal_pacer.choose_delay_ms(request, machine, cluster_time_ms, now)
        if not self._hold_backoff.try_hold(delay_ms, now, joins_hold=self.batches.is_holding()):
            delay_ms = 0
        self.write(request, now)
        self.batches.hold_last_command(now + delay_ms)

    def propose_rejection(self, request: ClientRequest, rejection: RejectOp) -> None:
        """Propose `rejection` in place of a client's write, with the write's session and serial. Raises Overloaded."""
        _, session, serial, low_water = self.build_command(request)[:ARGUMENTS]
        command = build_command(rejection, session=session, serial=serial, low_water=low_water)
        # The queue retains the whole request until the response.
        self.batches.add(command, request.size, request)
        self.wake()

    def propose_read_heavy_write(self, request: ClientRequest, now: int) -> None:
        """Propose a write that may read as much as a range read, and may return far more data than it sends.

        Raises Overloaded, including when the read queue is full, because the response may have to be queued there.
        """
        self._read_queue.limit.check(request, reserve=False)
        op = request.fields[OP]
        mvcc_history = self._replica.machine.history
        estimated_visited_records = None
        if op == TXN:
            estimated_visited_records = estimate_visited_records(mvcc_history, request.parse(TxnOp))
        if estimated_visited_records is not None or op == "lease_list":
            record_count = max(estimated_visited_records or 0, MIN_VISITED_RECORDS_ESTIMATE)
            request = request._replace(size=request.size + BYTES_PER_WORK * record_count)
        self.write(request._replace(on_success=self._respond_within_budget), now)

    def _respond_within_budget(self, request: ClientRequest, revision: int, result: WireArray) -> None:
        """Respond, passing a large response through the read queue.

        Encoding a thousand large responses in one iteration could exhaust memory.
        """
        if request.fields[OP] == "lease_list":
            result = _trim_lease_page(request, LeaseListOp.read_result(result))
        size = tuple_fields_size_bytes(result, MAX_MEASURED_RESPONSE_BYTES)
        if size > MAX_MEASURED_RESPONSE_BYTES:
            size = self._replica.config.turn_reply_max_bytes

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

    def propose_command(
        self,
        command: Command,
        on_applied: OnApplied | ResultWaiter = lambda: None,
        sender: bytes = NO_SENDER,
        user: Hashable = None,
    ) -> None:
        """Like `propose`, for a complete command of any session and sender. It follows the writes of `user`."""
        self.batches.add(command, len(codec.pack(command)), on_applied, sender, user=user)
        self.wake()

    def tick(self, now: int) -> None:
        for proposal in self.batches.tick(now if now > self._apply_ended_at else self._apply_ended_at):
            self._replica.outbox.append((CONSENSUS, proposal))
        self.wake(self.batches.next_tick_at)

    def role_changed(self, now: int) -> None:
        self.batches.leader_changed(self._replica.role.term, self._replica.leader_id != 0, now)
        self.wake(self.batches.next_tick_at)

    def condition_changed(self, now: int) -> None:
        if self._replica.condition.has(LOST_FILE):
            self.batches.expire_all(now)
            self.wake()

    def _on_received(self, message: Received, now: int) -> None:
        self.batches.on_received(message.seq, now)
        self.wake()

    def _on_proposal_rejected(self, message: ProposeRejected, now: int) -> None:
        self.batches.on_rejected(message.seq, message.by_other_node, now)
        self.wake(self.batches.next_tick_at)

    # ---------------------------------------------------------------- applying

    def apply(self, entry: Entry, now: int) -> None:
        """Apply a committed entry. If it is a batch from this node's current boot epoch, respond to its clients.

        This node applies its own batch from the commands that it still has in memory. The other replicas decode the
        same commands from the entry.
        """
        machine = self._replica.machine
        self._last_applied_at = now
        node_id, boot_epoch, seq = entry.origin
        if node_id != self._node_id or boot_epoch != self._boot_epoch:
            machine.apply(entry)
            if node_id == self._node_id:
                self._check_boot_epoch()
            return

        batch = self.batches.pop_applied(seq, now)
        if batch is None:
            machine.apply(entry)
            self._check_boot_epoch()
        elif entry.payload == EMPTY_BATCH:
            machine.apply(entry)
            self._respond_to_duplicates(batch)
        else:
            results = self._apply_timed(entry, batch) if batch.work else machine.apply(entry, batch.items)
            assert results is not None, "a batch in flight has not been applied before"
            self._respond_to_batch(batch, results)
            self._completed_batches.append(batch)

        if self.batches.queued:
            self.wake()

    def _apply_timed(self, entry: Entry, batch: Batch) -> list[Result] | None:
        started_ns = self._stopwatch()
        results = self._replica.machine.apply(entry, batch.items)
        batch.apply_ns = self._stopwatch() - started_ns
        return results

    def _respond_to_duplicates(self, batch: Batch) -> None:
        results = [result for result in map(self._replica.machine.find_duplicate_result, batch.commands) if result]
        if len(results) == len(batch.commands):
            self._respond_to_batch(batch, results)
            self._completed_batches.append(batch)
        else:
            self.batches.requeue_unapplied(batch)

    def record_latencies(self, committed_at: int, started_at: int, ended_at: int) -> None:
        """Record the times of a message whose entries have all been applied."""
        self._apply_ended_at = ended_at
        if ended_at > started_at and self._replica.caught_up:
            self.batches.work_window.record_busy_time(started_at, ended_at)
        if self._completed_batches:
            self.batches.record_latencies(self._completed_batches, committed_at, ended_at)
            for batch in self._completed_batches:
                if batch.work:
                    self.batches.record_work(batch, ended_at, len(self._replica.machine.member_ids))
            self._completed_batches = []

    def _respond_to_batch(self, batch: Batch, results: Sequence[Result]) -> None:
        add_reply = self._replica.replies.add
        for waiter, (status, revision, result) in zip(batch.waiters, results, strict=True):
            if isinstance(waiter, ClientRequest):
                if status != STATUS_OK:
                    (details,) = result
                    result = error_message(status, details, waiter.fields[OP]), details
                elif waiter.on_success is not None:
                    waiter.on_success(waiter, revision, result)
                    continue
                add_reply(waiter.envelope, waiter.fields[REQUEST_ID], status, revision, result, waiter)
            elif isinstance(waiter, ResultWaiter):
                waiter.on_result((status, revision, result))
            elif waiter is not None:
                waiter()

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        """Respond to the batches that the new state covers, using the results cached in their sessions."""
        self._check_boot_epoch()
        machine = self._replica.machine
        boot_epoch, seq = machine.origins.get(self._node_id, (0, 0))
        if boot_epoch == self._boot_epoch:
            for batch in self.batches.pop_covered(seq):
                self._respond_to_batch(batch, [cached_result(machine, command) for command in batch.commands])
            self.wake()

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
