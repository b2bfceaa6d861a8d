"""Transactions above the default limits: their results, and a cost that is linear in their steps."""

import random
from itertools import combinations, product

import pytest

from danube_raft import errors
from danube_raft.kv import transaction
from danube_raft.wire import features
from danube_raft.wire.transactions import MIN_LARGE_TXN_BYTES, TxnOp
from tests.support.kv.kv_driver import Driver, request
from tests.support.kv.payloads import payload
from tests.support.suite.line_counter import count_executed_lines
from tests.support.suite.seeds import series


def mixed_steps(count):
    """Each range follows puts, deletes and deleted ranges."""
    return tuple(
        step
        for number in range(count)
        for step in (
            ("txn", (), (("put", f"/p{number:04}", b""), ("delete_range", f"/r{number:04}", f"/r{number:04}x"))),
            ("delete", f"/d{number:04}"),
            ("range", f"/p{number:04}", None, False, None, None, None, "key", False, 0, None, 0, None, True),
        )
    )


@pytest.mark.slow
def test_cost_is_linear_in_the_steps():
    def count_lines_of_txn(count):
        store = Driver()
        store.execute("txn", (), tuple(("put", f"/d{number:04}", b"") for number in range(count)))
        return count_executed_lines(lambda: store.execute("txn", (), mixed_steps(count)))

    assert count_lines_of_txn(80) < 4.2 * count_lines_of_txn(20)


def test_cost_of_a_step_does_not_grow_with_its_depth():
    def count_lines_of_txn(count, depth):
        steps = mixed_steps(count)
        for level in range(depth):
            steps = ("put", f"!{level}", b""), ("txn", (), steps, (("delete_prefix", "/"),))
        store, txn = Driver(), TxnOp((), steps)
        return count_executed_lines(lambda: (store.execute("txn", *txn), txn.required_permissions()))

    flat_lines, deep_lines = (count_lines_of_txn(21, depth) - count_lines_of_txn(1, depth) for depth in (1, 39))
    assert deep_lines < 1.15 * flat_lines


@pytest.mark.parametrize("level", [features.LARGE_REQUESTS - 1, features.LARGE_REQUESTS])
def test_read_limits_grow_only_from_their_feature_level(level, monkeypatch):
    store = Driver(level)
    store.execute("put", "/small", b"v")
    store.execute("put", "/large", bytes(2 << 20))
    monkeypatch.setattr(transaction, "MAX_READ_RECORDS", 130)
    monkeypatch.setattr(transaction, "MAX_READ_BYTES", 1 << 20)
    expected_status = 0 if level >= features.LARGE_REQUESTS else errors.RequestTooLarge.code
    assert store.result("txn", (), (("txn", (), (("get", "/small"),) * 100),) * 2)[0] == expected_status
    assert store.result("txn", (), (("get", "/large"),))[0] == expected_status
    assert store.result("txn", (), (("get", "/large"),) * 2)[0] == errors.RequestTooLarge.code


@pytest.mark.parametrize("depth", [0, 5])
def test_replica_reports_progress_while_it_validates(depth):
    steps = tuple(("put", f"/{number}", bytes(MIN_LARGE_TXN_BYTES // 200)) for number in range(200))
    for _ in range(depth):
        steps = (("txn", (), steps),)
    store, reports = Driver(), []
    store.machine.history.report_progress = lambda: reports.append(None)
    store.apply_payload(payload("txn", (), steps))
    assert len(store.machine.history.records) == 200
    # One report for the long list, and one for each level in each of the three passes.
    assert len(reports) >= 1 + 3 * depth


KEYS = [f"/{letter}" for letter in "abcdefghijklmnop"]


def random_branch(rng, depth=2):
    steps = []
    for _ in range(rng.randrange(4)):
        index = rng.randrange(len(KEYS) - 3)
        choices = [("put", KEYS[index], b""), ("delete", KEYS[index])]
        choices.append(("delete_range", KEYS[index], KEYS[index + rng.randrange(-1, 4)]))
        choices.append(rng.choice([("allocate_id", KEYS[index % 2][1:]), ("delete_range", KEYS[-4 - index % 4], None)]))
        if depth:
            choices.append(("txn", (), random_branch(rng, depth - 1), random_branch(rng, depth - 1)))
        steps.append(rng.choice(choices))
    return tuple(steps)


def possible_writes(step):
    """The pairs of a key and whether the step puts it."""
    name, *arguments = step
    if name == "txn":
        return {write for nested_step in arguments[1] + arguments[2] for write in possible_writes(nested_step)}
    if name == "delete_range":
        return {(key, False) for key in KEYS if arguments[0] <= key < (arguments[1] or "~")}
    return {(arguments[0], name != "delete")}


def has_conflict(branch):
    return any(has_conflict(nested) for step in branch if step[0] == "txn" for nested in step[2:]) or any(
        key == other_key and (is_put or is_other_put)
        for writes in combinations(map(possible_writes, branch), 2)
        for (key, is_put), (other_key, is_other_put) in product(*writes)
    )


@pytest.mark.parametrize("seed", series(1, long=100))
def test_duplicate_keys_match_a_comparison_of_all_pairs(seed):
    rng = random.Random(seed)
    for _ in range(600):
        branch = random_branch(rng)
        if has_conflict(branch):
            with pytest.raises(errors.DuplicateKey):
                request("txn", (), branch)
        else:
            request("txn", (), branch)


@pytest.mark.parametrize("seed", series(1, long=100))
def test_counts_follow_the_earlier_steps(seed):
    rng, store = random.Random(seed), Driver()
    keys = [f"/{number:03}" for number in range(300)]
    live_keys = set(rng.sample(keys, 200))
    store.execute("txn", (), tuple(("put", key, b"") for key in live_keys))
    steps, expected_counts = [], []
    for number in range(300):
        start = rng.randrange(290)
        span = keys[start], keys[start + rng.randrange(10)]
        covered_keys = {key for key in live_keys if span[0] <= key < span[1]}
        kind = rng.choice(("put", "delete", "delete_range", "range"))
        if kind == "put":
            live_keys.add(f"/new{number}")
            steps.append(("put", f"/new{number}", b""))
            expected_counts.append(None)
        elif kind == "range":
            steps.append(("range", "", 1, True, span[0], None, None, "key", False, 0, None, 0, None, True))
            expected_counts.append(sum(key >= span[0] for key in live_keys))
        else:
            deleted_keys = covered_keys if kind == "delete_range" else live_keys & {span[0]}
            live_keys -= deleted_keys
            steps.append((kind, *span) if kind == "delete_range" else (kind, span[0]))
            expected_counts.append(len(deleted_keys))
    _, results = store.execute("txn", (), tuple(steps))
    counts = [
        None if step[0] == "put" else result[-1 if step[0] == "range" else 0]
        for step, result in zip(steps, results, strict=True)
    ]
    assert counts == expected_counts
