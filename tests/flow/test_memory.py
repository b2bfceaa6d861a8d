"""The memory in transit gets what the store does not need."""

import pytest

from danube_raft.config import MIB
from danube_raft.flow.memory import MAX_TRANSIT_BYTES, MemoryAccount


@pytest.mark.parametrize(
    ("limit_mib", "required_mib", "transit_mib"),
    [(512, 200, 164.5), (512, 512, 64), (512, 900, 64), (65_536, 200, MAX_TRANSIT_BYTES // MIB)],
)
def test_shares_stay_within_what_the_store_leaves(limit_mib, required_mib, transit_mib):
    account = MemoryAccount()
    account.update(limit_mib * MIB, required_mib * MIB)
    assert account.request_bytes + account.response_bytes == transit_mib * MIB
    assert min(account.request_bytes, account.response_bytes) > 0


def test_unknown_limit_still_bounds_the_shares():
    account = MemoryAccount()
    assert account.request_bytes + account.response_bytes == MAX_TRANSIT_BYTES
