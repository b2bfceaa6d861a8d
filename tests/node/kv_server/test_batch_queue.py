"""Batches in flight: retries, fencing, deadlines, and the outcome that may be reported for each."""

from dataclasses import replace

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.errors import NoLeader, Overloaded, Timeout, Uncertain
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.writes import BatchQueue
from danube_raft.wire.client import VERSION
from danube_raft.wire.commands import pack_batch
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.local import Propose
from tests.support.kv.payloads import command, payload

CONFIG = Config()


def add_put(batches, number, deadline=5_000, size=10, client=b"client"):
    waiter = ClientRequest((VERSION, "put", number), (client, b""), size, deadline)
    batches.add(command("put", f"/k{number}", b"v" * size), size, waiter)
    return waiter


def queue_with_leader(config=CONFIG):
    batches = BatchQueue(config)
    assert list(batches.leader_changed(has_leader=True, now=0)) == []
    return batches


def test_requests_of_one_iteration_form_one_batch():
    batches = queue_with_leader()
    add_put(batches, 1)
    add_put(batches, 2)
    (proposal_message,) = batches.flush(0)
    assert proposal_message == Propose(
        1, pack_batch((command("put", "/k1", b"v" * 10), command("put", "/k2", b"v" * 10)))
    )
    assert list(batches.flush(1)) == []


def test_batches_split_at_size_limit_and_oversized_command_gets_own_batch():
    batches = queue_with_leader(replace(CONFIG, batch_max_bytes=2_048))
    for number in range(4):
        add_put(batches, number, size=900)
    add_put(batches, 9, size=5_000)
    sizes = [len(proposal.payload) for proposal in batches.flush(0)]
    assert len(sizes) == 3
    assert all(size <= 2_048 for size in sizes[:2])
    assert sizes[2] > 5_000


def test_unacknowledged_proposal_is_retried_unchanged():
    batches = queue_with_leader()
    add_put(batches, 1)
    (first_proposal,) = batches.flush(0)
    assert batches.next_tick_at == CONFIG.propose_retry_ms
    assert batches.tick(CONFIG.propose_retry_ms - 1) == ([], [])
    assert batches.tick(CONFIG.propose_retry_ms) == ([first_proposal], [])


def test_pending_batches_are_reproposed_to_new_leader():
    batches = queue_with_leader()
    add_put(batches, 1)
    list(batches.flush(0))
    add_put(batches, 2)
    list(batches.flush(1))
    assert list(batches.leader_changed(has_leader=False, now=2)) == []
    assert [proposal.seq for proposal in batches.leader_changed(has_leader=True, now=3)] == [1, 2]


def test_batch_overtaken_by_later_batch_gets_new_sequence_number():
    """The state machine accepts only increasing seqs, so it would never apply the old seq."""
    batches = queue_with_leader()
    add_put(batches, 1)
    (first_proposal,) = batches.flush(0)
    add_put(batches, 2)
    list(batches.flush(0))
    assert batches.pop_applied(2) is not None
    (retry,) = batches.fence(2, 1)
    assert (retry.seq, retry.payload) == (3, first_proposal.payload)
    assert batches.pop_applied(1) is None
    batch = batches.pop_applied(3)
    assert batch is not None
    assert batches.waiting_commands == batches.waiting_bytes == 0


def test_leaderless_request_expires_and_leaves_its_batch():
    batches = BatchQueue(CONFIG)
    early_waiter, late_waiter = add_put(batches, 1, deadline=100), add_put(batches, 2, deadline=900)
    assert list(batches.flush(0)) == []
    assert batches.next_tick_at == 100
    retry, expired = batches.tick(100)
    assert not retry
    assert [(waiter, type(error)) for waiter, error in expired] == [(early_waiter, NoLeader)]
    (proposal_message,) = batches.leader_changed(has_leader=True, now=200)
    assert proposal_message.payload == payload("put", "/k2", b"v" * 10), "the expired write has left the batch"
    batch = batches.pop_applied(proposal_message.seq)
    assert batch.waiters == [late_waiter]


def test_proposed_request_expires_as_uncertain_and_stays_in_batch():
    batches = queue_with_leader()
    waiter = add_put(batches, 1, deadline=100)
    (proposal_message,) = batches.flush(0)
    _, expired = batches.tick(100)
    assert [(expired_waiter, type(error)) for expired_waiter, error in expired] == [(waiter, Uncertain)]
    (retry,) = batches.tick(600)[0]
    assert retry == proposal_message
    batch = batches.pop_applied(1)
    assert batch.waiters == [None]


def test_locally_rejected_proposal_expires_as_timeout():
    batches = queue_with_leader()
    waiter = add_put(batches, 1, deadline=100)
    (proposal_message,) = batches.flush(0)
    batches.schedule_retry(proposal_message.seq, "overloaded", False, 10)
    assert batches.tick(10 + CONFIG.retry_min_ms - 1) == ([], [])
    (retry,) = batches.tick(10 + CONFIG.retry_min_ms)[0]
    assert retry == proposal_message
    batches.schedule_retry(proposal_message.seq, "overloaded", False, 70)
    _, expired = batches.tick(100)
    assert [(expired_waiter, type(error)) for expired_waiter, error in expired] == [(waiter, Timeout)]
    assert batches.waiting_commands == 0
    assert batches.tick(10_000) == ([], [])


def test_remotely_rejected_proposal_expires_as_uncertain():
    """The network may duplicate the rejection of one proposal while another proposal is in a log."""
    batches = queue_with_leader()
    add_put(batches, 1, deadline=2_000)
    list(batches.flush(0))
    for now in (10, 11):
        batches.schedule_retry(1, "not-leader", True, now)
    (retry,) = batches.tick(11 + CONFIG.retry_min_ms)[0]
    assert retry.seq == 1
    _, expired = batches.tick(2_000)
    assert [type(error) for _, error in expired] == [Uncertain]


def test_write_expires_as_uncertain_if_only_its_reproposal_was_rejected():
    batches = queue_with_leader()
    add_put(batches, 1, deadline=2_000)
    list(batches.flush(0))
    batches.tick(500)
    batches.schedule_retry(1, "not-leader", False, 501)
    _, expired = batches.tick(2_000)
    assert [type(error) for _, error in expired] == [Uncertain]


def test_full_queue_rejects_writes_until_batch_is_applied():
    batches = queue_with_leader(replace(CONFIG, waiting_max_commands=2))
    add_put(batches, 1, client=b"1")
    add_put(batches, 2, client=b"2")
    with pytest.raises(Overloaded, match="2 commands"):
        add_put(batches, 3, client=b"1")
    list(batches.flush(0))
    batches.pop_applied(1)
    add_put(batches, 3, client=b"3")


def test_one_client_is_limited_to_quarter_of_queue():
    batches = queue_with_leader(replace(CONFIG, waiting_max_commands=12))
    for number in range(3):
        add_put(batches, number)
    with pytest.raises(Overloaded, match="3 of your commands"):
        add_put(batches, 3)
    for number in range(9):
        add_put(batches, number, client=b"%d" % number)
    list(batches.flush(0))
    with pytest.raises(Overloaded, match="12 commands"):
        add_put(batches, 9, client=b"1")
    batches.pop_applied(1)
    add_put(batches, 3)


def test_full_queue_admits_first_small_request_of_new_client():
    """Four clients can fill the queue with a quarter each."""
    batches = queue_with_leader(replace(CONFIG, waiting_max_commands=12))
    for client in (b"a", b"b", b"c", b"d"):
        for number in range(3):
            add_put(batches, number, client=client)
    with pytest.raises(Overloaded):
        add_put(batches, 1, size=5_000, client=b"other")
    add_put(batches, 1, client=b"other")
    with pytest.raises(Overloaded):
        add_put(batches, 2, client=b"other")


def test_per_client_byte_quota_exempts_first_request():
    batches = queue_with_leader(replace(CONFIG, waiting_max_bytes=4_000))
    add_put(batches, 1, size=1_500)
    with pytest.raises(Overloaded):
        add_put(batches, 2, size=10)
    add_put(batches, 2, size=900, client=b"other")


def test_batch_older_than_request_timeout_is_not_reproposed():
    """The clients' sessions have expired by then, so the duplicate would go undetected and restore an old value."""
    batches = queue_with_leader()
    add_put(batches, 1)
    list(batches.flush(0))
    list(batches.leader_changed(has_leader=False, now=1_000))
    assert len(batches.tick(5_000)[1]) == 1
    assert [proposal.seq for proposal in batches.leader_changed(has_leader=True, now=MAX_REQUEST_DURATION_MS - 1)] == [
        1
    ]
    assert list(batches.leader_changed(has_leader=True, now=MAX_REQUEST_DURATION_MS)) == []
    assert batches.tick(MAX_REQUEST_DURATION_MS) == ([], [])
    assert (batches.waiting_commands, batches.waiting_bytes) == (0, 0)
    assert batches.next_tick_at == NEVER


def test_expired_batch_overtaken_by_later_batch_is_not_reproposed():
    batches = queue_with_leader()
    add_put(batches, 1)
    list(batches.flush(0))
    add_put(batches, 2, deadline=MAX_REQUEST_DURATION_MS + 5_000)
    list(batches.flush(MAX_REQUEST_DURATION_MS - 1))
    assert batches.pop_applied(2) is not None
    assert list(batches.fence(2, MAX_REQUEST_DURATION_MS)) == []


def test_large_batch_is_retried_later():
    batches = queue_with_leader()
    add_put(batches, 1, size=4 << 20)
    (proposal_message,) = batches.flush(0)
    assert batches.tick(2 * CONFIG.propose_retry_ms - 1) == ([], [])
    assert batches.tick(2 * CONFIG.propose_retry_ms) == ([proposal_message], [])
