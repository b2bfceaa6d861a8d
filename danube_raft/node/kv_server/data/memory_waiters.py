"""The writes of the etcd port that wait because the pending writes may fill the memory (`cleanup/memory_monitor.py`).

A native client gets Overloaded instead, and retries. The port does not retry, and bounds what it sends.

Invariants:
- A waiting write is in no batch, so its timeout proves that it was not applied.
- It passes all checks again when it is admitted, in the order of arrival. Writes that need no space never wait.
"""

from __future__ import annotations

from collections.abc import Callable

from danube_raft.errors import Timeout
from danube_raft.node.kv_server.cleanup.memory_monitor import MIN_MEASURE_INTERVAL_MS
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica, Service


class MemoryWaiters(Service):
    """`try_serve` serves or rejects a request, or returns False if it must go on waiting."""

    def __init__(self, replica: Replica, try_serve: Callable[[ClientRequest, int], bool]) -> None:
        self.requests = PendingRequests[None](QueueLimit(replica.config, "writes"))
        self._replica = replica
        self._try_serve = try_serve

    def add(self, request: ClientRequest) -> None:
        self.requests.add(None, request)
        self.wake()

    def tick(self, now: int) -> None:
        requests = self.requests
        for _, request in requests.pop_overdue(now):
            error = Timeout("timed out behind earlier writes that may fill the memory; the write was not applied")
            self._replica.reject(request, error)
        while requests and self._try_serve(requests.peek_oldest(), now):
            requests.remove_oldest()

        self.subscribe_to_applied_entries(len(requests) > 0)
        if requests:
            self.wake(min(requests.deadline, now + MIN_MEASURE_INTERVAL_MS))
