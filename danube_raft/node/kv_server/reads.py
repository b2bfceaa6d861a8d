"""Serves each read as soon as the state is recent enough for its consistency level.

- session: this node must have applied the last revision that the client has seen. The request carries that revision
  and the cluster ID.
- linearizable: the read joins a ReadIndex round that has *not been sent yet*, and waits until the index in the reply is
  applied. If no reply arrives within `READ_RETRY_MS`, the round's reads join a new round with a new ID, so a late reply
  to the old round is never mistaken for a reply to the new round.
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
from typing import Any

from danube_raft.errors import DanubeRaftError, NoLeader, Timeout
from danube_raft.kv import reads as pages
from danube_raft.node.kv_server.requests import APPLY, READ_INDEX, REVISION, ClientRequest
from danube_raft.node.kv_server.service import Quota, Replica, Service, Waiting
from danube_raft.wire.client import CONSISTENCY, LINEARIZABLE, MIN_REVISION, OP, STALE
from danube_raft.wire.declarations import READ
from danube_raft.wire.limits import MAX_READ_RECORDS
from danube_raft.wire.local import ReadIndex, ReadReady
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.status import KvStatus

READ_RETRY_MS = 200

Need = tuple[int, int]
"""The (revision, round ID) that a read waits for. A component that is 0 does not apply."""

Read = Callable[[ClientRequest, int], None]
"""Serves a request at the given time and reports its cost to `spend`. An error that it raises becomes the response."""

Query = Callable[[ClientRequest], tuple[tuple[Any, ...], int]]
"""Serves a read of the state outside the key space. Returns the result, and the number of items that it has visited."""

REQUEST_WORK = 20
"""Fixed cost of a request, in keys visited."""


class ReadQueue(Service):
    """Serves requests within the budget of each event-loop iteration."""

    def __init__(self, replica: Replica) -> None:
        config = replica.config
        self._replica = replica
        self._budget = (config.turn_work_max // 2, config.turn_reply_max_bytes // 2)
        self._work, self._size = self._budget
        """The remaining budget. The last request of an iteration may exceed it."""
        self._turn = 0
        self._waiting: dict[str | bytes, deque[tuple[ClientRequest, Read]]] = {}
        """Queued requests by owner, in round-robin order."""
        self._closed: set[bytes] = set()
        """Identities of closed connections that may still have queued requests."""
        self.waiting_commands = self.waiting_bytes = 0
        self.quota = Quota(config, "{} reads are already pending; retry shortly", self)
        """Shared by all pending reads, whatever they wait for."""

    def waiters(self) -> list[ClientRequest]:
        return [request for requests in self._waiting.values() for request, _ in requests]

    def spend(self, work: int, size: int) -> None:
        """Charge a request to the budget: `work` keys or events visited, and `size` response bytes."""
        self._work -= work + REQUEST_WORK
        self._size -= size

    def _is_spent(self) -> bool:
        if self._turn != self._replica.turns:
            self._turn = self._replica.turns
            self._work, self._size = self._budget
        return self._work <= 0 or self._size <= 0

    def serve(self, request: ClientRequest, read: Read, now: int) -> None:
        """Serve or queue a new request. Raises Overloaded, and any error of `read`."""
        if self._waiting or self._is_spent():
            self.quota.check(request)
            self.add(request, read)
        else:
            read(request, now)

    def resume(self, request: ClientRequest, read: Read, now: int) -> None:
        """Like `serve`, for a request that has already passed the quota check. An error becomes its response."""
        if self._waiting or self._is_spent():
            self.add(request, read)
            return
        try:
            read(request, now)
        except DanubeRaftError as error:
            self._replica.refuse(request, error)

    def add(self, request: ClientRequest, read: Read) -> None:
        """Queue a request without a quota check. It is served in this iteration if the budget allows."""
        self._closed.discard(request.envelope[0])
        self._waiting.setdefault(request.owner, deque()).append((request, read))
        self.waiting_commands += 1
        self.waiting_bytes += request.size
        self.wake()

    def tick(self, now: int) -> None:
        while self._waiting and not self._is_spent():
            request, read = self._next()
            if request.envelope[0] in self._closed:
                continue
            try:
                read(request, now)
            except DanubeRaftError as error:
                self._replica.refuse(request, error)
        if self._waiting:
            self.wake()
        else:
            self._closed.clear()

    def connection_closed(self, identity: bytes) -> None:
        """Drop the queued requests of a closed connection."""
        if self._waiting:
            self._closed.add(identity)

    def _next(self) -> tuple[ClientRequest, Read]:
        owner = next(iter(self._waiting))
        requests = self._waiting.pop(owner)
        request, read = requests.popleft()
        if requests:
            # Move this owner to the back of the queue.
            self._waiting[owner] = requests
        self.waiting_commands -= 1
        self.waiting_bytes -= request.size
        self.quota.changed()
        return request, read


class ReadService(Service):
    """Holds each read until its consistency level is satisfied, then serves it."""

    def __init__(self, replica: Replica, queue: ReadQueue, queries: Mapping[str, Query]) -> None:
        config = replica.config
        self._queries = queries
        self.operations = {op: self.read for op, declared in OPERATIONS.items() if declared.kind == READ}
        self.messages = {ReadReady: self._confirmed}
        self._replica = replica
        self._queue = queue
        self._bounds = pages.PageLimits(config.page_max_records, config.page_max_bytes)
        self._waiting: Waiting[Need] = Waiting(queue.quota)
        self._next_round = 1
        """ID of the unsent round, which new reads join."""
        self._joined = 0
        """Number of reads that have joined the unsent round."""
        self._sent: dict[int, int] = {}
        """Retry time of each round that has no reply yet."""
        self._answers: dict[int, tuple[int, int]] = {}
        """For each confirmed round, the index that must be applied and the arrival time of the reply."""

    def read(self, request: ClientRequest, now: int) -> None:
        """Serve or queue a read. Raises an error if the read is rejected."""
        level = request.fields[CONSISTENCY]
        if level == LINEARIZABLE:
            self._waiting.add((0, self._next_round), request)
            self._joined += 1
            self.wake()
            return
        minimum = request.fields[MIN_REVISION]
        if level != STALE and minimum is not None and minimum[1] > self._replica.machine.revision:
            self._waiting.add((minimum[1], 0), request)
            self.wake()
            return
        self._queue.serve(request, self._answer, now)

    # ---------------------------------------------------------------- rounds

    def _confirmed(self, answer: ReadReady, now: int) -> None:
        """Handle a ReadIndex reply. Index -1 means that no leader confirmed it: retry after `READ_RETRY_MS`."""
        if answer.index >= 0 and self._sent.pop(answer.id, None) is not None:
            self._answers[answer.id] = (answer.index, now)
            self.wake()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """Retry the outstanding rounds, because rounds that were sent to a previous leader are lost."""
        if self._replica.role.leader_id and self._sent:
            self._join_again(set(self._sent))
            self.wake()

    def _join_again(self, rounds: set[int]) -> None:
        """Move the reads of these rounds to the next round."""
        for number in rounds:
            del self._sent[number]

        def change(need: Need) -> Need:
            if need[1] not in rounds:
                return need
            self._joined += 1
            return 0, self._next_round

        self._waiting.replace(change)

    def _send_round(self, now: int) -> None:
        self._sent[self._next_round] = now + READ_RETRY_MS
        self._replica.send(ReadIndex(self._next_round))
        self._next_round += 1
        self._joined = 0

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def tick(self, now: int) -> None:
        """Fail overdue reads, serve ready reads, and send the next round if any reads have joined it."""
        for need, request in self._waiting.late(now):
            self._refuse(need, request, now)
        given_up = {number for number, retry_at in self._sent.items() if now >= retry_at}
        if given_up:
            self._join_again(given_up)
        self._answer_ready(now)
        if self._joined:
            self._send_round(now)
        self.listen(len(self._waiting) > 0)
        self.wake(min([self._waiting.deadline, *self._sent.values()]))

    def _answer_ready(self, now: int) -> None:
        machine = self._replica.machine
        ready = {number for number, (index, _) in self._answers.items() if index <= machine.applied_index}
        ready.add(0)
        revision, slow = machine.revision, self._replica.slow
        for (_, number), request in self._waiting.take(lambda need: need[0] <= revision and need[1] in ready):
            if now - request.arrived_at >= slow.limit_ms:
                stages = ((READ_INDEX, self._answers[number][1]), (APPLY, now)) if number else ((REVISION, now),)
                slow.completed(request.fields[OP], request.arrived_at, now, stages)
            self._queue.resume(request, self._answer, now)
        for number in ready - {0}:
            del self._answers[number]

    def _refuse(self, need: Need, request: ClientRequest, now: int) -> None:
        revision, number = need
        error: DanubeRaftError
        if revision:
            stage = REVISION
            error = Timeout(f"timed out waiting for revision {revision} to reach this node; try another node")
        elif number in self._answers:
            stage = APPLY
            error = Timeout("timed out waiting for this node to apply the committed entries; try another node")
        else:
            stage = READ_INDEX
            error = NoLeader(
                "timed out waiting for a leader to confirm the read; check that a majority of the nodes are running"
            )
            self._joined -= number == self._next_round
        self._replica.slow.waited(request.fields, request.deadline, now, stage)
        self._replica.refuse(request, error)

    def _answer(self, request: ClientRequest, now: int) -> None:
        """Serve a read from the current state. Raises Timeout, and any error of the read."""
        if now >= request.deadline:
            raise Timeout("the read timed out in the queue behind other reads; retry shortly")
        if request.fields[OP] in self._queries:
            fields, work = self._queries[request.fields[OP]](request)
            self._queue.spend(work, 0)
            self._replica.answer(request, fields)
            return
        try:
            fields, keys, size, rest = pages.execute_read(self._replica.machine.history, request.fields, self._bounds)
        except DanubeRaftError:
            if request.fields[OP] == "read_txn":
                # Its last step may have failed after the others did all the permitted work.
                self._queue.spend(MAX_READ_RECORDS, 0)
            raise
        self._queue.spend(keys, size)
        if rest is None:
            self._replica.answer(request, fields)
        else:
            later = request._replace(fields=pages.with_continue_token(request.fields, rest))
            self._queue.add(later, self._answer)

    def report(self) -> KvStatus:
        return {"reads_pending": len(self._waiting) + self._queue.waiting_commands}
