"""When session, linearizable and stale reads are served, and what happens at the deadline."""

import random

import pytest

from danube_raft import errors
from danube_raft.node.kv_server.catch_up import FIRST_READ_INDEX_ID
from danube_raft.node.kv_server.data.reads import READ_INDEX_RETRY_MS, ReadService
from danube_raft.wire import local
from tests.support.stepped.stepped_kv import CLUSTER_ID, FOLLOWER, SteppedKv, put, puts

APPLIED_ENTRIES = 5
"""Entries that are applied before the test begins; each is one revision."""


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.commit(*puts(1, APPLIED_ENTRIES))
    return node


def succeeded_ids(node, *request_ids):
    """Return the requests that completed without an error."""
    return [request_id for request_id in request_ids if any(status == 0 for status, *_ in node.replies(request_id))]


def error_code(node, request_id):
    ((status, *_),) = node.replies(request_id)
    return int(status)


def send_linearizable_reads(node, *request_ids, **header):
    for request_id in request_ids:
        node.send_and_run("get", request_id, "/k1", consistency="linearizable", **header)


@pytest.mark.parametrize("op", ["get", "range", "get_children", "get_bulk", "lock_list"])
def test_read_without_level_needs_leader_and_names_stale(node, op):
    node.send_and_run(op, 1, "/k1", consistency=None, timeout_ms=100)
    assert node.replies(1) == []
    node.advance(100)
    ((status, _, message, *_),) = node.replies(1)
    assert status == errors.NoLeader.code
    assert 'consistency level "stale"' in message


def test_session_read_of_applied_revision_is_immediate(node):
    node.send_and_run("get", 1, "/k1")
    node.send_and_run("get", 2, "/k1", min_revision=(CLUSTER_ID, node.machine.revision))
    assert succeeded_ids(node, 1, 2) == [1, 2]


def test_session_read_waits_for_min_revision(node):
    revision = node.machine.revision
    node.send_and_run("get", 1, "/k1", min_revision=(CLUSTER_ID, revision + 2))
    node.send_and_run("get", 2, "/k1", min_revision=(CLUSTER_ID, revision + 1))
    assert succeeded_ids(node, 1, 2) == [], "neither revision is applied yet"
    node.commit(put(APPLIED_ENTRIES + 1, "/a"))
    assert succeeded_ids(node, 1, 2) == [2]
    node.commit(put(APPLIED_ENTRIES + 2, "/a"))
    assert succeeded_ids(node, 1, 2) == [1, 2]


def test_session_read_times_out_at_deadline(node):
    node.send_and_run("get", 1, "/k1", min_revision=(CLUSTER_ID, 100), timeout_ms=100)
    node.advance(99)
    assert node.replies(1) == []
    node.advance(1)
    assert error_code(node, 1) == errors.Timeout.code


def test_read_with_other_cluster_id_is_rejected(node):
    node.send_and_run("get", 1, "/k1", min_revision=(CLUSTER_ID + 1, 1))
    assert error_code(node, 1) == errors.ClusterIdMismatch.code


def test_stale_read_ignores_min_revision(node):
    node.send_and_run("get", 1, "/k1", consistency="stale", min_revision=(CLUSTER_ID, 100))
    assert succeeded_ids(node, 1) == [1]


def test_linearizable_reads_share_one_read_index_and_wait_until_applied(node):
    node.send("get", 1, "/k1", consistency="linearizable")
    node.send("get", 2, "/k1", consistency="linearizable")
    node.tick()
    (read_index,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(read_index.id, APPLIED_ENTRIES + 1))
    assert succeeded_ids(node, 1, 2) == []
    node.commit(put(APPLIED_ENTRIES + 1, "/a"))
    assert succeeded_ids(node, 1, 2) == [1, 2]


def test_linearizable_read_does_not_reuse_in_flight_read_index_request(node):
    """The round's index may be older than a write that finished before the read began."""
    send_linearizable_reads(node, 1, 2)
    first_round, second_round = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(first_round.id, APPLIED_ENTRIES))
    assert succeeded_ids(node, 1, 2) == [1]
    node.receive_from_consensus(local.ReadReady(second_round.id, APPLIED_ENTRIES))
    assert succeeded_ids(node, 1, 2) == [1, 2]


def test_lost_read_index_request_is_retried(node):
    send_linearizable_reads(node, 1)
    node.pop_sent(local.ReadIndex)
    node.advance(READ_INDEX_RETRY_MS)
    (second_round,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(second_round.id, APPLIED_ENTRIES))
    assert succeeded_ids(node, 1) == [1]
    node.advance(5 * READ_INDEX_RETRY_MS)
    assert node.pop_sent(local.ReadIndex) == []


def test_late_reply_confirms_only_reads_that_preceded_its_request(node):
    """On a network with a long round trip, every reply arrives after a retry."""
    send_linearizable_reads(node, 1)
    (first_round,) = node.pop_sent(local.ReadIndex)
    node.advance(READ_INDEX_RETRY_MS)
    send_linearizable_reads(node, 2)
    node.receive_from_consensus(local.ReadReady(first_round.id, APPLIED_ENTRIES))
    assert succeeded_ids(node, 1, 2) == [1]


def test_reply_to_catch_up_request_confirms_no_read(node):
    send_linearizable_reads(node, 1)
    node.receive_from_consensus(local.ReadReady(FIRST_READ_INDEX_ID, APPLIED_ENTRIES))
    assert succeeded_ids(node, 1) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_reads_see_earlier_commits_despite_late_lost_and_reordered_replies(node, seed):
    """The leader's commit index runs ahead of the node, and a reply carries that index at the time of its request."""
    rng = random.Random(seed)
    commit_index, replies, required_indexes, term = APPLIED_ENTRIES, [], {}, FOLLOWER.term

    def apply_next_entry():
        node.commit(put(node.machine.applied_index + 1, "/a"))

    def check_responses_and_collect_requests():
        for request_id in succeeded_ids(node, *required_indexes):
            assert node.machine.applied_index >= required_indexes.pop(request_id)
        replies.extend(local.ReadReady(request.id, commit_index) for request in node.pop_sent(local.ReadIndex))

    for request_id in range(1, 200):
        action = rng.choice(("read", "commit", "apply", "reply", "reply", "lose", "wait", "elect"))
        if action == "read":
            required_indexes[request_id] = commit_index
            send_linearizable_reads(node, request_id, timeout_ms=60_000)
        elif action == "commit":
            commit_index += 1
        elif action == "apply" and node.machine.applied_index < commit_index:
            apply_next_entry()
        elif action == "reply" and replies:
            node.receive_from_consensus(replies.pop(rng.randrange(len(replies))))
        elif action == "lose" and replies:
            replies.pop(rng.randrange(len(replies)))
        elif action == "wait":
            node.advance(rng.randrange(2 * READ_INDEX_RETRY_MS))
        elif action == "elect" and rng.random() < 0.2:
            term += 1
            node.receive_from_consensus(FOLLOWER._replace(term=term))
        check_responses_and_collect_requests()

    while node.machine.applied_index < commit_index:
        apply_next_entry()
    node.advance(READ_INDEX_RETRY_MS)
    check_responses_and_collect_requests()
    node.advance(3 * READ_INDEX_RETRY_MS)
    for reply in replies:
        node.receive_from_consensus(reply)
    check_responses_and_collect_requests()
    assert not required_indexes


def test_term_change_moves_pending_reads_to_new_read_index_request(node):
    send_linearizable_reads(node, 1)
    (first_round,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(FOLLOWER._replace(term=2))
    (second_round,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(first_round.id, APPLIED_ENTRIES))
    assert succeeded_ids(node, 1) == []
    node.receive_from_consensus(local.ReadReady(second_round.id, APPLIED_ENTRIES))
    assert succeeded_ids(node, 1) == [1]


def test_unconfirmed_linearizable_read_fails_with_no_leader(node):
    send_linearizable_reads(node, 1, timeout_ms=2 * READ_INDEX_RETRY_MS + 10)
    for _ in range(2):
        (read_index,) = node.pop_sent(local.ReadIndex)
        node.receive_from_consensus(local.ReadReady(read_index.id, -1))
        node.advance(READ_INDEX_RETRY_MS)
    assert node.replies(1) == []
    node.advance(10)
    assert error_code(node, 1) == errors.NoLeader.code
    node.pop_sent(local.ReadIndex)
    node.advance(5 * READ_INDEX_RETRY_MS)
    assert node.pop_sent(local.ReadIndex) == [], "no read waits for another round"


def test_linearizable_read_times_out_if_read_index_is_not_applied(node):
    send_linearizable_reads(node, 1, timeout_ms=100)
    (read_index,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(read_index.id, APPLIED_ENTRIES + 1))
    node.advance(100)
    assert error_code(node, 1) == errors.Timeout.code


def test_timeout_drops_only_confirmed_rounds_without_reads(node):
    for request_id, timeout_ms in ((1, 100), (2, 1_000)):
        send_linearizable_reads(node, request_id, timeout_ms=timeout_ms)
        (read_index,) = node.pop_sent(local.ReadIndex)
        node.receive_from_consensus(local.ReadReady(read_index.id, APPLIED_ENTRIES + 1))
    node.advance(100)
    (service,) = (service for service in node.kv._services if isinstance(service, ReadService))
    assert len(service._confirmed_rounds) == 1
    node.commit(put(APPLIED_ENTRIES + 1, "/a"))
    assert succeeded_ids(node, 1, 2) == [2]


def test_read_at_uncommitted_index_fails_with_no_leader_after_quorum_loss(node):
    send_linearizable_reads(node, 1, timeout_ms=100)
    (read_index,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(read_index.id, APPLIED_ENTRIES + 1))
    node.receive_from_consensus(FOLLOWER._replace(leader_id=0))
    node.advance(100)
    assert error_code(node, 1) == errors.NoLeader.code


def test_reads_beyond_quota_are_rejected(tmp_path):
    node = SteppedKv(tmp_path, waiting_max_commands=2)
    node.serve()
    send_linearizable_reads(node, 1)
    node.send_and_run("get", 2, "/k1", min_revision=(CLUSTER_ID, 100))
    send_linearizable_reads(node, 3)
    assert error_code(node, 3) == errors.Overloaded.code


def test_read_index_that_failed_leader_never_committed_is_replaced(node):
    send_linearizable_reads(node, 1)
    (first_round,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(first_round.id, APPLIED_ENTRIES + 5))
    node.receive_from_consensus(FOLLOWER._replace(term=2))
    (second_round,) = node.pop_sent(local.ReadIndex)
    assert succeeded_ids(node, 1) == []
    node.receive_from_consensus(local.ReadReady(second_round.id, APPLIED_ENTRIES))
    assert succeeded_ids(node, 1) == [1]
