"""Value comparisons in conditional writes: equal JSON values match, whichever client wrote them. The plans run against
the real state machine.
"""

from functools import partial

import pytest
from kv_driver import Driver

from danube_raft import Key, Prefix, Revision, when
from danube_raft.client.core import comparison
from danube_raft.client.value import JSON, JSON_TEXT, RAW, are_equal
from danube_raft.errors import Compacted, DuplicateKey, Rejected, Uncertain
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.declarations import WRITE

SPELLED = b'{ "n" : 1.0, "a": [true, "\\u20ac"] }'
VALUE = {"a": [True, "€"], "n": 1}


@pytest.fixture
def driver():
    return Driver()


def follow(driver, plan, between=lambda op: None):
    """Do what a store does with a plan. `between` is called before each request: others write then."""
    proceed = partial(next, plan)
    while True:
        try:
            request = proceed()
        except StopIteration as end:
            return end.value
        between(request.op)
        try:
            answer = driver.execute if wire.operation_kind(request.op) == WRITE else driver.read
            fields = answer(request.op, *request.args)
        except Compacted as error:
            proceed = partial(plan.throw, error)
        else:
            proceed = partial(plan.send, (request.decode(fields), driver.machine.revision))


def swap(driver, expected, new="new", **named):
    return follow(driver, comparison.compare_and_swap(JSON, "/k", expected, new, None), **named)


@pytest.mark.parametrize(
    ("one", "other", "equal"),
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
def test_json_values_are_equal_if_python_reads_the_same(one, other, equal):
    for kind in (JSON, JSON_TEXT):
        assert are_equal(kind, one.encode(), other.encode()) is equal
        assert are_equal(kind, other.encode(), one.encode()) is equal
        assert are_equal(kind, one.encode(), one.encode())
    assert not are_equal(RAW, one.encode(), b" " + one.encode())


def test_what_was_read_can_be_swapped_whoever_wrote_it(store, node):
    store.put("/p", dict.fromkeys(range(11), "b"))  # written as 0, 1, 2, …, and read as "0", "1", "10", …
    (record,) = store.get_prefix("/p")
    assert store.compare_and_swap("/p", record.value, "new")
    assert not store.compare_and_swap("/p", record.value, "newer")
    node.records["/p"] = ("/p", SPELLED, 9, 9, 1, 0, 0)
    assert not store.compare_and_swap("/p", {**VALUE, "n": True}, "new")
    assert node.records["/p"][1] == SPELLED
    assert store.compare_and_swap("/p", VALUE, "new")
    assert node.records["/p"][1] == b'"new"'


def test_a_swap_expects_what_it_has_compared(driver):
    """Between two attempts, others may write a value that is not equal."""
    driver.execute("put", "/k", SPELLED)
    attempts = []

    def write(op):
        attempts.append(op)
        if len(attempts) == 2:
            driver.execute("put", "/k", b'"theirs"')

    assert swap(driver, VALUE, between=write).current.value == "theirs"
    assert len(attempts) == 2


def test_a_swap_that_is_refused_for_good_takes_one_request(driver):
    driver.execute("put", "/k", b"1")
    for expected in (2, None, Revision(1)):
        attempts = []
        assert not swap(driver, expected, between=attempts.append)
        assert len(attempts) == 1


def test_a_swap_reads_the_record_that_its_answer_could_not_bring():
    plan = comparison.compare_and_swap(JSON, "/k", VALUE, "new", None)
    first = next(plan)
    read = plan.send((first.decode((False, 5, 1, None)), 7))
    assert (read.op, read.args) == ("get", ("/k", 7))
    again = plan.send((read.decode((("/k", SPELLED, 5, 5, 1, 0, 0),)), 7))
    assert again.args == ("/k", SPELLED, b'"new"', None)


def test_a_swap_ends_when_others_are_always_faster(node, make):
    """Each time they have written the same value with one more blank."""

    def refuse(request):
        blanks = b" " * len(node.requests)
        record = ("/k", SPELLED + blanks, 5, 5, 1, 0, 0)
        return codec.pack(node._reply(request[wire.REQUEST_ID], 0, False, 5, 1, record))

    node.script += [refuse] * 10_000
    with make(node.endpoint, timeout_ms=100) as store, pytest.raises((Rejected, Uncertain)):
        store.compare_and_swap("/k", VALUE, "new")
    assert len(node.requests_for("compare_and_swap")) > 1


# ---------------------------------------------------------------- transactions

K, OTHER = Key("/k"), Key("/other")
ELSES = [(), (K.get(),), (OTHER.put("else"),)]


@pytest.mark.parametrize("others", ELSES, ids=["nothing", "reads", "writes"])
def test_a_transaction_compares_json_values(driver, others):
    driver.execute("put", "/k", SPELLED)
    rest = (K.exists(), K.has(version=1), OTHER.is_absent(), Prefix("/none/").is_empty())
    what = when(*rest, K.has(value=VALUE)).then(K.delete()).otherwise(*others)
    outcome = follow(driver, comparison.transact(JSON, what))
    assert (outcome.held, outcome.results, outcome.revision) == (True, [1], driver.machine.revision)
    assert (driver.value("/k"), driver.value("/other")) == (None, None)


@pytest.mark.parametrize("others", ELSES, ids=["nothing", "reads", "writes"])
@pytest.mark.parametrize(
    "failing",
    [
        K.has(value=3), K.has(version=2), K.is_absent(), OTHER.exists(), OTHER.has(value=1), OTHER.has(lease=5),
        Prefix("/k").is_empty(), Prefix("/none/").is_not_empty(),
    ],
    ids=str,
)  # fmt: skip
def test_the_other_branch_is_taken_if_any_condition_fails(driver, others, failing):
    driver.execute("put", "/k", SPELLED)
    what = when(K.has(value=VALUE), failing).then(K.delete()).otherwise(*others)
    outcome = follow(driver, comparison.transact(JSON, what))
    assert (outcome.held, len(outcome.results)) == (False, len(others))
    assert driver.value("/k") == SPELLED
    assert driver.value("/other") == (b'"else"' if others == ELSES[2] else None)


def test_no_branch_is_taken_for_a_value_that_has_changed_meanwhile(driver):
    """Each attempt finds another value: first the expected one, then no more, then as other bytes."""
    driver.execute("put", "/k", SPELLED)
    values = iter([b"1", SPELLED + b" "])

    def write(op):
        if op == "txn" and (value := next(values, None)):
            driver.execute("put", "/k", value)

    what = when(K.has(value=VALUE)).then(K.put("then")).otherwise(OTHER.put("else"))
    assert follow(driver, comparison.transact(JSON, what), write)
    assert (driver.value("/k"), driver.value("/other")) == (b'"then"', None)


def test_a_transaction_ends_though_others_write_all_the_time(driver):
    driver.execute("put", "/k", b"0")
    written = iter(range(10_000))

    def write(op):
        if op == "txn":
            driver.execute("put", "/k", str(next(written)).encode())

    what = when(K.has(value="never")).then(K.delete()).otherwise(OTHER.put("else"))
    assert not follow(driver, comparison.transact(JSON, what), write)
    assert driver.value("/other") == b'"else"'


def test_a_transaction_begins_again_if_the_history_is_gone(driver):
    driver.execute("put", "/k", SPELLED)
    requests = []

    def compact(op):
        requests.append(op)
        if requests == ["txn", "get"]:
            driver.execute("put", "/other", b"1")
            driver.execute("compact", driver.machine.revision)

    assert follow(driver, comparison.transact(JSON, when(K.has(value=VALUE)).then(K.delete())), compact)
    assert requests == ["txn", "get", "txn", "get", "txn"]


def test_a_transaction_without_values_or_json_takes_one_request(driver):
    driver.execute("put", "/k", b"1")
    for kind, condition in ((JSON, K.has(version=3)), (RAW, K.has(value=b"2"))):
        attempts = []
        what = when(condition).then(K.delete()).otherwise(OTHER.put(b"" if kind is RAW else 1))
        assert not follow(driver, comparison.transact(kind, what), attempts.append)
        assert attempts == ["txn"]


def test_both_branches_are_checked_before_one_is_taken(driver):
    driver.execute("put", "/k", b"1")
    wrong = when(K.has(value=1)).then(K.delete()).otherwise(OTHER.put(1), OTHER.put(2))
    with pytest.raises(DuplicateKey):
        follow(driver, comparison.transact(JSON, wrong))
    assert driver.value("/k") == b"1"
