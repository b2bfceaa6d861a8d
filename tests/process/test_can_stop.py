"""The probes, the gauge and the exit code that say whether a node can stop, on real nodes."""

import json
from contextlib import ExitStack

import pytest

from danube_raft.errors import LeaseNotFound, NoSpace
from danube_raft_cli.commands.stop_check import find_objection
from tests.support.faults.hung_disk import open_disks, start_on_disk
from tests.support.nodes.node_reports import get
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster


def test_only_the_follower_with_a_frozen_disk_can_stop(tmp_path):
    def run_status(*options):
        return sick.run("node", "status", "--endpoints", ",".join(cluster.endpoints), "--timeout", "20s", *options)

    def await_passing_nodes(path, nodes):
        cluster.until(
            lambda: [node for node in cluster.nodes if not json.loads(get(node, path))["reasons"]] == nodes, path
        )

    with ExitStack() as stack:
        disks = stack.enter_context(open_disks(3))
        cluster = stack.push(RealCluster(tmp_path))
        for disk, node, port in zip(disks, cluster.nodes, free_ports(3), strict=True):
            node.environment["DANUBE_RAFT_HEALTH_LISTEN"] = f"127.0.0.1:{port}"
            start_on_disk(disk, node.spawn)
        for node in cluster.nodes:
            node.await_ready()
        sick = cluster.follower()
        others = [node for node in cluster.nodes if node is not sick]
        assert run_status("--can-stop", "any", "--wait", "50s").returncode == 0

        disks[sick.number].stall(600)
        cluster.until(lambda: 'fault_active{fault="disk_stalled"} 1' in get(sick, "/metrics"), "the fault")
        await_passing_nodes("/can-stop", [sick])
        await_passing_nodes("/ready?exclude=NOSPACE&include=REPLICATION", others)
        await_passing_nodes("/ready", cluster.nodes)
        cluster.until(lambda: "danube_raft_spare_voters 0" in get(others[0], "/metrics"), "the gauge")
        assert f"{sick.endpoint}: the disk of this node has stalled" in run_status().stderr
        assert run_status("--can-stop", sick.raft_endpoint, "--wait", "50s").returncode == 0
        assert run_status("--can-stop", str(others[0].node_id)).returncode == 1
        assert run_status("--can-stop", "127.0.0.1:1", "--wait", "50s").returncode == 2

        # Only the test write detects a fault that the nodes have not reported yet.
        outdated_status = cluster.await_status(cluster.await_leader())
        outdated_status["stoppable_node_ids"] = [node.node_id for node in cluster.nodes]
        with others[0].store() as store:
            cluster.until(lambda: not find_objection(store, [outdated_status], sick.raft_endpoint), "a yes")
            assert find_objection(store, [outdated_status], "any")


def test_node_of_a_full_cluster_can_stop(tmp_path):
    def fill():
        for number in range(100):
            store.put(f"/{number}", "x" * 100_000)

    with ExitStack() as stack:
        cluster = stack.push(RealCluster(tmp_path))
        for node in cluster.nodes:
            node.environment.update(DANUBE_RAFT_QUOTA_BYTES=str(1 << 20))
            node.spawn()
        for node in cluster.nodes:
            node.await_ready()
        leader = cluster.await_leader()
        with leader.store() as store, pytest.raises(NoSpace):
            fill()
        with leader.store() as store:
            cluster.until(lambda: not find_objection(store, [cluster.await_status(leader)], "any"), "a yes")
            old_index = max(member["match_index"] or 0 for member in store.members())
            for _ in range(20):
                with pytest.raises(LeaseNotFound):
                    store.lease_time_to_live(1)
            assert max(member["match_index"] or 0 for member in store.members()) >= old_index + 20


def test_status_of_a_joining_node_means_no_instead_of_an_error(tmp_path):
    with RealCluster(tmp_path) as cluster:
        leader = cluster.await_leader()
        status = cluster.await_status(leader)
        with leader.store() as store:
            # The log of a joining node names no member at first, and then only the earliest members.
            for known_members in ([], status["members"][:1]):
                joining_status = status | {"members": known_members, "healthy_voter_ids": [], "stoppable_node_ids": []}
                for node in ("any", *(member["raft_addr"] for member in status["members"])):
                    assert "no healthy quorum would remain" in find_objection(store, [joining_status], node)
