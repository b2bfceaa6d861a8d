"""Renewals of idle clients share log entries, and no other request waits for them."""

import random

import pytest

from danube_raft.node.kv_server.data import renewals
from danube_raft.node.kv_server.data.renewals import MAX_DELAY_MS, MAX_REQ_DELAY_MS
from danube_raft.wire import local
from danube_raft.wire.codec import unpack
from tests.support.stepped.stepped_kv import NO_AUTOMATIC_SNAPSHOTS, SteppedKv, batch
from tests.support.suite.seeds import series

CLIENTS = range(1, 301)


def commit_proposals(node):
    """Return the commands that were proposed since the last call."""
    commands = []
    for proposal in node.pop_sent(local.Propose):
        entry = batch(node.machine.applied_index + 1, proposal.payload, (1, 1, proposal.seq))
        node.commit(entry._replace(stamp_ms=node.now))
        commands += unpack(proposal.payload)
    node.sent.clear()
    return commands


def renew(node, client, lease=None, delimiter=(), **header):
    node.send_and_run("lease_keep_alive", 1, (lease or client,), envelope=(b"%d" % client, *delimiter), **header)


@pytest.fixture
def node(tmp_path):
    """Each client renewed its lease of 10 s two seconds ago."""
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, digest_ms=0)
    node.serve()
    for client in CLIENTS:
        node.send("lease_grant", 1, 10_000)
        node.send("lease_keep_alive", 1, (client,), envelope=(b"%d" % client, b""))
    node.tick()
    commit_proposals(node)
    node.advance(2_000)
    commit_proposals(node)
    return node


@pytest.mark.parametrize("seed", series(2, long=20))
def test_idle_clients_share_entries_with_bounded_delay(node, seed):
    first_index, sent_at = node.machine.applied_index, {}
    for client in random.Random(seed).sample(CLIENTS, len(CLIENTS)):
        sent_at[client] = node.now
        renew(node, client)
        node.advance(1)
        commit_proposals(node)
    assert node.machine.applied_index - first_index == len(CLIENTS) // MAX_DELAY_MS
    for lease in node.machine.leases.all():
        assert 0 <= lease.deadline_ms - lease.ttl_ms - sent_at[lease.id] <= MAX_DELAY_MS


@pytest.mark.parametrize(
    ("client", "delimiter", "timeout_ms", "delay_ms"),
    [
        (1, (), 21_000, MAX_DELAY_MS),
        (1, (b"1", b""), 21_000, MAX_DELAY_MS),  # the example of 0.8.0 would probe all nodes
        (1, (b"",), 10_000, MAX_DELAY_MS),
        (1, (b"",), 21_000, MAX_REQ_DELAY_MS),
        (len(CLIENTS) + 1, (b"",), 21_000, MAX_REQ_DELAY_MS),
    ],
)
def test_only_req_clients_with_long_timeouts_wait_longer(node, monkeypatch, client, delimiter, timeout_ms, delay_ms):
    monkeypatch.setattr(renewals, "SENDERS_PER_DELAY_MS", 1)
    renew(node, client, lease=1, delimiter=delimiter, timeout_ms=timeout_ms)
    node.advance(delay_ms - 1)
    assert not commit_proposals(node)
    node.advance(1)
    assert commit_proposals(node)


@pytest.mark.parametrize("options", [{}, {"delimiter": (b"",), "timeout_ms": 21_000}])
def test_closed_loop_over_many_leases_waits_only_once(node, options):
    renew(node, 1, **options)
    node.advance(MAX_REQ_DELAY_MS)
    for lease in range(2, 20):
        assert len(commit_proposals(node)) == 1
        renew(node, 1, lease, **options)


def test_renewals_that_join_a_hold_at_its_end_pause_no_holding(node):
    renew(node, 1)
    node.now += MAX_DELAY_MS
    for client in (2, 3):
        node.send("lease_keep_alive", 1, (client,), envelope=(b"%d" % client,))
    node.tick()
    assert len(commit_proposals(node)) == 3
    renew(node, 4)
    assert not commit_proposals(node)


def test_write_takes_waiting_renewals_along_in_order(node):
    renew(node, 1)
    assert not commit_proposals(node)
    node.send_and_run("put", 2, "/k", b"")
    assert [name for name, *_ in commit_proposals(node)] == ["lease_keep_alive", "put"]


@pytest.mark.parametrize(("pause_ms", "options"), [(2_600, {}), (0, {"timeout_ms": 400}), (0, {"lease": 999})])
def test_urgent_renewal_does_not_wait(node, pause_ms, options):
    node.advance(pause_ms)
    renew(node, 1, **options)
    assert len(commit_proposals(node)) == 1


def test_closed_loop_over_many_connections_rarely_waits(node):
    wait_count = 0
    for client in CLIENTS[:50]:
        renew(node, client)
        if not commit_proposals(node):
            wait_count += 1
            node.advance(MAX_DELAY_MS)
            assert commit_proposals(node)
    assert wait_count == 2


@pytest.mark.parametrize("seed", series(1, long=10))
def test_random_arrivals_share_entries(node, seed):
    """300 clients with a TTL of 10 s send a renewal every 11 ms on average."""
    rng, first_index = random.Random(seed), node.machine.applied_index
    for client in CLIENTS[:150]:
        renew(node, client)
        for _ in range(round(rng.expovariate(1 / 11))):
            node.advance(1)
            commit_proposals(node)
    assert node.machine.applied_index - first_index < 100
