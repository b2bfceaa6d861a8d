"""`node recover` with real nodes: a new node serves the remaining data of an old node, and accepts new writes."""

import json
import re
import shlex
from contextlib import closing

import pytest

from danube_raft.errors import ClusterReplaced, Compacted
from danube_raft.kv.recovery_jump import FALLBACK_INCREMENT
from danube_raft.storage.data_dir import DataDir, locate_store
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import START_S, RealNode
from tests.support.storage.data_dirs import NODE, build_data_dir

pytestmark = pytest.mark.process

KEY_COUNT = 23
"""The number of keys that `populate` writes, including the counter's mark."""


def run_command(node, *arguments, stdin="", code=0):
    """Run a command, check its exit code, and return its output."""
    result = node.run(*arguments, input=stdin)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def address_options(node):
    data_dir, raft, client = str(node.data_dir), node.raft_endpoint, node.endpoint
    return "--data-dir", data_dir, "--raft-listen", raft, "--client-listen", client


def populate(node):
    """Write keys, a lease and a counter. Returns the records, the revision and the counter's last ID."""
    with node.store() as store:
        for number in range(200):
            store.put(f"/k/{number % 20}", number)
        store.put_with_ttl("/session", 1, 600_000)
        last_id = store.allocate_monotonic_id("ids", 5) + 4
        return {"records": store.get_prefix("/"), "last_id": last_id, "revision": store.status()["revision"]}


def assert_recovered(node, old_state):
    """Check that all data is present and no revision or ID is reused, even after a crash."""
    with node, node.store() as store:
        records = {record.key: record for record in store.get_prefix("/")}
        assert len(records) == KEY_COUNT
        for record in old_state["records"]:
            if not record.key.startswith("/counters/"):
                assert records[record.key] == record
        assert store.allocate_monotonic_id("ids") > old_state["last_id"] + FALLBACK_INCREMENT
        assert store.put("/k/1", "new").revision > old_state["revision"] + FALLBACK_INCREMENT
        with pytest.raises(Compacted):
            store.get("/k/1", revision=old_state["revision"])
        node.kill_all()
    run_command(node, "node", "verify", "--data-dir", str(node.data_dir))
    with node, node.store() as store:
        rewritten = store.get("/k/1")
        assert rewritten.value == "new"


def test_recover_in_place_keeps_data_and_accepts_writes(tmp_path):
    with RealNode(tmp_path / "data") as node:
        old_state = populate(node)
        with node.store() as store:
            node_id = store.status()["node_id"]
        node.kill_all()
    output = run_command(node, "node", "recover", *address_options(node), stdin=f"{node_id}\n")
    assert f"revision: {old_state['revision']}\nkeys: {KEY_COUNT}\n" in output
    # The seeds stay in its settings: the nodes there will join it.
    (port,) = free_ports(1)
    node.environment["DANUBE_RAFT_SEED_NODES"] = f"{node.raft_endpoint},127.0.0.1:{port}"
    assert_recovered(node, old_state)


def test_recover_from_backup_requires_old_cluster_down(tmp_path):
    file = str(tmp_path / "backup.snap")
    new_node = RealNode(tmp_path / "new")
    recover = ("node", "recover", *address_options(new_node), "--from", file)
    with RealNode(tmp_path / "old") as node:
        old_state = populate(node)
        snapshot_info = json.loads(
            run_command(node, "snapshot", "save", file, "--endpoints", node.endpoint, "-o", "json")
        )
        seeds = ("--seed-nodes", f"{new_node.raft_endpoint},{node.raft_endpoint}")
        output = run_command(new_node, *recover, *seeds, code=2)
        assert f"{node.raft_endpoint} belongs to cluster {snapshot_info['cluster_id']}, which has a leader" in output
        assert not new_node.data_dir.exists()
    assert "now holds node" in run_command(new_node, *recover, *seeds)
    assert_recovered(new_node, old_state)


@pytest.mark.parametrize("node_count", [2, pytest.param(3, marks=pytest.mark.nightly)])
def test_old_nodes_stay_down_until_the_recovery_is_undone(tmp_path, node_count):
    with RealCluster(tmp_path, node_count) as cluster:
        survivor, *old_nodes = cluster.nodes
        with cluster.store(timeout_ms=20_000) as store:
            record = store.put("/key", "old")
        cluster.kill_everything()
        output = run_command(survivor, "node", "recover", *address_options(survivor), "--yes", str(survivor.node_id))
        assert "replaces: cluster " in output
        survivor.start()
        for node in old_nodes:
            node.spawn()
        for node in old_nodes:
            assert node.process.wait(START_S) == ClusterReplaced.exit_code
        survivor.kill_all()
        assert old_nodes[0].spawn().wait(START_S) == ClusterReplaced.exit_code

        (survivor.data_dir.rename(tmp_path / "mistake") / "set-aside").rename(survivor.data_dir)
        for node in old_nodes:
            (node.data_dir / "replaced.json").unlink()
        cluster.restart(*cluster.nodes)
        with cluster.store(timeout_ms=20_000) as store:
            assert store.put("/key", "again").revision == record.revision + 1


@pytest.mark.parametrize("node_count", [2, pytest.param(3, marks=pytest.mark.nightly)])
def test_later_restore_replaces_the_earlier_restore(tmp_path, node_count):
    with RealCluster(tmp_path, node_count) as cluster:
        first, *others = cluster.nodes
        with cluster.store(timeout_ms=20_000) as store:
            for name in ("older", "newest"):
                store.put("/key", name)
                run_command(first, "snapshot", "save", str(tmp_path / name), "--endpoints", first.endpoint)

        def restore(name, emptied_nodes):
            cluster.kill_everything()
            for node in emptied_nodes:
                node.data_dir.rename(f"{node.data_dir}-before-{name}")
            return run_command(first, "node", "recover", *address_options(first), "--from", str(tmp_path / name))

        restore("newest", cluster.nodes)
        for node in others:
            node.arguments += ("--join",)
        cluster.restart(*cluster.nodes)
        cluster.await_voters(cluster.nodes)
        cluster.await_converged()
        output = restore("older", [first])
        first.start()
        for node in others:
            node.spawn()
        for node in others:
            assert node.process.wait(START_S) == ClusterReplaced.exit_code
        assert "no other member has responded" in output
        with first.store() as store:
            assert store.get("/key").value == "older"


@pytest.mark.parametrize("scheme", ["http", pytest.param("https", marks=pytest.mark.nightly)])
def test_recovery_under_etcd_flags_leaves_one_cluster(tmp_path, scheme):
    with Hosts(tmp_path, 3, scheme, {"peer-auto-tls": "true"} if scheme == "https" else {}) as hosts:
        survivor, *old_hosts = hosts
        hosts.run(*DANUBE_RAFT)
        survivor.put("key", "old")
        survivor.stop()
        old_hosts[0].put("key", "later")
        cli, node_id = RealNode(tmp_path / "cli"), DataDir(locate_store(survivor.data_dir)).read_identity().node_id
        survivor.start(*DANUBE_RAFT, "--force-new-cluster")
        survivor.await_rejection("is not supported", 1)
        recover = shlex.split(re.search("`danube-raft (node recover.*?)`", survivor.log)[1])
        assert "stop all its nodes first" in run_command(cli, *recover, code=2)

        hosts.stop()
        run_command(cli, *recover, stdin=f"{node_id}\n")
        for host in old_hosts:
            host.start(*DANUBE_RAFT)
        old_hosts[0].await_serving()
        survivor.start(*DANUBE_RAFT)
        for host in old_hosts:
            host.process.wait(START_S)
            host.start(*DANUBE_RAFT)
            host.await_rejection("replaced.json", ClusterReplaced.exit_code)
        survivor.put("key", "new")


def test_backup_restores_into_three_new_nodes(tmp_path):
    """All old hosts are lost. The first new node restores the backup, and the others join it."""
    file = str(tmp_path / "backup.snap")
    with RealNode(tmp_path / "old") as node:
        old_state = populate(node)
        run_command(node, "snapshot", "save", file, "--endpoints", node.endpoint)
    with closing(RealCluster(tmp_path)) as cluster:
        first, *others = cluster.nodes
        run_command(first, "node", "recover", *address_options(first), *first.arguments, "--from", file)
        for node in others:
            node.arguments += ("--join",)
        cluster.restart(*cluster.nodes)
        cluster.await_voters(cluster.nodes)
        cluster.await_converged()
        first.kill_all()
        with others[0].store() as store:
            assert store.get_prefix("/k/") == [
                record for record in old_state["records"] if record.key.startswith("/k/")
            ]
            assert store.put("/k/1", "new").revision > old_state["revision"]


@pytest.mark.parametrize("seed_count", [2, pytest.param(4, marks=pytest.mark.nightly)])
def test_seed_hosts_wait_for_survivor_that_was_no_seed(tmp_path, seed_count):
    with closing(RealCluster(tmp_path, seed_count + 1)) as cluster:
        *seed_hosts, survivor = cluster.nodes
        new_seeds = survivor.arguments
        old_seeds = ("--seed-nodes", ",".join(node.raft_endpoint for node in seed_hosts))
        build_data_dir(survivor.data_dir)
        recover = ("node", "recover", *address_options(survivor), "--yes", str(NODE))
        assert "seed nodes of this host" in run_command(survivor, *recover, *old_seeds, code=2)

        def start_and_await_log(node, seeds, text):
            node.arguments = seeds
            node.spawn()
            cluster.until(lambda: text in node.log_path.read_text(), f"{node.name} to log {text!r}")

        start_and_await_log(seed_hosts[0], old_seeds, "waiting for")
        assert "seed nodes of the running node" in run_command(survivor, *recover, *new_seeds, code=2)
        seed_hosts[0].kill_all()

        run_command(survivor, *recover, *new_seeds)
        for node in seed_hosts[1:]:
            node.spawn()
        start_and_await_log(seed_hosts[0], new_seeds, f"waiting for {survivor.raft_endpoint} to respond")
        survivor.start()
        for node in seed_hosts:
            run_command(node, "members", "add", node.raft_endpoint, "--endpoints", survivor.endpoint)
            node.await_ready()
        cluster.await_converged()
        assert len({cluster.await_status(node)["cluster_id"] for node in cluster.nodes}) == 1
        assert cluster.await_status(seed_hosts[0])["revision"] > FALLBACK_INCREMENT
