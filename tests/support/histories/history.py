"""Clients of a real cluster that record their requests and responses.

Each client is a thread with its own store and session, and prefers one node. It puts and swaps unique values on a few
shared keys, allocates IDs from one counter, and reads at two consistency levels. Each `Operation` records the time
before the request was sent and after the response arrived. One watcher per node collects all events.
`history_checks.py` defines a valid history.

Most clients have a timeout longer than any fault, so they must see no error. The others time out before an election
completes, and the checks must determine the outcome of their requests.

Values are `[client, n]` with n = 1, 2, 3…, so each is written at most once and identifies its writer. A failed
operation is recorded with the error's name; an `UNCERTAIN` operation may have been applied. The keys and the counter
include the history's name, so a cluster can run several histories in sequence. No other client may write between a
history's first and last revision.
"""

import itertools
import random
import threading
import time
from typing import NamedTuple

from danube_raft import MetadataStore, Revision
from danube_raft.errors import DanubeRaftError, Uncertain
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import is_long_run

KEYS = ("k0", "k1", "k2", "k3")
LONG_TIMEOUT_MS = 60_000
"""A stopped log-writer is detected after 15 s, and on a loaded machine a node with about 300,000 operations in its log
takes as long again to restart. A client of only that node therefore waits for more than 30 s.
"""
SHORT_TIMEOUT_MS = 50
PAUSE_S = 0.02
"""The pause between a client's operations, which leaves CPU time for elections and for other tests."""
TEST_PAUSE_S = PAUSE_S if is_long_run() else 0.2
"""The pause for a test whose nodes restart, which takes longer the more CPU time the clients use."""

PUT, SWAP, ALLOCATE_ID, READ, SESSION_READ = "put", "swap", "allocate id", "read", "session read"
WRITES = (PUT, SWAP)
OK, REJECTED, UNCERTAIN = "ok", "rejected", "uncertain"


class Operation(NamedTuple):
    """One request.

    `written` is the value to store. `observed` and `revision` are the key's value and mod_revision afterwards: from its
    own write, or from the record that it read or lost to (None and 0 if absent). `expected` is the revision that a swap
    expects (0 for absent).
    """

    client: str
    kind: str
    key: str
    started_at: float
    ended_at: float
    outcome: str
    written: tuple | None = None
    observed: tuple | None = None
    revision: int = 0
    version: int = 0
    id: int = 0
    expected: int = 0
    error: str = ""

    @property
    def is_acknowledged_write(self):
        """Whether this is an acknowledged write. A failed swap does not count."""
        return self.outcome == OK and self.written is not None and self.observed == self.written


class Recorder(threading.Thread):
    """One client.

    With `rotating_endpoints`, it sends each request to a different node and pauses only before writes, so it reads its
    own write from a node that may not have applied it yet.
    """

    def __init__(self, history, name, store, stopping, *, pause_s=PAUSE_S, rotating_endpoints=0):
        super().__init__(name=name, daemon=True)
        self._keys = [f"/{history}/{key}" for key in KEYS]
        self._counter = history
        self.operations = []
        self.failure = None
        self._store = store
        self._stopping = stopping
        self._pause_s = pause_s
        self._rotating_endpoints = rotating_endpoints
        # The sequence of keys is the same in every run.
        self._random = random.Random(name)
        self._numbers = itertools.count(1)
        self._last_revisions = dict.fromkeys(self._keys, 0)
        self._actions = (
            self._put, self._read, self._swap, self._session_read, self._allocate_id
        )  # fmt: skip

    def run(self):
        try:
            for number, action in enumerate(itertools.cycle(self._actions)):
                starts_cycle = number % len(self._actions) == 0
                if self._stopping.wait(self._pause_s if starts_cycle or not self._rotating_endpoints else 0):
                    return
                if self._rotating_endpoints:
                    # The endpoint order is private to the store, but this client must override it.
                    self._store._endpoints.preferred_index = self._random.randrange(self._rotating_endpoints)
                if starts_cycle:
                    key = self._random.choice(self._keys)
                operation = action(key)
                self.operations.append(operation)
                if operation.outcome == OK and operation.kind != ALLOCATE_ID:
                    self._last_revisions[operation.key] = operation.revision
        except BaseException as error:
            self.failure = error
            raise

    def first_ack_after(self, moment):
        """The acknowledgement time of its first write that started after `moment`, or None if there is none yet."""
        ack_time = None
        for operation in reversed(list(self.operations)):
            if operation.started_at <= moment:
                break
            ack_time = operation.ended_at if operation.is_acknowledged_write else ack_time
        return ack_time

    def _value(self):
        return self.name, next(self._numbers)

    def _put(self, key):
        value = self._value()

        def send():
            written = self._store.put(key, value)
            return {"observed": value, "revision": written.revision, "version": written.version}

        return self._record(PUT, key, send, value)

    def _swap(self, key):
        value = self._value()
        last_revision = self._last_revisions[key]

        def send():
            swapped = self._store.compare_and_swap(key, Revision(last_revision) if last_revision else None, value)
            if not swapped:
                return _record_fields(swapped.current)
            return {"observed": value, "revision": swapped.revision, "version": swapped.version}

        return self._record(SWAP, key, send, value, last_revision)

    def _allocate_id(self, _key):
        return self._record(
            ALLOCATE_ID, self._counter, lambda: {"id": self._store.allocate_monotonic_id(self._counter)}
        )

    def _read(self, key):
        return self._record(READ, key, lambda: _record_fields(self._store.get(key, consistency="linearizable")))

    def _session_read(self, key):
        return self._record(SESSION_READ, key, lambda: _record_fields(self._store.get(key)))

    def _record(self, kind, key, send, written=None, expected=0):
        started_at = time.monotonic()
        try:
            fields = send()
        except DanubeRaftError as error:
            outcome = UNCERTAIN if isinstance(error, Uncertain) else REJECTED
            name = f"{type(error).__name__}: {error.message}"
            return Operation(
                self.name, kind, key, started_at, time.monotonic(), outcome, written, expected=expected, error=name
            )
        return Operation(self.name, kind, key, started_at, time.monotonic(), OK, written, expected=expected, **fields)


def _record_fields(record):
    if record is None:
        return {}
    client, number = record.value
    return {"observed": (client, number), "revision": record.mod_revision, "version": record.version}


class Watcher(threading.Thread):
    """Collects all events of the history from one node."""

    def __init__(self, history, endpoint, store, from_revision):
        super().__init__(name=f"watcher of {endpoint}", daemon=True)
        self.changes = []
        self.failure = None
        self.watch = store.watch((f"/{history}/", f"/counters/{history}"), from_revision=from_revision)

    def run(self):
        try:
            while changes := self.watch.changes():
                self.changes.append(changes)
        except BaseException as error:
            self.failure = error
            raise

    @property
    def revision(self):
        return self.changes[-1][-1].revision if self.changes else 0


class History:
    """The clients and watchers of one cluster, for the duration of a test.

    `endpoints` are the nodes' endpoints. Each node is the preferred endpoint of one client that can fail over
    (`failover_clients`), and the only endpoint of another (`pinned_clients`), which keeps using it even during a
    partition. One more client rotates through the nodes. Two clients have a short timeout: one can fail over, and the
    other has a single endpoint. Only nodes that remain until the end may have dedicated clients. `permanent_endpoints`
    lists them, and defaults to all nodes. `pause_s` is the pause of the clients with the long timeout. That of the
    others, `short_timeout_pause_s`, must not let them sleep through an election.
    """

    def __init__(
        self,
        name,
        endpoints,
        long_timeout_ms=LONG_TIMEOUT_MS,
        permanent_endpoints=None,
        pause_s=PAUSE_S,
        short_timeout_pause_s=PAUSE_S,
    ):
        self._name = name
        self._endpoints = endpoints
        self._long_timeout_ms = long_timeout_ms
        self._stopping = threading.Event()
        permanent_endpoints = permanent_endpoints or endpoints
        self._stores = []
        with self._open(endpoints) as store:
            self.first_revision = store.put(f"/{name}/begin", ["begin", 1]).revision + 1
        self.failover_clients = [
            self._client(f"failover client {position}", [*endpoints[position:], *endpoints[:position]], pause_s=pause_s)
            for position in range(len(endpoints))
        ]
        self.pinned_clients = [
            self._client(f"pinned client {position}", [endpoint], pause_s=pause_s)
            for position, endpoint in enumerate(permanent_endpoints)
        ]
        self.short_timeout_clients = [
            self._client("short-timeout failover client", endpoints, SHORT_TIMEOUT_MS, pause_s=short_timeout_pause_s),
            self._client(
                "short-timeout pinned client", permanent_endpoints[-1:], SHORT_TIMEOUT_MS, pause_s=short_timeout_pause_s
            ),
        ]
        rotating_client = self._client("rotating client", endpoints, pause_s=pause_s, rotating_endpoints=len(endpoints))
        self.recorders = [*self.failover_clients, *self.pinned_clients, rotating_client, *self.short_timeout_clients]
        # Each watcher has only its own node's endpoint, so it must reconnect to that node.
        self.watchers = [
            Watcher(name, endpoint, self._open_until_close([endpoint]), self.first_revision)
            for endpoint in permanent_endpoints
        ]
        self.end_revision = 0

    def start(self):
        for thread in (*self.watchers, *self.recorders):
            thread.start()
        return self

    def operations(self):
        return [operation for recorder in self.recorders for operation in recorder.operations]

    def errors(self):
        """The errors that clients with the long timeout received."""
        exempt_names = {client.name for client in self.short_timeout_clients}
        return [
            f"{operation.client} {operation.kind}: {operation.error}"
            for operation in self.operations()
            if operation.error and operation.client not in exempt_names
        ]

    def timed_out_operations(self):
        """The failed requests of the clients with a short timeout."""
        return [
            operation
            for client in self.short_timeout_clients
            for operation in list(client.operations)
            if operation.outcome != OK
        ]

    def next_write(self, after):
        """The acknowledgement time of the first write that started after `after`, or None if there is none yet."""
        return min(
            (ack_time for recorder in self.recorders if (ack_time := recorder.first_ack_after(after))), default=None
        )

    def time_when_all_wrote(self, clients, after):
        """The time by which each client had an acknowledged write that started after `after`, or None if not yet."""
        ack_times = [ack_time for recorder in clients if (ack_time := recorder.first_ack_after(after))]
        return max(ack_times) if len(ack_times) == len(clients) else None

    def fail_if_broken(self):
        """Fail the test immediately if a client or watcher has stopped unexpectedly."""
        threads = [*self.recorders, *self.watchers]
        for thread in threads:
            if thread.failure is not None:
                raise AssertionError(f"{thread.name} failed: {thread.failure!r}") from thread.failure

    def finish(self):
        """Stop the clients, and wait until the watchers have all events. The cluster must be serving."""
        self._stopping.set()
        for recorder in self.recorders:
            recorder.join(self._long_timeout_ms / 1000 + 5)
            assert not recorder.is_alive(), f"{recorder.name} did not stop"
        with self._open(self._endpoints) as store:
            self.end_revision = store.put(f"/{self._name}/end", ["end", 1]).revision
        until(
            lambda: (
                any(watcher.failure for watcher in self.watchers)
                or all(watcher.revision >= self.end_revision for watcher in self.watchers)
            ),
            "the watchers to see the end",
        )
        self.close()
        self.fail_if_broken()

    def close(self):
        self._stopping.set()
        for watcher in self.watchers:
            watcher.watch.close()
        for thread in (*self.watchers, *self.recorders):
            if thread.ident is not None:
                thread.join(self._long_timeout_ms / 1000 + 5)
        for store in self._stores:
            store.close()

    def _open(self, endpoints, timeout_ms=0):
        return MetadataStore(endpoints, timeout_ms=timeout_ms or self._long_timeout_ms)

    def _open_until_close(self, endpoints, timeout_ms=0):
        self._stores.append(self._open(endpoints, timeout_ms))
        return self._stores[-1]

    def _client(self, name, endpoints, timeout_ms=0, **settings):
        return Recorder(self._name, name, self._open_until_close(endpoints, timeout_ms), self._stopping, **settings)
