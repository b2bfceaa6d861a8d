"""Batches in flight: retries, fencing, deadlines, and the outcome that may be reported for each."""

from dataclasses import replace

import pytest
from payloads import command, payload

from danube_raft.config import NEVER, Config
from danube_raft.errors import NoLeader, Overloaded, Timeout, Uncertain
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.writes import BatchQueue
from danube_raft.wire.client import VERSION
from danube_raft.wire.commands import pack_batch
from danube_raft.wire.limits import REQUEST_MS
from danube_raft.wire.local import Propose

CONFIG = Config()


def put(batches, number, deadline=5_000, size=10, client=b"client"):
    waiter = ClientRequest((VERSION, "put", number), (client, b""), size, deadline)
    batches.add(command("put", f"/k{number}", b"v" * size), size, waiter)
    return waiter


def led(config=CONFIG):
    batches = BatchQueue(config)
    assert list(batches.leader_changed(has_leader=True, now=0)) == []
    return batches


def test_requests_of_one_turn_become_one_batch_of_the_same_bytes():
    batches = led()
    put(batches, 1)
    put(batches, 2)
    (propose,) = batches.flush(0)
    assert propose == Propose(1, pack_batch((command("put", "/k1", b"v" * 10), command("put", "/k2", b"v" * 10))))
    assert list(batches.flush(1)) == []


def test_a_batch_closes_before_its_limit_and_a_larger_command_travels_alone():
    batches = led(replace(CONFIG, batch_max_bytes=2_048))
    for number in range(4):
        put(batches, number, size=900)
    put(batches, 9, size=5_000)
    sizes = [len(p.payload) for p in batches.flush(0)]
    assert len(sizes) == 3
    assert all(size <= 2_048 for size in sizes[:2])
    assert sizes[2] > 5_000


def test_silence_is_answered_by_the_same_bytes_under_the_same_seq():
    batches = led()
    put(batches, 1)
    (first,) = batches.flush(0)
    assert batches.check_at == CONFIG.propose_retry_ms
    assert batches.tick(CONFIG.propose_retry_ms - 1) == ([], [])
    assert batches.tick(CONFIG.propose_retry_ms) == ([first], [])


def test_a_new_leader_gets_everything_that_waits():
    batches = led()
    put(batches, 1)
    list(batches.flush(0))
    put(batches, 2)
    list(batches.flush(1))
    assert list(batches.leader_changed(has_leader=False, now=2)) == []
    assert [p.seq for p in batches.leader_changed(has_leader=True, now=3)] == [1, 2]


def test_a_batch_below_an_applied_one_gets_a_new_seq():
    """The state machine accepts only increasing seqs, so it would never apply the old seq."""
    batches = led()
    put(batches, 1)
    (first,) = batches.flush(0)
    put(batches, 2)
    list(batches.flush(0))
    assert batches.pop_applied(2) is not None
    (again,) = batches.fence(2, 1)
    assert (again.seq, again.payload) == (3, first.payload)
    assert batches.pop_applied(1) is None
    batch = batches.pop_applied(3)
    assert batch is not None
    assert batches.waiting_commands == batches.waiting_bytes == 0


def test_without_a_leader_a_request_waits_and_is_then_surely_not_applied():
    batches = BatchQueue(CONFIG)
    early, late = put(batches, 1, deadline=100), put(batches, 2, deadline=900)
    assert list(batches.flush(0)) == []
    assert batches.check_at == 100
    again, expired = batches.tick(100)
    assert not again
    assert [(waiter, type(error)) for waiter, error in expired] == [(early, NoLeader)]
    (propose,) = batches.leader_changed(has_leader=True, now=200)
    assert propose.payload == payload("put", "/k2", b"v" * 10), "the expired one is not in the batch any more"
    batch = batches.pop_applied(propose.seq)
    assert batch.waiters == [late]


def test_what_may_be_in_a_log_is_uncertain_at_its_deadline_and_stays_in_its_batch():
    batches = led()
    waiter = put(batches, 1, deadline=100)
    (propose,) = batches.flush(0)
    _, expired = batches.tick(100)
    assert [(w, type(error)) for w, error in expired] == [(waiter, Uncertain)]
    (again,) = batches.tick(600)[0]
    assert again == propose
    batch = batches.pop_applied(1)
    assert batch.waiters == [None]


def test_a_refused_proposal_never_left():
    batches = led()
    waiter = put(batches, 1, deadline=100)
    (propose,) = batches.flush(0)
    batches.schedule_retry(propose.seq, "overloaded", False, 10)
    assert batches.tick(10 + CONFIG.retry_min_ms - 1) == ([], [])
    (again,) = batches.tick(10 + CONFIG.retry_min_ms)[0]
    assert again == propose
    batches.schedule_retry(propose.seq, "overloaded", False, 70)
    _, expired = batches.tick(100)
    assert [(w, type(error)) for w, error in expired] == [(waiter, Timeout)]
    assert batches.waiting_commands == 0
    assert batches.tick(10_000) == ([], [])


def test_what_another_node_refused_may_have_a_copy_that_it_did_not():
    """The network may duplicate the rejection of one proposal while another proposal is in a log."""
    batches = led()
    put(batches, 1, deadline=2_000)
    list(batches.flush(0))
    for now in (10, 11):
        batches.schedule_retry(1, "not-leader", True, now)
    (again,) = batches.tick(11 + CONFIG.retry_min_ms)[0]
    assert again.seq == 1
    _, expired = batches.tick(2_000)
    assert [type(error) for _, error in expired] == [Uncertain]


def test_one_refusal_does_not_undo_an_earlier_proposal():
    batches = led()
    put(batches, 1, deadline=2_000)
    list(batches.flush(0))
    batches.tick(500)
    batches.schedule_retry(1, "not-leader", False, 501)
    _, expired = batches.tick(2_000)
    assert [type(error) for _, error in expired] == [Uncertain]


def test_a_full_queue_refuses_and_frees_again():
    batches = led(replace(CONFIG, waiting_max_commands=2))
    put(batches, 1, client=b"1")
    put(batches, 2, client=b"2")
    with pytest.raises(Overloaded, match="2 commands"):
        put(batches, 3, client=b"1")
    list(batches.flush(0))
    batches.pop_applied(1)
    put(batches, 3, client=b"3")


def test_one_client_gets_a_quarter_of_the_queue():
    batches = led(replace(CONFIG, waiting_max_commands=12))
    for number in range(3):
        put(batches, number)
    with pytest.raises(Overloaded, match="3 of your commands"):
        put(batches, 3)
    for number in range(9):
        put(batches, number, client=b"%d" % number)
    list(batches.flush(0))
    with pytest.raises(Overloaded, match="12 commands"):
        put(batches, 9, client=b"1")
    batches.pop_applied(1)
    put(batches, 3)


def test_greedy_clients_that_fill_the_queue_keep_nobody_out():
    """Four clients can fill it with a quarter each."""
    batches = led(replace(CONFIG, waiting_max_commands=12))
    for client in (b"a", b"b", b"c", b"d"):
        for number in range(3):
            put(batches, number, client=client)
    with pytest.raises(Overloaded):
        put(batches, 1, size=5_000, client=b"other")
    put(batches, 1, client=b"other")
    with pytest.raises(Overloaded):
        put(batches, 2, client=b"other")


def test_one_client_gets_a_quarter_of_the_bytes_but_any_single_request():
    batches = led(replace(CONFIG, waiting_max_bytes=4_000))
    put(batches, 1, size=1_500)
    with pytest.raises(Overloaded):
        put(batches, 2, size=10)
    put(batches, 2, size=900, client=b"other")


def test_nothing_is_proposed_again_when_its_clients_have_long_repeated_it_elsewhere():
    """Their sessions have expired by then, so the duplicate would go undetected and restore an old value."""
    batches = led()
    put(batches, 1)
    list(batches.flush(0))
    list(batches.leader_changed(has_leader=False, now=1_000))
    assert len(batches.tick(5_000)[1]) == 1
    assert [p.seq for p in batches.leader_changed(has_leader=True, now=REQUEST_MS - 1)] == [1]
    assert list(batches.leader_changed(has_leader=True, now=REQUEST_MS)) == []
    assert batches.tick(REQUEST_MS) == ([], [])
    assert (batches.waiting_commands, batches.waiting_bytes) == (0, 0)
    assert batches.check_at == NEVER


def test_an_old_batch_that_is_fenced_is_not_proposed_under_its_new_seq():
    batches = led()
    put(batches, 1)
    list(batches.flush(0))
    put(batches, 2, deadline=REQUEST_MS + 5_000)
    list(batches.flush(REQUEST_MS - 1))
    assert batches.pop_applied(2) is not None
    assert list(batches.fence(2, REQUEST_MS)) == []
