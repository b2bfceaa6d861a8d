"""Requests for locks: each is answered when its client holds the lock, or when it has waited long enough.

First the request is applied like any write, which puts its key into the queue (`kv/locks.py`). From then on it only looks at the
state, and never writes again: its client may have given up and deleted the key.

Thousands of requests may wait, for queues of up to a thousand places. So each queue is read once for each revision, and the
waiting requests are looked at only if something below the name of their lock has changed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from danube_raft.errors import LeaseNotFound, Overloaded, Rejected, Uncertain
from danube_raft.kv.locks import LIST_WORK, age, all_held, place_of, queue
from danube_raft.kv.record import CREATE_REVISION, KEY, Record, wire_bytes
from danube_raft.node.kv_server.reads import ReadQueue
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Quota, Replica, Service, Waiting
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.client import ARGS, MIN_REVISION
from danube_raft.wire.limits import REQUEST_MS


class Turn(NamedTuple):
    """What a request for a lock waits for: a change of its own place, or of the one right before it."""

    name: str
    own: Record
    before: Record

    def has_come(self, records: Mapping[AnyKey, Record]) -> bool:
        """Whether one of the two has changed or ended."""
        return any(records.get(place[KEY]) is not place for place in (self.own, self.before))


class LockService(Service):
    """Proposes requests for locks, and answers them."""

    def __init__(self, replica: Replica, writes: WriteService, reads: ReadQueue) -> None:
        self.operations = {
            "lock": self._lock,
            "lock_list": lambda request, now: reads.serve(request, self._list, now),
        }
        self._reads = reads
        self._replica = replica
        self._writes = writes
        self._waiting: Waiting[Turn] = Waiting(
            Quota(replica.config, "{} requests for locks wait already; try again shortly")
        )
        self._names: set[str] = set()
        """The locks that requests wait for. Some may be left from earlier ones."""
        self._seen = 0
        """The revision at which the waiting requests were looked at last."""
        self._queues: dict[str, Sequence[Record]] = {}
        """By name: the places at the revision `_read_at`."""
        self._read_at = 0

    def _list(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        """Answer with the locks as this node knows them, as many as fit into a page."""
        machine = self._replica.machine
        found, work = all_held(machine.history, machine.leases, request.fields[ARGS], machine.cluster_ms)
        size = count = 0
        while count < len(found) and size < self._replica.config.page_max_bytes:
            size += len(found[count].name) + wire_bytes(found[count].holder)
            count += 1
        self._reads.spend(work, size)
        self._replica.answer(request, (found[:count], count == len(found) and work <= LIST_WORK))

    def _lock(self, request: ClientRequest, now: int) -> None:
        fields = request.fields
        wait_until = now + min(fields[ARGS + 2], REQUEST_MS)
        if fields[MIN_REVISION] is not None:
            fields = (*fields[:-1], fields[MIN_REVISION][1])
        self._writes.write(request._replace(fields=fields, then=partial(self._placed, wait_until)), now)

    def _placed(self, wait_until: int, request: ClientRequest, _: int, result: tuple[Any, ...]) -> None:
        self._look(result[0], request._replace(deadline=wait_until))

    def _look(self, token: int, request: ClientRequest, may_wait: bool = True) -> None:
        """Answer a request whose turn it is, or which may not wait any longer."""
        name, lease = request.fields[ARGS : ARGS + 2]
        try:
            places, key = self._queue(name), place_of(name, lease)
            ahead = bisect_left(places, (token, key), key=age)
            if places[ahead : ahead + 1] == [] or age(places[ahead]) != (token, key):
                raise LeaseNotFound("the place in the queue for the lock has ended: ask again", lease)
            if ahead and may_wait:
                self._wait(Turn(name, places[ahead], places[ahead - 1]), request)
            else:
                self._replica.answer(request, (token, ahead))
        except Overloaded as error:
            # The key is in the queue: no client may take this for a request without an effect.
            self._replica.refuse(request, Uncertain(error.message))
        except Rejected as error:
            self._replica.refuse(request, error)

    def _queue(self, name: str) -> Sequence[Record]:
        history = self._replica.machine.history
        if self._read_at != history.revision:
            self._queues.clear()
            self._read_at = history.revision
        if name not in self._queues:
            self._queues[name] = queue(history, name)
        return self._queues[name]

    def _wait(self, turn: Turn, request: ClientRequest) -> None:
        if not self._waiting:
            self._names.clear()
            self._seen = self._replica.machine.revision
        self._waiting.add(turn, request)
        self._names.add(turn.name)
        self.listen()
        self.wake(request.deadline)

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """See Service. Without a leader, this node may be cut off: the cluster would give the lock to a client that never learns it."""
        if not self._replica.role.leader_id:
            for _, request in self._waiting.take(lambda _: True):
                self._replica.refuse(
                    request, Uncertain("this node has lost the leader: ask for the lock at another one")
                )

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self._queues.clear()
        self._seen = 0
        self.wake()

    def turn(self, now: int) -> None:
        """See Service: look at the requests whose turn may have come, and answer those that have waited long enough."""
        if self._has_changed():
            records = self._replica.machine.history.records
            for turn, request in self._waiting.take(lambda turn: turn.has_come(records)):
                self._look(turn.own[CREATE_REVISION], request)
        for turn, request in self._waiting.late(now):
            self._look(turn.own[CREATE_REVISION], request, may_wait=False)
        self.listen(len(self._waiting) > 0)
        self.wake(self._waiting.deadline)

    def _has_changed(self) -> bool:
        """Whether any queue that requests wait in may have changed since the last call."""
        history, seen = self._replica.machine.history, self._seen
        self._seen = history.revision
        if seen < history.compaction_revision:
            return True
        changes = history.events[history.position(seen + 1) :]
        return any(str(event[KEY]).rpartition("/")[0] in self._names for event in changes)
