"""Real nodes join a cluster, leave it and return, while clients write.

Lost disks, new addresses and transfers are cases of test_cluster_faults.py.
"""

import shlex
import shutil
from contextlib import closing

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import Rejected
from tests.support.histories.history import TEST_PAUSE_S, History
from tests.support.histories.history_checks import check_history
from tests.support.nodes.node_reports import poll_unready_reasons
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import WAIT_S, until

# The timeout uses a signal, so that a test that times out still stops its nodes.
pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

CHANGE_MS = 30_000
REMOVED_EXIT_CODE = 17


def enable_http(*nodes):
    """Give each node an HTTP port from its next start on."""
    for node, port in zip(nodes, free_ports(len(nodes)), strict=True):
        node.environment["DANUBE_RAFT_HEALTH_LISTEN"] = f"127.0.0.1:{port}"


def unready_reasons(node):
    """Return why the node is not ready; empty if it is ready or does not respond yet."""
    return poll_unready_reasons(node.environment["DANUBE_RAFT_HEALTH_LISTEN"]) or ""


def assert_exits_as_removed(node):
    assert node.process.wait(WAIT_S) == REMOVED_EXIT_CODE, node.log_path.read_text()
    assert "it logs the command that adds it" in node.log_path.read_text().splitlines()[-1]


def test_cluster_grows_to_five_and_shrinks_under_load(tmp_path):
    with closing(RealCluster(tmp_path, 5)) as cluster:
        node_1, node_2, node_3, node_4, node_5 = cluster.nodes
        seeds, node_1.arguments = node_1.arguments, ()
        enable_http(node_2)
        node_1.start()
        node_2.spawn()
        node_3.spawn()
        advice = until(
            lambda: "members add" in (reason := unready_reasons(node_2)) and reason, "the command that adds it"
        )
        command = advice[advice.index("danube-raft members add") :]
        until(lambda: node_2.count_in_log(command), "the command in the log")
        with node_1.store(timeout_ms=CHANGE_MS) as store:
            with pytest.raises(Rejected, match=r"was started without seed nodes.*Restart it with --seed-nodes"):
                store.add_member(node_2.raft_endpoint)
            node_1.stop()
            node_1.arguments = seeds
            node_1.start()

            pauses = {"pause_s": TEST_PAUSE_S, "short_timeout_pause_s": TEST_PAUSE_S}
            history = History("members", cluster.endpoints, permanent_endpoints=[node_1.endpoint], **pauses)
            try:
                history.start()
                result = node_2.run(*shlex.split(command)[1:])
                assert "is a voter now" in result.stdout, result
                store.add_member(node_3.raft_endpoint)
                node_2.await_ready()
                node_3.await_ready()
                cluster.await_voters([node_1, node_2, node_3])

                for node in (node_4, node_5):
                    node.arguments = (*seeds, "--join")
                cluster.restart(node_4, node_5)
                cluster.await_voters(cluster.nodes)

                store.transfer_leadership(node_5.raft_endpoint)
                for node in (node_5, node_4, node_3, node_2):
                    store.remove_member(node.raft_endpoint)
                    assert_exits_as_removed(node)
                cluster.await_voters([node_1])
                history.finish()
            finally:
                history.close()
            check_history(history)
            assert history.errors() == []

            node_2.spawn()
            assert_exits_as_removed(node_2)
            shutil.rmtree(node_2.data_dir)
            node_2.arguments = (*seeds, "--join")
            node_2.start()
            cluster.await_voters([node_1, node_2])
            assert [change.action for change in store.member_history()].count("removed") == 4


def test_add_keeps_stopped_owner_of_client_address_until_it_is_named(tmp_path):
    with closing(RealCluster(tmp_path, 4)) as cluster:
        *members, new_node = cluster.nodes
        node_1, node_2, owner = members
        for node in cluster.nodes:
            node.arguments = ("--seed-nodes", ",".join(member.raft_endpoint for member in members))
        cluster.restart(*members)
        new_node.arguments += ("--client-advertise", owner.endpoint)
        owner.stop()
        new_node.spawn()

        add = ("members", "add", new_node.raft_endpoint, "--endpoints", node_1.endpoint)
        result = node_1.run(*add)
        assert result.returncode == 1, result
        assert f"--replace {owner.raft_endpoint}" in result.stderr
        with node_1.store() as store:
            assert store.member_history() == []

        node_1.run(*add, "--replace", owner.raft_endpoint, check=True)
        new_node.await_ready()
        cluster.await_voters([node_1, node_2, new_node])

        # The command knows only the node that it removes.
        node_2.run("members", "remove", node_2.endpoint, "--endpoints", node_2.endpoint, "--timeout", "30s", check=True)
        assert_exits_as_removed(node_2)


def test_node_with_seed_in_another_cluster_is_not_ready(tmp_path):
    with closing(RealCluster(tmp_path, 2)) as cluster:
        node_1, node_2 = cluster.nodes
        seeds, node_1.arguments, node_2.arguments = node_1.arguments, (), ()
        enable_http(node_2)
        cluster.restart(node_1, node_2)
        until(lambda: not unready_reasons(node_2), "a ready node")
        node_2.stop()
        node_2.arguments = seeds
        node_2.start()
        reason = f"the seed node {node_1.raft_endpoint} belongs to another cluster"
        until(lambda: reason in unready_reasons(node_2), "the other cluster to be noticed")
        with MetadataStore(node_2.endpoint) as store:
            store.put("/still", "served")
