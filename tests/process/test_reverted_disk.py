"""A real cluster in which one data directory is reverted to a copy, and the steps of "Conflicting histories"."""

import shutil

import pytest

from danube_raft.storage.durable_mark import FILE_NAME, MarkFile
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import START_S, RealNode, until

pytestmark = pytest.mark.process


def put_and_record_commit(node, value):
    with node.store(timeout_ms=20_000) as store:
        store.put("/a", value)
        index = store.status()["applied_index"]
    mark = MarkFile(node.data_dir / FILE_NAME)
    until(
        lambda: (saved_mark := mark.read_mark()) and saved_mark.commit_index >= index, "the mark to record the commit"
    )


def split_history(cluster, tmp_path):
    """The first node has `v1` and is stopped. The other two are running, and have `v2` instead."""
    first, second, reverted = cluster.nodes
    cluster.kill_everything()
    copy = shutil.copytree(reverted.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("run", "ballast"))
    cluster.restart(first, reverted)
    put_and_record_commit(first, "v1")
    first_term = cluster.await_status(first)["term"]
    cluster.kill_everything()
    shutil.rmtree(reverted.data_dir)
    copy.rename(reverted.data_dir)
    cluster.restart(second, reverted)
    # With a higher term, the first node would win an election, and the other two would exit instead.
    while cluster.await_status(second)["term"] < first_term:
        cluster.kill_everything()
        cluster.restart(second, reverted)
    put_and_record_commit(second, "v2")


def expect_conflict(node):
    assert node.spawn().wait(START_S) == 11
    assert node.count_in_log("error: log conflict: entry .* belongs to another history")


def test_node_with_conflicting_log_exits_and_its_keys_are_restorable(tmp_path):
    with RealCluster(tmp_path) as cluster:
        first, second, _ = cluster.nodes
        endpoints = ("--endpoints", second.endpoint)
        split_history(cluster, tmp_path)
        expect_conflict(first)
        # Only the leader reports the conflict, and `doctor` omits a node that responds late.
        finding = f"{first.endpoint} has exited because its log conflicts"
        doctor = cluster.until(
            lambda: finding in (result := second.run("doctor", *endpoints)).stdout and result, "doctor to report it"
        )
        assert doctor.returncode == 1
        expect_conflict(first)
        assert first.count_in_log("an earlier start found this.*conflict.json")

        trial, snapshot = RealNode(tmp_path / "trial"), str(tmp_path / "other.snap")
        first.data_dir.rename(trial.data_dir)
        trial.run("node", "recover", "--data-dir", str(trial.data_dir), "--yes", str(first.node_id), check=True)
        with trial:
            trial.run("snapshot", "save", snapshot, "--endpoints", trial.endpoint, check=True)
        cluster.restart(first)
        cluster.await_voters(cluster.nodes)
        assert "log conflicts" not in second.run("doctor", *endpoints).stdout
        with first.store() as store:
            assert store.get("/a", consistency="linearizable").value == "v2"
            second.run("restore", "/a", "--from", snapshot, "--yes", *endpoints, check=True)
            assert store.get("/a", consistency="linearizable").value == "v1"
