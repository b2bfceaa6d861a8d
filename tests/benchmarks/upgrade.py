"""A rolling upgrade of three nodes from an earlier release to this checkout and back, while clients of both versions
work.

Finally, the nodes stay on this checkout and the feature level rises, if the earlier release has a lower one. From then
on, that release rejects their data.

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

from danube_raft import MetadataStore
from danube_raft.errors import NewerFormat
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft_cli.commands.digest import collect_reports
from tests.benchmarks import upgrade_clients
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.systems import Scale
from tests.benchmarks.table import markdown_table
from tests.support.compatibility.release import CHECKOUT, RELEASES, Release, ReleaseUnavailableError, extract_release
from tests.support.nodes.real_cluster import ClusterNode, RealCluster
from tests.support.nodes.real_node import START_S
from tests.support.nodes.warm_cli import WarmProcess

ROUNDS = 10
HOLD_LEVEL_KEY = "/danube-raft/hold-feature-level"
"""While this key exists, the feature level does not rise, so the nodes can be downgraded."""
LATEST_RELEASE = list(RELEASES)[-1]
WAIT_LIMIT_S = 60.0
"""The time limit for the clients to exit, and for collecting digests."""


def released_cluster(
    directory: Path, old: Release, snapshot_log_bytes: int = 100_000, **settings: object
) -> RealCluster:
    """Create a three-node cluster that runs the release `old` once it is started.

    The nodes take frequent snapshots, so that each version restarts from a snapshot of the other. They request no
    periodic digests, so that a test determines when the feature level rises.
    """
    cluster = RealCluster(
        directory,
        snapshot_log_bytes=snapshot_log_bytes,
        snapshot_backoff_max_ms=200,
        snapshot_tail_entries=10,
        digest_ms=0,
        **settings,
    )
    for node in cluster.nodes:
        node.release = old.variables
    return cluster


class ClientsProcess:
    """The clients of one version, in a child process."""

    def __init__(self, prefix: str, endpoints: list[str], variables: dict[str, str]) -> None:
        self._process = WarmProcess(
            [sys.executable, "-c", Path(upgrade_clients.__file__).read_text(), prefix, ",".join(endpoints)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, **variables},
            text=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def stop(self) -> dict[str, Any]:
        """Stop the clients, and return their results. Raises GuaranteeViolation if a client has failed."""
        output, _ = self._process.communicate(timeout=WAIT_LIMIT_S)
        if self._process.returncode:
            raise GuaranteeViolation(f"the clients exited with code {self._process.returncode}")
        results: dict[str, Any] = json.loads(output)
        if results["failures"]:
            raise GuaranteeViolation("\n".join(results["failures"]))
        return results


class ClientResults(NamedTuple):
    """The combined results of the clients of both versions."""

    latencies_ms: list[float]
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
        assert store.status()["version"] == release.version


def replace_nodes(cluster: RealCluster, release: Release, old: Release, prefix: str) -> ClientResults:
    """Replace each node while clients work. Raises GuaranteeViolation."""

    def replace_each() -> None:
        for node in cluster.nodes:
            replace_node(node, release)
            check_digests(cluster)

    return run_under_client_load(cluster, old, prefix, replace_each)


def run_under_client_load(
    cluster: RealCluster,
    old: Release,
    prefix: str,
    change: Callable[[], None],
    **variables: str,
) -> ClientResults:
    """Call `change` while clients of this checkout and of the release `old` write below `prefix`.

    `variables` are environment variables for the clients. Raises GuaranteeViolation if an operation fails or a write is
    lost or duplicated.
    """
    with cluster.store() as store, ExitStack() as stack:
        processes = [
            stack.enter_context(ClientsProcess(f"{prefix}{name}/", cluster.endpoints, release.variables | variables))
            for name, release in {"old": old, "new": CHECKOUT}.items()
        ]
        key_count = upgrade_clients.KEYS * len(processes)
        cluster.until(lambda: store.count(prefix) == key_count, "all clients to write")
        change()
        reports = [process.stop() for process in processes]
    put_counts = {key: number for report in reports for key, number in report["put_counts"].items()}
    for endpoint in cluster.endpoints:
        with MetadataStore(endpoint, consistency="linearizable") as store:
            stored_counts = {
                record.key: record.value for record in store.get_prefix(prefix) if record.version == record.value
            }
        if stored_counts != put_counts:
            raise GuaranteeViolation(f"{endpoint} has {stored_counts}, but the clients have written {put_counts}")
    latencies_ms, ids = ([value for report in reports for value in report[name]] for name in ("latencies_ms", "ids"))
    return ClientResults(latencies_ms, sum(put_counts.values()), ids)


def raise_level(cluster: RealCluster) -> None:
    """Delete the key that holds the feature level. Then the level rises, because all nodes run this checkout."""
    with cluster.store() as store:
        store.delete(HOLD_LEVEL_KEY)
    reach_level(cluster, FEATURE_LEVEL)
    check_digests(cluster)


def hold_level(cluster: RealCluster, old: Release) -> None:
    """Bring a new cluster to the feature level of the release `old`, and keep it there."""
    reach_level(cluster, old.feature_level)
    with cluster.store() as store:
        store.put(HOLD_LEVEL_KEY, True)


def reach_level(cluster: RealCluster, level: int) -> None:
    """Request a digest, which raises the feature level to the highest that all nodes support, and wait for `level`."""
    check_digests(cluster)
    await_level(cluster, level)


def await_level(cluster: RealCluster, level: int) -> None:
    """Wait until all nodes report this feature level. A level never falls, so a higher level fails the test."""
    cluster.until(lambda: feature_levels(cluster) == {level}, f"feature level {level} on all nodes")


def feature_levels(cluster: RealCluster) -> set[int]:
    """The feature levels that the nodes report; 0: a node does not respond."""
    return {status["feature_level"] if status else 0 for status in map(cluster.status, cluster.nodes)}


def check_downgrade_rejected(node: ClusterNode, old: Release) -> str:
    """Check that the release `old` rejects the data of this node, and return its error message."""
    node.stop()
    node.release = old.variables
    code = node.spawn().wait(START_S)
    error_message = node.log_path.read_text().splitlines()[-1]
    assert code == NewerFormat.exit_code, f"{node.name} exited with code {code}: {error_message}"
    return error_message


def check_digests(cluster: RealCluster) -> None:
    """Raise GuaranteeViolation if a node has another state than the others.

    A node skips a digest while it computes an earlier one, so the reports are collected as `danube-raft digest` does.
    """
    with cluster.store() as store:
        members = {member["node_id"]: member for member in store.members()}
        digests = collect_reports(store, members, time.monotonic() + WAIT_LIMIT_S)
    for index, reports in digests.items():
        if len({report.sha256 for report in reports.values()}) > 1:
            raise GuaranteeViolation(f"the nodes have different states at index {index}: {reports}")
    is_complete = len(cluster.nodes) in map(len, digests.values())
    assert is_complete, f"no digest has the reports of all nodes: {digests}\n{cluster.describe_nodes()}"


def check_ids(ids: list[int]) -> None:
    """Raise GuaranteeViolation if an ID was allocated twice or skipped."""
    if sorted(ids) != list(range(1, len(ids) + 1)):
        raise GuaranteeViolation(f"the {len(ids)} allocated IDs are not exactly 1 to {len(ids)}")


def upgrade(directory: Path, scale: Scale, version: str = LATEST_RELEASE) -> Iterator[str]:
    """upgrade three nodes from a release (--release) to this checkout and back, ten times, under client load"""
    try:
        old = extract_release(version, directory / "release")
    except ReleaseUnavailableError as error:
        sys.exit(f"error: {error}")
    rounds = scale.apply(ROUNDS)
    upgrades, downgrades = [], []
    with released_cluster(directory, old) as cluster:
        hold_level(cluster, old)
        for number in range(rounds):
            upgrades.append(replace_nodes(cluster, CHECKOUT, old, f"/there/{number}/"))
            downgrades.append(replace_nodes(cluster, old, old, f"/back/{number}/"))
        final_upgrade = replace_nodes(cluster, CHECKOUT, old, "/last/")
        level_raise = run_under_client_load(cluster, old, "/rise/", lambda: raise_level(cluster))
        error_message = old.feature_level < FEATURE_LEVEL and check_downgrade_rejected(cluster.nodes[0], old)
    check_ids(
        [allocated_id for result in (*upgrades, *downgrades, final_upgrade, level_raise) for allocated_id in result.ids]
    )
    rows = [["", "nodes replaced", "operations", "of them writes", "p50 ms", "p99.9 ms", "max ms"]]
    for direction, results in {f"from {version} to this checkout": upgrades, f"back to {version}": downgrades}.items():
        latencies_ms = sorted(latency for result in results for latency in result.latencies_ms)
        counts = rounds * len(cluster.nodes), len(latencies_ms), sum(result.writes for result in results)
        quantiles = [f"{latencies_ms[int(quantile * (len(latencies_ms) - 1))]:.1f}" for quantile in (0.5, 0.999, 1)]
        rows.append([direction, *(f"{count:,}" for count in counts), *quantiles])
    yield markdown_table(rows)
    yield "No operation failed. No write was lost or applied twice, and all nodes had the same state after each step."
    if error_message:
        yield f"Then the feature level rose to {FEATURE_LEVEL} under load. {version} now exits with: {error_message}"
