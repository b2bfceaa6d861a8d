"""Requests for locks: each is answered when its client holds the lock, or when it has waited long enough.

First the request is applied like any write, which puts its key into the queue (`kv/locks.py`). From then on it only looks at the
state, and never writes again: its client may have given up and deleted the key.

Thousands of requests may wait, for queues of up to a thousand places. So each queue is read once for each revision, and a
waiting request is looked at only if its own key or the key before it in the queue has changed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import partial
from typing import Any

from danube_raft.errors import LeaseNotFound, Overloaded, Rejected, Uncertain
from danube_raft.kv.locks import LIST_WORK, age, all_held, place_of, queue
from danube_raft.kv.record import KEY, Record, wire_bytes
from danube_raft.node.kv_server.key_waiters import KeyWaiters, Prefixes
from danube_raft.node.kv_server.reads import ReadQueue
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Quota, Replica, Service
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.wire.client import ARGS, MIN_REVISION
from danube_raft.wire.limits import REQUEST_MS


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
        self._waiting: KeyWaiters[int] = KeyWaiters(
            Quota(replica.config, "{} requests for locks wait already; try again shortly")
        )
        """Each with its fencing token."""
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
                self._wait(token, request, (key, places[ahead - 1][KEY]))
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

    def _wait(self, token: int, request: ClientRequest, keys: Prefixes) -> None:
        self._waiting.wait(token, request, keys, self._replica.machine.revision)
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
        self.wake()

    def turn(self, now: int) -> None:
        """See Service: look at the requests whose turn may have come, and answer those that have waited long enough."""
        for token, request in self._waiting.changed(self._replica.machine.history):
            self._look(token, request)
        for token, request in self._waiting.late(now):
            self._look(token, request, may_wait=False)
        self.listen(len(self._waiting) > 0)
        self.wake(self._waiting.deadline)
