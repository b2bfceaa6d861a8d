"""Ordinary clients that run alongside the fuzzer. Their results are checked and their latency is measured.

Each node has one client that reads and writes, and one watcher. They run in rounds, each with a separate history
(`tests/support/histories/history.py`), so that the checks need little time and memory.
"""

import threading
from typing import NamedTuple

from danube_raft import MetadataStore
from tests.support.histories.history import Recorder, Watcher
from tests.support.histories.history_checks import check_all
from tests.support.nodes.real_node import until

TIMEOUT_MS = 30_000


class Latencies(NamedTuple):
    """A latency summary, in milliseconds."""

    operations: int
    p50: float
    p99: float
    worst: float

    def __str__(self):
        return f"{self.operations} operations, p50 {self.p50:.1f} ms, p99 {self.p99:.1f} ms, worst {self.worst:.0f} ms"


def summarize_latencies(latencies_ms):
    sorted_ms = sorted(latencies_ms) or [0.0]
    return Latencies(
        len(latencies_ms), sorted_ms[len(sorted_ms) // 2], sorted_ms[len(sorted_ms) * 99 // 100], sorted_ms[-1]
    )


class OrdinaryClients:
    def __init__(self, name, endpoints):
        self._name = name
        self._stop_event = threading.Event()
        self._stores = [MetadataStore(endpoint, timeout_ms=TIMEOUT_MS) for endpoint in endpoints for _ in range(2)]
        self._first_revision = self._stores[0].put(f"/{name}/begin", ["begin", 1]).revision + 1
        self.recorders = [
            Recorder(name, f"client {index}", store, self._stop_event) for index, store in enumerate(self._stores[::2])
        ]
        self._watchers = [
            Watcher(name, endpoint, store, self._first_revision)
            for endpoint, store in zip(endpoints, self._stores[1::2], strict=True)
        ]
        for thread in (*self._watchers, *self.recorders):
            thread.start()

    def finish(self):
        """Stop the clients and check their history. Returns the latency of each operation, in ms."""
        self._stop_event.set()
        for recorder in self.recorders:
            recorder.join(TIMEOUT_MS / 1000 + 5)
            assert not recorder.is_alive(), f"{recorder.name} did not exit"
        last_revision = self._stores[0].put(f"/{self._name}/end", ["end", 1]).revision
        until(
            lambda: all(client.failure or client.revision >= last_revision for client in self._watchers),
            "the watchers to reach the last revision",
            TIMEOUT_MS / 1000,
        )
        self.close()
        failures = [client.failure for client in self.recorders if client.failure]
        failures += [client.failure for client in self._watchers if client.failure]
        assert not failures, f"ordinary clients failed: {failures}"
        operations = [operation for recorder in self.recorders for operation in recorder.operations]
        errors = [
            f"{operation.client} {operation.kind}: {operation.error}" for operation in operations if operation.error
        ]
        assert not errors, f"ordinary clients got errors: {errors[:5]}"
        watched_changes = [watcher.changes for watcher in self._watchers]
        check_all(operations, watched_changes, self._first_revision, last_revision, is_only_writer=False)
        return [(operation.ended_at - operation.started_at) * 1_000 for operation in operations]

    def close(self):
        self._stop_event.set()
        for watcher in self._watchers:
            watcher.watch.close()
        for thread in (*self._watchers, *self.recorders):
            thread.join(TIMEOUT_MS / 1000 + 5)
        for store in self._stores:
            store.close()
