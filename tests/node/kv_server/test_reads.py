"""When session, linearizable and stale reads are served, and what happens at the deadline."""

import pytest
from stepped_kv import CLUSTER_ID, FOLLOWER, SteppedKv, put, puts

from danube_raft import errors
from danube_raft.node.kv_server.reads import READ_RETRY_MS
from danube_raft.wire import local

BEFORE = 5
"""Entries that are applied before the test begins; each is one revision."""


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.commit(*puts(1, BEFORE))
    return node


def answered(node, *numbers):
    """Return the requests that completed without an error."""
    return [number for number in numbers if any(status == 0 for status, *_ in node.replies(number))]


def refusal(node, number):
    ((status, *_),) = node.replies(number)
    return int(status)


def linearizable(node, *numbers, **header):
    for number in numbers:
        node.send_and_run("get", number, "/k1", consistency="linearizable", **header)


def test_a_session_read_is_answered_at_once_when_its_revision_is_here(node):
    node.send_and_run("get", 1, "/k1")
    node.send_and_run("get", 2, "/k1", min_revision=(CLUSTER_ID, node.machine.revision))
    assert answered(node, 1, 2) == [1, 2]


def test_a_session_read_waits_for_what_its_client_has_seen(node):
    revision = node.machine.revision
    node.send_and_run("get", 1, "/k1", min_revision=(CLUSTER_ID, revision + 2))
    node.send_and_run("get", 2, "/k1", min_revision=(CLUSTER_ID, revision + 1))
    assert answered(node, 1, 2) == [], "neither is here, not even the next revision"
    node.commit(put(BEFORE + 1, "/a"))
    assert answered(node, 1, 2) == [2]
    node.commit(put(BEFORE + 2, "/a"))
    assert answered(node, 1, 2) == [1, 2]


def test_a_session_read_is_a_timeout_at_its_deadline(node):
    node.send_and_run("get", 1, "/k1", min_revision=(CLUSTER_ID, 100), timeout_ms=100)
    node.advance(99)
    assert node.replies(1) == []
    node.advance(1)
    assert refusal(node, 1) == errors.Timeout.code


def test_a_token_of_another_cluster_is_refused(node):
    node.send_and_run("get", 1, "/k1", min_revision=(CLUSTER_ID + 1, 1))
    assert refusal(node, 1) == errors.ClusterIdMismatch.code


def test_a_stale_read_is_answered_at_once(node):
    node.send_and_run("get", 1, "/k1", consistency="stale", min_revision=(CLUSTER_ID, 100))
    assert answered(node, 1) == [1]


def test_linearizable_reads_of_a_turn_share_a_round_and_wait_for_its_index(node):
    node.send("get", 1, "/k1", consistency="linearizable")
    node.send("get", 2, "/k1", consistency="linearizable")
    node.tick()
    (asked,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(asked.id, BEFORE + 1))
    assert answered(node, 1, 2) == []
    node.commit(put(BEFORE + 1, "/a"))
    assert answered(node, 1, 2) == [1, 2]


def test_a_read_never_joins_a_round_that_was_sent_before_it_came(node):
    """The round's index may be older than a write that finished before the read began."""
    linearizable(node, 1, 2)
    first, second = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(first.id, BEFORE))
    assert answered(node, 1, 2) == [1]
    node.receive_from_consensus(local.ReadReady(second.id, BEFORE))
    assert answered(node, 1, 2) == [1, 2]


def test_a_round_without_answer_is_repeated_under_a_new_number_and_its_late_answer_is_ignored(node):
    linearizable(node, 1)
    (first,) = node.pop_sent(local.ReadIndex)
    node.advance(READ_RETRY_MS)
    (second,) = node.pop_sent(local.ReadIndex)
    assert second != first
    node.receive_from_consensus(local.ReadReady(first.id, BEFORE))
    assert answered(node, 1) == []
    node.receive_from_consensus(local.ReadReady(second.id, BEFORE))
    assert answered(node, 1) == [1]


def test_reads_that_an_earlier_leader_was_asked_for_join_a_new_round_at_once(node):
    linearizable(node, 1)
    (first,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(FOLLOWER._replace(term=2))
    (second,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(first.id, BEFORE))
    assert answered(node, 1) == []
    node.receive_from_consensus(local.ReadReady(second.id, BEFORE))
    assert answered(node, 1) == [1]


def test_a_linearizable_read_without_a_leader_says_so_at_its_deadline(node):
    linearizable(node, 1, timeout_ms=2 * READ_RETRY_MS + 10)
    for _ in range(2):
        (asked,) = node.pop_sent(local.ReadIndex)
        node.receive_from_consensus(local.ReadReady(asked.id, -1))
        node.advance(READ_RETRY_MS)
    assert node.replies(1) == []
    node.advance(10)
    assert refusal(node, 1) == errors.NoLeader.code
    node.pop_sent(local.ReadIndex)
    node.advance(5 * READ_RETRY_MS)
    assert node.pop_sent(local.ReadIndex) == [], "nobody waits for another round"


def test_a_confirmed_read_whose_index_never_comes_is_a_timeout(node):
    linearizable(node, 1, timeout_ms=100)
    (asked,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(asked.id, BEFORE + 1))
    node.advance(100)
    assert refusal(node, 1) == errors.Timeout.code


def test_no_more_reads_wait_than_commands_may(tmp_path):
    node = SteppedKv(tmp_path, waiting_max_commands=2)
    node.serve()
    linearizable(node, 1)
    node.send_and_run("get", 2, "/k1", min_revision=(CLUSTER_ID, 100))
    linearizable(node, 3)
    assert refusal(node, 3) == errors.Overloaded.code
