"""The effect of each command on records, versions and revisions."""

import pytest

from danube_raft.errors import (
    Compacted,
    FutureRevision,
    InvalidArgument,
    KeyEmpty,
    NoSpace,
    RequestTooLarge,
)
from danube_raft.kv import limits
from danube_raft.wire import arguments, codec
from danube_raft.wire.commands import MAX_SENDER_BYTES
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    LEARNER,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    Member,
    pack_configuration,
)  # fmt: skip
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES
from tests.support.kv.kv_driver import WALL_MS, Driver, code, request
from tests.support.kv.payloads import command


@pytest.fixture
def store():
    return Driver()


def test_empty_store_starts_at_revision_1(store):
    assert store.machine.revision == 1
    assert store.result("put", "/a", b"1") == (0, 2, (2, 1, None))


def test_version_increments_on_put_and_resets_after_delete(store):
    assert [store.execute("put", "/a", b"x")[1] for _ in range(3)] == [1, 2, 3]
    store.execute("delete", "/a")
    assert store.execute("put", "/a", b"x") == (6, 1, None)
    assert store.read("get", "/a")[0][2] == 6


def test_overwrite_preserves_creation_time(store):
    store.execute("put", "/a", b"1")
    created_at_ms = WALL_MS + store.now
    store.now += 500
    store.execute("put", "/a", b"2")
    assert store.read("get", "/a") == (("/a", b"2", 2, 3, 2, 0, created_at_ms),)


def test_previous_record_is_returned_on_request(store):
    store.execute("put", "/a", b"1")
    old = store.read("get", "/a")[0]
    assert store.execute("put", "/a", b"2", True) == (3, 2, old)
    old = store.read("get", "/a")[0]
    assert store.execute("delete", "/a", True) == (1, old)


def test_delete_of_missing_key_is_a_no_op(store):
    store.watch("w", "")
    assert store.result("delete", "/a", True) == (0, 1, (0, None))
    assert store.result("delete_prefix", "/a") == (0, 1, (0,))
    assert store.events() == {}


def test_delete_prefix_removes_all_matches_in_one_revision(store):
    for key in ("/a/1", "/a/2", "/b", "/a"):
        store.execute("put", key, b"x")
    store.watch("w", "")
    assert store.result("delete_prefix", "/a/") == (0, 6, (2,))
    assert [(kind, record[0], record[1], record[3]) for kind, record, _ in store.events()["w"]] == [
        (1, "/a/1", None, 6),
        (1, "/a/2", None, 6),
    ]
    assert [record[0] for record in store.read("range", "")[0]] == ["/a", "/b"]


def test_compare_and_swap_matches_value_revision_or_absence(store):
    assert store.execute("compare_and_swap", "/a", None, b"1") == (True, 2, 1, None)
    current = store.read("get", "/a")[0]
    assert store.execute("compare_and_swap", "/a", None, b"2") == (False, 2, 1, current)
    assert store.execute("compare_and_swap", "/a", b"0", b"2") == (False, 2, 1, current)
    assert store.execute("compare_and_swap", "/a", 9, b"2") == (False, 2, 1, current)
    assert store.machine.revision == 2
    assert store.execute("compare_and_swap", "/a", b"1", b"2") == (True, 3, 2, None)
    assert store.execute("compare_and_swap", "/a", 3, b"3") == (True, 4, 3, None)
    current = store.read("get", "/a")[0]
    assert store.execute("compare_and_swap", "/a", 3, b"4") == (False, 4, 3, current), "the stored record is newer"
    assert store.execute("compare_and_swap", "/none", b"", b"1") == (False, 0, 0, None)
    assert store.execute("compare_and_swap", "/none", 4, b"1") == (False, 0, 0, None)


def test_allocated_ids_start_at_1_and_increase(store):
    """IDs are reserved through the log. A new leader would reissue IDs that its predecessor had reserved in memory."""
    assert store.execute("allocate_id", "topics") == (1,)
    assert store.execute("allocate_id", "topics", 10) == (2,)
    assert store.execute("allocate_id", "topics") == (12,)
    assert store.execute("allocate_id", "others") == (1,)
    assert store.value("/counters/topics") == b"12"


def test_counter_name_plus_key_prefix_must_fit_key_size_limit(store):
    """The limit includes the prefix below which counters are stored."""
    name = "é" * ((MAX_KEY_BYTES - len(arguments.COUNTERS_PREFIX)) // 2)
    assert store.execute("allocate_id", name) == (1,)
    assert store.value(arguments.COUNTERS_PREFIX + name) == b"1"
    with pytest.raises(RequestTooLarge, match="counter is longer than 4086 bytes"):
        store.execute("allocate_id", name + "c")
    with pytest.raises(KeyEmpty):
        store.execute("allocate_id", "")


def test_counter_is_watched_and_listed_like_a_key(store):
    store.watch("w", "/counters/")
    store.execute("allocate_id", "c", 5)
    assert [(kind, record[0], record[1]) for kind, record, _ in store.events()["w"]] == [(0, "/counters/c", b"5")]
    assert store.read("get_children", "/counters")[0] == ["/counters/c"]


@pytest.mark.parametrize("prefix", ["/", "/c", "/counters", "/counter"])
def test_only_allocate_id_can_write_a_counter(store, prefix):
    store.execute("allocate_id", "c")
    store.execute("put", "/counter", b"x")
    store.execute("delete_prefix", prefix)
    assert store.value("/counters/c") == b"1"
    for op, *args in (
        ("put", "/counters/c", b"0"), ("put_with_ttl", "/counters/c", b"0", 5), ("delete", "/counters/c"),
        ("delete_prefix", "/counters/"), ("compare_and_swap", "/counters/c", b"1", b"0"),
    ):  # fmt: skip
        if op != "delete_prefix":
            with pytest.raises(InvalidArgument, match="the key is reserved"):
                store.execute(op, *args)
        else:
            assert store.execute(op, *args) == (0,)
    assert store.execute("allocate_id", "c") == (2,)


def test_counter_stops_at_max_json_integer(store):
    store.execute("allocate_id", "c")
    for machine in (store.machine, store.twin):
        old = machine.history.records["/counters/c"]
        machine.history.put(old, (old[0], b"%d" % (MAX_INTEGER - 1), 2, 3, 2, 0, 0))
    assert store.result("allocate_id", "c", 2)[0] == code(InvalidArgument)
    assert store.execute("allocate_id", "c") == (MAX_INTEGER,)


def test_compact_rejects_compacted_and_future_revisions(store):
    for _ in range(5):
        store.execute("put", "/a", b"x")
    assert store.result("compact", 7) == (
        code(FutureRevision),
        6,
        (6,),
    )
    assert store.result("compact", 4) == (0, 6, (4,))
    assert store.result("compact", 3)[0] == code(Compacted)
    assert store.result("compact", 4) == (0, 6, (4,))


def test_invalid_command_does_not_affect_rest_of_batch(store):
    """Apply never raises an exception, and every replica gets the same result."""
    valid = command("put", "/a", b"1")
    invalid = (
        valid[:-2],
        (*valid, 1),
        (*valid[:4], 7, *valid[5:]),
        ("get", *valid[1:]),
        ("put", None, *valid[2:]),
        (),
        5,
        "put",
        bytes(MAX_SENDER_BYTES + 1),
        (*command("expire", ())[:-1], (3,)),
    )
    results = store.apply_payload(codec.pack((valid, *invalid, valid)))
    assert [status for status, _, _ in results] == [0, *[code(InvalidArgument)] * len(invalid), 0]
    assert store.read("get", "/a")[0][4] == 2


@pytest.mark.parametrize(
    "garbage",
    [b"", b"\xc1", b"\x93\x01", b"\xa5ab", b"\xdd\xff\xff\xff\xff", b"\x91" * 5000, b"\x05", b"\x90\x90"],
)
def test_malformed_batch_yields_one_error(store, garbage):
    assert store.apply_payload(garbage) == [(code(InvalidArgument), 1, (None,))]


def test_deeply_nested_command_is_rejected(store):
    assert store.apply_payload(b"\x91" * 1015 + b"\x01")[0][0] == code(InvalidArgument)


def test_duplicate_or_stale_batch_is_skipped(store):
    """The kv-server retries an unacknowledged batch, and both proposals may be committed."""
    put = [request("put", "/a", b"1")]
    assert store.batch(put, (3, 1, 5)) is not None
    assert store.batch(put, (3, 1, 5)) is None
    assert store.batch(put, (3, 1, 4)) is None
    assert store.read("get", "/a")[0][4] == 1
    assert store.batch(put, (4, 1, 4)) is not None
    assert store.batch(put, (3, 2, 1)) is not None
    assert store.batch(put, (3, 1, 6)) is None
    assert store.machine.origins == {3: (2, 1), 4: (1, 4)}
    store.check_equal()


def test_out_of_order_entry_raises_assertion(store):
    entry = Entry(5, 1, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, b"")
    with pytest.raises(AssertionError):
        store.machine.apply(entry)


def test_unexpected_exception_in_apply_propagates(store, monkeypatch):
    """A replica that skips an exception diverges from the others."""
    monkeypatch.setattr(store.machine.history, "records", None)
    with pytest.raises(AttributeError):
        store.execute("put", "/a", b"1")


def test_configuration_entry_is_stored_in_state(store):
    packed = pack_configuration(Configuration((Member(3, VOTER, "a:1", "a:2"),)))
    assert store.machine.apply(Entry(1, 3, KIND_CONFIGURATION, 9, 0, NO_ORIGIN, packed)) == []
    assert store.machine.configuration == packed
    assert (store.machine.applied_term, store.machine.cluster_ms) == (3, 9)


def test_batch_dedup_state_of_removed_nodes_is_dropped(store):
    """Each lost disk introduces a new node ID, and the state must not grow with them."""
    put = [request("put", "/a", b"1")]
    for node in (3, 4, 5):
        store.batch(put, (node, 1, 1))
    members = (Member(3, VOTER, "a:1", "a:2"), Member(5, LEARNER, "b:1", "b:2"))
    packed = pack_configuration(Configuration(members))
    store.machine.apply(Entry(store.machine.applied_index + 1, 3, KIND_CONFIGURATION, 9, 0, NO_ORIGIN, packed))
    assert store.machine.origins == {3: (1, 1), 5: (1, 1)}


def test_cluster_time_never_decreases(store):
    store.tick(100)
    store.now -= 500
    store.tick(0)
    assert store.machine.cluster_ms == 1_100


def test_full_store_accepts_only_writes_that_free_space(store, monkeypatch):
    store.execute("put", "/a", b"1")
    store.execute("put_with_ttl", "/t", b"1", 50)
    store.execute("put", "/x", b"1")
    monkeypatch.setattr(limits, "DEFAULT_QUOTA_BYTES", store.machine.quota_used_bytes)
    for op, *args in (
        ("put", "/a", b"2"), ("put_with_ttl", "/t", b"2", 5), ("compare_and_swap", "/a", b"1", b"2"),
        ("allocate_id", "c"),
    ):  # fmt: skip
        assert store.result(op, *args)[0] == code(NoSpace)
    assert store.execute("put_with_ttl", "/t", b"1", 70)[3] is True
    assert store.execute("delete", "/a") == (1, None)
    assert store.execute("delete_prefix", "/x") == (1,)
    store.now += 100
    assert store.expire() == 1
    assert store.result("put", "/a", b"2")[0] == code(NoSpace)
    store.execute("compact", store.machine.revision)
    assert store.machine.state_bytes == 0
    assert store.result("put", "/a", b"2")[0] == 0
    store.check_equal()
