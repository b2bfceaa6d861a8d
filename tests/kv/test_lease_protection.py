"""A write that says nothing about the lease never makes a key permanent, from feature level 10 on."""

import pytest

from danube_raft.errors import InvalidArgument
from danube_raft.kv.results import MAX_DETAILS_KEY_BYTES
from danube_raft.wire.commands import ARGUMENTS, pack_batch, to_command
from danube_raft.wire.records import LEASE
from tests.support.kv.kv_driver import Driver, request

SILENT_WRITES = {
    "put": ("put", "/k", b"2"),
    "swap": ("compare_and_swap", "/k", b"1", b"2"),
    "step": ("txn", (), (("put", "/other", b""), ("put", "/k", b"2", True))),
    "nested": ("txn", (("exists", "/k", False),), (), (("txn", (), (("put", "/k", b"2"),)),)),
}
EXPLICIT_WRITES = {
    "put": ("put", "/k", b"2", False, 0),
    "swap": ("compare_and_swap", "/k", b"1", b"2", None),
    "step": ("txn", (), (("put", "/k", b"2", False, 0),)),
}


def store_with_leased_key(level, kind="lease"):
    store = Driver(level)
    if kind == "ttl":
        store.execute("put_with_ttl", "/k", b"1", 100)
    else:
        store.execute("put", "/k", b"1", False, *store.execute("lease_grant", 100))
    return store


def assert_permanent(store):
    assert (store.value("/k"), store.read("get", "/k")[0][LEASE]) == (b"2", 0)
    assert type(store.machine.history.records["/k"][LEASE]) is int
    store.check_equal()


@pytest.mark.parametrize("kind", ["lease", "ttl"])
@pytest.mark.parametrize("write", SILENT_WRITES)
def test_silent_write_of_leased_key_is_rejected(write, kind):
    store = store_with_leased_key(10, kind)
    revision = store.machine.revision
    with pytest.raises(InvalidArgument, match=r"the key /k would lose.*keep_lease=True.*--no-keep-lease"):
        store.execute(*SILENT_WRITES[write])
    assert store.machine.revision == revision

    store.now += 100
    assert store.expire() == 1
    assert store.value("/k") is None


@pytest.mark.parametrize("write", SILENT_WRITES)
def test_silent_write_detaches_below_level_10(write):
    store = store_with_leased_key(9)
    store.execute(*SILENT_WRITES[write])
    assert_permanent(store)


@pytest.mark.parametrize("proposal_level", [9, 10])
@pytest.mark.parametrize("write", EXPLICIT_WRITES)
def test_explicit_write_detaches_whenever_it_was_proposed(write, proposal_level):
    """The etcd port and Danube's adapter send these forms in every release."""
    store = store_with_leased_key(10)
    store.apply([to_command(request(*EXPLICIT_WRITES[write]), proposal_level)])
    assert_permanent(store)


@pytest.mark.parametrize("write", ["put", "swap"])
def test_silent_command_is_explicit_below_level_10_and_shorter_above(write):
    explicit = to_command(request(*EXPLICIT_WRITES[write]), 9)
    assert pack_batch([to_command(request(*SILENT_WRITES[write]), 9)]) == pack_batch([explicit])
    assert to_command(request(*SILENT_WRITES[write]), 10)[ARGUMENTS:] == explicit[ARGUMENTS:-1]


def test_silent_write_that_does_not_run_is_no_error():
    store = store_with_leased_key(10)
    assert store.execute("compare_and_swap", "/k", b"other", b"2")[0] is False
    assert store.execute("txn", (("exists", "/k", False),), (("put", "/k", b"2"),)) == (False, ())


def test_details_hold_only_the_start_of_a_long_key():
    store = Driver()
    key = "/" + "é" * 1_000
    store.execute("put_with_ttl", key, b"", 100)
    _, _, (details,) = store.result("put", key, b"", client_id=1, serial=1)
    assert details == "leased key /" + "é" * (MAX_DETAILS_KEY_BYTES // 2 - 1) + "\\xc3..."
