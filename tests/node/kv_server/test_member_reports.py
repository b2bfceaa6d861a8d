"""`member_report`: one member fetches the status, diagnostics or load of another over the peer links."""

import pytest

from danube_raft.config import Config
from danube_raft.errors import Timeout
from danube_raft.wire.client import STATUS_OK
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster


@pytest.fixture
def cluster():
    cluster = SteppedCluster([MemoryNode(node_id, Config(), 1_000) for node_id in (1, 2, 3)], 1_000)
    cluster.await_leader()
    return cluster


def test_every_member_fetches_the_status_of_every_member(cluster):
    for node in cluster.nodes.values():
        for node_id in cluster.nodes:
            code, _, status = cluster.call(node, "member_report", node_id, "status")
            assert (code, status["node_id"]) == (STATUS_OK, node_id)


@pytest.mark.parametrize("report", ["status", "diagnostics", "usage"])
def test_relayed_report_has_the_fields_of_a_direct_request(cluster, report):
    *_, relayed_report = cluster.call(cluster.nodes[1], "member_report", 2, report)
    *_, direct_report = cluster.call(cluster.nodes[2], report)
    assert relayed_report.keys() == direct_report.keys()


@pytest.mark.parametrize("node_id", [3, 99])
def test_report_of_a_stopped_or_unknown_node_times_out(cluster, node_id):
    cluster.down.add(3)
    assert cluster.call(cluster.nodes[1], "member_report", node_id, "status")[0] == Timeout.code


def test_lost_request_is_retried_until_the_link_works(cluster):
    node = cluster.nodes[1]
    cluster.partitioned.add(2)
    request_id = node.send("member_report", 2, "status", timeout_ms=5_000)
    cluster.advance(500)
    assert not node.pop_replies(request_id)
    cluster.partitioned.clear()
    cluster.advance(500)
    assert [reply[-1]["node_id"] for reply in node.pop_replies(request_id)] == [2]
