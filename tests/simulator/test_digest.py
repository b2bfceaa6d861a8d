"""The digest of a state is equal on equal replicas, and differs on all others."""

import pytest

from danube_raft.kv.restorer import restore
from tests.simulator.digest import state_digest
from tests.support.kv.kv_driver import Driver, dump
from tests.support.kv.kv_snapshots import encode_snapshot

BINARY_KEY = b"/\xff"


def build_machine(key=BINARY_KEY, value=b"value", serial=1, ttl_ms=5_000, elapsed_ms=1):
    """The session's cached result has a record, and therefore the key."""
    driver = Driver()
    driver.execute("put", key, value)
    driver.execute("compare_and_swap", key, b"other", b"new", client_id=1, serial=serial, low_water=1)
    driver.execute("lease_grant", ttl_ms)
    driver.tick(elapsed_ms)
    return driver.machine


def test_restored_state_with_a_binary_key_has_the_same_digest():
    machine = build_machine()
    restored = restore([encode_snapshot(machine)])
    assert dump(restored) == dump(machine)
    assert repr(BINARY_KEY) in repr(dump(machine)["sessions"])
    assert state_digest(restored) == state_digest(machine) == state_digest(build_machine())


@pytest.mark.parametrize(
    "change", [{"key": b"/\xfe"}, {"value": b"Value"}, {"serial": 2}, {"ttl_ms": 6_000}, {"elapsed_ms": 2}], ids=str
)
def test_unequal_states_have_different_digests(change):
    assert state_digest(build_machine(**change)) != state_digest(build_machine())
