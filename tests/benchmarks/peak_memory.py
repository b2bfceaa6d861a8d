"""`scripts/bench peak-memory` and `memory-limit`: the memory and the stalls of a node with a large store.

Memory is the sum of the proportional set sizes (PSS) of the node's processes, in MiB. *Steady* memory is measured once,
with a full history and under writes. `before` shows what earlier events have left behind. The install is measured on
the follower, which holds the same state. `rule` is the peak as a fraction of the sizing rule.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from danube_raft.errors import NoSpace, Overloaded
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.large_store import (
    FOLDER_KEYS,
    PREFIX,
    SHAPES,
    LargeStore,
    Shape,
    cached_snapshot,
    folder_name,
)
from tests.benchmarks.node_memory import MIB, PeakMemory, count_oom_kills, memory_cgroup, pss_mib
from tests.benchmarks.systems import Figures, Scale, Selection
from tests.support.nodes.real_cluster import ClusterNode, hold_for

MEMORY_ROWS = ("snapshot", "digest", "save", "install", "range", "compact", "delete")
RULE_FACTOR, RULE_OVERHEAD_MIB = 1.4, 200
STEADY_S = 2.0
RELEASE_S = 12.0
"""How long a node gets to return the memory of deleted keys."""
RANGE_BYTES = 200_000_000
SCATTER = 2_654_435_761
"""A prime, whose multiples visit all keys out of order."""
LIMIT_BYTES, MIN_LIMIT_BYTES = 1_024 * MIB, 400 * MIB
LIMITED_HISTORY_BYTES = 8 * MIB
FILLER_BYTES = 20_000
LOG_SETTINGS = {"snapshot_tail_entries": 0}
HEADER = (
    f"{'':10}{'store':>7}{'before':>8}{'peak':>7}{'/steady':>9}{'rule':>6}{'stall ms':>10}{'took s':>8}{'writes':>8}"
    f"{'failed':>8}"
)


class _Meter:
    """Measures events under writes. Creating it measures the steady memory."""

    def __init__(self, nodes: LargeStore, read_writes: Callable[[], Figures]) -> None:
        self._nodes, self.read_writes = nodes, read_writes
        hold_for(STEADY_S)
        self.steady_mib = pss_mib(nodes.node)

    def measure(self, name: str, event: Callable[[], object], node: ClusterNode | None = None) -> str:
        """Run the event, and return its row for a node, by default the first."""
        node = node or self._nodes.node
        self.read_writes()
        started_at = time.monotonic()
        with PeakMemory(node) as memory:
            event()
        duration_s, writes = time.monotonic() - started_at, self.read_writes()
        store_mib = self._nodes.status(node)["state_memory_bytes"] / MIB
        rule_mib = RULE_FACTOR * store_mib + RULE_OVERHEAD_MIB
        return (
            f"{name:10}{store_mib:7.0f}{memory.before_mib:8.0f}{memory.peak_mib:7.0f}"
            f"{memory.peak_mib / self.steady_mib:9.2f}{memory.peak_mib / rule_mib:6.2f}{writes['max_ms']:10.0f}"
            f"{duration_s:8.1f}{writes['writes']:8.0f}{writes['failures']:8.0f}"
        )

    def measure_jobs(self, selection: Selection) -> Iterator[str]:
        """Yield the header, and the rows of the steady state and of the leader's jobs."""
        yield f"{HEADER}   (MiB; rule: peak / ({RULE_FACTOR} x store + {RULE_OVERHEAD_MIB}))"
        yield self.measure("steady", partial(hold_for, STEADY_S))
        for name in filter(selection.has_row, ("snapshot", "digest", "save")):
            yield self.measure(name, getattr(self._nodes, name))


def peak_memory(directory: Path, scale: Scale, selection: Selection) -> Iterator[str]:
    """a large store under 1,000 overwrites per second: peak memory (PSS) and longest write latency of each event"""
    for name in selection.shapes or SHAPES:
        full = SHAPES[name]
        shape = Shape(scale.apply(full.keys), full.value_bytes, max(10, scale.apply(full.history_events)))
        settings = LOG_SETTINGS | {"history_max_events": shape.history_events}
        with LargeStore(directory / name, selection.tree, shape.value_bytes, **settings) as nodes:
            nodes.start(cached_snapshot(shape))
            yield (
                f"{name}: {shape.keys:,} x {shape.value_bytes:,} B; "
                f"after the start: {_describe_size(nodes)}; then {shape.history_events:,} overwrites as history"
            )
            nodes.put(number * SCATTER % shape.keys for number in range(shape.history_events))
            yield from _measure_events(nodes, shape, scale, selection)
            if selection.has_row("delete"):
                yield _measure_delete(nodes, shape, scale)


def _describe_size(nodes: LargeStore) -> str:
    return f"store {nodes.status()['state_memory_bytes'] / MIB:.0f} MiB, memory {pss_mib(nodes.node):.0f} MiB"


def _measure_events(nodes: LargeStore, shape: Shape, scale: Scale, selection: Selection) -> Iterator[str]:
    with nodes.overwriting(shape.keys) as read_writes:
        meter = _Meter(nodes, read_writes)
        yield from meter.measure_jobs(selection)
    if selection.has_row("install"):
        # Without concurrent writes, the follower starts with no backlog in its memory.
        nodes.add_follower(learner=True)
        with nodes.overwriting(shape.keys) as meter.read_writes:
            yield meter.measure("install", nodes.leave_behind(nodes.second_node), nodes.second_node)
        nodes.store.remove_member(nodes.second_node.raft_endpoint)
        nodes.second_node.kill_all()
    with nodes.overwriting(shape.keys) as meter.read_writes:
        range_keys = scale.apply(RANGE_BYTES // shape.value_bytes)
        if selection.has_row("range") and range_keys <= shape.keys:
            arguments = "get", PREFIX, "--prefix", f"--limit={range_keys}", "--write-out=protobuf"
            yield meter.measure("range", partial(nodes.etcdctl, *arguments))
        if selection.has_row("compact"):
            yield meter.measure("compact", lambda: (nodes.compact(), hold_for(STEADY_S)))


def _measure_delete(nodes: LargeStore, shape: Shape, scale: Scale) -> str:
    size_before = _describe_size(nodes)
    for folder in range(0, shape.keys // FOLDER_KEYS, 2):
        nodes.store.delete_prefix(folder_name(folder), atomic=False)
    nodes.put([0])  # A compaction retains the newest revision.
    nodes.compact()
    hold_for(RELEASE_S * scale.share)
    return f"delete half of the keys and compact: from {size_before} to {_describe_size(nodes)}"


def memory_limit(directory: Path, scale: Scale, selection: Selection) -> Iterator[str]:
    """a store fills a memory cgroup until the node rejects growth, and must survive each event under writes"""
    limit_bytes = max(MIN_LIMIT_BYTES, scale.apply(LIMIT_BYTES))
    settings = LOG_SETTINGS | {"history_max_bytes": LIMITED_HISTORY_BYTES}
    for name in selection.shapes or SHAPES:
        shape = SHAPES[name]
        with (
            memory_cgroup(f"danube-raft-bench-{os.getpid()}", limit_bytes) as cgroup,
            LargeStore(directory / name, selection.tree, shape.value_bytes, **settings) as nodes,
        ):
            nodes.start(cached_snapshot(shape._replace(keys=1)), cgroup)
            boot_epoch = nodes.status()["boot_epoch"]
            try:
                yield from _fill_and_run_events(nodes, shape, selection)
            finally:
                if kill_count := count_oom_kills(cgroup):
                    raise GuaranteeViolation(f"the kernel killed {kill_count} processes for lack of memory")
            if nodes.status(nodes.node)["boot_epoch"] != boot_epoch:
                raise GuaranteeViolation("the node restarted")
            yield "survived: no OOM kill and no restart"


def _fill_and_run_events(nodes: LargeStore, shape: Shape, selection: Selection) -> Iterator[str]:
    with suppress(NoSpace, Overloaded):
        nodes.put(itertools.count())
    bulk_status = nodes.status()
    # Near its limit, a node accepts only a few pending writes.
    with suppress(NoSpace):
        for number in itertools.count():
            nodes.store.put(f"/filler/{number}", "v" * FILLER_BYTES)
    status = nodes.status()
    if status["memory_limit_source"] != "cgroup" or not status["low_memory"]:
        raise GuaranteeViolation(f"the node rejects growth, but not because of its cgroup: {status}")
    yield (
        f"{shape.value_bytes:,} B in {status['memory_limit_bytes'] // MIB} MiB: "
        f"rejects growth at {status['keys']:,} keys, {_describe_size(nodes)}"
    )
    # A full store rejects overwrites too, so make room for their history.
    folder_count = bulk_status["keys"] // FOLDER_KEYS
    room_bytes = 1.5 * LIMITED_HISTORY_BYTES
    kept_folder_count = int(folder_count * (1 - room_bytes / bulk_status["state_memory_bytes"]))
    for folder in range(kept_folder_count, folder_count + 1):
        nodes.store.delete_prefix(folder_name(folder), atomic=False)
    nodes.compact()
    nodes.wait_until(lambda: not nodes.status()["low_memory"], "the node to accept writes again")
    keys = kept_folder_count * FOLDER_KEYS
    with nodes.overwriting(keys) as read_writes:
        meter = _Meter(nodes, read_writes)
        yield from meter.measure_jobs(selection)
    if selection.has_row("install"):
        nodes.add_follower(learner=False)
        nodes.store.transfer_leadership(nodes.second_node.raft_endpoint)
        nodes.leader = nodes.second_node
        nodes.store.demote_member(nodes.node.raft_endpoint, force=True)
        with nodes.overwriting(keys) as meter.read_writes:
            yield meter.measure("install", nodes.leave_behind(nodes.node))
