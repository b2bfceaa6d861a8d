"""The leader receives each membership change at most once, so that a rejection describes the whole request."""

import pytest

from danube_raft.errors import Overloaded, Uncertain
from danube_raft.node.kv_server.cluster.members import MEMBER_CHANGE_TIMEOUT_MS, MEMBER_QUERY_RETRY_MS
from danube_raft.wire.local import FetchReport, LeaderRequest
from tests.support.stepped.stepped_kv import SteppedKv


def test_member_query_is_resent_but_member_change_is_not(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.send_and_run("members", 1)
    node.send_and_run("change_members", 2, "remove", "a:1")
    for _ in range(1 + MEMBER_CHANGE_TIMEOUT_MS // MEMBER_QUERY_RETRY_MS):
        node.advance(MEMBER_QUERY_RETRY_MS)
    sent_operations = [request.request[0] for request in node.pop_sent(LeaderRequest)]
    assert (sent_operations.count("change_members"), sent_operations.count("members") > 1) == (1, True)
    assert node.replies(2)[0][0] == Uncertain.code


def test_member_change_rejected_as_overloaded_is_not_sent_to_leader(tmp_path):
    node = SteppedKv(tmp_path, waiting_max_commands=8)
    node.serve()
    for request_id in range(1, 12):
        node.send("change_members", request_id, "remove", str(request_id))
    node.tick()
    rejected = {request_id for request_id in range(1, 12) if node.replies(request_id)}
    assert {node.replies(request_id)[0][0] for request_id in rejected} == {Overloaded.code}
    assert {int(request.request[2]) for request in node.pop_sent(LeaderRequest)} == set(range(1, 12)) - rejected


@pytest.mark.parametrize(
    ("request_fields", "query_type"),
    [(("members", 1), LeaderRequest), (("member_report", 1, 2, "status"), FetchReport)],
)
def test_query_to_a_slow_node_is_retried_with_backoff(tmp_path, request_fields, query_type):
    node = SteppedKv(tmp_path)
    node.serve()
    node.send_and_run(*request_fields, timeout_ms=30_000)
    for _ in range(40):
        node.advance(MEMBER_QUERY_RETRY_MS)
    assert 6 <= len(node.pop_sent(query_type)) <= 7
