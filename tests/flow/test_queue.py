"""Fair queuing, with seeded costs: equal shares, and waits that do not depend on the queues of others."""

import random
from collections import Counter

import pytest

from danube_raft.flow.queue import MIN_CLIENTS_TO_PRUNE, FairQueue
from tests.support.suite.seeds import series

MAX_COST = 100


def serve(queue, count):
    items = []
    for _ in range(count):
        items.append(queue.pop())
        queue.charge(1)
    return items


@pytest.mark.parametrize("level", ["users", "connections"])
@pytest.mark.parametrize("seed", series(10, long=500))
def test_waiting_clients_get_equal_shares_whenever_they_join(seed, level):
    rng, queue, max_costs = random.Random(seed), FairQueue(), []

    def push(client):
        queue.push(client if level == "users" else "user", client, client)

    for new_client in range(rng.randint(2, 6)):
        max_costs.append(rng.choice((10, MAX_COST)))
        for _ in range(rng.choice((1, 500))):
            push(new_client)
        shares = Counter()
        while shares.total() < 20 * MAX_COST * len(max_costs):
            client = queue.pop()
            push(client)
            queue.charge(cost := rng.randint(1, max_costs[client]))
            shares[client] += cost
        assert all(15 * MAX_COST < shares[client] < 25 * MAX_COST for client in range(len(max_costs)))


def test_more_connections_gain_a_user_nothing():
    queue = FairQueue()
    for connection in range(100):
        queue.push("many", connection, "many")
        queue.push("one", 0, "one")
    assert Counter(serve(queue, 100)) == {"many": 50, "one": 50}


def test_cheap_request_does_not_wait_for_a_round_of_expensive_ones():
    queue = FairQueue()
    for user in [*range(24)] * 10:
        queue.push(user, 0, "heavy")
    for _ in range(30):
        queue.pop()
        queue.charge(MAX_COST)
    queue.push("light", 0, "light")
    assert queue.pop() == "light"


@pytest.mark.parametrize("seed", series(5, long=200))
def test_each_connection_keeps_its_order(seed):
    rng, queue, served = random.Random(seed), FairQueue(), []
    items = [(rng.randrange(3), rng.randrange(3), number) for number in range(300)]
    for user, connection, number in items:
        queue.push(user, connection, (user, connection, number), rng.randrange(MAX_COST))
        while queue.items_by_user and (rng.random() < 0.4 or number == len(items) - 1):
            item = queue.peek()
            assert queue.pop() is item
            (queue.put_back if rng.random() < 0.2 else served.append)(item)
            queue.charge(rng.randrange(MAX_COST))
    assert sorted(served, key=lambda item: item[:2]) == sorted(items)


def test_stream_of_new_clients_starves_no_client_and_is_forgotten():
    queue, served = FairQueue(), []
    for number in range(100):
        queue.push("old", 0, number)
    for user in range(5 * MIN_CLIENTS_TO_PRUNE):
        while len(queue.items_by_user) < 3:
            queue.push((user, len(queue.items_by_user)), 0, None)
        served += serve(queue, 1)
    assert [item for item in served[:600] if item is not None] == list(range(100))
    assert len(queue._users._charges) <= MIN_CLIENTS_TO_PRUNE
