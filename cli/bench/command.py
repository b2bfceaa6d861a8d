"""`danube-raft bench`: measure the server capacity of a cluster. `load.py` generates the load."""

from __future__ import annotations

import contextlib
import random
from dataclasses import replace
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..options import Consistency, ConsistencyOption, Settings, with_settings
from ..output import Format, show

if TYPE_CHECKING:
    from collections.abc import Sequence

    from danube_raft.client.sync.store import MetadataStore

    from .cpu_time import ProcessorTime
    from .load import Load, Measured

WATCHERS = 100
WATCH_SILENCE_S = 10.0
"""If no event arrives for this long, the missing events are counted as lost."""


class Mode(StrEnum):
    """What is measured."""

    PUT = "put"
    GET = "get"
    WATCH = "watch"


class At(StrEnum):
    """Which nodes get the load."""

    ALL = "all"
    LEADER = "leader"
    FOLLOWER = "follower"


def _number(what: str) -> Any:
    return typer.Option(metavar="N", min=1, help=what)


@with_settings()
def bench(
    settings: Settings,
    mode: Annotated[
        Mode,
        typer.Argument(
            metavar="MODE",
            help="put, get, or watch (puts while watchers receive the events).",
        ),
    ],
    clients: Annotated[int, _number("Number of clients; each has one request in flight.")] = 1,
    connections: Annotated[int, _number("Number of connections, spread over the endpoints.")] = 1,
    total: Annotated[int, _number("Requests, rounded down to a multiple of --clients.")] = 10_000,
    value_size: Annotated[int, typer.Option(metavar="BYTES", min=0, help="Size of each value.")] = 256,
    keys: Annotated[int, _number("Number of keys.")] = 1_000,
    watchers: Annotated[int | None, _number(f"Watchers in watch mode. [default: {WATCHERS}]")] = None,
    consistency: ConsistencyOption = None,
    at: Annotated[
        At,
        typer.Option(help="Which nodes receive the load. This affects the result with a single connection."),
    ] = At.ALL,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the keys. The next run with --keep overwrites them.")
    ] = False,
) -> None:
    """Measure the server capacity of a cluster.

    The load generator encodes its requests in advance and batches those of many clients. An application that uses a
    client library achieves less, so do not compare these figures with a benchmark of another store's client.

    Writes keys below /danube-raft-bench/ and deletes them at the end. Exit code 1 if a request failed or a watcher
    missed an event.

    On a shared machine, compare the CPU time per operation, which is more stable than throughput. The CPU time of the
    nodes is reported only if all members run on this machine.
    """
    if consistency is not None and mode is not Mode.GET:
        raise typer.BadParameter(f"--consistency works only with get, not with {mode.value}")
    if watchers is not None and mode is not Mode.WATCH:
        raise typer.BadParameter(f"--watchers works only with watch, not with {mode.value}")
    if total < clients:
        raise typer.BadParameter(f"--total {total}: each of the {clients} clients needs at least one request")
    from .cpu_time import ANSWER_MS, ProcessorTime, node_processes
    from .keyspace import KEPT, deleted_at_the_end, new_path
    from .load import key_name

    path = KEPT if keep else new_path()
    _check_size(value_size, key_name(path, keys), settings.timeout_ms, -(-clients // connections))

    read_at = consistency or Consistency.SESSION
    shown: dict[str, Any] = {
        "system": "danube-raft",
        "mode": f"get-{read_at}" if mode is Mode.GET else mode.value,
        "clients": clients,
        "connections": connections,
    }
    with replace(settings, timeout_ms=ANSWER_MS).store() as store:
        processes = node_processes(store)
        endpoints, shown["leader"] = _places(store, settings.endpoints, at)
    shown["at"] = at.value
    with contextlib.closing(_load(settings, endpoints, connections)) as load:
        cost = ProcessorTime(processes)
        benchmark = Benchmark(
            load, cost, _draws(clients, total, keys), path, keys, _value(value_size), settings.timeout_ms
        )
        with contextlib.nullcontext() if keep else deleted_at_the_end(settings, load, path):
            measured, events = benchmark.run(mode, read_at, watchers or WATCHERS)
    shown |= events | summary(measured, cost) | {"measures": "server-capacity"}
    _show(shown, settings.format())
    _judge(shown, measured)


def _places(store: MetadataStore, given: str, at: At) -> tuple[Sequence[str], str | None]:
    """Return the target endpoints and the leader's endpoint (None if unknown).

    Raises NoLeader if no node has a leader.
    """
    from danube_raft.client.core.endpoints import Endpoints
    from danube_raft.errors import DanubeRaftError, NoLeader

    from ..commands.node import ask_all

    names = Endpoints.parse(given).names
    if at is not At.ALL:
        names = tuple(dict.fromkeys([*names, *(member["client_addr"] for member in store.members())]))
    *_, answers = ask_all(store, names)
    if all(answer.get("leader_id") == 0 for answer in answers):
        raise NoLeader(f"{', '.join(names)} has no leader")
    roles = {answer["endpoint"]: answer.get("role") for answer in answers}
    leader = next((name for name in names if roles[name] == "leader"), None)
    found = names if at is At.ALL else [name for name in names if roles[name] == at]
    if not found:
        raise DanubeRaftError(f"none of {', '.join(names)} is a {at}")
    return found, leader


def _load(settings: Settings, names: Sequence[str], connections: int) -> Load:
    from danube_raft.client.core.keyring import Keyring

    from .load import Load

    return Load(names, connections, settings.timeout_ms, Keyring(key_file=settings.key_file))


def _draws(clients: int, total: int, keys: int) -> list[list[int]]:
    """The random keys of each client. Each client has its own seed, so runs are repeatable."""
    return [
        random.Random(seed).choices(range(keys), k=total // clients)  # noqa: S311 -- repeatable, not secret
        for seed in range(clients)
    ]


def _value(size: int) -> bytes:
    """A value of `size` bytes.

    It is JSON unless it is empty, because other clients may read or watch all keys during the run.
    """
    return b'"%b"' % (b"v" * (size - 2)) if size >= 2 else b"0" * size


def _check_size(value_size: int, key: str, timeout_ms: int, per_connection: int) -> None:
    """Raise typer.BadParameter if a put exceeds the request limit, or the puts of a connection exceed the frame limit."""
    from danube_raft.wire.limits import FRAME_BYTES, REQUEST_BYTES

    from .load import Run, puts

    value = bytes(min(value_size, REQUEST_BYTES))
    longest = len(Run(puts(1, [key], value, timeout_ms), [[0]], 1).begin([0], 0.0))
    if longest > REQUEST_BYTES:
        raise typer.BadParameter(
            f"--value-size {value_size}: a request with its key may have at most {REQUEST_BYTES} bytes"
        )
    # A node closes the connection that sends a larger frame.
    if longest * per_connection > FRAME_BYTES:
        raise typer.BadParameter(
            f"--value-size {value_size}: the puts of {per_connection} clients may share a frame, which may have at most "
            f"{FRAME_BYTES} bytes; use more --connections"
        )


class Benchmark:
    """The three benchmark modes. `cost` measures the CPU time of the run itself, excluding setup."""

    def __init__(
        self,
        load: Load,
        cost: ProcessorTime,
        draws: list[list[int]],
        path: str,
        keys: int,
        value: bytes,
        timeout_ms: int,
    ) -> None:
        from .load import key_name

        self._load = load
        self._cost = cost
        self._draws = draws
        self._path = path
        self._keys = [key_name(path, number) for number in range(keys)]
        self._value = value
        self._timeout_ms = timeout_ms

    def run(self, mode: Mode, consistency: str, watchers: int) -> tuple[Measured, dict[str, Any]]:
        """Run one mode; returns what it measured, and the figures about events."""
        if mode is Mode.WATCH:
            return self.watch(watchers)
        return self.get(consistency) if mode is Mode.GET else self.put(), {}

    def put(self) -> Measured:
        """Puts of random keys."""
        with self._cost:
            return self._put(self._draws)

    def _put(self, draws: list[list[int]]) -> Measured:
        from .load import puts

        return self._load.run(puts(len(draws), self._keys, self._value, self._timeout_ms), draws)

    def get(self, consistency: str) -> Measured:
        """Gets of random keys. Writes all keys first, and raises the first error of these puts."""
        from danube_raft.wire import client as wire

        from .load import gets

        writers = min(len(self._keys), 8 * len(self._load.sockets))
        written = self._put([list(range(writer, len(self._keys), writers)) for writer in range(writers)])
        if written.first_error is not None:
            raise written.first_error
        seen = self._load.ask("get", self._path)
        token = (seen[wire.R_CLUSTER_ID], seen[wire.R_REVISION])
        work = gets(len(self._draws), self._keys, consistency, token, self._timeout_ms)
        with self._cost:
            return self._load.run(work, self._draws)

    def watch(self, count: int) -> tuple[Measured, dict[str, Any]]:
        """Put random keys and count the events that reach the watchers."""
        import time

        watchers = self._load.watch([self._path] * count)
        begin = time.perf_counter()
        with self._cost:
            measured = self._put(self._draws)
            wanted = len(measured.latencies) * count
            self._load.collect(lambda: sum(watchers.events) >= wanted, WATCH_SILENCE_S)
        events = sum(watchers.events)
        took = max(watchers.last_at - begin, 1e-9)
        return measured, {"events": events, "events_wanted": wanted, "events_per_s": events / took}


def summary(measured: Measured, cost: ProcessorTime) -> dict[str, Any]:
    """Return throughput, latencies, error count and CPU time per operation. Unknown figures are None."""
    ordered = sorted(measured.latencies)
    number = len(ordered)

    def ms(seconds: float) -> float:
        return round(seconds * 1000, 3)

    def us_per_op(seconds: float | None) -> float | None:
        return round(seconds / number * 1e6, 1) if number and seconds is not None else None

    return {
        "ops": number,
        "ops_per_s": number / measured.elapsed,
        "p50_ms": ms(ordered[number // 2]) if number else None,
        "p99_ms": ms(ordered[number * 99 // 100]) if number else None,
        "max_ms": ms(ordered[-1]) if number else None,
        "errors": measured.errors,
        "nodes_cpu_us_per_op": us_per_op(cost.nodes_s),
        "generator_cpu_us_per_op": us_per_op(cost.generator_s),
    }


def _show(shown: dict[str, Any], how: Format) -> None:
    cells = {
        name: "not known" if value is None else f"{value:.1f}" if name.endswith("_per_s") else value
        for name, value in shown.items()
    }
    lines = (f"{name}: {value}" for name, value in cells.items())
    show(how, shown, [name.upper() for name in cells], [list(cells.values())], lines)


def _judge(shown: dict[str, Any], measured: Measured) -> None:
    from danube_raft.errors import DanubeRaftError

    if measured.first_error is not None:
        error = measured.first_error
        raise DanubeRaftError(
            f"{measured.errors} requests failed, the first with {type(error).__name__}: {error.message}"
        )
    if shown.get("events") != shown.get("events_wanted"):
        raise DanubeRaftError(f"watchers received only {shown['events']} of {shown['events_wanted']} events")
