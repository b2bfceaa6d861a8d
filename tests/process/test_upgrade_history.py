"""The clients' history stays linearizable during a rolling upgrade, and once the new feature level takes effect."""

import time
from types import SimpleNamespace

import pytest

from tests.benchmarks.upgrade import hold_level, raise_level, released_cluster, replace_node
from tests.support.compatibility.release import CHECKOUT, UPGRADE_SOURCES, load_release
from tests.support.histories.history import TEST_PAUSE_S, History
from tests.support.histories.history_checks import check_all
from tests.support.suite.seeds import is_long_run

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]


@pytest.mark.parametrize("version", UPGRADE_SOURCES)
def test_history_of_rolling_upgrade_is_linearizable(version, tmp_path):
    old_release = load_release(version)
    steps = []
    with released_cluster(tmp_path, old_release, snapshot_log_bytes=30_000 if is_long_run() else 10_000) as cluster:
        hold_level(cluster, old_release)
        history = History("upgrade", cluster.endpoints, pause_s=TEST_PAUSE_S, short_timeout_pause_s=TEST_PAUSE_S)

        def run_step(change, *arguments):
            steps.append(SimpleNamespace(started_at=time.monotonic()))
            change(*arguments)
            ended_at = time.monotonic()
            cluster.until(lambda: history.time_when_all_wrote(history.pinned_clients, ended_at), "writes at each node")

        def kill_and_restart_leader():
            leader = cluster.await_leader()
            leader.kill_all()
            cluster.restart(leader)

        try:
            history.start()
            for node in cluster.nodes:
                run_step(replace_node, node, CHECKOUT)
                if node is cluster.nodes[1] or is_long_run():
                    run_step(kill_and_restart_leader)
            run_step(raise_level, cluster)
            run_step(kill_and_restart_leader)
            history.finish()
        finally:
            history.close()
    watcher_changes = [watcher.changes for watcher in history.watchers]
    # Deleting the key that holds the feature level consumes a revision.
    check_all(
        history.operations(), watcher_changes, history.first_revision, history.end_revision, steps, is_only_writer=False
    )
    assert history.errors() == []
    print(f"{len(history.operations())} operations in {len(steps)} steps are linearizable")
