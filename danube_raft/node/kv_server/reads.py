"""Reads: answered as soon as the state is recent enough for their consistency level.

- session: this node has applied the revision that the client has seen. The request names it, with the cluster id.
- linearizable: the read joins a ReadIndex round that has *not been sent yet*, and waits until the index in the reply is applied.
  If there is no reply within `READ_RETRY_MS`, its reads join a new round with a new number. So a late reply to the old round is
  never taken for one to the new round.
- stale: at once.

The number of waiting reads is limited, and each is answered at its deadline at the latest.

All requests that read share a budget, so that no turn of the process takes long: a number of keys and events to look at, and a number of
bytes to answer. While some of it is left and no request waits, `ReadQueue` serves a request when it arrives. Otherwise the request waits
for the next turn, and the owners of the waiting requests take turns. So a client that reads little waits for one request of each other
client, not for all that one of them has sent. Requests get half of the budget and watches the other half, so that neither starves the other.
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

READ_RETRY_MS = 200

Need = tuple[int, int]
"""What a read waits for: (revision, number of a round). 0: it does not wait for that."""

Read = Callable[[ClientRequest, int], None]
"""Serves a request at this time, and reports to `spend` what it took. An error that it raises is the answer."""

Query = Callable[[ClientRequest], tuple[tuple[Any, ...], int]]
"""Serves a read of the state outside the key space. Returns the result, and the number of items that it has visited."""

REQUEST_WORK = 20
"""What a request costs in addition, in keys."""


class ReadQueue(Service):
    """Serves requests as far as the budget of the turn allows."""

    def __init__(self, replica: Replica) -> None:
        config = replica.config
        self._replica = replica
        self._budget = (config.turn_work_max // 2, config.turn_reply_max_bytes // 2)
        self._work, self._size = self._budget
        """What is left of the budget. The last request of a turn may take more."""
        self._turn = 0
        self._waiting: dict[str | bytes, deque[tuple[ClientRequest, Read]]] = {}
        """By owner; the first one is next."""
        self._closed: set[bytes] = set()
        """Identities of closed connections, some of whose requests may still wait."""
        self.waiting_commands = self.waiting_bytes = 0
        self.quota = Quota(config, "{} reads wait already; try again shortly", self)
        """Of all reads, whatever they wait for."""

    def waiters(self) -> list[ClientRequest]:
        return [request for requests in self._waiting.values() for request, _ in requests]

    def spend(self, work: int, size: int) -> None:
        """Subtract what a request took: the keys or events that it looked at, and the bytes of its answer."""
        self._work -= work + REQUEST_WORK
        self._size -= size

    def _is_spent(self) -> bool:
        if self._turn != self._replica.turns:
            self._turn = self._replica.turns
            self._work, self._size = self._budget
        return self._work <= 0 or self._size <= 0

    def serve(self, request: ClientRequest, read: Read, now: int) -> None:
        """Serve a request that has arrived, or let it wait. Raises Overloaded, and the errors of `read`."""
        if self._waiting or self._is_spent():
            self.quota.check(request)
            self.add(request, read)
        else:
            read(request, now)

    def resume(self, request: ClientRequest, read: Read, now: int) -> None:
        """As `serve`, for a request that has waited for something else. It is within the quota already, and an error is its response."""
        if self._waiting or self._is_spent():
            self.add(request, read)
            return
        try:
            read(request, now)
        except DanubeRaftError as error:
            self._replica.refuse(request, error)

    def add(self, request: ClientRequest, read: Read) -> None:
        """Serve a request that has waited for something else already: in this turn, if the budget allows."""
        self._closed.discard(request.envelope[0])
        self._waiting.setdefault(request.owner, deque()).append((request, read))
        self.waiting_commands += 1
        self.waiting_bytes += request.size
        self.wake()

    def turn(self, now: int) -> None:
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
        """The connection is closed: drop its requests."""
        if self._waiting:
            self._closed.add(identity)

    def _next(self) -> tuple[ClientRequest, Read]:
        owner = next(iter(self._waiting))
        requests = self._waiting.pop(owner)
        request, read = requests.popleft()
        if requests:
            # The other owners come first.
            self._waiting[owner] = requests
        self.waiting_commands -= 1
        self.waiting_bytes -= request.size
        self.quota.changed()
        return request, read


class ReadService(Service):
    """Decides when a read may be answered, and answers it."""

    def __init__(self, replica: Replica, queue: ReadQueue, queries: Mapping[str, Query]) -> None:
        config = replica.config
        self._queries = queries
        self.operations = {op: self.read for op, declared in OPERATIONS.items() if declared.kind == READ}
        self.messages = {ReadReady: self._confirmed}
        self._replica = replica
        self._queue = queue
        self._bounds = pages.Bounds(config.page_max_records, config.page_max_bytes)
        self._waiting: Waiting[Need] = Waiting(queue.quota)
        self._next_round = 1
        """The round that reads join until it is sent."""
        self._joined = 0
        """How many reads have joined the next round."""
        self._sent: dict[int, int] = {}
        """By round without a reply: when to give it up."""
        self._answers: dict[int, tuple[int, int]] = {}
        """By round with a reply: the index that must be applied, and when the reply arrived."""

    def read(self, request: ClientRequest, now: int) -> None:
        """Answer now, or let the read wait. Raises an error if the read is refused."""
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
        """A round has a reply. Index -1: no leader confirmed it, so its reads join another one after `READ_RETRY_MS`."""
        if answer.index >= 0 and self._sent.pop(answer.id, None) is not None:
            self._answers[answer.id] = (answer.index, now)
            self.wake()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """See Service. Rounds that were sent to an earlier leader are lost."""
        if self._replica.role.leader_id and self._sent:
            self._join_again(set(self._sent))
            self.wake()

    def _join_again(self, rounds: set[int]) -> None:
        """Let the reads of these rounds join the next one."""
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

    def turn(self, now: int) -> None:
        """See Service: refuse late reads, answer ready ones, and send the next round if reads have joined it."""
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
                stages = (
                    ((READ_INDEX, self._answers[number][1]), (APPLY, now)) if number else ((REVISION, now),)
                )
                slow.completed(request.fields[OP], request.arrived_at, now, stages)
            self._queue.resume(request, self._answer, now)
        for number in ready - {0}:
            del self._answers[number]

    def _refuse(self, need: Need, request: ClientRequest, now: int) -> None:
        revision, number = need
        error: DanubeRaftError
        if revision:
            stage = REVISION
            error = Timeout(f"revision {revision} did not reach this node in time; ask another node")
        elif number in self._answers:
            stage = APPLY
            error = Timeout("this node did not apply in time what is committed; ask another node")
        else:
            stage = READ_INDEX
            error = NoLeader("no leader confirmed the read in time; check that a majority of the nodes runs")
            self._joined -= number == self._next_round
        self._replica.slow.waited(request.fields, request.deadline, now, stage)
        self._replica.refuse(request, error)

    def _answer(self, request: ClientRequest, now: int) -> None:
        """Answer from the state as it is now. Raises Timeout, and the errors of the read."""
        if now >= request.deadline:
            raise Timeout("other reads kept this node busy until the deadline; try again shortly")
        if request.fields[OP] in self._queries:
            fields, work = self._queries[request.fields[OP]](request)
            self._queue.spend(work, 0)
            self._replica.answer(request, fields)
            return
        try:
            fields, keys, size, rest = pages.answer(
                self._replica.machine.history, request.fields, self._bounds
            )
        except DanubeRaftError:
            if request.fields[OP] == "read_txn":
                # Its last step may have failed after the others did all the permitted work.
                self._queue.spend(MAX_READ_RECORDS, 0)
            raise
        self._queue.spend(keys, size)
        if rest is None:
            self._replica.answer(request, fields)
        else:
            later = request._replace(fields=pages.resumed(request.fields, rest))
            self._queue.add(later, self._answer)

    def report(self) -> dict[str, Any]:
        return {"reads_pending": len(self._waiting) + self._queue.waiting_commands}
