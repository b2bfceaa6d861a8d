"""`node recover` with real nodes: a new node serves the remaining data of an old node, and accepts new writes."""

import json
from contextlib import closing

import pytest
from ports import free_ports
from real_cluster import RealCluster
from real_node import RealNode

from danube_raft.errors import Compacted
from danube_raft.kv.relocation import RECOVERY_BUMP

KEYS = 23
"""What `fill` writes: the counter has a mark beside it."""


def command(node, *arguments, typed="", code=0):
    """What a command prints."""
    done = node.run(*arguments, input=typed)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def addresses(node):
    data_dir, raft, client = str(node.data_dir), node.raft_endpoint, node.endpoint
    return "--data-dir", data_dir, "--raft-listen", raft, "--client-listen", client


def fill(node):
    """Write something of everything; the records, a revision, and the last id of a counter."""
    with node.store() as store:
        for number in range(200):
            store.put(f"/k/{number % 20}", number)
        store.put_with_ttl("/session", 1, 600_000)
        last_id = store.allocate_monotonic_id("ids", 5) + 4
        return {"records": store.get_prefix("/"), "last_id": last_id, "revision": store.status()["revision"]}


def assert_continues(node, old):
    """Everything is there, and no revision or id is used twice, also after a crash."""
    with node, node.store() as store:
        here = {record.key: record for record in store.get_prefix("/")}
        assert len(here) == KEYS
        for record in old["records"]:
            if not record.key.startswith("/counters/"):
                assert here[record.key] == record
        assert store.allocate_monotonic_id("ids") == old["last_id"] + RECOVERY_BUMP + 1
        assert store.put("/k/1", "new").revision == old["revision"] + RECOVERY_BUMP + 2
        with pytest.raises(Compacted):
            store.get("/k/1", revision=old["revision"])
        node.kill_all()
    command(node, "node", "verify", "--data-dir", str(node.data_dir))
    with node, node.store() as store:
        found = store.get("/k/1")
        assert found.value == "new"


def test_a_node_goes_on_alone_with_its_own_data(tmp_path):
    with RealNode(tmp_path / "data") as node:
        old = fill(node)
        with node.store() as store:
            node_id = store.status()["node_id"]
        node.kill_all()
    said = command(node, "node", "recover", *addresses(node), typed=f"{node_id}\n")
    assert f"revision: {old['revision']}\nkeys: {KEYS}\n" in said
    # The seeds stay in its settings: the nodes there will join it.
    (port,) = free_ports(1)
    node.environment["DANUBE_RAFT_SEED_NODES"] = f"{node.raft_endpoint},127.0.0.1:{port}"
    assert_continues(node, old)


def test_a_node_begins_with_a_backup_unless_its_cluster_lives(tmp_path):
    file = str(tmp_path / "backup.snap")
    new = RealNode(tmp_path / "new")
    recover = ("node", "recover", *addresses(new), "--from", file)
    with RealNode(tmp_path / "old") as node:
        old = fill(node)
        saved = json.loads(command(node, "snapshot", "save", file, "--endpoints", node.endpoint, "-o", "json"))
        seeds = ("--seed-nodes", f"{new.raft_endpoint},{node.raft_endpoint}")
        said = command(new, *recover, *seeds, code=2)
        assert f"{node.raft_endpoint} belongs to cluster {saved['cluster_id']}, which has a leader" in said
        assert not new.data_dir.exists()
    assert "now holds node" in command(new, *recover, *seeds)
    assert_continues(new, old)


def test_a_backup_begins_a_cluster_of_three_new_nodes(tmp_path):
    """All old hosts are gone: the first new one takes the backup, the others join it."""
    file = str(tmp_path / "backup.snap")
    with RealNode(tmp_path / "old") as node:
        old = fill(node)
        command(node, "snapshot", "save", file, "--endpoints", node.endpoint)
    with closing(RealCluster(tmp_path)) as cluster:
        first, *others = cluster.nodes
        command(first, "node", "recover", *addresses(first), *first.arguments, "--from", file)
        for node in others:
            node.arguments += ("--join",)
        cluster.restart(*cluster.nodes)
        cluster.await_voters(cluster.nodes)
        cluster.await_whole()
        first.kill_all()
        with others[0].store() as store:
            assert store.get_prefix("/k/") == [record for record in old["records"] if record.key.startswith("/k/")]
            assert store.put("/k/1", "new").revision > old["revision"]
