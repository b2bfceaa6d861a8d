"""The batches of this node, from the first request to the applied entry.

The writes of one event-loop iteration form a batch. It is *queued* until there is a leader, and space in the windows
for bytes (`proposal_window.py`) and for work (`work_window.py`). It is then *in flight* under a new sequence number,
`seq`. The state machine applies a batch only if its (boot epoch, seq) is the highest so far from this node, so applying
a seq *fences* all lower ones.

    queued ─── proposed ──► in flight ──► applied
       ▲                        │
       └────────────────────────┘ fenced, or rejected by this node's consensus

A batch that has only renewals may stay open for several iterations (`renewals.py`). Any other command closes it.

Invariants:
- A queued batch is in no entry that can be applied, and only a queued batch is proposed. A payload is therefore sent
  again only after its loss is certain. A timer sends a *loss check*, an empty batch that fences what was lost.
- After a rejection or a change of term, only loss checks are sent until the affected batches are applied or fenced.
- A user's writes are proposed in order of arrival, and users take turns (`write_turns.py`). Lease renewals pass the
  queue, so that it does not expire their leases. A user's releases on the etcd port take turns of their own.
- Only an entry that was applied locally fences, because a snapshot does not record which batches were skipped.
- A request gets exactly one response. At its deadline, that is `Uncertain` if it is in flight. A queued request is
  rejected and removed, at its deadline or when it cannot meet it any more.
- A batch is dropped after `MAX_REQUEST_DURATION_MS`. `housekeeping.py` retries its own commands from such a batch.
- Pending commands and bytes are bounded (`clients/queues.py`).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Hashable, Iterator
from itertools import chain
from operator import attrgetter

from danube_raft.config import NEVER, Config
from danube_raft.errors import DanubeRaftError, NoLeader, Timeout, Uncertain
from danube_raft.node.histogram import Histogram
from danube_raft.node.kv_server.clients.queues import QueueLimit
from danube_raft.node.kv_server.clients.requests import (
    STAGE_APPLY,
    STAGE_COMMIT,
    STAGE_WAITING_FOR_LEADER,
    ClientRequest,
    SlowRequestLog,
)
from danube_raft.node.kv_server.data.batch import BYTES_PER_WORK, Batch, OnApplied, ResultWaiter
from danube_raft.node.kv_server.data.proposal_window import LIGHT_LOAD_BYTES, ProposalWindow
from danube_raft.node.kv_server.data.work_window import WorkWindow
from danube_raft.node.kv_server.data.write_turns import WriteTurns
from danube_raft.wire.codec import new_tuple
from danube_raft.wire.commands import EMPTY_BATCH, NAME, NO_SENDER, Command
from danube_raft.wire.lease_operations import LeaseKeepAliveOp
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.local import Propose

MIN_IDENTIFIED_WRITE_BYTES = 1 << 10
"""A duplicate of a smaller write costs too little to detect it before it is replicated."""
LATENCY_MARGIN_FACTOR = 2
"""In an overload, a queued write needs this multiple of the peak latency left, or most of its timeout."""
MAX_BATCH_WORK = 20_000
"""Only a single command may exceed it."""
FIRST_PROPOSED_POSITION = -(1 << 62)
"""A batch that is queued again goes before all that have never been proposed, in the order of its first seq."""
RENEWALS_POSITION = FIRST_PROPOSED_POSITION - 1

_RENEWAL_OP_NAME = LeaseKeepAliveOp.declaration.name
_RELEASES = "releases"
_get_position = attrgetter("position")


class BatchQueue:
    """The queued batches and the batches in flight. `reject` sends an error response."""

    def __init__(
        self, config: Config, slow_log: SlowRequestLog, reject: Callable[[ClientRequest, DanubeRaftError], None]
    ) -> None:
        self._config = config
        self._slow_log = slow_log
        self._reject = reject

        self._open_batch = Batch()
        self._open_renewals = Batch(is_renewals=True)
        self._closed_batches: list[Batch] = []
        self._open_batches_by_user: dict[Hashable, list[Batch]] = {}
        """The batches of heavy users in this iteration."""
        self._turns = WriteTurns()
        self.queued: deque[Batch] = deque()
        self._in_flight: OrderedDict[int, Batch] = OrderedDict()
        """By seq, in ascending order."""
        self.window = ProposalWindow(config.batch_max_bytes)
        self.work_window = WorkWindow()
        self._resumes_at = NEVER
        """When the first queued batch no longer waits for the pause of the work window."""

        self._shedding_until = 0
        """Only a failed request proves an overload. A burst, a short stall or an election rejects nothing."""
        self.last_seq = 0
        """The seq of the newest proposal."""
        self._awaited_seq = 0
        """No batch is proposed until this seq is applied or fenced. 0 if there is none."""
        self._loss_check_seq = -1
        self._loss_check_at = NEVER
        self._term = 0
        self._has_leader = False

        self._expiries: list[tuple[int, int, Batch]] = []
        """Each batch that is queued or in flight, sorted by its `expiry`."""
        self._last_expiry_number = 0

        self.waiting_commands = 0
        self.waiting_bytes = 0
        self._limit = QueueLimit(config, "commands", self)

        self._latency_histogram = Histogram()
        self._command_count_by_latency_ms: defaultdict[int, int] = defaultdict(int)
        """Command counts by latency in ms, not yet added to `_latency_histogram`."""
        self.timed_out_command_count = 0
        """Number of client commands that could not be applied by their deadline."""

    @property
    def next_tick_at(self) -> int:
        """When to call `tick`, unless a command is added or the state of a batch changes before."""
        next_expiry_at = self._expiries[0][0] if self._expiries else NEVER
        return min(self._loss_check_at, self._open_batch.held_until, self._resumes_at, next_expiry_at)

    @property
    def durations(self) -> Histogram:
        """Latency of commands, from arrival to response."""
        while self._command_count_by_latency_ms:
            duration_ms, command_count = self._command_count_by_latency_ms.popitem()
            self._latency_histogram.observe(duration_ms * 1_000_000, command_count)
        return self._latency_histogram

    def unapplied(self) -> list[Batch]:
        """Return all batches with pending commands, including the open batch."""
        batches = (
            *self._in_flight.values(),
            *self.queued,
            *self._closed_batches,
            *chain.from_iterable(self._open_batches_by_user.values()),
            self._open_batch,
            self._open_renewals,
        )
        return [batch for batch in batches if batch.commands]

    def waiters(self) -> Iterator[ClientRequest]:
        """Yield the client requests of all pending commands."""
        for batch in self.unapplied():
            yield from (waiter for waiter in batch.waiters if isinstance(waiter, ClientRequest))

    def add(
        self,
        command: Command,
        size: int,
        waiter: ClientRequest | OnApplied | ResultWaiter,
        sender: bytes = NO_SENDER,
        work: int = 0,
        user: Hashable = None,
    ) -> None:
        """Add a command to an open batch. Raises Overloaded.

        `size` is the size of its request in bytes, and `work` its estimate in `kv/work.py`. `sender` and `user` apply
        if the waiter is no request. With `user`, the command stays behind the earlier writes of that user.
        """
        deadline = NEVER
        if isinstance(waiter, ClientRequest):
            deadline = waiter.deadline
            sender = waiter.sender
            # Fast path: most puts need only these comparisons.
            limit = self._limit
            needs_limit_check = (
                self.waiting_commands >= limit.max_commands_per_owner
                or self.waiting_bytes + size > limit.max_bytes_per_owner
                or limit.usage_by_owner is not None
            )
            if needs_limit_check:
                limit.check(waiter)

        batch = self._open_batch
        may_wait = work or self.queued or self._open_batches_by_user or self.waiting_bytes + size > self.window.limit
        if may_wait:
            if isinstance(waiter, ClientRequest):
                user = (waiter.user, _RELEASES) if waiter.is_release else waiter.user
            batch = self._choose_batch(command, size, work, user)
            batch.work += work
        elif batch.size and batch.size + size > self.window.max_batch_bytes:
            batch = self._close_batch()

        # `Batch.pack` writes a sender only where it differs from its predecessor.
        if sender and (not batch.senders or sender != batch.senders[-1]):
            size += len(sender)
        batch.commands.append(command)
        batch.senders.append(sender)
        batch.request_sizes.append(size)
        batch.waiters.append(waiter)
        batch.size += size
        if deadline < batch.deadline:  # noqa: PLR1730 -- avoids the cost of calling min()
            batch.deadline = deadline

        self.waiting_commands += 1
        self.waiting_bytes += size

    def _choose_batch(self, command: Command, size: int, work: int, user: Hashable) -> Batch:
        """Return the open batch for a command that may have to wait, and charge its user."""
        is_renewal = command[NAME] == _RENEWAL_OP_NAME
        if is_renewal and self.queued and self._can_renewal_pass(size, work):
            return self._open_renewals
        if user is None:
            return self._find_shared_batch(size, work)

        if is_renewal:
            # A renewal that cannot pass the queue must still not wait for the other writes of its user.
            user = user, _RENEWAL_OP_NAME
        cost = size + BYTES_PER_WORK * work
        if self._turns.can_share(user, cost):
            batch = self._find_shared_batch(size, work)
        else:
            batches = self._open_batches_by_user.setdefault(user, [])
            if not batches or self._is_full(batches[-1], size, work):
                batches.append(Batch(is_shared=False))
            batch = batches[-1]
        self._turns.charge(batch, user, cost)
        return batch

    def _can_renewal_pass(self, size: int, work: int) -> bool:
        renewals = self._open_renewals
        if work and not self.work_window.can_renew(renewals.work, self.window.disk_latency_ms):
            return False
        return renewals.size + size <= self._config.batch_max_bytes

    def _find_shared_batch(self, size: int, work: int) -> Batch:
        return self._close_batch() if self._is_full(self._open_batch, size, work) else self._open_batch

    def _is_full(self, batch: Batch, size: int, work: int) -> bool:
        has_room = batch.size + size <= self.window.max_batch_bytes and batch.work + work <= MAX_BATCH_WORK
        return batch.size > 0 and not has_room

    def has_own_batches(self, user: Hashable) -> bool:
        """Whether a command that names no user could overtake writes of this one."""
        return not self._turns.can_share(user, 0)

    def is_holding(self) -> bool:
        """Whether a command is waiting for others to share its batch."""
        return self._open_batch.held_count > 0

    def hold_last_command(self, until: int) -> None:
        """Let the command that was just added wait for others until this time, unless batches are queued."""
        if not (self.queued or self._closed_batches or self._open_batches_by_user):
            self._open_batch.held_count += 1
            self._open_batch.held_until = min(self._open_batch.held_until, until)

    def _close_batch(self) -> Batch:
        """Close the shared batch, and return the next."""
        self._closed_batches.append(self._open_batch)
        self._open_batch = Batch()
        return self._open_batch

    # ---------------------------------------------------------------- proposing

    def tick(self, now: int) -> list[Propose]:
        """Queue this iteration's batches, fail overdue requests, and return the proposals to send."""
        open_batch = self._open_batch
        has_urgent_command = len(open_batch.commands) > open_batch.held_count or self._open_batches_by_user
        if has_urgent_command or now >= open_batch.held_until:
            self._queue_open_batches(now)
        if self._open_renewals.commands:
            self._start_timers(self._open_renewals, now)
            self._open_renewals.position = RENEWALS_POSITION
            self.queued.appendleft(self._open_renewals)
            self._open_renewals = Batch(is_renewals=True)

        while self._expiries and now >= self._expiries[0][0]:
            _, _, expired_batch = self._expiries[0]
            self._expire(expired_batch, now)
        proposals = self._check_if_overdue(now) if now >= self._loss_check_at else []

        self._resumes_at = NEVER
        queued = self.queued
        while queued and self._has_leader and not self._awaited_seq:
            batch = queued[0]
            must_wait = not batch.is_renewals
            if must_wait and batch.arrived_at < now < self._shedding_until:
                self._shed_late_requests(batch, now)
            if batch.commands:
                if must_wait and self.window.used and not self.window.has_space(batch.deadline - now):
                    break
                if must_wait and batch.work and not self._can_start_work(batch, now):
                    break
                proposals.append(self._propose(batch, now))
            else:
                self._cancel_expiry(batch)
                self._turns.release(batch)
            queued.popleft()
        return proposals

    def _queue_open_batches(self, now: int) -> None:
        batch = self._open_batch
        if not (self.queued or self._closed_batches or self._open_batches_by_user or batch.cost_by_user):
            # A lone batch needs no turn. Its position of 0 keeps it before all later batches.
            self._open_batch = Batch()
            self._start_timers(batch, now)
            self.queued.append(batch)
            return

        if batch.commands:
            self._close_batch()
        batches = self._closed_batches
        self._closed_batches = []
        if self._open_batches_by_user:
            batches += chain.from_iterable(self._open_batches_by_user.values())
            self._open_batches_by_user.clear()

        for batch in batches:
            self._start_timers(batch, now)
            self._turns.assign_position(batch, self.queued)
            insort(self.queued, batch, key=_get_position)

    def _can_start_work(self, batch: Batch, now: int) -> bool:
        if self.work_window.is_paused(batch.work, now):
            self._resumes_at = self.work_window.paused_until
            return False
        return self.work_window.used < self.work_window.limit

    def _start_timers(self, batch: Batch, now: int) -> None:
        batch.arrived_at = now
        self._schedule_expiry(batch)
        loss_check_at = now + self._config.propose_retry_ms
        if loss_check_at < self._loss_check_at:  # noqa: PLR1730 -- avoids the cost of calling min()
            self._loss_check_at = loss_check_at

    def _propose(self, batch: Batch, now: int) -> Propose:
        self.last_seq += 1
        self._in_flight[self.last_seq] = batch
        if batch.position > 0:
            self._turns.record_turn(batch, len(self.queued))
        if batch.position >= 0:
            batch.position = FIRST_PROPOSED_POSITION + self.last_seq
        self.window.used += batch.size
        if batch.work:
            self._add_work_in_flight(batch, batch.work)
            batch.load_work = self.work_window.used
        batch.proposed_at = now
        batch.load_bytes = self.window.used
        batch.timeout_ms = batch.deadline - batch.arrived_at

        payload = batch.pack()
        is_large = batch.size >= MIN_IDENTIFIED_WRITE_BYTES
        has_large_writes = is_large and len(payload) >= MIN_IDENTIFIED_WRITE_BYTES * len(batch.commands)
        write_ids = batch.list_write_ids() if has_large_writes else ()
        return new_tuple(Propose, (self.last_seq, payload, write_ids))

    def _add_work_in_flight(self, batch: Batch, work: int) -> None:
        if batch.is_renewals:
            self.work_window.renewal_work += work
        else:
            self.work_window.used += work

    def _check_if_overdue(self, now: int) -> list[Propose]:
        """Return a loss check if the oldest batch in flight is overdue, or if a seq is awaited."""
        interval_ms = self._config.propose_retry_ms
        if not self._has_leader or not self.waiting_commands:
            # Without a pending batch there is no order to keep, and the next batch tests the leader just as well.
            self._loss_check_at = NEVER
            self._awaited_seq = 0
            return []

        oldest_proposed_at = next((batch.proposed_at for batch in self._in_flight.values()), now)
        if not self._awaited_seq and now < oldest_proposed_at + interval_ms:
            self._loss_check_at = oldest_proposed_at + interval_ms
            return []

        self._loss_check_at = now + interval_ms
        if self._loss_check_seq != self.last_seq:
            self.last_seq += 1
            self._loss_check_seq = self.last_seq
        return [Propose(self._loss_check_seq, EMPTY_BATCH)]

    def leader_changed(self, term: int, has_leader: bool, now: int) -> None:
        """Record the current role. The leader of a new term may lack the batches that are in flight."""
        if has_leader and (term != self._term or not self._has_leader):
            self._term = term
            self._loss_check_at = now
            self._awaited_seq = max(self._in_flight, default=0)
        self._has_leader = has_leader

    def on_received(self, seq: int, now: int) -> None:
        """Handle `local.Received`. The links have carried the batch's load since the oldest batch was proposed."""
        batch = self._in_flight.get(seq)
        if batch is None:
            return
        has_deadline = batch.timeout_ms <= MAX_REQUEST_DURATION_MS
        if has_deadline and batch.load_bytes >= LIGHT_LOAD_BYTES:
            oldest_batch = next(iter(self._in_flight.values()))
            self.window.measure(batch.load_bytes, oldest_batch.proposed_at, now, batch.timeout_ms, is_applied=False)

    def on_rejected(self, seq: int, by_other_node: bool, now: int) -> None:
        """Handle a rejected proposal. Another node's rejection proves no loss if the network repeats messages."""
        if seq in self._in_flight:
            self._awaited_seq = max(self._awaited_seq, seq)
            if not by_other_node:
                self._requeue(self._pop_in_flight(seq))
        self._loss_check_at = min(self._loss_check_at, now + self._config.retry_min_ms)

    # ---------------------------------------------------------------- applying

    def pop_applied(self, seq: int, now: int) -> Batch | None:
        """Queue the batches that the entry of `seq` fences, and remove and return its own batch, if it is in flight."""
        if seq >= self._awaited_seq:
            self._awaited_seq = 0
        in_flight = self._in_flight
        batch = self._pop_in_flight(seq) if seq in in_flight else None
        while in_flight and (oldest_seq := next(iter(in_flight))) < seq:
            self._requeue(self._pop_in_flight(oldest_seq))
        if batch is None:
            return None

        self._release_batch(batch)
        has_deadline = batch.timeout_ms <= MAX_REQUEST_DURATION_MS
        if has_deadline and not batch.is_renewals and batch.load_bytes >= LIGHT_LOAD_BYTES:
            self.window.measure(batch.load_bytes, batch.proposed_at, now, batch.timeout_ms, batch_bytes=batch.size)
        return batch

    def requeue_unapplied(self, batch: Batch) -> None:
        """Take back a batch from `pop_applied`, because its entry was empty although it is no duplicate."""
        self.waiting_commands += len(batch.commands)
        self.waiting_bytes += batch.size
        self._limit.invalidate_owner_usage()
        self._schedule_expiry(batch)
        self._requeue(batch)

    def pop_covered(self, seq: int) -> list[Batch]:
        """Remove and return the batches up to `seq`, which is this node's last seq in an installed snapshot."""
        if seq >= self._awaited_seq:
            self._awaited_seq = 0
        batches = [self._pop_in_flight(batch_seq) for batch_seq in list(self._in_flight) if batch_seq <= seq]
        for batch in batches:
            self._release_batch(batch)
        return batches

    def _pop_in_flight(self, seq: int) -> Batch:
        batch = self._in_flight.pop(seq)
        self.window.used -= batch.size
        if batch.work:
            self._add_work_in_flight(batch, -batch.work)
        return batch

    def _requeue(self, batch: Batch) -> None:
        batch.proposed_at = NEVER
        # Consensus would take the batch for a duplicate of its own lost proposal.
        batch.may_be_duplicate = False
        self._remove_finished_commands(batch)
        if batch.commands:
            insort(self.queued, batch, key=_get_position)
        else:
            self._cancel_expiry(batch)

    def _release_batch(self, batch: Batch) -> None:
        self._cancel_expiry(batch)
        self._release_queue_space(len(batch.commands), batch.size)
        if self._limit.usage_by_owner is not None:
            for _, request in batch.list_requests():
                self._limit.release(request)

    def _release_queue_space(self, command_count: int, size: int) -> None:
        self.waiting_commands -= command_count
        self.waiting_bytes -= size
        assert self.waiting_commands >= 0, "each command is counted once"
        assert self.waiting_bytes >= 0, "each command is counted once"

    def record_work(self, batch: Batch, now: int, member_count: int) -> None:
        """Adapt the work window to an applied batch that has work, and pause. Call it after `record_latencies`."""
        if not batch.is_renewals:
            self.work_window.measure(batch, self.window.disk_latency_ms)
        self.work_window.start_pause(batch.apply_ns, member_count, now)

    def record_latencies(self, batches: list[Batch], committed_at: int, now: int) -> None:
        """Record the latency of applied batches, and log their slow requests."""
        for batch in batches:
            self.work_window.commit_latency_ms = committed_at - batch.proposed_at
            duration_ms = now - batch.arrived_at
            self._command_count_by_latency_ms[duration_ms] += len(batch.commands)
            if duration_ms < self._slow_log.threshold_ms:
                continue

            stages = (
                (STAGE_WAITING_FOR_LEADER, batch.proposed_at),
                (STAGE_COMMIT, committed_at),
                (STAGE_APPLY, now),
            )
            for command, waiter in zip(batch.commands, batch.waiters, strict=True):
                if isinstance(waiter, ClientRequest):
                    self._slow_log.record(command[NAME], batch.arrived_at, now, stages)

    # ---------------------------------------------------------------- deadlines

    def expire_all(self, now: int) -> None:
        """Make the next `tick` fail every pending request."""
        for batch in self.unapplied():
            for position, request in batch.list_requests():
                batch.waiters[position] = request._replace(deadline=now)
                batch.deadline = now
                batch.held_until = now
        self._expiries.clear()
        for batch in (*self._in_flight.values(), *self.queued):
            self._schedule_expiry(batch)

    def _schedule_expiry(self, batch: Batch) -> None:
        dropped_at = batch.arrived_at + MAX_REQUEST_DURATION_MS
        expires_at = batch.deadline if batch.deadline < dropped_at else dropped_at
        self._last_expiry_number += 1
        batch.expiry = (expires_at, self._last_expiry_number)
        insort(self._expiries, (*batch.expiry, batch))

    def _cancel_expiry(self, batch: Batch) -> None:
        _, _, scheduled_batch = self._expiries.pop(bisect_left(self._expiries, batch.expiry))
        assert scheduled_batch is batch, "each pending batch has one expiry"

    def _expire(self, batch: Batch, now: int) -> None:
        overdue_positions = {position for position, each in batch.list_requests() if each.deadline <= now}
        self._fail_requests(batch, overdue_positions, self._deadline_error(batch), now)
        if batch.commands and now < batch.arrived_at + MAX_REQUEST_DURATION_MS:
            self._cancel_expiry(batch)
            self._schedule_expiry(batch)
            return

        # Both searches start at the oldest batch.
        if batch.proposed_at == NEVER:
            self.queued.remove(batch)
            self._turns.release(batch)
        else:
            self._pop_in_flight(next(seq for seq, each in self._in_flight.items() if each is batch))
        self._release_batch(batch)

    def _deadline_error(self, batch: Batch) -> DanubeRaftError:
        if batch.proposed_at != NEVER:
            return Uncertain("the deadline passed before the write was applied; it may still be applied")
        if not self._has_leader:
            return NoLeader("timed out waiting for a leader; the write was not applied")
        if not self.window.has_space(0):
            return Timeout("timed out behind earlier writes that have yet to commit; the write was not applied")
        if batch.work:
            return Timeout("timed out behind earlier writes that take long to apply; the write was not applied")
        return Timeout("timed out before the write could be proposed; it was not applied")

    def _shed_late_requests(self, batch: Batch, now: int) -> None:
        """Reject the requests that would take the capacity of later ones and still miss their deadlines.

        Writes far below the average size cost too little to be rejected.
        """
        timeout_ms = max(batch.deadline - batch.arrived_at, self._config.request_timeout_ms)
        completes_at = now + min(LATENCY_MARGIN_FACTOR * self.window.peak_latency_ms, timeout_ms * 3 // 5)
        if batch.deadline < completes_at:
            min_size = self.waiting_bytes // self.waiting_commands // 4
            requests = batch.list_requests()
            positions = {
                position for position, each in requests if each.deadline < completes_at and each.size >= min_size
            }
            error = Timeout("the write was not applied: the cluster is overloaded, and would not commit it in time")
            self._fail_requests(batch, positions, error, now)

    def _fail_requests(self, batch: Batch, positions: Container[int], error: DanubeRaftError, now: int) -> None:
        stages = ((STAGE_WAITING_FOR_LEADER, min(batch.proposed_at, now)), (STAGE_COMMIT, now))
        batch.deadline = NEVER
        for position, request in batch.list_requests():
            if position not in positions:
                batch.deadline = min(batch.deadline, request.deadline)
                continue
            batch.waiters[position] = None
            self._limit.release(request)
            self.timed_out_command_count += 1
            self._shedding_until = now + self._config.request_timeout_ms
            self._reject(request, error)
            if self._slow_log.is_slow(now - batch.arrived_at):
                self._slow_log.record(batch.commands[position][NAME], batch.arrived_at, now, stages)

        if batch.proposed_at == NEVER:
            self._remove_finished_commands(batch)

    def _remove_finished_commands(self, batch: Batch) -> None:
        """Remove the commands whose requests have had their response from a batch that is not in flight."""
        positions = [position for position, waiter in enumerate(batch.waiters) if waiter is not None]
        batch.request_sizes = [batch.request_sizes[position] for position in positions]
        remaining_bytes = sum(batch.request_sizes)
        self._release_queue_space(len(batch.commands) - len(positions), batch.size - remaining_bytes)
        batch.commands = [batch.commands[position] for position in positions]
        batch.senders = [batch.senders[position] for position in positions]
        batch.waiters = [batch.waiters[position] for position in positions]
        batch.size = remaining_bytes
