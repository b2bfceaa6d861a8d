"""Clients of a real cluster that record their requests and responses.

Each client is a thread with its own store and session, and prefers one node. It puts and swaps unique values on a few
shared keys, allocates IDs from one counter, and reads at two consistency levels. Onlookers only read, at the third
level, which has bounded staleness. Each `Operation` records the time before the request was sent and after the response
arrived. One watcher per node collects all events. `history_checks.py` defines a valid history.

Most clients have a timeout longer than any fault, so they must see no error. Hasty clients time out before an election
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

from real_node import until

from danube_raft import MetadataStore, Revision
from danube_raft.errors import DanubeRaftError, Uncertain

KEYS = ("k0", "k1", "k2", "k3")
PATIENCE_MS = 60_000
"""A stopped log-writer is detected after 15 s, and on a loaded machine a node with about 300,000 operations in its log
takes as long again to restart. A client of only that node therefore waits for more than 30 s.
"""
HASTE_MS = 50
PAUSE_S = 0.02
"""The pause between a client's operations, which leaves CPU time for elections and for other tests."""

PUT, SWAP, TAKE_ID, READ, SESSION_READ = "put", "swap", "take id", "read", "session read"
WRITES = (PUT, SWAP)
OK, REJECTED, UNCERTAIN = "ok", "rejected", "uncertain"


class Operation(NamedTuple):
    """One request.

    `wrote` is the value to store. `found` and `revision` are the key's value and mod_revision afterwards: from its own
    write, or from the record that it read or lost to (None and 0 if absent). `expected` is the revision that a swap
    expects (0 for absent).
    """

    client: str
    kind: str
    key: str
    begun: float
    ended: float
    outcome: str
    wrote: tuple | None = None
    found: tuple | None = None
    revision: int = 0
    version: int = 0
    id: int = 0
    expected: int = 0
    error: str = ""

    @property
    def changed(self):
        """Whether this is an acknowledged write. A failed swap does not count."""
        return self.outcome == OK and self.wrote is not None and self.found == self.wrote


class Recorder(threading.Thread):
    """One client. With `hops`, it sends each request to a different node and pauses only before writes, so it reads its
    own write from a node that may not have applied it yet.
    """

    def __init__(self, history, name, store, enough, *, hops=0):
        super().__init__(name=name, daemon=True)
        self._keys = [f"/{history}/{key}" for key in KEYS]
        self._counter = history
        self.operations = []
        self.failure = None
        self._store = store
        self._enough = enough
        self._hops = hops
        # The sequence of keys is the same in every run.
        self._random = random.Random(name)
        self._numbers = itertools.count(1)
        self._last = dict.fromkeys(self._keys, 0)
        self._turns = (
            self._put, self._read, self._swap, self._session_read, self._take_id
        )  # fmt: skip

    def run(self):
        try:
            for number, turn in enumerate(itertools.cycle(self._turns)):
                begins = number % len(self._turns) == 0
                if self._enough.wait(PAUSE_S if begins or not self._hops else 0):
                    return
                if self._hops:
                    # The endpoint order is private to the store, but this client must override it.
                    self._store._endpoints.preferred_index = self._random.randrange(self._hops)
                if begins:
                    key = self._random.choice(self._keys)
                operation = turn(key)
                self.operations.append(operation)
                if operation.outcome == OK and operation.kind != TAKE_ID:
                    self._last[operation.key] = operation.revision
        except BaseException as error:
            self.failure = error
            raise

    def wrote_after(self, moment):
        """The acknowledgement time of its first write that started after `moment`, or None if there is none yet."""
        found = None
        for one in reversed(list(self.operations)):
            if one.begun <= moment:
                break
            found = one.ended if one.changed else found
        return found

    def _value(self):
        return self.name, next(self._numbers)

    def _put(self, key):
        value = self._value()

        def ask():
            written = self._store.put(key, value)
            return {"found": value, "revision": written.revision, "version": written.version}

        return self._done(PUT, key, ask, value)

    def _swap(self, key):
        value = self._value()
        known = self._last[key]

        def ask():
            swapped = self._store.compare_and_swap(key, Revision(known) if known else None, value)
            if not swapped:
                return _seen(swapped.current)
            return {"found": value, "revision": swapped.revision, "version": swapped.version}

        return self._done(SWAP, key, ask, value, known)

    def _take_id(self, _key):
        return self._done(TAKE_ID, self._counter, lambda: {"id": self._store.allocate_monotonic_id(self._counter)})

    def _read(self, key):
        return self._done(READ, key, lambda: _seen(self._store.get(key, consistency="linearizable")))

    def _session_read(self, key):
        return self._done(SESSION_READ, key, lambda: _seen(self._store.get(key)))

    def _done(self, kind, key, ask, wrote=None, expected=0):
        begun = time.monotonic()
        try:
            told = ask()
        except DanubeRaftError as error:
            outcome = UNCERTAIN if isinstance(error, Uncertain) else REJECTED
            name = f"{type(error).__name__}: {error.message}"
            return Operation(
                self.name, kind, key, begun, time.monotonic(), outcome, wrote, expected=expected, error=name
            )
        return Operation(self.name, kind, key, begun, time.monotonic(), OK, wrote, expected=expected, **told)


def _seen(record):
    if record is None:
        return {}
    client, number = record.value
    return {"found": (client, number), "revision": record.mod_revision, "version": record.version}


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
    (`roamers`), and the only endpoint of another (`residents`), which keeps using it even during a partition. One more
    client rotates through the nodes. Two clients are hasty: one can fail over, and the other has a single endpoint.
    Only nodes that remain until the end may have dedicated clients. `lasting` lists them, and defaults to all nodes.
    """

    def __init__(self, name, endpoints, patience_ms=PATIENCE_MS, lasting=None):
        self._name = name
        self._endpoints = endpoints
        self._patience_ms = patience_ms
        self._enough = threading.Event()
        lasting = lasting or endpoints
        self._stores = []
        with self._open(endpoints) as store:
            self.first_revision = store.put(f"/{name}/begin", ["begin", 1]).revision + 1
        self.roamers = [
            self._client(f"roamer {place}", [*endpoints[place:], *endpoints[:place]]) for place in range(len(endpoints))
        ]
        self.residents = [self._client(f"resident {place}", [endpoint]) for place, endpoint in enumerate(lasting)]
        self.hasty = [
            self._client("hasty roamer", endpoints, HASTE_MS),
            self._client("hasty resident", lasting[-1:], HASTE_MS),
        ]
        hopper = self._client("hopper", endpoints, hops=len(endpoints))
        self.recorders = [*self.roamers, *self.residents, hopper, *self.hasty]
        # Each watcher has only its own node's endpoint, so it must reconnect to that node.
        self.watchers = [Watcher(name, endpoint, self._kept([endpoint]), self.first_revision) for endpoint in lasting]
        self.end_revision = 0

    def start(self):
        for thread in (*self.watchers, *self.recorders):
            thread.start()
        return self

    def operations(self):
        return [operation for recorder in self.recorders for operation in recorder.operations]

    def errors(self):
        """The errors that patient clients received."""
        hasty = {client.name for client in self.hasty}
        return [
            f"{one.client} {one.kind}: {one.error}"
            for one in self.operations()
            if one.error and one.client not in hasty
        ]

    def given_up(self):
        """The requests of hasty clients that failed."""
        return [one for client in self.hasty for one in list(client.operations) if one.outcome != OK]

    def next_write(self, after):
        """The acknowledgement time of the first write that started after `after`, or None if there is none yet."""
        return min((ended for one in self.recorders if (ended := one.wrote_after(after))), default=None)

    def all_wrote(self, clients, after):
        """The time by which each client had an acknowledged write that started after `after`, or None if not yet."""
        ends = [ended for one in clients if (ended := one.wrote_after(after))]
        return max(ends) if len(ends) == len(clients) else None

    def fail_if_broken(self):
        """Fail the test immediately if a client or watcher has stopped unexpectedly."""
        threads = [*self.recorders, *self.watchers]
        for thread in threads:
            if thread.failure is not None:
                raise AssertionError(f"{thread.name} ended: {thread.failure!r}") from thread.failure

    def finish(self):
        """Stop the clients, and wait until the watchers have all events. The cluster must be serving."""
        self._enough.set()
        for recorder in self.recorders:
            recorder.join(self._patience_ms / 1000 + 5)
            assert not recorder.is_alive(), f"{recorder.name} does not end"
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
        self._enough.set()
        for watcher in self.watchers:
            watcher.watch.close()
        for thread in (*self.watchers, *self.recorders):
            if thread.ident is not None:
                thread.join(self._patience_ms / 1000 + 5)
        for store in self._stores:
            store.close()

    def _open(self, endpoints, timeout_ms=0):
        return MetadataStore(endpoints, timeout_ms=timeout_ms or self._patience_ms)

    def _kept(self, endpoints, timeout_ms=0):
        self._stores.append(self._open(endpoints, timeout_ms))
        return self._stores[-1]

    def _client(self, name, endpoints, timeout_ms=0, **settings):
        return Recorder(self._name, name, self._kept(endpoints, timeout_ms), self._enough, **settings)
