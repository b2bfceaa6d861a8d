"""A rolling upgrade of three nodes from an earlier release to this checkout and back, while clients of both versions
work.

Finally, the nodes stay on this checkout and the feature level rises. From then on, the earlier release rejects their
data.

Invariants:

- No operation fails, and no client loses a lease or a lock.
- Every acknowledged write is applied exactly once on every node. Watches miss no write, and no ID is allocated twice.
- All nodes have the same state, even while they run different versions.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple, Self

from real_cluster import ClusterNode, RealCluster
from real_node import START_S
from release import RELEASES, TODAY, NoRelease, Release, take_out

from danube_raft import MetadataStore
from danube_raft.errors import NewerFormat
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft_cli.commands.digest import collect_reports
from tests.bench import travellers
from tests.bench.promises import BrokenPromise
from tests.bench.systems import Scale
from tests.bench.table import markdown

ROUNDS = 10
HOLD = "/danube-raft/hold-feature-level"
"""While this key exists, the feature level does not rise, so the nodes can be downgraded."""
LATEST = list(RELEASES)[-1]
LONG_S = 60.0
"""How long the clients may take to end, or a command."""


def released_cluster(directory: Path, old: Release, **settings: object) -> RealCluster:
    """Three nodes that will run the release `old`. They make so many snapshots that each version starts from those of the other.

    They request no periodic digests, so that a test determines when the feature level rises.
    """
    cluster = RealCluster(
        directory,
        snapshot_log_bytes=100_000,
        snapshot_backoff_max_ms=200,
        snapshot_tail_entries=10,
        digest_ms=0,
        **settings,
    )
    for node in cluster.nodes:
        node.release = old.variables
    return cluster


class Travel:
    """The clients of one version, in a process of their own."""

    def __init__(self, prefix: str, endpoints: list[str], variables: dict[str, str]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, travellers.__file__, prefix, ",".join(endpoints)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONSAFEPATH": "1", **variables},
            text=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def end(self) -> dict[str, Any]:
        """Stop the clients. Returns what they did. Raises BrokenPromise if something has failed."""
        told, _ = self._process.communicate(timeout=LONG_S)
        if self._process.returncode:
            raise BrokenPromise(f"the clients exited with code {self._process.returncode}")
        done: dict[str, Any] = json.loads(told)
        if done["failures"]:
            raise BrokenPromise("\n".join(done["failures"]))
        return done


class Done(NamedTuple):
    """What the clients of both versions did."""

    waits_ms: list[float]
    """How long each operation took."""
    writes: int
    ids: list[int]


def replace_node(node: ClusterNode, release: Release) -> None:
    """Stop a node, and start that release on its data."""
    code, _ = node.stop()
    assert code == 0, f"{node.name} exited with code {code}"
    node.release = release.variables
    node.start()
    with node.store() as store:
        # Release 0.1.0 does not report its version.
        assert store.status().get("version", "0.1.0") == release.version


def replace_nodes(cluster: RealCluster, release: Release, old: Release, prefix: str) -> Done:
    """Replace each node while clients work. Raises BrokenPromise."""

    def replace_each() -> None:
        for node in cluster.nodes:
            replace_node(node, release)
            check_digests(cluster)

    return while_clients_work(cluster, old, prefix, replace_each)


def while_clients_work(
    cluster: RealCluster,
    old: Release,
    prefix: str,
    change: Callable[[], None],
    **variables: str,
) -> Done:
    """Make a change while clients of this checkout and of the release `old` write below `prefix`. Raises BrokenPromise.

    `variables` are for the clients only.
    """
    with cluster.store() as store, ExitStack() as stack:
        travels = [
            stack.enter_context(Travel(f"{prefix}{name}/", cluster.endpoints, release.variables | variables))
            for name, release in {"old": old, "new": TODAY}.items()
        ]
        keys = travellers.KEYS * len(travels)
        cluster.until(lambda: store.count(prefix) == keys, "all clients to write")
        change()
        found = [travel.end() for travel in travels]
    written = {key: number for each in found for key, number in each["written"].items()}
    for endpoint in cluster.endpoints:
        with MetadataStore(endpoint, consistency="linearizable") as store:
            stored = {record.key: record.value for record in store.get_prefix(prefix) if record.version == record.value}
        if stored != written:
            raise BrokenPromise(f"{endpoint} has {stored}, but the clients have written {written}")
    waits_ms, ids = ([one for each in found for one in each[name]] for name in ("waits_ms", "ids"))
    return Done(waits_ms, sum(written.values()), ids)


def raise_level(cluster: RealCluster) -> None:
    """Delete the key that holds the feature level. Then the level rises, because all nodes run this checkout."""
    with cluster.store() as store:
        store.delete(HOLD)
    reach_level(cluster, FEATURE_LEVEL)
    check_digests(cluster)


def hold_level(cluster: RealCluster, old: Release) -> None:
    """Bring a new cluster to the feature level of the release `old`, and keep it there."""
    reach_level(cluster, old.feature_level)
    with cluster.store() as store:
        store.put(HOLD, True)


def reach_level(cluster: RealCluster, level: int) -> None:
    """Request a digest, which raises the feature level to the highest that all nodes support, and wait for `level`."""
    check_digests(cluster)
    await_level(cluster, level)


def await_level(cluster: RealCluster, level: int) -> None:
    """Wait until all nodes report this feature level. A level never falls, so a higher level fails the test."""
    cluster.until(lambda: levels(cluster) == {level}, f"feature level {level} on all nodes")


def levels(cluster: RealCluster) -> set[int]:
    """The feature levels that the nodes report; 0: a node does not respond.

    Release 0.1.0 reports none, and has level 1.
    """
    return {status.get("feature_level", 1) if status else 0 for status in map(cluster.status, cluster.nodes)}


def check_refused(node: ClusterNode, old: Release) -> str:
    """The release `old` does not start on the data of this node any more. Returns what it prints."""
    node.stop()
    node.release = old.variables
    code = node.spawn().wait(START_S)
    told = node.log_path.read_text().splitlines()[-1]
    assert code == NewerFormat.exit_code, f"{node.name} exited with code {code}: {told}"
    return told


def check_digests(cluster: RealCluster) -> None:
    """Raise BrokenPromise if a node has another state than the others.

    A node skips a digest while it computes an earlier one, so the reports are collected as `danube-raft digest` does.
    """
    with cluster.store() as store:
        members = {member["node_id"]: member for member in store.members()}
        digests = collect_reports(store, members, time.monotonic() + LONG_S)
    for index, reports in digests.items():
        if len({report.sha256 for report in reports.values()}) > 1:
            raise BrokenPromise(f"the nodes have different states at index {index}: {reports}")
    is_complete = len(cluster.nodes) in map(len, digests.values())
    assert is_complete, f"no digest has the reports of all nodes: {digests}\n{cluster.told()}"


def check_ids(ids: list[int]) -> None:
    """Raise BrokenPromise if one of all ids was given out twice, or never."""
    if sorted(ids) != list(range(1, len(ids) + 1)):
        raise BrokenPromise(f"the {len(ids)} allocated IDs are not exactly 1 to {len(ids)}")


def upgrade(directory: Path, scale: Scale, version: str = LATEST) -> Iterator[str]:
    """three nodes are upgraded from a release (--release) to this checkout and back, ten times, while clients of both versions work"""
    try:
        old = take_out(version, directory / "release")
    except NoRelease as why:
        sys.exit(f"error: {why}")
    rounds = scale.of(ROUNDS)
    there, back = [], []
    with released_cluster(directory, old) as cluster:
        hold_level(cluster, old)
        for number in range(rounds):
            there.append(replace_nodes(cluster, TODAY, old, f"/there/{number}/"))
            back.append(replace_nodes(cluster, old, old, f"/back/{number}/"))
        last = replace_nodes(cluster, TODAY, old, "/last/")
        rise = while_clients_work(cluster, old, "/rise/", lambda: raise_level(cluster))
        told = check_refused(cluster.nodes[0], old)
    check_ids([one for done in (*there, *back, last, rise) for one in done.ids])
    rows = [["", "nodes replaced", "operations", "of them writes", "p50 ms", "p99.9 ms", "max ms"]]
    for way, all_done in {f"from {version} to this checkout": there, f"back to {version}": back}.items():
        waits_ms = sorted(wait for done in all_done for wait in done.waits_ms)
        counts = rounds * len(cluster.nodes), len(waits_ms), sum(done.writes for done in all_done)
        shown = [f"{waits_ms[int(share * (len(waits_ms) - 1))]:.1f}" for share in (0.5, 0.999, 1)]
        rows.append([way, *(f"{count:,}" for count in counts), *shown])
    yield markdown(rows)
    yield "No operation failed. No write was lost or applied twice, and all nodes had the same state after each step."
    yield f"Then the feature level rose to {FEATURE_LEVEL}, while clients worked. Since then, {version} exits with: {told}"
