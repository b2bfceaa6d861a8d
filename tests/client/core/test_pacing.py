"""The connection attempts of a client during an outage, and its timers in a large fleet, in virtual time."""

import heapq
from itertools import pairwise, product
from random import Random

import pytest

from danube_raft import errors
from danube_raft.client.core.call import TIMEOUT_MS, Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.pacing import ANNOUNCEMENT_LIFETIME_MS, Pacing
from danube_raft.client.core.session import ClientSession


class RefusedClient:
    """Runs calls and watches as generators, which yield the time of their next step."""

    def __init__(self, seed, addresses="a:1,b:2,c:3"):
        self.session, self.endpoints, self.attempts = ClientSession(client_id=5), Endpoints.parse(addresses), []
        self.session.random = Random(seed)

    def call(self, now):
        yield now
        call = Call(self.session, self.endpoints, "get", ("/k",), now)
        while True:
            try:
                attempt = call.next_attempt(now)
            except errors.NoConnection:
                return
            if attempt is not None:
                self.attempts.append((now, attempt.endpoint))
                call.on_unreachable(attempt.endpoint, now)
            yield (now := call.wait_until)

    def watch(self):
        now, index, addresses, pacing = 0, 0, self.endpoints.addresses, self.endpoints.pacing
        pacing.record_failure(index, len(addresses), self.session.random, now)
        while True:
            while (retry_at := pacing.take_turn(self.session.random, now)) is not None:
                yield (now := retry_at)
            index = (index + 1) % len(addresses)
            self.attempts.append((now, addresses[index]))
            pacing.record_failure(index, len(addresses), self.session.random, now)


def run_until(end, *tasks):
    for now in heapq.merge(*tasks):
        if now >= end:
            return


def test_call_tries_every_endpoint_shortly_before_its_deadline():
    for seed, addresses in product(range(50), ["a:1", "a:1,b:2,c:3"]):
        client, started_at = RefusedClient(seed, addresses), 200 * seed
        deadline = started_at + TIMEOUT_MS
        run_until(deadline, client.watch(), client.call(started_at))
        assert {address for at, address in client.attempts if at >= deadline - 500} == set(addresses.split(","))


def test_fleet_with_leases_connects_rarely():
    attempt_count = 0
    for seed in range(300):
        client = RefusedClient(seed)
        # At a TTL of 30 s: a renewal, its retry, the next renewal and a confirmation.
        calls = [client.call(20 * seed + delay_ms) for delay_ms in (0, 5_020, 6_000, 6_000)]
        run_until(10_000, client.watch(), *calls)
        attempt_count += len(client.attempts)
    assert attempt_count <= 5_127


def test_rejected_access_key_ends_the_outage():
    for seed in range(20):
        client, now = RefusedClient(seed), 10_000
        client.endpoints.mark_up(0)
        run_until(now, client.watch())
        call, rejection_count = Call(client.session, client.endpoints, "get", ("/k",), now), 0
        while rejection_count < 5:
            if (attempt := call.next_attempt(now)) is not None:
                rejection_count += attempt.endpoint == "b:2"
                call.on_unreachable(attempt.endpoint, now, "no key" if attempt.endpoint == "b:2" else "")
            assert (client.endpoints.pacing.outage is None) == (rejection_count > 0)
            now = call.wait_until


@pytest.mark.parametrize(
    ("failures", "error_class", "cause"),
    [
        ([("no key", "")], errors.Unauthenticated, "no key"),
        ([("old key", ""), ("", "hung")], errors.NoConnection, "hung"),
    ],
)
def test_handshake_that_outlasts_its_attempt_explains_the_error(failures, error_class, cause):
    client = RefusedClient(0, "a:1")
    call = Call(client.session, client.endpoints, "get", ("/k",), 0)
    call.on_unreachable(call.next_attempt(0).endpoint, 200)
    for failure in failures:
        call.on_unreachable("a:1", 300, *failure)
    with pytest.raises(error_class, match=cause):
        call.next_attempt(TIMEOUT_MS)


def test_slack_outlasts_a_long_outage():
    pacing, rng, now = Pacing(), Random(0), 0
    pacing.record_interval(1_200, now)
    pacing.record_failure(0, 1, rng, now)
    while now < 3 * ANNOUNCEMENT_LIFETIME_MS:
        now = pacing.take_turn(rng, now) or now
    pacing.end_outage()
    assert pacing.slack_ms(now + ANNOUNCEMENT_LIFETIME_MS / 2) == 800
    assert pacing.slack_ms(now + ANNOUNCEMENT_LIFETIME_MS) == 0


def test_shorter_interval_applies_once_the_longer_one_has_expired():
    pacing = Pacing()
    for now, interval_ms, slack_ms in [(0, 1_200, 800), (1, 400, 800), (ANNOUNCEMENT_LIFETIME_MS, 800, 400)]:
        pacing.record_interval(interval_ms, now)
        assert pacing.slack_ms(now) == slack_ms


@pytest.mark.parametrize("interval_ms", [400, 1_200, 10_000])
@pytest.mark.parametrize("seed", range(3))
def test_discovery_is_rare_only_while_preferred_node_sends_heartbeats(interval_ms, seed):
    """Discovery is how a client that sends only session reads leaves a partitioned node."""
    endpoints, partitioned_at, discoveries = Endpoints.parse("a:1,b:2"), Random(seed).randrange(600_000, 900_000), []
    endpoints.up_to_date_at_by_address = dict.fromkeys(endpoints.addresses, 0)
    for now in range(0, partitioned_at + 60_000, 100):
        if now % interval_ms == 0:
            endpoints.pacing.record_interval(interval_ms, now)
            endpoints.record_up_to_date("a:1" if now < partitioned_at else "b:2", now)
        if endpoints.is_discovery_due(now):
            discoveries.append(now)
    assert {end - start for start, end in pairwise(discoveries) if end < partitioned_at} == {
        max(30_000, 25 * interval_ms)
    }
    later = [partitioned_at, *(at for at in discoveries if at >= partitioned_at), now]
    assert max(end - start for start, end in pairwise(later)) <= 13_000
