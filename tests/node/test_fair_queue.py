"""Fair queuing, with seeded costs: equal shares, and waits that do not depend on the queues of other clients."""

import random
from collections import Counter

import pytest

from danube_raft.node.fair_queue import MIN_CLIENTS_TO_PRUNE, FairQueue
from tests.support.suite.seeds import series

MAX_COST = 100


@pytest.mark.parametrize("seed", series(10, long=500))
def test_waiting_clients_get_equal_shares_whenever_they_join(seed):
    rng, queue, max_costs = random.Random(seed), FairQueue(), []
    for new_client in range(rng.randint(2, 6)):
        max_costs.append(rng.choice((10, MAX_COST)))
        for _ in range(rng.choice((1, 500))):
            queue.push(new_client, new_client)
        shares = Counter()
        while shares.total() < 20 * MAX_COST * len(max_costs):
            client = queue.pop()
            queue.push(client, client)
            queue.charge(cost := rng.randint(1, max_costs[client]))
            shares[client] += cost
        assert all(15 * MAX_COST < shares[client] < 25 * MAX_COST for client in range(len(max_costs)))


def test_cheap_request_does_not_wait_for_a_round_of_expensive_ones():
    queue = FairQueue()
    for client in [*range(24)] * 10:
        queue.push(client, "heavy")
    for _ in range(30):
        queue.pop()
        queue.charge(MAX_COST)
    queue.push("light", "light")
    assert queue.pop() == "light"


def test_stream_of_new_clients_starves_no_client_and_is_forgotten():
    queue, served = FairQueue(), []
    for number in range(100):
        queue.push("old", number)
    for client in range(5 * MIN_CLIENTS_TO_PRUNE):
        while len(queue.items_by_client) < 3:
            queue.push((client, len(queue.items_by_client)), None)
        served.append(queue.pop())
        queue.charge(1)
    assert [item for item in served[:600] if item is not None] == list(range(100))
    assert len(queue._clock._charges) <= MIN_CLIENTS_TO_PRUNE
