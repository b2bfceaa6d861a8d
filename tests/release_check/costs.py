"""What a put, a get, an event and an idle client cost, as counts that do not depend on the machine's speed.

Three nodes run with the default settings, and each client is connected to a follower. One request is in flight at a
time, so requests are not batched. Timers, such as the heartbeat, add more work to a request the slower the machine is,
so the work that the nodes do without clients in the same time is subtracted.

`client_program.py` describes the clients.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from tests.benchmarks.danube_cluster import DanubeCluster
from tests.release_check.client_program import CLIENTS, PYTHON_CLIENTS, ClientProgram
from tests.release_check.counters import CallCounter, count_messages, count_wakeups
from tests.release_check.verdict import Figure, Tolerance
from tests.support.compatibility.release import Release

WARM_UP_REQUESTS, REQUESTS = 10, 150
WATCHERS = 8
IDLE_CLIENTS = 8
IDLE_S = 10.0
"""A multiple of the intervals of renewals and progress marks. It misses the REQ example's poll in each 30 s."""
NO_CLIENTS_S = 3.0
SETTLE_S = 1.0
"""Time for the work that follows a start of clients."""
NODES_SETTLE_S = 5.0
"""After a slow first write, the nodes send urgent pings for three seconds (`pinger.py`), so they are not yet idle."""
VALUE = b"v" * 256
NAMES = {
    "node_calls": "Python calls at the nodes",
    "client_calls": "Python calls in the client",
    "messages": "messages",
    "node_wakeups": "wake-ups at the nodes",
    "client_wakeups": "wake-ups in the client",
}
TOLERANCES = {
    "node_calls": Tolerance(1.05, 5),
    "client_calls": Tolerance(1.05),
    "messages": Tolerance(1.05, 0.1),
    "node_wakeups": Tolerance(1.1, 0.5),
    "client_wakeups": Tolerance(1.1, 0.5),
}
"""Wake-ups vary most, because a thread that was preempted finds its next message without waiting."""
ACCEPTED_LOSSES = {
    # The example has one step per function, and so more calls. They add no measurable CPU time to a request.
    ("0.9.0", "put", "req", "client_calls"): Tolerance(1, 12),
    ("0.9.0", "get", "req", "client_calls"): Tolerance(1, 12),
    ("0.9.0", "event", "req", "client_calls"): Tolerance(1, 13),
    # Each of its two idle watches sends 30 requests per minute instead of 2.
    ("0.9.0", "idle client, per s", "req", "client_calls"): Tolerance(1, 60),
    ("0.9.0", "idle client, per s", "req", "messages"): Tolerance(1, 2.2),
    ("0.9.0", "idle client, per s", "req", "client_wakeups"): Tolerance(1, 6.5),
    ("0.9.0", "idle cluster, per s", "all", "messages"): Tolerance(1.05, 2 * IDLE_CLIENTS),
    # Watches share a connection, so the background thread receives each event and hands it to the reader.
    ("0.12.0", "event", "sync", "client_calls"): Tolerance(1, 24),
}
"""By release, case, client and figure."""

Counts = dict[str, float]
"""By the keys of `NAMES`."""


class _Client(ClientProgram):
    """A client program whose work is counted."""

    def __init__(self, name: str, cluster: DanubeCluster, release: Release, purpose: str) -> None:
        label = f"{name}-{purpose}"
        self._calls = CallCounter(cluster.directory / label)
        super().__init__(name, cluster, release, f"/costs/{label}", self._calls.instrument(release.variables))

    def read_counts(self) -> Counts:
        assert self.is_running, f"the {self.name} client has exited"
        calls = {"client_calls": self._calls.read()} if self.name in PYTHON_CLIENTS else {}
        assert all(calls.values()), f"the calls of the {self.name} client are not counted"
        return calls | {"client_wakeups": count_wakeups([self.pid])}


class _Measurement:
    """The clients of one version, measured against its running nodes."""

    def __init__(self, release: Release, cluster: DanubeCluster, calls: CallCounter) -> None:
        self._release, self._cluster, self._calls = release, cluster, calls
        self._nodes = cluster.cluster.nodes
        time.sleep(NODES_SETTLE_S)
        self._pids = [process.pid for node in self._nodes for process in node.processes()]
        self._listeners = [*cluster.native_endpoints, *cluster.etcd_endpoints]
        self._listeners += [node.raft_endpoint for node in self._nodes]
        self._leader = cluster.await_leader()
        (self._background,) = _measure_rates([self._read_counts], NO_CLIENTS_S)
        assert min(self._background.values()) > 0, f"a counter does not see the nodes' work: {self._background}"

    def measure_requests(self, name: str) -> Iterator[Figure]:
        """The cost of an event is what a watch adds to another client's put."""
        with (
            closing(self._start_client(name, "requests")) as client,
            self._nodes[self._leader].store(raw=True) as store,
        ):

            def put_watched_key() -> None:
                store.put(f"{client.key}/a/key", VALUE)

            def cause_events() -> None:
                put_watched_key()
                for _ in range(WATCHERS):
                    client.expect("event")

            cases = {command: self._count_each(client, partial(client.run, command)) for command in ("put", "get")}
            unwatched = self._count_each(client, put_watched_key)
            client.run("put")  # The client's node has now applied those puts, so no watch reports one.
            for _ in range(WATCHERS):
                client.run("watch")
            cases["event"] = _divide(_subtract(self._count_each(client, cause_events), unwatched), WATCHERS)
        for case, counts in cases.items():
            yield from _list_figures(case, name, counts)

    def measure_idle(self, names: Sequence[str]) -> Iterator[Figure]:
        """All clients idle at the same time, which is quicker, so the nodes' figures are a total for all of them."""
        yield from _list_figures("idle cluster, per s", "none", self._background)
        with ExitStack() as stack:
            clients = [stack.enter_context(closing(self._start_client(name, "idle"))) for name in names]
            for client in clients * IDLE_CLIENTS:
                client.run("idle")
            time.sleep(SETTLE_S)
            readers = [partial(self._read_idle_counts, client) for client in clients]
            nodes, *rates = _measure_rates([self._read_counts, *readers], IDLE_S)
        yield from _list_figures("idle cluster, per s", "all", nodes)
        for name, rate in zip(names, rates, strict=True):
            yield from _list_figures("idle client, per s", name, _divide(rate, IDLE_CLIENTS))

    def _start_client(self, name: str, purpose: str) -> _Client:
        return _Client(name, self._cluster, self._release, purpose)

    def _read_counts(self) -> Counts:
        counts = {"node_calls": self._calls.read(), "node_wakeups": count_wakeups(self._pids)}
        return counts | {"messages": count_messages(self._listeners)}

    def _read_idle_counts(self, client: _Client) -> Counts:
        return client.read_counts() | {"messages": count_messages(self._listeners, client.pid)}

    def _count_each(self, client: _Client, request: Callable[[], None]) -> Counts:
        """The mean cost of a request, without the work that the nodes would have done anyway."""
        readings = []
        for request_count in (WARM_UP_REQUESTS, REQUESTS):
            for _ in range(request_count):
                request()
            now, counts = time.monotonic(), client.read_counts() | self._read_counts()
            readings.append({name: count - now * self._background.get(name, 0) for name, count in counts.items()})
        return _divide(_subtract(readings[1], readings[0]), REQUESTS)


def _measure_rates(readers: Sequence[Callable[[], Counts]], seconds: float) -> list[Counts]:
    starts = [(time.monotonic(), read()) for read in readers]
    rates = []
    for read, (started_at, before) in zip(readers, starts, strict=True):
        time.sleep(max(0, started_at + seconds - time.monotonic()))
        elapsed_s = time.monotonic() - started_at
        rates.append(_divide(_subtract(read(), before), elapsed_s))
    return rates


def _subtract(counts: Counts, other: Counts) -> Counts:
    return {name: count - other[name] for name, count in counts.items()}


def _divide(counts: Counts, divisor: float) -> Counts:
    return {name: count / divisor for name, count in counts.items()}


def _list_figures(case: str, client: str, counts: Counts) -> list[Figure]:
    return [Figure(case, client, NAMES[name], counts[name], TOLERANCES[name]) for name in NAMES if name in counts]


def measure_costs(versions: Sequence[Release], directory: Path, clients: Sequence[str] = CLIENTS) -> list[list[Figure]]:
    """Count the costs of each version. Raises BuildError, or AssertionError if the measurement fails."""
    results = [_measure_version(version, directory / str(index), clients) for index, version in enumerate(versions)]
    return [[_accept_losses(figure, versions[0]) for figure in figures] for figures in results]


def _accept_losses(figure: Figure, release: Release) -> Figure:
    key = next(key for key, name in NAMES.items() if name == figure.name)
    tolerance = ACCEPTED_LOSSES.get((release.version, figure.case, figure.client, key), figure.tolerance)
    return figure._replace(tolerance=tolerance)


def _measure_version(release: Release, directory: Path, clients: Sequence[str]) -> list[Figure]:
    directory.mkdir(parents=True)
    calls, cluster = CallCounter(directory / "calls"), DanubeCluster(directory)
    cluster.release_variables = calls.instrument(release.variables)
    with cluster:
        measurement = _Measurement(release, cluster, calls)
        figures = [figure for name in clients for figure in measurement.measure_requests(name)]
        figures += measurement.measure_idle(clients)
    # On an overloaded machine the timers' work dwarfs the requests', and clients replace the connections that count.
    impossible = [each[:4] for each in figures if each.value <= 0 and each.name != NAMES["node_wakeups"]]
    assert not impossible, f"the machine is too busy to count: {impossible}"
    return figures
