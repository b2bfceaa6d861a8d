"""A Range for the oldest or newest key of a prefix uses the lock index."""

import random
from unittest.mock import patch

import pytest

from danube_raft.etcd.api import kv, messages
from danube_raft.kv.reads import PageLimits, execute_read
from danube_raft.wire.client import check, pack_operation
from danube_raft.wire.codec import unpack
from tests.etcd.api.fake_link import reply
from tests.support.kv.kv_driver import Driver
from tests.support.suite.seeds import series


def read(machine, **options):
    """Return the response, and the number of keys that the node has visited."""
    procedure = kv.read_range(messages.RangeRequest(key=b"q/", range_end=b"q0", limit=1, sort_target=2, **options))
    request = check(unpack(pack_operation(next(procedure)[0], 1)))
    result, cost, _, _ = execute_read(machine.history, request, PageLimits(1_000, 1 << 20), machine.lock_index)
    with pytest.raises(StopIteration) as stop:
        procedure.send(reply(*result))
    return messages.RangeResponse.FromString(stop.value.value.SerializeToString()), cost


@pytest.mark.parametrize("seed", series(2, long=50))
def test_response_equals_that_of_a_scan_at_constant_cost(seed):
    rng, store, costs = random.Random(seed), Driver(), []
    for _ in range(80):
        options = {
            "sort_order": rng.randrange(3),
            "keys_only": rng.random() < 0.5,
            "max_create_revision": rng.choice((0, 1, rng.randint(0, store.machine.revision))),
        }
        response, cost = read(store.machine, **options)
        with patch.object(kv, "_selects_queue_end", return_value=False):
            assert response == read(store.machine, **options)[0]
        costs.append(cost)
        deleted, *written = (f"q/{number}" for number in rng.sample(range(200), rng.randint(2, 4)))
        store.execute("txn", (), (("delete", deleted), *[("put", key, b"v") for key in written]))
    assert max(costs[40:]) < 10 < response.count
