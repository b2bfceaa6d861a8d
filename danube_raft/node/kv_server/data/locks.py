"""Lock requests. Each request completes when its client acquires the lock or its wait time expires.

A request is first applied like any other write, which adds its key to the lock's queue (`kv/locks.py`). After that it
only observes the state and never writes again, because the client may have given up and deleted the key.

Thousands of requests may be waiting. A waiting request is therefore re-evaluated only when its own key or its
predecessor's key changes, and finds its position in an index (`kv/lock_index.py`). The etcd port does its own waiting,
and reads the same index with `lock_waiter`.
"""

from __future__ import annotations

from functools import partial

from danube_raft.errors import LeaseNotFound, Overloaded, Rejected, Uncertain
from danube_raft.kv.lock_index import LockIndex
from danube_raft.kv.locks import MAX_LOCK_LIST_WORK_UNITS, list_held_locks, waiter_key
from danube_raft.kv.record import wire_bytes
from danube_raft.kv.reserved import client_view
from danube_raft.node.kv_server.clients.queues import QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.key_waiters import KeyWaiters, Prefixes
from danube_raft.node.kv_server.data.reads import ReadQueue
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.client import MIN_REVISION, MIN_REVISION_NUMBER, replace_operation
from danube_raft.wire.codec import WireArray
from danube_raft.wire.lease_operations import (
    LockListOp,
    LockListResult,
    LockOp,
    LockResult,
    LockWaiterOp,
    LockWaiterResult,
)
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.lock_keys import is_ordinary_record
from danube_raft.wire.records import CREATE_REVISION, LEASE

INDEX_SWEEP_INTERVAL_MS = 2 * MAX_REQUEST_DURATION_MS
"""A queue that no request has read for this long leaves the index.

Native waiters read their queue more often. etcd waiters do not, so their queue is sorted again after a long wait."""
MAX_BLOCKED_WAIT_MS = 200
"""The longest wait behind an ordinary key. Without any wait, a client that ignores that key would retry in a loop."""


class LockService(Service):
    """Serves `lock`, `lock_waiter` and `lock_list`."""

    def __init__(self, replica: Replica, write_service: WriteService, read_queue: ReadQueue) -> None:
        self._read_queue = read_queue
        self._replica = replica
        self._write_service = write_service
        self._waiting_requests = KeyWaiters[int](QueueLimit(replica.config, "lock requests"))
        """Waiting requests, each with its fencing token."""
        self._next_index_sweep_at = 0

    @property
    def _index(self) -> LockIndex:
        return self._replica.machine.lock_index

    def start(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def find_waiter(self, request: ClientRequest) -> tuple[LockWaiterResult, int]:
        """Return the result of `lock_waiter`, and the number of keys visited. Raises RequestTooLarge."""
        op = request.parse(LockWaiterOp)
        history = self._replica.machine.history
        sorted_key_count = self._index.sorted_key_count
        queue = self._index.read_etcd_queue(history, op.prefix)
        work_units = self._index.sorted_key_count - sorted_key_count
        self._keep_index_current()

        queue_position = 0 if op.key is None else queue.find_position(op.key)
        if queue_position is None or not queue:
            return LockWaiterResult(None, None), work_units
        record = client_view(history, history.records[queue[queue_position]])
        self._read_queue.spend_budget(0, wire_bytes(record))
        predecessor_key = queue[queue_position - 1] if queue_position else None
        return LockWaiterResult(record, predecessor_key), work_units

    def _keep_index_current(self) -> None:
        """Schedule `tick` after each applied entry if any queue is indexed."""
        if self._index:
            self.subscribe_to_applied_entries()

    def list_locks(self, request: ClientRequest) -> tuple[LockListResult, int]:
        """Return up to one page of held locks, and the number of keys visited."""
        machine = self._replica.machine
        prefix = request.parse(LockListOp).prefix
        held_locks, read_budget_cost = list_held_locks(machine.history, machine.leases, prefix, machine.cluster_ms)

        page_bytes = 0
        listed_lock_count = 0
        while listed_lock_count < len(held_locks) and page_bytes < self._replica.config.page_max_bytes:
            lock = held_locks[listed_lock_count]
            page_bytes += len(lock.name) + wire_bytes(lock.holder)
            listed_lock_count += 1

        self._read_queue.spend_budget(0, page_bytes)
        is_complete = listed_lock_count == len(held_locks) and read_budget_cost <= MAX_LOCK_LIST_WORK_UNITS
        return LockListResult(held_locks[:listed_lock_count], is_complete), read_budget_cost

    def acquire(self, request: ClientRequest, now: int) -> None:
        op = request.parse(LockOp)
        fields = request.fields
        min_revision = request.fields[MIN_REVISION]
        wait_until = now + min(op.wait_ms, MAX_REQUEST_DURATION_MS)
        if min_revision is not None:
            fields = replace_operation(fields, op._replace(seen=min_revision[MIN_REVISION_NUMBER]))
        on_success = partial(self._on_lock_waiter_enqueued, wait_until)
        self._write_service.write(request._replace(fields=fields, on_success=on_success), now)

    def _on_lock_waiter_enqueued(self, wait_until: int, request: ClientRequest, _: int, result: WireArray) -> None:
        self._respond_or_wait(LockOp.read_result(result).fencing_token, request._replace(deadline=wait_until))

    def _respond_or_wait(self, fencing_token: int, request: ClientRequest, can_wait: bool = True) -> None:
        """Respond if the request holds the lock, has left the queue or may not wait any longer. Otherwise wait."""
        op = request.parse(LockOp)
        history = self._replica.machine.history
        key = waiter_key(op.name, op.lease)
        try:
            queue = self._index.read_native_queue(history, op.name)
            self._keep_index_current()
            queue_position = queue.find_position(key)
            if queue_position is None or history.records[key][CREATE_REVISION] != fencing_token:
                raise LeaseNotFound("the waiter is no longer in the lock's queue: retry the request", op.lease)

            ordinary_key = self._find_ordinary_key(queue[0], queue[queue_position - 1]) if queue_position else None
            if ordinary_key:
                request = request._replace(deadline=min(request.deadline, request.arrived_at + MAX_BLOCKED_WAIT_MS))

            if queue_position and can_wait:
                predecessor_key = queue[queue_position - 1]
                self._wait_for_key_change(fencing_token, request, (key, predecessor_key))
            else:
                result = LockResult(fencing_token, queue_position, ordinary_key)
                self._replica.respond(request, result if ordinary_key else result[:-1])
        except Overloaded as error:
            # The key is already in the queue, so the error must not imply that the request had no effect.
            self._replica.reject(request, Uncertain(error.message))
        except Rejected as error:
            self._replica.reject(request, error)

    def _find_ordinary_key(self, *waiter_keys: AnyKey) -> str | None:
        records = self._replica.machine.history.records
        for key in waiter_keys:
            if isinstance(key, str) and is_ordinary_record(key, records[key][LEASE]):
                return key
        return None

    def _wait_for_key_change(self, fencing_token: int, request: ClientRequest, keys: Prefixes) -> None:
        self._waiting_requests.wait(fencing_token, request, keys, self._replica.machine.revision)
        self.subscribe_to_applied_entries()
        self.wake(request.deadline)

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """Fail all waiters when the leader is lost.

        This node may be partitioned, and the cluster could grant the lock to a client that is never notified.
        """
        if not self._replica.leader_id:
            for _, request in self._waiting_requests.pop_matching(lambda _: True):
                self._replica.reject(
                    request,
                    Uncertain("this node lost contact with the leader: request the lock from another node"),
                )

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def tick(self, now: int) -> None:
        """Re-evaluate the waiters whose queue has changed, and respond to those whose wait time has expired."""
        for fencing_token, request in self._waiting_requests.pop_waiters_of_changed_keys(self._replica.machine.history):
            self._respond_or_wait(fencing_token, request)
        for fencing_token, request in self._waiting_requests.pop_overdue(now):
            self._respond_or_wait(fencing_token, request, can_wait=False)

        self._index.follow(self._replica.machine.history)
        if now >= self._next_index_sweep_at:
            self._index.drop_unused()
            self._next_index_sweep_at = now + INDEX_SWEEP_INTERVAL_MS

        self.subscribe_to_applied_entries(len(self._waiting_requests) > 0)
        self._keep_index_current()
        self.wake(min(self._waiting_requests.deadline, self._next_index_sweep_at))
