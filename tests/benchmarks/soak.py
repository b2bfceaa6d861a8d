"""`scripts/bench soak`: an accelerated life with constant live data, after which a cluster must behave like a new one.

A life consists of rounds. Each has puts, lease renewals, short-lived clients, a backup, a compaction and an election.
A restart would hide a leak, and a replacement would hide what piles up on disk, so the nodes age differently:

    node 0    runs all the time
    node 1    becomes the leader in each round, and is then killed and restarted
    node 2    is replaced in every second round, by a member with a new address

The old cluster is then compared with a new one that has the same keys and leases. Both are compacted to the same number
of revisions, because the history is a configured cost. Each figure is that of the worst node. Only danube-raft has
limits: etcd lives the same life for comparison.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks import clients
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.scenarios import Measurement
from tests.benchmarks.soak_clients import LOAD, Work, open_lifelong_watches, send_work
from tests.benchmarks.soak_clusters import BACKUP_MS, AgingCluster, AgingDanube, AgingEtcd
from tests.benchmarks.systems import Figures, Scale, Selection
from tests.support.etcd.hosts import encode
from tests.support.nodes.real_node import until

ROUNDS = 40
ROUND_WORK = Work(puts=8_000, renewals=8_000, visitors=60, other_visitors=6)
NEW_CLUSTER_WORK = Work(puts=LOAD.keys, renewals=0, visitors=3, other_visitors=3)
"""Writes each key once, and makes each node load the code that the visitors need."""
HISTORY_REVISIONS = LOAD.keys
RESTARTED_NODE = 1
LATENCY_RUN_S = 0.5
ALL_KEYS = {"key": encode("\0"), "range_end": encode("\0")}


class Limit(NamedTuple):
    """An old cluster's figure must stay below `factor` times the new cluster's, plus `margin`."""

    unit: str
    factor: float
    margin: float


START, MEMORY, DESCRIPTORS, DISK, LATENCY = "CPU time of a start", "memory", "descriptors", "disk", "median put latency"
LIMITS = {
    START: Limit("s", 2, 1),
    # `log_cache_bytes`, and as much again for RocksDB's buffers and the expired sessions.
    MEMORY: Limit("MiB", 1, 64),
    # The files of the retained log.
    DESCRIPTORS: Limit("open", 1, 32),
    # The log reaches back to the older snapshot, up to twice `snapshot_log_bytes`. RocksDB frees it with a delay.
    DISK: Limit("MiB", 1, 160),
    LATENCY: Limit("ms", 1.5, 0.5),
}


def soak(directory: Path, scale: Scale, selection: Selection) -> Iterator[Measurement | str]:
    """an accelerated life with constant live data; the worst node of the old cluster beside that of a new one"""
    round_count = scale.apply(ROUNDS)
    for kind in (AgingDanube,) if selection.alone else (AgingDanube, AgingEtcd):
        with kind(directory / f"{kind.name}-old", tree=selection.tree) as old:
            started_at = time.monotonic()
            failure_count = _live(old, round_count)
            yield f"{kind.name}, in {time.monotonic() - started_at:.0f} s: {_describe_life(old, round_count)}"
            with kind(directory / f"{kind.name}-new", tree=selection.tree) as new:
                failure_count += _fill(new)
                old_figures, new_figures = _measure(old, new, selection.rounds)
        has_limits = kind is AgingDanube
        yield Measurement(f"{kind.name}, failed requests", failure_count, "requests", 1 if has_limits else None)
        for measurement in compare(kind.name, old_figures, new_figures):
            yield measurement if has_limits else measurement._replace(target=None)


def compare(store: str, old: Figures, new: Figures) -> Iterator[Measurement]:
    """The old cluster's figures, with the targets that follow from the new cluster's."""
    for name, limit in LIMITS.items():
        label = f"{store}, {name}, new: {new[name]:,.1f} {limit.unit}, old"
        yield Measurement(label, old[name], limit.unit, limit.factor * new[name] + limit.margin)


def _live(cluster: AgingCluster, round_count: int) -> int:
    """Age a cluster, and return the number of failed requests."""
    failure_count = 0
    with open_lifelong_watches(cluster) as check_watches:
        for number in range(round_count):
            # The load comes last, so that the life does not end with a node that has just started.
            if number % 2 == 0:
                cluster.replace_last_node()
            cluster.transfer_leadership(RESTARTED_NODE)
            cluster.kill_and_restart(RESTARTED_NODE)
            failure_count += send_work(cluster, ROUND_WORK)
            check_watches()
            _compact(cluster)
            usage = ", ".join(f"{name} {value:,.0f}" for name, value in _measure_usage(cluster).items())
            print(f"{cluster.name}, round {number + 1} of {round_count}: {usage}", file=sys.stderr, flush=True)
    if isinstance(cluster, AgingDanube):
        _await_scheduled_backup(cluster)
    return failure_count


def _describe_life(cluster: AgingCluster, round_count: int) -> str:
    other_kind_count = 4 if isinstance(cluster, AgingDanube) else 1
    counts = {
        "puts": round_count * ROUND_WORK.puts,
        "renewals": round_count * ROUND_WORK.renewals,
        "short-lived clients": round_count * (ROUND_WORK.visitors + other_kind_count * ROUND_WORK.other_visitors),
        "kills of the leader": round_count,
        "downloaded backups": round_count,
        "replaced members": (round_count + 1) // 2,
    }
    return ", ".join(f"{name} {count:,}" for name, count in counts.items())


def _await_scheduled_backup(cluster: AgingDanube) -> None:
    earliest_time = time.time() - 2 * BACKUP_MS / 1e3

    def has_recent_backup() -> bool:
        with suppress(FileNotFoundError):
            return any(file.stat().st_mtime > earliest_time for file in cluster.backup_dir.glob("*.snap"))
        return False

    until(has_recent_backup, "a scheduled backup of the old cluster")


def _fill(cluster: AgingCluster) -> int:
    """Give a new cluster the data of an old one, and return the number of failed requests."""
    with open_lifelong_watches(cluster) as check_watches:
        failure_count = send_work(cluster, NEW_CLUSTER_WORK)
        check_watches()
    _compact(cluster)
    return failure_count


def _compact(cluster: AgingCluster) -> None:
    revision = int(cluster.call("kv/range", key=encode("any"))["header"]["revision"])
    cluster.call("kv/compaction", revision=revision - HISTORY_REVISIONS)


def _read_live_data(cluster: AgingCluster) -> dict[str, str | None]:
    """The keys and their values, once the leases of all visitors have expired."""
    until(lambda: len(cluster.call("lease/leases")["leases"]) == LOAD.clients, "the visitors' leases to expire")
    return {record["key"]: record.get("value") for record in cluster.call("kv/range", **ALL_KEYS)["kvs"]}


def _measure(old: AgingCluster, new: AgingCluster, latency_run_count: int) -> tuple[Figures, Figures]:
    """The clusters take turns, so that a change in the machine's speed affects both."""
    if _read_live_data(old) != _read_live_data(new):
        raise GuaranteeViolation("the old and the new cluster hold different data")
    figures = {cluster: _measure_usage(cluster) for cluster in (old, new)}

    # The latency needs the old processes, so it precedes the starts.
    latencies_ms: dict[AgingCluster, list[float]] = {old: [], new: []}
    for cluster in (old, new) * latency_run_count:
        load = clients.Load("put", warm_up_s=LATENCY_RUN_S / 5)
        latencies_ms[cluster].append(clients.run(cluster, clients.GO, load, LATENCY_RUN_S)["p50_ms"])

    starts_s: dict[AgingCluster, list[float]] = {old: [], new: []}
    for node in range(old.node_count):
        for cluster in (old, new):
            starts_s[cluster].append(cluster.measure_start_cpu_s(node))

    for cluster in (old, new):
        figures[cluster][LATENCY] = statistics.median(latencies_ms[cluster])
        figures[cluster][START] = max(starts_s[cluster])
    return figures[old], figures[new]


def _measure_usage(cluster: AgingCluster) -> Figures:
    meters = {
        MEMORY: cluster.measure_memory_mib,
        DESCRIPTORS: cluster.count_descriptors,
        DISK: cluster.measure_disk_mib,
    }
    return {name: max(map(meter, range(cluster.node_count))) for name, meter in meters.items()}
