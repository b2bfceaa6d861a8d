"""LeaseLeases reads its leases in pages, and encodes them in steps."""

import random

import pytest

from danube_raft.etcd.api import lease
from danube_raft.etcd.api.records import to_etcd_lease_id
from danube_raft.wire.client import REPLY_RESULT
from danube_raft.wire.lease_operations import LeaseListOp
from danube_raft.wire.limits import MAX_LEASE_ID
from tests.support.kv.kv_driver import Driver, request


def test_long_listing_is_sorted_by_expiry_and_yields_between_steps(monkeypatch):
    monkeypatch.setattr(lease, "MAX_LEASES_PER_STEP", 200)
    rng = random.Random(0)
    grants = [(rng.randint(1, 9) * 1_000, rng.randint(1, MAX_LEASE_ID)) for _ in range(600)]
    store = Driver()
    store.batch([request("lease_grant", *grant) for grant in grants])
    pauses = []

    def serve(procedure):
        reply = None
        while True:
            operation = procedure.send(reply).operation
            reply = (0,) * REPLY_RESULT
            if isinstance(operation, LeaseListOp):
                reply += store.execute("lease_list", operation.first)
            else:
                pauses.append(operation)

    with pytest.raises(StopIteration) as stop:
        serve(lease.list_leases(None))
    assert [each.ID for each in stop.value.value.leases] == [to_etcd_lease_id(id_) for _, id_ in sorted(grants)]
    assert len(pauses) == 2
