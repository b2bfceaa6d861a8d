"""Copies of the data directories start at other addresses while their cluster runs."""

import shutil
from contextlib import closing

import pytest

from danube_raft.errors import DataDirCopied
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import START_S

CAUSE = "run on copies of one data directory"


def copy_directory(original, copy):
    shutil.copytree(original.data_dir, copy.data_dir, symlinks=True, ignore=shutil.ignore_patterns("run", "ballast"))


@pytest.mark.parametrize(
    ("copy_count", "has_key"),
    [
        (1, True),
        *(pytest.param(*case, marks=pytest.mark.nightly) for case in [(2, False), (3, False), (3, True)]),
    ],
)
def test_copies_exit_and_stay_down_until_recovered(tmp_path, monkeypatch, copy_count, has_key):
    settings = {}
    if has_key:
        keys = ClusterKeys(tmp_path / "cluster.key")
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
        settings["cluster_key_file"] = keys.path
    cluster = RealCluster(tmp_path, **settings)
    with closing(RealCluster(tmp_path / "copies", copy_count, **settings)) as copies:
        with cluster, cluster.store() as store:
            store.put("/key", "before")
            for original, copy in zip(cluster.nodes, copies.nodes, strict=False):
                original.pause()
                copy_directory(original, copy)
                original.resume()
            for copy in copies.nodes:
                copy.spawn()
            for copy in copies.nodes:
                assert copy.process.wait(START_S) == DataDirCopied.exit_code
                assert CAUSE in copy.log_path.read_text()
            store.put("/key", "after")
            cluster.await_voters(cluster.nodes)

        copy = copies.nodes[0]
        assert copy.spawn().wait(START_S) == DataDirCopied.exit_code
        assert "an earlier start found" in copy.log_path.read_text()
        addresses = "--raft-listen", copy.raft_endpoint, "--client-listen", copy.endpoint
        confirmation = "--yes", str(cluster.nodes[0].node_id)
        result = copy.run("node", "recover", "--data-dir", str(copy.data_dir), *addresses, *confirmation)
        assert result.returncode == 0, result.stderr
        copy.start()


@pytest.mark.nightly
def test_copies_with_stored_peer_urls_exit(tmp_path):
    with Hosts(tmp_path, 3) as hosts, Hosts(tmp_path / "copies", 3) as copies:
        hosts.run(*DANUBE_RAFT)
        hosts[0].put("key", "value")
        states, members = hosts.read_states(), hosts[0].list_members()
        hosts.stop()
        for original, copy in zip(hosts, copies, strict=True):
            copy_directory(original, copy)
        hosts.run(*DANUBE_RAFT)
        copies.start(*DANUBE_RAFT)
        for copy in copies:
            copy.await_rejection(CAUSE)
        assert (hosts.read_states(), hosts[0].list_members()) == (states, members)
