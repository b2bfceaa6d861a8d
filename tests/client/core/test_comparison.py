"""Value comparisons in conditional writes: equal JSON values match, whichever client wrote them. The plans run against
the real state machine.
"""

import random
from functools import partial

import pytest

from danube_raft import Key, Prefix, Revision, when
from danube_raft.client.core import comparison
from danube_raft.client.value import JSON, JSON_TEXT, RAW, are_equal
from danube_raft.errors import Compacted, DuplicateKey, InvalidArgument, LeaseNotFound, Rejected, Uncertain
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.records import LEASE
from tests.support.kv.kv_driver import Driver
from tests.support.suite.seeds import series

NONCANONICAL_JSON = b'{ "n" : 1.0, "a": [true, "\\u20ac"] }'
VALUE = {"a": [True, "€"], "n": 1}


@pytest.fixture
def driver():
    return Driver()


def run_sequence(driver, sequence, before_request=lambda op: None):
    """Run a request sequence as a store does. `before_request` simulates concurrent writers."""
    next_request = partial(next, sequence)
    while True:
        try:
            request = next_request()
        except StopIteration as stop:
            return stop.value
        before_request(request.op)
        try:
            execute = driver.execute if OPERATIONS[request.op].kind == WRITE else driver.read
            fields = execute(request.op, *request.args)
        except Compacted as error:
            next_request = partial(sequence.throw, error)
        else:
            next_request = partial(sequence.send, (request.decode(fields), driver.machine.revision))


def swap(driver, expected, new="new", **kwargs):
    return run_sequence(driver, comparison.compare_and_swap(JSON, "/k", expected, new, None), **kwargs)


@pytest.mark.parametrize(
    ("left", "right", "is_equal"),
    [
        ('{"a":1,"b":2}', ' {"b": 2,\n "a": 1}\n', True),
        ('"€"', r'"\u20ac"', True),
        ("1", "1.0", True),
        ("100", "1e2", True),
        ("0", "-0.0", True),
        ("1.1", "1.10", True),
        ("12345678901234567890123", "12345678901234567890123", True),
        ("1e22", "10000000000000000000000", True),
        ("0.1", "0.1000000000000000055511151231257827", True),
        ('{"a":1,"a":2}', '{"a":2}', True),
        ("12345678901234567890123", "12345678901234567890124", False),
        ("9007199254740993", "9007199254740992.0", False),
        ("1", "true", False),
        ("0", "false", False),
        ("[1]", "[true]", False),
        ("1", '"1"', False),
        ("null", "0", False),
        ("[1,2]", "[2,1]", False),
        ('{"a":1,"a":2}', '{"a":1}', False),
        ("1e999", "2e999", False),
        ("NaN", " NaN", False),
        ("hello", " hello", False),
        ("[" * 100_000, " " + "[" * 100_000, False),
    ],
)
def test_json_equality_ignores_encoding(left, right, is_equal):
    for value_codec in (JSON, JSON_TEXT):
        assert are_equal(value_codec, left.encode(), right.encode()) is is_equal
        assert are_equal(value_codec, right.encode(), left.encode()) is is_equal
        assert are_equal(value_codec, left.encode(), left.encode())
    assert not are_equal(RAW, left.encode(), b" " + left.encode())


def test_compare_and_swap_matches_value_in_any_json_encoding(store, node):
    store.put("/p", dict.fromkeys(range(11), "b"))  # written as 0, 1, 2, …, and read as "0", "1", "10", …
    (record,) = store.get_prefix("/p")
    assert store.compare_and_swap("/p", record.value, "new")
    assert not store.compare_and_swap("/p", record.value, "newer")
    node.records["/p"] = ("/p", NONCANONICAL_JSON, 9, 9, 1, 0, 0)
    assert not store.compare_and_swap("/p", {**VALUE, "n": True}, "new")
    assert node.records["/p"][1] == NONCANONICAL_JSON
    assert store.compare_and_swap("/p", VALUE, "new")
    assert node.records["/p"][1] == b'"new"'


def test_compare_and_swap_retry_fails_if_value_changed(driver):
    """Between two attempts, another client writes a different value."""
    driver.execute("put", "/k", NONCANONICAL_JSON)
    attempts = []

    def write(op):
        attempts.append(op)
        if len(attempts) == 2:
            driver.execute("put", "/k", b'"theirs"')

    assert swap(driver, VALUE, before_request=write).current.value == "theirs"
    assert len(attempts) == 2


def test_compare_and_swap_with_unequal_value_fails_in_one_request(driver):
    driver.execute("put", "/k", b"1")
    for expected in (2, None, Revision(1)):
        attempts = []
        assert not swap(driver, expected, before_request=attempts.append)
        assert len(attempts) == 1


@pytest.mark.parametrize("seed", series(3, long=100))
def test_leased_swap_differs_from_plain_swap_only_in_its_lease(seed):
    rng, plain, leased = random.Random(seed), Driver(), Driver()
    lease, _ = (driver.execute("lease_grant", 60_000)[0] for driver in (leased, plain))
    for _ in range(60):
        write = rng.choice([("delete", "/k"), ("put", "/k", NONCANONICAL_JSON, False, 0), ("put", "/other", b"")])
        plain.execute(*write)
        leased.execute(*write)
        expected = rng.choice([None, VALUE, "new", Revision(max(1, plain.machine.revision - rng.randrange(2)))])
        model = swap(plain, expected)
        result = run_sequence(leased, comparison.compare_and_swap(JSON, "/k", expected, "new", None, lease))
        assert result[:3] == model[:3]
        assert (result.current and result.current.value) == (model.current and model.current.value)
        assert leased.value("/k") == plain.value("/k")
        assert not result or leased.machine.history.records["/k"][LEASE] == lease


@pytest.mark.parametrize(
    ("expected", "ttl_ms", "error"),
    [(None, None, LeaseNotFound), (None, 1_000, InvalidArgument), (Revision(0), None, InvalidArgument)],
)
def test_invalid_leased_swap_writes_nothing(driver, expected, ttl_ms, error):
    with pytest.raises(error):
        run_sequence(driver, comparison.compare_and_swap(JSON, "/k", expected, "new", ttl_ms, 7))
    assert "/k" not in driver.machine.history.records


def test_leased_swap_fetches_record_omitted_from_reply():
    sequence = comparison.compare_and_swap(JSON, "/k", VALUE, "new", None, 3)
    read = sequence.send((next(sequence).decode((False, None)), 7))
    assert (read.op, read.args) == ("get", ("/k", 7))


def test_compare_and_swap_fetches_record_omitted_from_reply():
    sequence = comparison.compare_and_swap(JSON, "/k", VALUE, "new", None)
    first = next(sequence)
    read = sequence.send((first.decode((False, 5, 1, None)), 7))
    assert (read.op, read.args) == ("get", ("/k", 7))
    retry = sequence.send((read.decode((("/k", NONCANONICAL_JSON, 5, 5, 1, 0, 0),)), 7))
    assert retry.args == ("/k", NONCANONICAL_JSON, b'"new"')


@pytest.mark.slow
def test_compare_and_swap_times_out_under_constant_contention(node, open_store):
    """Before each attempt, another client rewrites the same value with one more space."""

    def fail_comparison(request):
        padding = b" " * len(node.requests)
        record = ("/k", NONCANONICAL_JSON + padding, 5, 5, 1, 0, 0)
        return codec.pack(node._reply(request[wire.REQUEST_ID], 0, False, 5, 1, record))

    node.script += [fail_comparison] * 100_000
    with open_store(node.endpoint, timeout_ms=1_000) as store, pytest.raises((Rejected, Uncertain)):
        store.compare_and_swap("/k", VALUE, "new")
    assert len(node.requests_for("compare_and_swap")) > 1


# ---------------------------------------------------------------- transactions

KEY, OTHER_KEY = Key("/k"), Key("/other")
ELSE_BRANCHES = [(), (KEY.get(),), (OTHER_KEY.put("else"),)]


@pytest.mark.parametrize("else_steps", ELSE_BRANCHES, ids=["empty else", "else reads", "else writes"])
def test_txn_condition_matches_equal_json_with_different_encoding(driver, else_steps):
    driver.execute("put", "/k", NONCANONICAL_JSON)
    other_conditions = (KEY.exists(), KEY.has(version=1), OTHER_KEY.is_absent(), Prefix("/none/").is_empty())
    txn = when(*other_conditions, KEY.has(value=VALUE)).then(KEY.delete()).otherwise(*else_steps)
    outcome = run_sequence(driver, comparison.transact(JSON, txn))
    assert (outcome.held, outcome.results, outcome.revision) == (True, [1], driver.machine.revision)
    assert (driver.value("/k"), driver.value("/other")) == (None, None)


@pytest.mark.parametrize("else_steps", ELSE_BRANCHES, ids=["empty else", "else reads", "else writes"])
@pytest.mark.parametrize(
    "failing_condition",
    [
        KEY.has(value=3), KEY.has(version=2), KEY.is_absent(), OTHER_KEY.exists(), OTHER_KEY.has(value=1),
        OTHER_KEY.has(lease=5), Prefix("/k").is_empty(), Prefix("/none/").is_not_empty(),
    ],
    ids=str,
)  # fmt: skip
def test_txn_runs_else_branch_if_any_condition_fails(driver, else_steps, failing_condition):
    driver.execute("put", "/k", NONCANONICAL_JSON)
    txn = when(KEY.has(value=VALUE), failing_condition).then(KEY.delete()).otherwise(*else_steps)
    outcome = run_sequence(driver, comparison.transact(JSON, txn))
    assert (outcome.held, len(outcome.results)) == (False, len(else_steps))
    assert driver.value("/k") == NONCANONICAL_JSON
    assert driver.value("/other") == (b'"else"' if else_steps == ELSE_BRANCHES[2] else None)


def test_txn_reevaluates_concurrently_changed_value(driver):
    """The value first matches, then differs, and then matches again with different bytes."""
    driver.execute("put", "/k", NONCANONICAL_JSON)
    values = iter([b"1", NONCANONICAL_JSON + b" "])

    def write(op):
        if op == "txn" and (value := next(values, None)):
            driver.execute("put", "/k", value)

    txn = when(KEY.has(value=VALUE)).then(KEY.put("then")).otherwise(OTHER_KEY.put("else"))
    assert run_sequence(driver, comparison.transact(JSON, txn), write)
    assert (driver.value("/k"), driver.value("/other")) == (b'"then"', None)


def test_txn_completes_although_compared_key_keeps_changing(driver):
    driver.execute("put", "/k", b"0")
    numbers = iter(range(10_000))

    def write(op):
        if op == "txn":
            driver.execute("put", "/k", str(next(numbers)).encode())

    txn = when(KEY.has(value="never")).then(KEY.delete()).otherwise(OTHER_KEY.put("else"))
    assert not run_sequence(driver, comparison.transact(JSON, txn), write)
    assert driver.value("/other") == b'"else"'


def test_txn_restarts_after_compaction(driver):
    driver.execute("put", "/k", NONCANONICAL_JSON)
    requests = []

    def compact(op):
        requests.append(op)
        if requests == ["txn", "get"]:
            driver.execute("put", "/other", b"1")
            driver.execute("compact", driver.machine.revision)

    assert run_sequence(driver, comparison.transact(JSON, when(KEY.has(value=VALUE)).then(KEY.delete())), compact)
    assert requests == ["txn", "get", "txn", "get", "txn"]


def test_txn_without_json_comparison_takes_one_request(driver):
    driver.execute("put", "/k", b"1")
    for value_codec, condition in ((JSON, KEY.has(version=3)), (RAW, KEY.has(value=b"2"))):
        attempts = []
        txn = when(condition).then(KEY.delete()).otherwise(OTHER_KEY.put(b"" if value_codec is RAW else 1))
        assert not run_sequence(driver, comparison.transact(value_codec, txn), attempts.append)
        assert attempts == ["txn"]


def test_txn_validates_both_branches_before_running(driver):
    driver.execute("put", "/k", b"1")
    invalid_txn = when(KEY.has(value=1)).then(KEY.delete()).otherwise(OTHER_KEY.put(1), OTHER_KEY.put(2))
    with pytest.raises(DuplicateKey):
        run_sequence(driver, comparison.transact(JSON, invalid_txn))
    assert driver.value("/k") == b"1"
