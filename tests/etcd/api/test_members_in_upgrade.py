"""The table of etcd's members stays out of a cluster until no member runs release 0.3.0, which would drop it."""

import os
import subprocess
import sys

import pytest

from danube_raft.wire.entry import VOTER, Configuration, EtcdMember, Member, pack_configuration
from tests.benchmarks.upgrade import check_digests, raise_level, reach_level, replace_node
from tests.etcd.api.gateway import post_json
from tests.support.compatibility.release import CHECKOUT, load_release
from tests.support.nodes.real_cluster import RealCluster

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
REPACK = """
import sys
from danube_raft.wire.entry import pack_configuration, unpack_configuration

sys.stdout.buffer.write(pack_configuration(unpack_configuration(sys.stdin.buffer.read())))
"""


@pytest.fixture
def old_release():
    return load_release("0.3.0")


def test_old_release_reads_the_members_of_a_configuration_with_a_table(old_release):
    """A joining node must reach the entry that raises the feature level, where it exits with the reason."""
    plain = Configuration((Member(1, VOTER, "h:1", "h:2"),))
    with_table = plain._replace(etcd_members=(EtcdMember((1 << 64) - 1, 1, "a"),), etcd_cluster_id=(1 << 64) - 1)
    completed = subprocess.run(
        [sys.executable, "-c", REPACK],
        input=pack_configuration(with_table),
        env=os.environ | old_release.variables,
        capture_output=True,
        timeout=60,
        check=True,
    )
    assert completed.stdout == pack_configuration(plain)


def test_names_are_listed_under_the_same_ids_once_all_nodes_are_upgraded(old_release, tmp_path):
    cluster = RealCluster(tmp_path, nodes=2, etcd=True, digest_ms=0)
    old_node, new_node = cluster.nodes
    old_node.release = old_release.variables
    for node in cluster.nodes:
        node.environment["DANUBE_RAFT_MEMBER_NAME"] = node.name
    addresses = [node.environment["DANUBE_RAFT_ETCD_LISTEN"] for node in cluster.nodes]

    def await_names(name_of):
        expected = {
            (node.node_id, name_of(node), f"http://{address}")
            for node, address in zip(cluster.nodes, addresses, strict=True)
        }

        def listed(address):
            members = post_json(address, "cluster/member/list", linearizable=True).get("members", ())
            return {(int(each["ID"]), each["name"], *each.get("clientURLs", ())) for each in members}

        cluster.until(lambda: all(listed(address) == expected for address in addresses), f"the members {expected}")

    with cluster:
        reach_level(cluster, old_release.feature_level)
        with cluster.store() as store:
            store.transfer_leadership(new_node.raft_endpoint)
        update = post_json(addresses[1], "cluster/member/update", ID=new_node.node_id, peerURLs=["http://h:1"])
        assert "needs feature level 4" in update["message"]
        await_names(lambda node: node.raft_endpoint)
        check_digests(cluster)
        replace_node(old_node, CHECKOUT)
        raise_level(cluster)
        await_names(lambda node: node.name)
