"""The barrier."""

import random
import time
from contextlib import suppress

import pytest

from danube_raft import errors
from danube_raft.recipes import Barrier
from tests.recipes.clients import EXPIRY_MARGIN_S, LIMIT_S, NAME, SHORT_TTL_MS, intercept_txns
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import series


def test_barrier_keeps_participants_in_the_same_round(danube_store, client, pool):
    barrier = client.create("Barrier", NAME, 4)
    steps = []

    def run(participant):
        for number in range(4):
            steps.append(("arrive", number))
            with barrier.participant():
                assert steps.count(("arrive", number)) == 4
                for _ in range(5 * participant):
                    danube_store.put("/work", participant)
                steps.append(("work", number))
            assert steps.count(("work", number)) == 4

    list(pool.map(run, range(4), timeout=LIMIT_S))
    assert danube_store.keys(NAME) == []


@pytest.mark.parametrize("seed", series(3, long=100))
def test_barrier_releases_all_or_none_while_participants_give_up(danube_store, client, pool, seed):
    count = 2 + seed % 3
    barrier = client.create("Barrier", NAME, count)
    rng = random.Random(seed)

    def has_passed(wait_ms):
        passed = False
        with suppress(errors.Timeout), barrier.participant(wait_ms=wait_ms):
            passed = True
        return passed

    # The deadlines must fall among the arrivals, however busy the machine is.
    started_at = time.monotonic()
    assert all(pool.map(has_passed, [None] * count, timeout=LIMIT_S))
    round_ms = round((time.monotonic() - started_at) * 1_000)

    passed_counts = []
    for _ in range(10):
        waits_ms = [rng.randint(0, round_ms) for _ in range(rng.randint(count, 2 * count + 1))]
        passed_counts.append(sum(pool.map(has_passed, waits_ms, timeout=LIMIT_S)))
    assert {passed_count % count for passed_count in passed_counts} == {0}
    assert danube_store.keys(NAME) == []


def test_participant_that_is_released_at_its_deadline_passes(danube_store, connect, start):
    others = []

    def let_other_arrive_before_withdrawal():
        others.append(start(Barrier(danube_store, NAME, 2).participant()))
        assert others[0].entered.wait(LIMIT_S)

    barrier = connect(intercept_txns(let_other_arrive_before_withdrawal)).create("Barrier", NAME, 2)
    with barrier.participant(wait_ms=0):
        others[0].leave.set()
        until(lambda: danube_store.count(NAME) == 1, "the other participant to finish")
    others[0].result.result(LIMIT_S)


def test_crashed_participant_delays_barrier_only_until_its_ttl_expires(danube_store, connect, start):
    victim = connect()
    crashed = start(victim.create("Barrier", NAME, 2).participant(ttl_ms=SHORT_TTL_MS))
    survivor = start(connect().create("Barrier", NAME, 2).participant())
    assert crashed.entered.wait(LIMIT_S)
    victim.crash()
    survivor.leave.set()
    survivor.result.result(SHORT_TTL_MS / 1_000 + EXPIRY_MARGIN_S)
    assert danube_store.keys(f"{NAME}/") == []


def test_barrier_waits_for_replacement_of_expired_participant(danube_store, client, start):
    barrier = client.create("Barrier", NAME, 3)
    expired, first = start(barrier.participant()), start(barrier.participant())
    danube_store.lease_revoke(expired.record.lease)
    second = start(barrier.participant())
    assert isinstance(expired.result.exception(LIMIT_S), errors.LeaseNotFound)
    assert not any(holder.entered.is_set() for holder in (expired, first, second))
    replacement = start(barrier.participant())
    assert all(holder.entered.wait(LIMIT_S) for holder in (first, second, replacement))


def test_late_participant_does_not_delay_end_of_barrier(danube_store, client, start):
    barrier = client.create("Barrier", NAME, 3)
    first, second, third, late = [start(barrier.participant()) for _ in range(4)]
    first.leave.set()
    second.leave.set()
    until(lambda: danube_store.count(NAME) == 2, "two to finish")
    assert not first.result.done()
    third.leave.set()
    for holder in (first, second, third):
        holder.result.result(LIMIT_S)
    assert not late.entered.is_set()


def test_end_of_block_waits_for_wait_ms_unless_it_fails(client, start):
    barrier = client.create("Barrier", NAME, 2)
    start(barrier.participant())
    with pytest.raises(errors.Timeout, match="did not finish within 50 ms"), barrier.participant(wait_ms=50):
        pass
    start(barrier.participant())
    with pytest.raises(ZeroDivisionError), barrier.participant():
        raise ZeroDivisionError


def test_barrier_does_not_count_participants_of_a_nested_name(client, start):
    start(client.create("Barrier", f"{NAME}/tenant1", 2).participant())
    with (
        pytest.raises(errors.Timeout, match="did not have 2 participants"),
        client.create("Barrier", NAME, 2).participant(wait_ms=0),
    ):
        pytest.fail("the block has started")
