"""`danube-raft bench`: measure the server capacity of a cluster. `load.py` generates the load."""

from __future__ import annotations

import contextlib
import random
import time
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..options import Consistency, ConsistencyOption, Settings, count_option, with_settings
from ..output import Format, show

if TYPE_CHECKING:
    from collections.abc import Sequence

    from danube_raft.client.sync.store import MetadataStore

    from .cpu_time import CpuMeter
    from .load import LoadGenerator, RunResult

DEFAULT_WATCHERS = 100
WATCH_IDLE_TIMEOUT_S = 10.0
"""If no event arrives for this long, the missing events are counted as lost."""


class BenchMode(StrEnum):
    """What is measured."""

    PUT = "put"
    GET = "get"
    WATCH = "watch"


class TargetNodes(StrEnum):
    """Which nodes get the load."""

    ALL = "all"
    LEADER = "leader"
    FOLLOWER = "follower"


@with_settings()
def bench(
    settings: Settings,
    mode: Annotated[
        BenchMode, typer.Argument(metavar="MODE", help="put, get, or watch (puts while watchers receive the events).")
    ],
    clients: Annotated[int, count_option("Number of clients; each has one request in flight.")] = 1,
    connections: Annotated[int, count_option("Number of connections, spread over the endpoints.")] = 1,
    total: Annotated[int, count_option("Requests, rounded down to a multiple of --clients.")] = 10_000,
    value_size: Annotated[int, typer.Option(metavar="BYTES", min=0, help="Size of each value.")] = 256,
    keys: Annotated[int, count_option("Number of keys.")] = 1_000,
    watchers: Annotated[int | None, count_option(f"Watchers in watch mode. [default: {DEFAULT_WATCHERS}]")] = None,
    consistency: ConsistencyOption = None,
    at: Annotated[
        TargetNodes,
        typer.Option(help="Which nodes receive the load. This affects the result with a single connection."),
    ] = TargetNodes.ALL,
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
    nodes is reported only to an admin, and only if all members run on this machine.
    """
    if consistency is not None and mode is not BenchMode.GET:
        raise typer.BadParameter(f"--consistency works only with get, not with {mode.value}")
    if watchers is not None and mode is not BenchMode.WATCH:
        raise typer.BadParameter(f"--watchers works only with watch, not with {mode.value}")
    if total < clients:
        raise typer.BadParameter(f"--total {total}: each of the {clients} clients needs at least one request")

    from danube_raft.client.core.keyring import Keyring

    from .cpu_time import STATUS_TIMEOUT_MS, CpuMeter, node_processes
    from .keyspace import KEPT_KEYS_PREFIX, delete_keys_on_exit, new_run_prefix
    from .load import LoadGenerator, key_name

    key_prefix = KEPT_KEYS_PREFIX if keep else new_run_prefix()
    clients_per_connection = -(-clients // connections)  # rounded up
    _check_value_size(value_size, key_name(key_prefix, keys), settings.timeout_ms, clients_per_connection)

    read_consistency = consistency or Consistency.LINEARIZABLE
    metrics: dict[str, Any] = {
        "system": "danube-raft",
        "mode": f"get-{read_consistency}" if mode is BenchMode.GET else mode.value,
        "clients": clients,
        "connections": connections,
    }
    with replace(settings, timeout_ms=STATUS_TIMEOUT_MS).store() as store:
        processes = node_processes(store)
        endpoints, metrics["leader"] = _select_endpoints(store, settings.endpoints, at)
    metrics["at"] = at.value

    keyring = Keyring(key_file=settings.key_file)
    with contextlib.closing(LoadGenerator(endpoints, connections, settings.timeout_ms, keyring)) as load_generator:
        cpu_meter = CpuMeter(processes)
        key_indexes = _random_key_indexes(clients, total, keys)
        value = _make_value(value_size)
        key_names = [key_name(key_prefix, key_index) for key_index in range(keys)]
        benchmark = Benchmark(load_generator, cpu_meter, key_indexes, key_prefix, key_names, value, settings.timeout_ms)
        with contextlib.nullcontext() if keep else delete_keys_on_exit(settings, load_generator, key_prefix):
            result, watch_metrics = benchmark.run(mode, read_consistency, watchers or DEFAULT_WATCHERS)

    metrics |= watch_metrics | summarize_run(result, cpu_meter) | {"measures": "server-capacity"}
    _print_metrics(metrics, settings.format())
    _raise_on_failures(metrics, result)


def _select_endpoints(store: MetadataStore, endpoints: str, target: TargetNodes) -> tuple[Sequence[str], str | None]:
    """Return the target endpoints and the leader's endpoint (None if unknown).

    Raises NoLeader if no node has a leader.
    """
    from danube_raft.client.core.endpoints import Endpoints
    from danube_raft.errors import DanubeRaftError, NoLeader

    from ..client_addresses import clear_shared_addresses
    from ..commands.node import query_statuses

    addresses = Endpoints.parse(endpoints).addresses
    if target is not TargetNodes.ALL:
        members = clear_shared_addresses(store.members())
        member_addresses = filter(None, (member["client_addr"] for member in members))
        addresses = tuple(dict.fromkeys([*addresses, *member_addresses]))

    *_, statuses = query_statuses(store, addresses)
    if all(status.get("leader_id") == 0 for status in statuses):
        raise NoLeader(f"{', '.join(addresses)} has no leader")
    roles = {status["endpoint"]: status.get("role") for status in statuses}
    leader = next((address for address in addresses if roles[address] == "leader"), None)

    selected_endpoints: Sequence[str] = addresses
    if target is not TargetNodes.ALL:
        selected_endpoints = [address for address in addresses if roles[address] == target.value]
    if not selected_endpoints:
        raise DanubeRaftError(f"none of {', '.join(addresses)} is a {target}")
    return selected_endpoints, leader


def _random_key_indexes(client_count: int, request_count: int, key_count: int) -> list[list[int]]:
    """The random keys of each client. Each client has its own seed, so runs are repeatable."""
    return [
        random.Random(seed).choices(range(key_count), k=request_count // client_count)  # noqa: S311 -- repeatable, not secret
        for seed in range(client_count)
    ]


def _make_value(size: int) -> bytes:
    """A value of `size` bytes.

    It is JSON unless it is empty, because other clients may read or watch all keys during the run.
    """
    if size >= 2:
        return b'"%b"' % (b"v" * (size - 2))
    return b"0" * size


def _check_value_size(value_size: int, key: str, timeout_ms: int, clients_per_connection: int) -> None:
    """Raise typer.BadParameter if a put exceeds the request limit, or a connection's puts the frame limit."""
    from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES, GUARANTEED_FRAME_BYTES

    from .load import ClientGroup, put_templates

    value = bytes(min(value_size, DEFAULT_MAX_REQUEST_BYTES))
    group = ClientGroup(put_templates(1, [key], value, timeout_ms), key_indexes=[[0]], first_request_id=1)
    request_bytes = len(group.encode_initial_requests([0], now=0.0))

    if request_bytes > DEFAULT_MAX_REQUEST_BYTES:
        raise typer.BadParameter(
            f"--value-size {value_size}: a request with its key may have at most {DEFAULT_MAX_REQUEST_BYTES} bytes"
        )
    # A node closes the connection that sends a larger frame.
    if request_bytes * clients_per_connection > GUARANTEED_FRAME_BYTES:
        raise typer.BadParameter(
            f"--value-size {value_size}: the puts of {clients_per_connection} clients may share a frame, which may "
            f"have at most {GUARANTEED_FRAME_BYTES} bytes; use more --connections"
        )


@dataclass
class Benchmark:
    """The three benchmark modes. `cpu_meter` measures the CPU time of the run itself, excluding setup."""

    load_generator: LoadGenerator
    cpu_meter: CpuMeter
    key_indexes: list[list[int]]
    key_prefix: str
    keys: list[str]
    value: bytes
    timeout_ms: int

    def run(self, mode: BenchMode, consistency: str, watcher_count: int) -> tuple[RunResult, dict[str, Any]]:
        """Run one mode; returns what it measured, and the figures about events."""
        if mode is BenchMode.WATCH:
            return self.watch(watcher_count)
        if mode is BenchMode.GET:
            return self.get(consistency), {}
        return self.put(), {}

    def put(self) -> RunResult:
        """Puts of random keys."""
        with self.cpu_meter:
            return self._run_puts(self.key_indexes)

    def _run_puts(self, key_indexes: list[list[int]]) -> RunResult:
        from .load import put_templates

        return self.load_generator.run(
            put_templates(len(key_indexes), self.keys, self.value, self.timeout_ms), key_indexes
        )

    def get(self, consistency: str) -> RunResult:
        """Gets of random keys. Writes all keys first, and raises the first error of these puts."""
        from danube_raft.wire import client as wire

        from .load import get_templates

        writer_count = min(len(self.keys), 8 * len(self.load_generator.sockets))
        preload_result = self._run_puts(
            [list(range(writer, len(self.keys), writer_count)) for writer in range(writer_count)]
        )
        if preload_result.first_error is not None:
            raise preload_result.first_error

        reply = self.load_generator.get(self.key_prefix)
        session_token = (reply[wire.REPLY_CLUSTER_ID], reply[wire.REPLY_REVISION])
        templates = get_templates(len(self.key_indexes), self.keys, consistency, session_token, self.timeout_ms)

        with self.cpu_meter:
            return self.load_generator.run(templates, self.key_indexes)

    def watch(self, watcher_count: int) -> tuple[RunResult, dict[str, Any]]:
        """Put random keys and count the events that reach the watchers."""
        watchers = self.load_generator.watch([self.key_prefix] * watcher_count)
        started_at = time.perf_counter()
        with self.cpu_meter:
            result = self._run_puts(self.key_indexes)
            expected_event_count = len(result.latencies) * watcher_count
            self.load_generator.receive_events(
                lambda: sum(watchers.events) >= expected_event_count, WATCH_IDLE_TIMEOUT_S
            )

        event_count = sum(watchers.events)
        elapsed_s = max(watchers.last_event_at - started_at, 1e-9)
        return result, {
            "events": event_count,
            "events_wanted": expected_event_count,
            "events_per_s": event_count / elapsed_s,
        }


def summarize_run(result: RunResult, cpu_meter: CpuMeter) -> dict[str, Any]:
    """Return throughput, latencies, error count and CPU time per operation. Unknown figures are None."""
    latencies = sorted(result.latencies)
    op_count = len(latencies)

    def to_milliseconds(seconds: float) -> float:
        return round(seconds * 1000, 3)

    def to_microseconds_per_op(seconds: float | None) -> float | None:
        return round(seconds / op_count * 1e6, 1) if op_count and seconds is not None else None

    return {
        "ops": op_count,
        "ops_per_s": op_count / result.elapsed_s,
        "p50_ms": to_milliseconds(latencies[op_count // 2]) if op_count else None,
        "p99_ms": to_milliseconds(latencies[op_count * 99 // 100]) if op_count else None,
        "max_ms": to_milliseconds(latencies[-1]) if op_count else None,
        "errors": result.errors,
        "nodes_cpu_us_per_op": to_microseconds_per_op(cpu_meter.nodes_cpu_s),
        "generator_cpu_us_per_op": to_microseconds_per_op(cpu_meter.generator_cpu_s),
    }


def _format_figure(name: str, value: Any) -> Any:
    if value is None:
        return "not known"
    if name.endswith("_per_s"):
        return f"{value:.1f}"
    return value


def _print_metrics(figures: dict[str, Any], output_format: Format) -> None:
    cells = {name: _format_figure(name, value) for name, value in figures.items()}
    lines = (f"{name}: {value}" for name, value in cells.items())
    show(output_format, figures, [name.upper() for name in cells], [list(cells.values())], lines)


def _raise_on_failures(figures: dict[str, Any], result: RunResult) -> None:
    from danube_raft.errors import DanubeRaftError, code_name

    if result.first_error is not None:
        error = result.first_error
        raise DanubeRaftError(
            f"{result.errors} requests failed, the first with {code_name(type(error))}: {error.message}"
        )
    if figures.get("events") != figures.get("events_wanted"):
        raise DanubeRaftError(f"watchers received only {figures['events']} of {figures['events_wanted']} events")
