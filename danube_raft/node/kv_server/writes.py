"""Writes on their way from a client's request to an entry of the log, and their answers.

The requests of one turn become one batch. A batch has a number, its `seq`. It is proposed until its entry is applied here, always
with the same bytes. The state machine applies a batch only if its (boot epoch, seq) is the highest of this node so far, so a
duplicate has no effect.

Invariants:
- A batch can no longer be applied once one with a higher seq was applied. So it gets a new seq (it is *fenced*). This happens only
  if the entries were applied here: an installed snapshot does not tell which batches were skipped.
- A request is answered once: when it is applied, or at its deadline. If its batch may be in some node's log (`in_doubt`), the answer
  at the deadline is `Uncertain`. If not, the answer is `NoLeader` or `Timeout`, and the request is removed from the batch, so that
  it is never applied.
- A batch is not proposed when its requests are older than `REQUEST_MS`. Otherwise a node that was cut off for long could propose
  writes that its clients have repeated elsewhere, after the sessions that would detect the duplicates have ended.
  `housekeeping.py` repeats its own commands in such a batch.
- The commands and bytes that wait are limited. Above the limit, requests are refused with `Overloaded`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from danube_raft.config import NEVER, Config
from danube_raft.errors import (
    DanubeRaftError,
    NoLeader,
    PromisesLost,
    Timeout,
    Uncertain,
)
from danube_raft.kv.machine import Machine
from danube_raft.kv.results import Result, explain, nested_bytes
from danube_raft.kv.transaction import visits
from danube_raft.node.handler import behalf_of
from danube_raft.node.histogram import Histogram
from danube_raft.node.kv_server.access import Access
from danube_raft.node.kv_server.reads import ReadQueue
from danube_raft.node.kv_server.requests import APPLY, COMMIT, LEADER, ClientRequest, SlowRequests
from danube_raft.node.kv_server.service import Quota, Replica, Service
from danube_raft.wire import codec
from danube_raft.wire.client import ARGS, OP, REQUEST_ID, STATUS_OK
from danube_raft.wire.commands import NAME, NO_SESSION, Command, command_of, pack_batch
from danube_raft.wire.entry import Entry
from danube_raft.wire.limits import MAX_INTEGER, NEGATIVE_LEASES, REQUEST_MS
from danube_raft.wire.local import Propose, ProposeRejected

Done = Callable[[], None]
"""Called when a command of this node's own was applied."""

Expired = tuple[ClientRequest, DanubeRaftError]

RECORD_BYTES = 16
"""Added to the size of a write for each record that it is expected to visit, on every replica. So few expensive writes share an entry, and
fewer of them may wait."""
RECORDS_MIN = 256
"""The smallest such estimate, because a range may grow before the write is applied."""

LARGE_BYTES = 4 << 10
"""The answer to a write that is larger than this may have to wait for the next turn."""


class Batch:
    """Commands that share one log entry, the sizes of their requests, and their waiters (None: the request was answered)."""

    __slots__ = (
        "commands", "deadline", "first_proposed_at", "in_doubt", "proposed_at", "seq", "since", "size", "sizes", "waiters",
    )  # fmt: skip

    def __init__(self) -> None:
        self.seq = 0
        self.commands: list[Command] = []
        self.sizes: list[int] = []
        self.waiters: list[ClientRequest | Done | None] = []
        self.size = 0
        self.deadline = NEVER
        self.since = 0
        """When its requests arrived: the end of their turn."""
        self.first_proposed_at = NEVER
        """Time of the first proposal that was not rejected."""
        self.proposed_at = -1
        self.in_doubt = 0
        """Proposals of this batch that were not rejected. Above 0, the batch may be in some node's log."""


def found_in(machine: Machine, command: Command) -> Result:
    """The result of a write that an installed state may hold: the session's, or Uncertain."""
    return machine.kept(command) or (Uncertain.code, machine.revision, (None,))


def _is_over(batch: Batch, now: int) -> bool:
    """Whether all its requests are older than the longest possible deadline."""
    return now - batch.since >= REQUEST_MS


class BatchQueue:
    """The batches of this node, from the first request to the applied entry."""

    def __init__(self, config: Config, slow: SlowRequests | None = None) -> None:
        self._config = config
        self._slow = SlowRequests(config) if slow is None else slow
        self._open = Batch()
        self._closed: list[Batch] = []
        self.pending: dict[int, Batch] = {}
        """By seq: the closed batches that wait for their entry."""
        self._next_seq = 1
        self._leader_known = False
        self._overloaded_until = 0
        self.check_at = NEVER
        """When to call `tick` next."""
        self.waiting_commands = 0
        self.waiting_bytes = 0
        self._quota = Quota(config, "{} commands wait for an answer already; try again shortly", self)
        self._durations = Histogram()
        self._took_ms: dict[int, int] = {}
        """By the time from their arrival to their answers: the number of commands that `_durations` does not have yet."""
        self.failed_commands = 0
        """Commands of clients whose deadline passed before they were applied."""

    @property
    def last_seq(self) -> int:
        """The seq of the newest closed batch; 0: none yet."""
        return self._next_seq - 1

    @property
    def durations(self) -> Histogram:
        """How long the commands took, from their arrival to their answers."""
        while self._took_ms:
            took_ms, count = self._took_ms.popitem()
            self._durations.observe(took_ms * 1_000_000, count)
        return self._durations

    def waiters(self) -> Iterator[ClientRequest]:
        """The requests whose commands wait."""
        for batch in (*self.pending.values(), *self._closed, self._open):
            yield from (waiter for waiter in batch.waiters if isinstance(waiter, ClientRequest))

    def add(self, command: Command, size: int, waiter: ClientRequest | Done) -> None:
        """Put a command, whose request had `size` bytes, into the batch of this turn. Raises Overloaded."""
        config, batch = self._config, self._open
        deadline = NEVER
        if isinstance(waiter, ClientRequest):
            deadline = waiter.deadline
            # Most puts need no more than these two comparisons.
            quota = self._quota
            if self.waiting_commands >= quota.commands or self.waiting_bytes + size > quota.bytes:
                quota.check(waiter)
        if batch.size and batch.size + size > config.batch_max_bytes:
            self._close()
            batch = self._open
        batch.commands.append(command)
        batch.sizes.append(size)
        batch.waiters.append(waiter)
        batch.size += size
        batch.deadline = min(batch.deadline, deadline)
        self.waiting_commands += 1
        self.waiting_bytes += size

    def _close(self) -> None:
        self._closed.append(self._open)
        self._open = Batch()

    def flush(self, now: int) -> list[Propose]:
        """Close the batch of this turn. Returns the proposals, in order of seq."""
        if self._open.commands:
            self._close()
        proposals: list[Propose] = []
        for batch in self._closed:
            batch.seq = self._next_seq
            batch.since = now
            self._next_seq += 1
            self.pending[batch.seq] = batch
            self.check_at = min(self.check_at, batch.deadline)
            if self._may_propose(now):
                proposals.append(self._propose(batch, now))
            else:
                self.check_at = min(self.check_at, self._overloaded_until or NEVER)
        self._closed.clear()
        return proposals

    def _may_propose(self, now: int) -> bool:
        return self._leader_known and now >= self._overloaded_until

    def _propose(self, batch: Batch, now: int) -> Propose:
        batch.proposed_at = now
        batch.first_proposed_at = min(batch.first_proposed_at, now)
        batch.in_doubt += 1
        self.check_at = min(self.check_at, now + self._config.propose_retry_ms)
        return Propose(batch.seq, pack_batch(batch.commands))

    def leader_changed(self, known: bool, now: int) -> Iterator[Propose]:
        """Propose everything again: a new leader may lack what was proposed to the old one."""
        self._leader_known = known
        yield from self._again(now)

    def _again(self, now: int) -> Iterator[Propose]:
        if self._leader_known:
            for batch in self.pending.values():
                if not _is_over(batch, now):
                    yield self._propose(batch, now)

    def rejected(self, seq: int, reason: str, by_other_node: bool, now: int) -> None:
        """A proposal was rejected: repeat it after a pause.

        If this node rejected it, this proposal is in no log. If another node did, another copy may still be under way.
        """
        batch = self.pending.get(seq)
        if batch is None:
            return
        if not by_other_node:
            batch.in_doubt -= 1
            assert batch.in_doubt >= 0, "a proposal is rejected at most once"
        if not batch.in_doubt:
            batch.first_proposed_at = NEVER
        if reason == "overloaded":
            self._overloaded_until = now + self._config.retry_min_ms
        batch.proposed_at = now - self._config.propose_retry_ms + self._config.retry_min_ms
        self.check_at = min(self.check_at, now + self._config.retry_min_ms)

    def applied(self, seq: int) -> Batch | None:
        """The entry of batch `seq` is being applied. Returns the batch, if it still waits."""
        batch = self.pending.pop(seq, None)
        if batch is not None:
            self._forget(len(batch.commands), batch.size)
        return batch

    def installed(self, seq: int, now: int) -> tuple[list[Batch], list[Propose]]:
        """A snapshot has replaced the state, and `seq` is the last batch of this boot in it.

        Returns the batches up to `seq`, whose results are unknown here, and proposals of the others, which may be lost.
        """
        over = [self.pending.pop(each) for each in sorted(self.pending) if each <= seq]
        for batch in over:
            self._forget(len(batch.commands), batch.size)
        return over, list(self._again(now))

    def answered(self, batches: list[Batch], committed_at: int, now: int) -> None:
        """Time these batches, which are applied and answered now, and log their slow requests."""
        for batch in batches:
            took_ms = now - batch.since
            self._took_ms[took_ms] = self._took_ms.get(took_ms, 0) + len(batch.commands)
            if took_ms < self._slow.limit_ms:
                continue
            stages = ((LEADER, batch.first_proposed_at), (COMMIT, committed_at), (APPLY, now))
            for command, waiter in zip(batch.commands, batch.waiters, strict=True):
                if isinstance(waiter, ClientRequest):
                    self._slow.completed(str(command[NAME]), batch.since, now, stages)

    def fence(self, seq: int, now: int) -> Iterator[Propose]:
        """`seq` was applied, so lower ones never will be: give the waiting batches new seqs, and propose them again."""
        lower = [s for s in self.pending if s < seq]
        for old in lower:
            batch = self.pending.pop(old)
            batch.seq = self._next_seq
            batch.in_doubt = 0
            self._next_seq += 1
            self.pending[batch.seq] = batch
            if self._may_propose(now) and not _is_over(batch, now):
                yield self._propose(batch, now)

    def _forget(self, commands: int, size: int) -> None:
        self.waiting_commands -= commands
        self.waiting_bytes -= size
        self._quota.changed()
        assert self.waiting_commands >= 0 <= self.waiting_bytes, "each command is counted once"

    # ---------------------------------------------------------------- time

    def tick(self, now: int) -> tuple[list[Propose], list[Expired]]:
        """The proposals to repeat, and the requests whose deadline has passed."""
        if now < self.check_at:
            return [], []
        self.check_at = NEVER
        again: list[Propose] = []
        expired: list[Expired] = []
        for seq, batch in list(self.pending.items()):
            if now >= batch.deadline:
                expired += self._expire(batch, now)
                if not batch.commands:
                    del self.pending[seq]
                    continue
            if _is_over(batch, now):
                del self.pending[seq]
                self._forget(len(batch.commands), batch.size)
                continue
            due = batch.proposed_at + self._config.propose_retry_ms
            if self._leader_known and now >= due and self._may_propose(now):
                again.append(self._propose(batch, now))
            elif self._leader_known:
                self.check_at = min(self.check_at, max(due, self._overloaded_until))
            self.check_at = min(self.check_at, batch.deadline, batch.since + REQUEST_MS)
        return again, expired

    def _expire(self, batch: Batch, now: int) -> list[Expired]:
        waiting = [
            (place, waiter) for place, waiter in enumerate(batch.waiters) if isinstance(waiter, ClientRequest)
        ]
        late = [place for place, waiter in waiting if waiter.deadline <= now]
        found = [(waiter, self._verdict(batch)) for _, waiter in waiting if waiter.deadline <= now]
        self.failed_commands += len(late)
        if self._slow.is_slow(now - batch.since):
            stages = ((LEADER, min(batch.first_proposed_at, now)), (COMMIT, now))
            for place in late:
                self._slow.completed(str(batch.commands[place][NAME]), batch.since, now, stages)
        if batch.in_doubt:
            for place in late:
                batch.waiters[place] = None
        else:
            self._take_out(batch, set(late))
        batch.deadline = min(
            [waiter.deadline for _, waiter in waiting if waiter.deadline > now], default=NEVER
        )
        return found

    def _verdict(self, batch: Batch) -> DanubeRaftError:
        if batch.in_doubt:
            return Uncertain("the deadline passed before the write was applied; it may still be applied")
        if not self._leader_known:
            return NoLeader("there was no leader until the deadline, so the write was not applied")
        return Timeout("the write could not be proposed before the deadline, so it was not applied")

    def _take_out(self, batch: Batch, places: set[int]) -> None:
        gone = sum(batch.sizes[place] for place in places)
        keep = [place for place in range(len(batch.commands)) if place not in places]
        batch.commands = [batch.commands[place] for place in keep]
        batch.sizes = [batch.sizes[place] for place in keep]
        batch.waiters = [batch.waiters[place] for place in keep]
        batch.size -= gone
        self._forget(len(places), gone)


def _page_of_leases(request: ClientRequest, rows: tuple[Any, ...]) -> tuple[Any, ...]:
    """Limit a page of leases to the IDs below 2^53 or 2^63 if it starts there, unless it is for the etcd process.

    Clients of releases 0.1.0 and 0.2.0 request the next page from the last ID plus one, and fail beyond those limits.
    """
    if any(behalf_of(request.envelope)):
        return rows
    end = next((end for end in (MAX_INTEGER, NEGATIVE_LEASES) if request.fields[ARGS] < end), None)
    return rows if end is None else tuple([row for row in rows if row[0] < end])


class WriteService(Service):
    """Proposes the writes of clients and this node's own commands, applies them, and answers."""

    def __init__(self, replica: Replica, access: Access, queue: ReadQueue) -> None:
        self.messages = {ProposeRejected: self._rejected}
        self.operations = dict.fromkeys(("lease_list", "compare_and_swap"), self.reading_write)
        self.batches = BatchQueue(replica.config, replica.slow)
        self._replica = replica
        self._access = access
        self._queue = queue
        self._boot = (replica.identity.node_id, replica.identity.boot_epoch)
        self._answered: list[Batch] = []

    def write(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        """Propose the write of a client at the end of this turn. Raises Overloaded."""
        self.batches.add(self.command(request), request.size, request)
        self.wake()

    def command(self, request: ClientRequest) -> Command:
        """The command of a request."""
        return self._access.command(request) if request.key else command_of(request.fields)

    def reading_write(self, request: ClientRequest, now: int) -> None:
        """Propose a write that may return much more than it takes to request it, and that may read as much as a listing.

        Raises Overloaded, also if too many answers wait already: this one may have to wait with them.
        """
        self._queue.quota.check(request, joins=False)
        op, fields = request.fields[OP], request.fields
        records = visits(self._replica.machine.history, *fields[ARGS:]) if op == "txn" else None
        if records is not None or op == "lease_list":
            request = request._replace(size=request.size + RECORD_BYTES * max(records or 0, RECORDS_MIN))
        self.write(request._replace(then=self._answer_in_turn), now)

    def _answer_in_turn(self, request: ClientRequest, revision: int, result: tuple[Any, ...]) -> None:
        """Answer, but let a large answer wait like that of a read: a thousand of them, packed in one turn, could take all memory."""
        if request.fields[OP] == "lease_list":
            result = (_page_of_leases(request, result[0]),)
        size = nested_bytes(result)

        def answer(request: ClientRequest, now: int) -> None:  # noqa: ARG001
            self._queue.spend(0, size)
            self._replica.replies.add(
                request.envelope, request.fields[REQUEST_ID], STATUS_OK, revision, result, request
            )

        if size > LARGE_BYTES:
            self._queue.add(request, answer)
        else:
            answer(request, 0)

    def propose(self, op: str, *arguments: Any, done: Done = lambda: None) -> None:
        """Propose a command of this node at the end of this turn. `done` is called when it was applied."""
        self.propose_command((op, NO_SESSION, 0, 0, *arguments), done)

    def propose_command(self, command: Command, done: Done) -> None:
        """As `propose`, for a command of any session."""
        self.batches.add(command, len(codec.pack(command)), done)
        self.wake()

    def turn(self, now: int) -> None:
        """See Service: propose the batch of this turn, repeat lost proposals, and refuse late requests."""
        proposals, replica = self.batches, self._replica
        replica.send(*proposals.flush(now))
        if now >= proposals.check_at:
            again, expired = proposals.tick(now)
            replica.send(*again)
            for request, error in expired:
                replica.refuse(request, error)
        self.wake(proposals.check_at)

    def role_changed(self, now: int) -> None:
        self._replica.send(*self.batches.leader_changed(self._replica.role.leader_id != 0, now))
        self.wake(self.batches.check_at)

    def _rejected(self, message: ProposeRejected, now: int) -> None:
        self.batches.rejected(message.seq, message.reason, message.by_other_node, now)
        self.wake(self.batches.check_at)

    # ---------------------------------------------------------------- applying

    def apply(self, entry: Entry, now: int) -> None:
        """Apply a committed entry. If it is a batch of this boot, answer its clients.

        This node's own batch is applied from the commands that were made of the requests. The other replicas decode the same
        commands.
        """
        machine = self._replica.machine
        node_id, boot_epoch, seq = entry.origin
        if (node_id, boot_epoch) != self._boot:
            machine.apply(entry)
            if node_id == self._boot[0]:
                self._check_boot()
            return
        batch = self.batches.applied(seq)
        results = machine.apply(entry, None if batch is None else batch.commands)
        if batch is None:
            self._check_boot()
        else:
            assert results is not None, "a batch that still waits has not been applied before"
            self._answer(batch, results)
            self._answered.append(batch)
        if self.batches.pending:
            self._replica.send(*self.batches.fence(seq, now))

    def all_applied(self, committed_at: int, now: int) -> None:
        """All entries of a message were applied, and their clients answered."""
        if self._answered:
            self.batches.answered(self._answered, committed_at, now)
            self._answered.clear()

    def _answer(self, batch: Batch, results: Sequence[Result]) -> None:
        add = self._replica.replies.add
        for waiter, (status, revision, result) in zip(batch.waiters, results, strict=True):
            if isinstance(waiter, ClientRequest):
                if status != STATUS_OK:
                    result = explain(status, *result), *result
                elif waiter.then is not None:
                    waiter.then(waiter, revision, result)
                    continue
                add(waiter.envelope, waiter.fields[REQUEST_ID], status, revision, result, waiter)
            elif waiter is not None:
                waiter()

    def state_replaced(self, now: int) -> None:
        """See Service. Answer the batches that the new state covers with what their sessions know."""
        self._check_boot()
        machine = self._replica.machine
        boot_epoch, seq = machine.origins.get(self._boot[0], (0, 0))
        if boot_epoch == self._boot[1]:
            over, again = self.batches.installed(seq, now)
            for batch in over:
                self._answer(batch, [found_in(machine, command) for command in batch.commands])
            self._replica.send(*again)

    def _check_boot(self) -> None:
        """Raise PromisesLost if a batch of a later start of this node is applied already.

        `boot_epoch.json` counts the starts, and the replicas tell batches apart by that number. If the file is an old copy, they
        take the batches of this start for duplicates. The applied batches are in the log or in a snapshot, so the node detects
        this before it makes its first batch.
        """
        applied = self._replica.machine.origins.get(self._boot[0], (0, 0))
        if applied > (self._boot[1], self.batches.last_seq):
            raise PromisesLost(
                f"boot_epoch.json is an old copy: it makes this start number {self._boot[1]}, and a batch of start "
                f"{applied[0]} is applied already"
            )

    def report(self) -> dict[str, Any]:
        return {
            "proposals_pending": self.batches.waiting_commands,
            "proposals_failed": self.batches.failed_commands,
            "write_seconds": self.batches.durations.report(),
        }
