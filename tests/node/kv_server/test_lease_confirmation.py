"""`lease_confirm` needs no write, and never overestimates the remaining time of a lease."""

import pytest

from danube_raft.wire import local
from danube_raft.wire.peer import UNKNOWN_TIME
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import SteppedKv, batch

LEASE, TTL_MS = 1, 5_000
DEADLINE_MS = 10 + TTL_MS
"""Entry N has the stamp 10 N."""


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.commit(batch(1, payload("lease_grant", TTL_MS)))
    return node


def confirm(node, request_id, time_ms, read_index=1, commit_index=1, lease=LEASE, **header):
    node.send_and_run("lease_confirm", request_id, lease, **header)
    assert not node.replies(request_id), "the time of an earlier round is too old"
    (request,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(request.id, read_index, time_ms, commit_index))


def remaining_ms(node, request_id):
    ((status, _, result),) = node.replies(request_id)
    assert status == 0
    return result


@pytest.mark.parametrize("consistency", [None, "stale", "linearizable"])
def test_remaining_time_counts_from_leader_time_of_own_round(node, consistency):
    for request_id, time_ms in enumerate([1_500, 4_000, DEADLINE_MS + 1], 1):
        confirm(node, request_id, time_ms, consistency=consistency)
        assert remaining_ms(node, request_id) == max(0, DEADLINE_MS - time_ms)
    assert not node.pop_sent(local.Propose)


def test_leader_without_time_confirms_nothing(node):
    confirm(node, 1, 1_500)
    confirm(node, 2, UNKNOWN_TIME, commit_index=0)
    assert remaining_ms(node, 2) == 0


def test_confirmation_skips_offers_but_other_reads_wait(node):
    node.send("get", 2, "/a", consistency="linearizable")
    confirm(node, 1, 1_500, read_index=2)
    assert remaining_ms(node, 1) == DEADLINE_MS - 1_500
    assert not node.replies(2)
    node.commit(batch(2, payload("put", "/a", b"")))
    assert len(node.replies(2)) == 1


def test_lagging_node_does_not_confirm_revoked_lease(node):
    confirm(node, 1, 1_500, read_index=2, commit_index=2)
    assert not node.replies(1)
    node.commit(batch(2, payload("lease_revoke", LEASE)))
    assert remaining_ms(node, 1) == 0


def test_remaining_time_is_at_most_the_ttl(node):
    confirm(node, 1, 15, read_index=2, commit_index=2)
    node.commit(batch(2, payload("lease_keep_alive", (LEASE,))))
    assert remaining_ms(node, 1) == TTL_MS


def test_private_lease_is_not_confirmed(node):
    node.commit(batch(2, payload("put_with_ttl", "/a", b"", TTL_MS)))
    assert node.machine.leases.get(LEASE + 1).private
    confirm(node, 1, 1_500, lease=LEASE + 1)
    assert remaining_ms(node, 1) == 0
