"""Ordinary clients that run alongside the fuzzer. Their results are checked and their latency is measured.

Each node has one client that reads and writes, and one watcher. They run in rounds, each with a separate history
(`tests/support/history.py`), so that the checks need little time and memory.
"""

import threading
from typing import NamedTuple

from history import Recorder, Watcher
from history_checks import check_all
from real_node import until

from danube_raft import MetadataStore

PATIENCE_MS = 30_000


class Latencies(NamedTuple):
    """In ms."""

    operations: int
    p50: float
    p99: float
    worst: float

    def __str__(self):
        return f"{self.operations} operations, p50 {self.p50:.1f} ms, p99 {self.p99:.1f} ms, worst {self.worst:.0f} ms"


def latencies(took_ms):
    ordered = sorted(took_ms) or [0.0]
    return Latencies(len(took_ms), ordered[len(ordered) // 2], ordered[len(ordered) * 99 // 100], ordered[-1])


class Honest:
    def __init__(self, name, endpoints):
        self._name = name
        self._enough = threading.Event()
        self._stores = [MetadataStore(endpoint, timeout_ms=PATIENCE_MS) for endpoint in endpoints for _ in range(2)]
        self._first = self._stores[0].put(f"/{name}/begin", ["begin", 1]).revision + 1
        self.recorders = [
            Recorder(name, f"client {place}", store, self._enough) for place, store in enumerate(self._stores[::2])
        ]
        self._watchers = [
            Watcher(name, endpoint, store, self._first)
            for endpoint, store in zip(endpoints, self._stores[1::2], strict=True)
        ]
        for thread in (*self._watchers, *self.recorders):
            thread.start()

    def finish(self):
        """Stop, and check what they saw; how long each operation took, in ms."""
        self._enough.set()
        for recorder in self.recorders:
            recorder.join(PATIENCE_MS / 1000 + 5)
            assert not recorder.is_alive(), f"{recorder.name} does not end"
        last = self._stores[0].put(f"/{self._name}/end", ["end", 1]).revision
        until(
            lambda: all(each.failure or each.revision >= last for each in self._watchers),
            "the watchers to see the end",
            PATIENCE_MS / 1000,
        )
        self.close()
        failures = [each.failure for each in self.recorders if each.failure]
        failures += [each.failure for each in self._watchers if each.failure]
        assert not failures, f"honest clients ended: {failures}"
        operations = [operation for recorder in self.recorders for operation in recorder.operations]
        errors = [f"{one.client} {one.kind}: {one.error}" for one in operations if one.error]
        assert not errors, f"patient clients got errors: {errors[:5]}"
        watched = [watcher.changes for watcher in self._watchers]
        check_all(operations, watched, self._first, last, is_only_writer=False)
        return [(one.ended - one.started_at) * 1_000 for one in operations]

    def close(self):
        self._enough.set()
        for watcher in self._watchers:
            watcher.watch.close()
        for thread in (*self._watchers, *self.recorders):
            thread.join(PATIENCE_MS / 1000 + 5)
        for store in self._stores:
            store.close()
