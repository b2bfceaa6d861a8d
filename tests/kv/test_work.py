"""The estimates of the work that a write causes on every replica."""

import pytest

from danube_raft.kv.work import OPERATIONS_WITH_WORK, estimate_work
from danube_raft.wire.client import parse_operation
from tests.support.kv.kv_driver import Driver, request

KEY_COUNT = 1_000
PUT = "put", "/other", b""


@pytest.fixture
def store():
    """A store whose keys under /k/ are attached to lease 1."""
    store = Driver()
    store.execute("lease_grant", 60_000)
    store.batch([request("put", f"/k/{number:05}", b"v", False, 1) for number in range(KEY_COUNT)])
    return store


def estimate(store, *fields):
    return estimate_work(store.machine, parse_operation(request(*fields)))


def range_step(prefix="/k/", limit=None, revision=None, order="key", min_mod_revision=0):
    return "range", prefix, limit, False, None, None, revision, order, False, min_mod_revision


@pytest.mark.parametrize(
    "fields",
    [
        ("txn", (), (PUT, range_step())),
        ("txn", (), (), (("txn", (), (range_step(limit=1, order="version"),)),)),
        ("txn", (), (range_step(limit=1, min_mod_revision=5_000),)),
        ("txn", (("version", ">", "/k/", "/k0", 0),), (PUT,)),
        ("txn", (), (("delete_range", "/k/", "/k0"),)),
        ("txn", (), tuple(("put", f"/{number}", b"") for number in range(KEY_COUNT))),
        ("delete_prefix", "/k/"),
        ("compact", KEY_COUNT + 1),
        ("lease_revoke", 1),
        ("lease_time_to_live", 1, True),
        ("lease_keep_alive", tuple(range(1, KEY_COUNT + 1))),
    ],
)
def test_write_that_visits_many_records_is_charged_for_them(store, fields):
    assert fields[0] in OPERATIONS_WITH_WORK
    assert KEY_COUNT <= estimate(store, *fields) <= 10 * KEY_COUNT


@pytest.mark.parametrize(
    "fields",
    [
        PUT,
        ("txn", (("mod_revision", "/other", 0),), (PUT,), (("get", "/other"),)),
        ("txn", (), (PUT, range_step(limit=10))),
        ("txn", (), (range_step(prefix="/k/0000"),)),
        ("delete_prefix", "/k/0000"),
        ("lease_revoke", 2),
        ("lease_time_to_live", 1),
        ("lease_keep_alive", (1,)),
        ("lease_list",),
    ],
)
def test_small_write_is_free(store, fields):
    assert estimate(store, *fields) == 0


def test_lease_list_is_charged_for_the_keys_whose_permissions_it_may_check(store):
    store.execute("user_set", "a", ("/k/",), (), False)
    assert estimate(store, "lease_list") >= KEY_COUNT


def test_range_at_past_revision_is_charged_for_deleted_keys(store):
    store.execute("delete_prefix", "/k/")
    assert estimate(store, "txn", (), (range_step(limit=1, revision=store.machine.revision),)) >= KEY_COUNT


def test_sorting_is_charged_for_large_values(store):
    store.batch([request("put", f"/large/{number}", bytes(100_000)) for number in range(20)])
    assert estimate(store, "txn", (), (range_step("/large/", order="version"),)) == 0
    assert estimate(store, "txn", (), (range_step("/large/", order="value"),)) > 0


def test_lock_recipe_is_free_once_its_queue_is_indexed(store):
    recipe = "txn", (), (("put", "/k/mine", b""), range_step(limit=1, order="create_revision"))
    assert estimate(store, *recipe) >= KEY_COUNT
    store.execute(*recipe)
    assert estimate(store, *recipe) == 0
