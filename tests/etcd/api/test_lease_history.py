"""An acknowledged keep-alive keeps the lease's keys for the TTL, counted from the moment that it was sent."""

import asyncio
import copy
import math
import random
import signal
from time import monotonic

import pytest

from danube_raft.errors import NoLeader, PermissionDenied
from danube_raft.etcd.api import lease as lease_service
from tests.etcd.api.event_loop import next_iteration
from tests.etcd.api.fake_link import FakeNodeCall, error_reply, reply
from tests.etcd.api.gateway import post_json, reported_leader
from tests.support.etcd.hosts import (
    real_etcd,
)
from tests.support.etcd.http2_client import REQUEST
from tests.support.histories.lease_history import LeaseHistory, LeaseRecord, Renewal, check_lease
from tests.support.nodes.real_cluster import RealCluster, hold_for
from tests.support.nodes.real_node import START_S, until
from tests.support.suite.seeds import is_long_run

LEASES_PER_NODE = 4 if is_long_run() else 2
TTL_S = 3
RENEWAL_INTERVAL_S = 0.03
PAUSE_S = 1.5
LINK_DELAY_S = 0.025
"""With this delay between the nodes, a follower always has a renewal in flight when it is paused."""


@pytest.mark.parametrize("seed", range(20))
async def test_each_keep_alive_gets_the_result_of_a_later_renewal(seed, monkeypatch):
    """The node reports the step at which it received a renewal as the TTL."""
    monkeypatch.setattr(asyncio.get_running_loop(), "call_later", lambda _, *retry: retries.append(retry))
    rng, call = random.Random(seed), FakeNodeCall("/etcdserverpb.Lease/LeaseKeepAlive")
    monkeypatch.setattr(lease_service, "MAX_LEASES_PER_COMMAND", 2)
    requests, renewals, retries, step = [], [], [], 0
    while (step := step + 1) < 60 or renewals or retries:
        if step < 60 and rng.random() < 0.6:
            lease_id = rng.randint(1, 5)
            requests.append((lease_id, step))
            call.send(ID=lease_id)
        elif retries and rng.random() < 0.5:
            function, *arguments = retries.pop()
            function(*arguments)
        elif renewals:
            sent_step, leases, on_reply = renewals.pop(rng.randrange(len(renewals)))
            on_reply(error_reply(NoLeader) if rng.random() < 0.2 else reply((1_000 * sent_step,) * len(leases)))
        await next_iteration()
        renewals += [(step, op.leases, on_reply) for _, op, on_reply in call.link.requests]
        call.link.requests.clear()
        in_flight = [lease_id for _, leases, _ in renewals for lease_id in leases]
        assert len(in_flight) == len(set(in_flight)), "a lease has two renewals in flight"
        for response in call.take_responses():
            lease_id, requested_step = requests.pop(0)
            assert lease_id == response.ID, "the responses are out of order"
            assert requested_step <= response.TTL
    assert not requests


async def test_waiting_keep_alives_are_renewed_in_full_batches(monkeypatch):
    monkeypatch.setattr(lease_service, "MAX_LEASES_PER_COMMAND", 3)
    call = FakeNodeCall("/etcdserverpb.Lease/LeaseKeepAlive")
    call.send(ID=1)
    await next_iteration()
    for lease_id in (2, 0, -1, 2, 3, 1):
        call.send(ID=lease_id)
    call.link.requests.pop()[2](reply((5_000,)))
    await next_iteration()
    assert [op.leases for _, op, _ in call.link.requests] == [(2, 2**64 - 1), (3, 1)]
    call.link.requests.pop()[2](reply((0, 5_000)))
    call.link.requests.pop()[2](reply((6_000, 7_000)))
    responses = [(response.ID, response.TTL) for response in call.take_responses()]
    assert responses == [(1, 5), (2, 6), (0, 0), (-1, 7), (2, 6), (3, 0), (1, 5)]


@pytest.mark.parametrize("rejected_id", [1, 5, 6, 7, 12])
async def test_rejected_lease_ends_stream_after_all_earlier_responses(monkeypatch, rejected_id):
    monkeypatch.setattr(lease_service, "MAX_LEASES_PER_COMMAND", 6)
    call = FakeNodeCall("/etcdserverpb.Lease/LeaseKeepAlive")
    for lease_id in range(1, 13):
        call.send(ID=lease_id)
    await next_iteration()
    assert len(call.link.requests) == 2
    while call.link.requests:
        name, op, on_reply = call.link.requests.pop()
        leases = op.leases if name == "lease_keep_alive" else ()
        on_reply(error_reply(PermissionDenied) if rejected_id in leases else reply((5_000,) * len(leases)))
    assert [response.ID for response in call.take_responses()] == list(range(1, rejected_id))
    assert call.client.response(call.stream_id)[2]["grpc-status"] == "7"


def open_streams(*tokens):
    """Keep-alive calls to one port, one for each token."""
    path = "/etcdserverpb.Lease/LeaseKeepAlive"
    first_call = FakeNodeCall(path)
    calls = [copy.copy(first_call) for _ in tokens]
    for call, token in zip(calls, tokens, strict=True):
        call.client = type(first_call.client)(call.router.serve)
        headers = dict(REQUEST) | {":path": path, "token": token}
        call.stream_id = call.client.request(headers=tuple(headers.items()), end=False)
    return calls


async def test_only_streams_of_the_same_caller_share_an_operation(monkeypatch):
    monkeypatch.setattr(lease_service, "MAX_LEASES_PER_COMMAND", 4)
    calls, batches = open_streams("a", "b", "a", "a"), ([1, 2], [3], [4, 1], [5])
    for call, batch in zip(calls, batches, strict=True):
        for lease_id in batch:
            call.send(ID=lease_id)
    await next_iteration()
    assert [op.leases for _, op, _ in calls[0].link.requests] == [(1, 2, 4), (5,), (3,)]
    for _, op, on_reply in calls[0].link.requests:
        on_reply(reply(tuple(1_000 * lease_id for lease_id in op.leases)))
    assert tuple([response.TTL for response in call.take_responses()] for call in calls) == batches


@pytest.mark.parametrize("error", [None, PermissionDenied])
async def test_cancelled_or_rejected_stream_does_not_affect_the_others(monkeypatch, error):
    """Stream 1 is cancelled while the shared operation is in flight, and the node rejects lease 2."""
    monkeypatch.setattr(lease_service, "RETRY_DELAY_S", 0)
    calls = open_streams("a", "a", "a")
    for lease_id, call in enumerate(calls, 1):
        call.send(ID=lease_id)
    await next_iteration()
    calls[0].client.h2.reset_stream(calls[0].stream_id)
    calls[0].client.step()
    for _ in range(20):
        if calls[0].link.requests:
            name, op, on_reply = calls[0].link.requests.pop(0)
            leases = op.leases if name == "lease_keep_alive" else ()
            on_reply(error_reply(error) if error and 2 in leases else reply((5_000,) * len(leases)))
        await next_iteration()
    assert [[response.ID for response in call.take_responses()] for call in calls] == [[], [] if error else [2], [3]]
    has_ended = ["grpc-status" in call.client.response(call.stream_id)[2] for call in calls[1:]]
    assert has_ended == [error is PermissionDenied, False]


async def test_open_streams_share_the_retry_of_their_renewal(monkeypatch):
    monkeypatch.setattr(lease_service, "RETRY_DELAY_S", 0)
    calls = open_streams("a", "a", "a")
    requests = calls[0].link.requests
    for lease_id, call in enumerate(calls, 1):
        call.send(ID=lease_id)
    await next_iteration()
    calls[0].client.h2.reset_stream(calls[0].stream_id)
    calls[0].client.step()
    requests.pop()[2](error_reply(NoLeader))
    await next_iteration()
    assert [op.leases for _, op, _ in requests] == [(2, 3)]
    requests.pop()[2](reply((5_000, 5_000)))
    assert [[response.ID for response in call.take_responses()] for call in calls] == [[], [2], [3]]


async def test_half_closed_stream_ends_after_its_last_response():
    call = FakeNodeCall("/etcdserverpb.Lease/LeaseKeepAlive")
    call.send(ID=1)
    await next_iteration()
    call.send(ID=1, end=True)
    for ttl_s, status in ((60, None), (0, "0")):
        await next_iteration()
        call.link.requests[-1][2](reply((1_000 * ttl_s,)))
        assert [response.TTL for response in call.take_responses()] == [ttl_s]
        assert call.client.response(call.stream_id)[2].get("grpc-status") == status


@pytest.mark.parametrize(
    ("renewal", "revoke_sent_at", "gone_at", "violation"),
    [
        (Renewal(4, 5, 6), math.inf, 10, None),
        (Renewal(4), math.inf, 6, None),
        (Renewal(4, 5, 6), 4.2, 4.5, None),
        (Renewal(4, 5, 0), 4.2, 4.5, None),
        (Renewal(4, 5, 6), math.inf, 6.2, "deleted 3.798 s before"),
        (Renewal(4, 5, 6), 2, 3, "after the lease was gone"),
        (Renewal(4, 5, 0), math.inf, 6, "a live lease as gone"),
    ],
)
def test_lease_check_accepts_only_valid_histories(renewal, revoke_sent_at, gone_at, violation):
    lease = LeaseRecord([Renewal(0, 1, 6), renewal], revoke_sent_at, gone_at)
    if violation is None:
        check_lease(lease)
    else:
        with pytest.raises(AssertionError, match=violation):
            check_lease(lease)


def check_leases_across_pause(addresses, paused_address, send_signal, seed):
    """Renew leases through all nodes, and pause one node. During the pause, each lease is abandoned or revoked."""
    rng = random.Random(seed)
    other_addresses = [address for address in addresses if address != paused_address]
    with LeaseHistory(addresses, b"/leases/%d" % seed) as history:
        owners = {}

        def renew_all():
            for lease_id, address in owners.items():
                history.renew(address, lease_id)
            history.poll()

        def renew_for(duration_s):
            ends_at = monotonic() + duration_s
            while monotonic() < ends_at:
                hold_for(RENEWAL_INTERVAL_S)
                renew_all()

        for address in addresses * LEASES_PER_NODE:
            owners[history.grant(rng.choice(addresses), TTL_S)] = address
            renew_all()
        renew_for(rng.uniform(0.1, 0.3))
        send_signal(signal.SIGSTOP)
        try:
            renew_for(PAUSE_S / 2)
            for lease_id in rng.sample(sorted(owners), len(addresses)):
                history.revoke(rng.choice(other_addresses), lease_id)
                renew_all()
            renew_for(PAUSE_S / 2)
        finally:
            send_signal(signal.SIGCONT)
        history.finish()


@pytest.mark.process
def test_lease_history_is_valid_across_pauses_of_follower_and_leader(tmp_path):
    with RealCluster(tmp_path, proxied=True, etcd=True) as cluster:
        addresses = [node.environment["DANUBE_RAFT_ETCD_LISTEN"] for node in cluster.nodes]
        until(lambda: all(map(reported_leader, addresses)), "all ports to respond", START_S)
        for proxy in cluster.proxies.values():
            proxy.delay(LINK_DELAY_S)
        for seed, node in enumerate((cluster.follower(), cluster.await_leader())):
            check_leases_across_pause(addresses, addresses[node.number], node.signal, seed)


@pytest.mark.process
def test_lease_history_of_real_etcd_is_valid_across_pause_of_follower(tmp_path):
    with real_etcd(tmp_path, 3) as etcd:
        statuses = [post_json(address, "maintenance/status") for address in etcd.addresses]
        follower = [status["leader"] == status["header"]["member_id"] for status in statuses].index(False)
        check_leases_across_pause(etcd.addresses, etcd.addresses[follower], etcd[follower].process.send_signal, 0)
