"""Transactions: conditions, one revision for all changes, read-your-writes, and atomicity."""

import pytest

from danube_raft import errors
from danube_raft.kv import limits, transaction
from danube_raft.kv.reserved import ReservedKeys
from danube_raft.wire.client import validate_before_sending
from danube_raft.wire.limits import DEFAULT_MAX_TXN_STEPS, MAX_INTEGER, MAX_TXN_STEPS
from tests.support.kv.kv_driver import Driver, request


@pytest.fixture
def store():
    """/a has the value 1 and was written twice, /b is under lease 1."""
    driver = Driver()
    driver.execute("put", "/a", b"0")
    driver.execute("put", "/a", b"1")
    driver.execute("lease_grant", 10_000)
    driver.execute("put", "/b", b"2", False, 1)
    return driver


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        (("value", "/a", b"1"), True),
        (("value", "/a", b"0"), False),
        (("value", "/none", b""), False),
        (("version", "/a", 2), True),
        (("version", "/none", 0), True),
        (("mod_revision", "/a", 3), True),
        (("mod_revision", "/a", 2), False),
        (("create_revision", "/a", 2), True),
        (("create_revision", "/none", 0), True),
        (("lease", "/b", 1), True),
        (("lease", "/a", 0), True),
        (("exists", "/a", True), True),
        (("exists", "/a", False), False),
        (("exists", "/none", False), True),
        (("empty", "/a", False), True),
        (("empty", "/none/", True), True),
        (("empty", "", True), False),
        (("version", "<", "/a", None, 2), False),
        (("version", "<", "/a", None, 3), True),
        (("version", ">", "/a", None, 2), False),
        (("value", "!=", "/a", None, b"0"), True),
        (("value", "!=", "/none", None, b"0"), False),
        (("version", "=", "/a", "/c", 2), False),
        (("version", "<", "/a", "/c", 3), True),
        (("version", "=", "/b", "", 1), True),
        (("version", ">", "/none", "/o", 0), False),
        (("version", "=", "/none", "/o", 0), True),
    ],
)
def test_conditions_evaluate_as_documented(store, condition, expected):
    assert store.execute("txn", (condition,), ()) == (expected, ())
    assert store.execute("txn", (("exists", "/a", True), condition), ()) == (expected, ())
    assert store.execute("txn", (("exists", "/a", False), condition), ()) == (False, ())


def test_all_changes_of_txn_share_one_revision(store):
    store.watch("w", "/")
    revision = store.machine.revision
    steps = (("delete", "/a"), ("put", "/new", b"n"), ("delete_prefix", "/b"), ("allocate_id", "ids", 5))
    succeeded, results = store.execute("txn", (("version", "/a", 2),), steps, (("put", "/other", b""),))
    assert (succeeded, results) == (True, ((1, None), (revision + 1, 1, None), (1,), (1,)))
    assert store.machine.revision == revision + 1
    events = store.events()["w"]
    assert [(kind, record[0], record[3]) for kind, record, _ in events] == [
        (1, "/a", revision + 1),
        (0, "/new", revision + 1),
        (1, "/b", revision + 1),
        (0, "/danube-raft/counters/ids", revision + 1),
        (0, "/counters/ids", revision + 1),
    ]
    assert store.execute("txn", (("version", "/a", 2),), steps, (("get", "/new"),))[0] is False
    assert store.machine.revision == revision + 1
    store.check_equal()


def test_txn_reads_see_only_earlier_steps(store):
    steps = (
        ("get", "/a"),
        ("put", "/a", b"x"),
        ("get", "/a"),
        ("delete", "/b"),
        ("put", "/aa", b"y"),
        ("range", "/"),
        ("range", "/", 1, True),
        ("put", "/c", b"z"),
        ("get", "/b"),
    )
    _, results = store.execute("txn", (), steps)
    values = [results[step_index][0] and results[step_index][0][1] for step_index in (0, 2, 8)]
    assert values == [b"1", b"x", None]
    assert [record[:2] for record in results[5][0]] == [("/a", b"x"), ("/aa", b"y")]
    assert results[5][1] is False
    assert ([record[:2] for record in results[6][0]], results[6][1]) == ([("/a", None)], True)
    assert store.value("/c") == b"z"


@pytest.mark.parametrize(
    ("last_step", "error"),
    [
        (("allocate_id", "full", 1), errors.InvalidArgument),
        (("put", "/z", b"", False, 99), errors.LeaseNotFound),
        (("range", "/many/"), errors.RequestTooLarge),
    ],
)
def test_error_in_last_step_changes_nothing(store, monkeypatch, last_step, error):
    if error is errors.RequestTooLarge:
        monkeypatch.setattr(transaction, "MAX_READ_RECORDS", 100)
        store.batch([request("put", f"/many/{n}", b"") for n in range(101)])
    store.machine.history.records["/counters/full"] = ("/counters/full", b"%d" % MAX_INTEGER, 2, 2, 1, 0, 0)
    store.twin.history.records["/counters/full"] = store.machine.history.records["/counters/full"]
    revision = store.machine.revision
    with pytest.raises(error):
        store.execute("txn", (), (("put", "/a", b"changed"), ("delete", "/b"), last_step))
    assert (store.machine.revision, store.value("/a"), store.value("/b")) == (revision, b"1", b"2")


@pytest.mark.parametrize(("level", "size"), [(2, 700_000), (3, 17 << 20)])
def test_previous_records_count_towards_read_limit(level, size):
    store, large = Driver(level), b"x" * size
    store.execute("put", "/l1", large)
    store.execute("put", "/l2", large)
    with pytest.raises(errors.RequestTooLarge):
        store.execute("txn", (), (("put", "/l1", b"", True), ("delete", "/l2", True)))
    assert store.value("/l1") == large


@pytest.mark.parametrize(
    "steps",
    [
        (("put", "/a", b"1"), ("put", "/a", b"2")),
        (("put", "/a", b"1"), ("delete", "/a")),
        (("allocate_id", "n"), ("allocate_id", "n")),
        (("put", "/a/b", b"1"), ("delete_prefix", "/a/")),
        (("put", "/b", b"1"), ("delete_range", "/a", "/c")),
        (("put", "/b", b"1"), ("delete_range", "/a")),
        (("put", "/a", b"1"), ("txn", (), (("get", "/a"),), (("put", "/a", b"2"),))),
        (("delete", "/a"), ("txn", (), (("put", "/a", b"2"),))),
        (("txn", (), (("put", "/a", b"2"),)), ("txn", (), (("delete_prefix", "/"),))),
    ],
)
def test_txn_writing_a_key_twice_is_rejected(steps):
    with pytest.raises(errors.DuplicateKey):
        request("txn", (), steps)
    with pytest.raises(errors.DuplicateKey):
        request("txn", (), (), steps)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (((), (("txn", ()),)), errors.InvalidArgument),
        (((("exists", "<", "/a", None, True),), ()), errors.InvalidArgument),
        (((("version", "~", "/a", None, 1),), ()), errors.InvalidArgument),
        (((), (("range", "/a", None, False, None, None, None, "size"),)), errors.InvalidArgument),
        (((), (("put", "/a"),)), errors.InvalidArgument),
        (((), (("get", "/a", 1),)), errors.InvalidArgument),
        (((), ((),)), errors.InvalidArgument),
        (((), (7,)), errors.InvalidArgument),
        ((7, ()), errors.InvalidArgument),
        (((("size", "/a", 1),), ()), errors.InvalidArgument),
        (((("version", "/a", b"1"),), ()), errors.InvalidArgument),
        (((("version", "/a"),), ()), errors.InvalidArgument),
        (((("version", "", 1),), ()), errors.KeyEmpty),
        (((), (("get", "/a"),) * (MAX_TXN_STEPS + 1)), errors.TooManyOperations),
        (((("exists", "/a", True),) * (MAX_TXN_STEPS + 1), ()), errors.TooManyOperations),
    ],
)
def test_malformed_txn_is_rejected(arguments, error):
    with pytest.raises(error):
        request("txn", *arguments)


def test_txn_attaches_and_detaches_leases(store):
    store.execute("put_with_ttl", "/ttl", b"", 50)
    store.execute("txn", (), (("put", "/a", b"", False, 1), ("put", "/ttl", b"", False, 0)))
    assert len(store.machine.leases) == 1
    assert store.execute("lease_revoke", 1) == (2,)
    assert (store.value("/a"), store.value("/b"), store.value("/ttl")) == (None, None, b"")
    store.check_equal()


def test_full_store_accepts_txn_that_only_deletes(store, monkeypatch):
    monkeypatch.setattr(limits, "DEFAULT_QUOTA_BYTES", 1)
    with pytest.raises(errors.NoSpace):
        store.execute("txn", (), (("put", "/a", b""),))
    assert store.execute("txn", (), (("delete", "/a"),), (("put", "/a", b""),)) == (True, ((1, None),))


def test_retried_txn_is_applied_once(store):
    header = {"client_id": 5, "serial": 1}
    first = store.result("txn", (), (("allocate_id", "ids"), ("get", "/a")), **header)
    assert store.result("txn", (), (("allocate_id", "ids"), ("get", "/a")), **header) == first
    large = b"x" * (limits.MAX_CACHED_RESULT_BYTES + 1)
    store.execute("put", "/large", large)
    header["serial"] = 2
    assert store.execute("txn", (), (("get", "/large"),), **header)[1][0][0][1] == large
    assert store.execute("txn", (), (("get", "/large"),), **header) == (True, None)


def test_skipped_deleted_keys_count_towards_read_limit(store, monkeypatch):
    """Otherwise each of 128 ranges would skip over all keys that the first step deleted, on every replica."""
    monkeypatch.setattr(transaction, "MAX_READ_RECORDS", 5)
    for number in range(3):
        store.execute("put", f"/d/{number}", b"")
    ranges = (("range", "/d/"),)
    assert store.execute("txn", (), (("delete_prefix", "/d/"), *ranges)) == (True, ((3,), ((), False)))
    for number in range(3):
        store.execute("put", f"/d/{number}", b"")
    with pytest.raises(errors.RequestTooLarge):
        store.execute("txn", (), (("delete_prefix", "/d/"), *ranges * 2))
    assert store.value("/d/0") == b""


def test_rejected_txn_does_not_enumerate_deleted_keys(store, monkeypatch):
    """With 100,000 keys, each transaction would take 50 ms on every replica, and one entry can hold thousands."""
    monkeypatch.setattr(ReservedKeys, "unreserved_keys", lambda *_: pytest.fail("the keys were enumerated"))
    with pytest.raises(errors.LeaseNotFound):
        store.execute("txn", (), (("delete_prefix", "/a"), ("put", "/z", b"", False, 99)))
    assert store.value("/a") == b"1"


def test_delete_prefix_step_skips_counters(store):
    store.execute("allocate_id", "ids")
    steps = (("delete_prefix", "/"), ("get", "/a"), ("get", "/counters/ids"), ("range", "/"))
    _, (deleted, deleted_get, counter, remaining) = store.execute("txn", (), steps)
    assert (deleted, deleted_get) == ((2,), (None,))
    assert remaining[0][0] == counter[0]
    store.check_equal()


def test_nested_txn_conditions_see_state_before_txn(store):
    inner = ("txn", (("exists", "/new", True),), (("put", "/then", b""),), (("put", "/else", b""),))
    succeeded, results = store.execute("txn", (), (("put", "/new", b""), inner))
    assert (succeeded, results[1][0]) == (True, False), "all conditions see the state before"
    assert (store.value("/then"), store.value("/else")) == (None, b"")


def test_put_step_can_keep_value_or_lease(store):
    store.execute("txn", (), (("put", "/a", b"", False, 1, True), ("put", "/b", b"3", False, 0, False, True)))
    assert (store.value("/a"), store.value("/b")) == (b"1", b"3")
    assert store.execute("lease_revoke", 1) == (2,)
    with pytest.raises(errors.InvalidArgument, match="does not exist"):
        store.execute("txn", (), (("put", "/none", b"", False, 0, True),))


def test_delete_range_excludes_its_end(store):
    store.execute("put", "/c", b"3")
    _, ((count, old_records),) = store.execute("txn", (), (("delete_range", "/a", "/c", True),))
    assert (count, [record[0] for record in old_records]) == (2, ["/a", "/b"])
    assert (store.value("/a"), store.value("/b"), store.value("/c")) == (None, None, b"3")


def test_delete_range_skips_user_records(store):
    store.execute("user_set", "broker", ("/a",), ())
    assert store.execute("txn", (), (("delete_range", "/"),)) == (True, ((2, None),))
    assert store.value("/danube-raft/users/broker") is not None


def test_range_orders_keys_by_bytes(store):
    keys = [b"/n/\x80", "/n/\u00e9".encode(), b"/n/\xc3\xff", "/n/\u0394".encode(), b"/n/\xff"]
    _, results = store.execute("txn", (), (*(("put", key, b"") for key in reversed(keys)), ("range", "/n/")))
    returned_keys = [record[0] for record in results[-1][0]]
    assert [key.encode() if isinstance(key, str) else key for key in returned_keys] == keys


@pytest.mark.parametrize("relation", [{}, ({},)])
def test_txn_condition_with_non_string_operator_is_rejected(relation):
    with pytest.raises(errors.InvalidArgument, match="relation"):
        validate_before_sending("txn", ((("version", relation, "/a", None, 1),), ()))


def test_delete_range_skips_counter_created_in_same_txn(store):
    _, (_, (deleted_count, records)) = store.execute(
        "txn", (), (("allocate_id", "n"), ("delete_range", "", None, True))
    )
    assert (deleted_count, [record[0] for record in records]) == (2, ["/a", "/b"])
    assert store.value("/counters/n") == b"1"


def test_delete_range_over_counters_takes_bounded_cpu_work(store, monkeypatch):
    counter_count = 2_000
    assert counter_count * DEFAULT_MAX_TXN_STEPS > transaction.MAX_READ_RECORDS
    store.batch([request("allocate_id", f"n{number}") for number in range(counter_count)])
    with monkeypatch.context() as patch, pytest.raises(errors.RequestTooLarge):
        patch.setattr(transaction, "MAX_READ_RECORDS", counter_count - 1)
        store.execute("txn", (), (("delete_range", "/c", None, True),))
    monkeypatch.setattr(ReservedKeys, "covers", None)
    assert store.execute("txn", (), (("delete_range", "/c"),) * DEFAULT_MAX_TXN_STEPS) == (
        True,
        ((0, None),) * DEFAULT_MAX_TXN_STEPS,
    )
