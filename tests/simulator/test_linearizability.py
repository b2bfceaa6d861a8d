"""Tests the linearizability checker with hand-written histories, both linearizable and not.

Times are small integers. Each line of a history is (invoked, returned, operation…).
"""

import itertools
import random
import time

import pytest

from tests.simulator.linearizability import CAS, DELETE, FOREVER, GET, PUT, SWAPPED, RegisterOperation, is_linearizable


def put(invoked_at, returned_at, value):
    return RegisterOperation(invoked_at, returned_at, PUT, value, None)


def get(invoked_at, returned_at, result):
    return RegisterOperation(invoked_at, returned_at, GET, None, result)


def swap(invoked_at, returned_at, expected, new, result=SWAPPED):
    return RegisterOperation(invoked_at, returned_at, CAS, (expected, new), result)


def delete(invoked_at, returned_at, result):
    return RegisterOperation(invoked_at, returned_at, DELETE, None, result)


def indeterminate(operation):
    return operation._replace(returned_at=FOREVER, is_determinate=False, result=None)


LINEARIZABLE_HISTORIES = {
    "empty history": [],
    "sequential operations": [put(1, 2, "a"), get(3, 4, "a"), delete(5, 6, True), get(7, 8, None)],
    "reads concurrent with a write": [put(1, 9, "a"), get(2, 3, None), get(4, 5, "a")],
    "concurrent writes in reverse order": [put(1, 9, "a"), put(2, 8, "b"), get(10, 11, "a")],
    "successful swap": [put(1, 2, "a"), swap(3, 4, "a", "b"), get(5, 6, "b")],
    "failed swap returns the current value": [put(1, 2, "a"), swap(3, 4, "x", "b", "a")],
    "swap on an absent key": [swap(1, 2, None, "a"), swap(3, 4, None, "b", "a")],
    "indeterminate write never applied": [indeterminate(put(1, 2, "a")), get(3, 4, None), get(5, 6, None)],
    "indeterminate write applied late": [indeterminate(put(1, 2, "a")), get(3, 4, None), get(5, 6, "a")],
    "indeterminate delete between two reads": [
        put(1, 2, "a"),
        indeterminate(delete(3, 4, True)),
        get(5, 6, "a"),
        get(7, 8, None),
    ],
    "indeterminate swap that failed": [put(1, 2, "a"), indeterminate(swap(3, 4, "b", "c")), get(5, 6, "a")],
    "delete observes an indeterminate write": [indeterminate(put(1, 2, "a")), delete(3, 4, True)],
    "deletes without a result": [delete(1, 2, None), put(3, 4, "a"), delete(5, 6, None), get(7, 8, None)],
    "operations that touch are concurrent": [put(1, 5, "a"), get(5, 6, None)],
}

NON_LINEARIZABLE_HISTORIES = {
    "a stale read": [put(1, 2, "a"), put(3, 4, "b"), get(5, 6, "a")],
    "a lost write": [put(1, 2, "a"), get(3, 4, None)],
    "a read of an unwritten value": [put(1, 2, "a"), get(3, 4, "b")],
    "a read from the future": [get(1, 2, "a"), put(3, 4, "a")],
    "two reads in opposite order": [put(1, 9, "a"), put(1, 9, "b"), get(10, 11, "a"), get(12, 13, "b")],
    "new, then old": [put(1, 2, "a"), put(3, 9, "b"), get(4, 5, "b"), get(6, 7, "a")],
    "a swap of an overwritten value": [put(1, 2, "a"), put(3, 4, "b"), swap(5, 6, "a", "c")],
    "two swaps of the same value": [put(1, 2, "a"), swap(3, 9, "a", "b"), swap(3, 9, "a", "c")],
    "a swap fails despite a matching value": [put(1, 2, "a"), swap(3, 4, "a", "b", "a")],
    "a delete misses an existing key": [put(1, 2, "a"), delete(3, 4, False)],
    "a delete removes an absent key": [delete(1, 2, True)],
    "a delete without a result has no effect": [put(1, 2, "a"), delete(3, 4, None), get(5, 6, "a")],
    "indeterminate write applied twice": [
        indeterminate(put(1, 2, "a")),
        get(3, 4, "a"),
        delete(5, 6, True),
        get(7, 8, "a"),
    ],
    "indeterminate write applied before its invocation": [get(1, 2, "a"), indeterminate(put(3, 4, "a"))],
    "a failed swap takes effect": [put(1, 2, "a"), swap(3, 4, "x", "b", "a"), get(5, 6, "b")],
}


@pytest.mark.parametrize("name", LINEARIZABLE_HISTORIES)
def test_checker_accepts_linearizable_history(name):
    assert is_linearizable(LINEARIZABLE_HISTORIES[name])


@pytest.mark.parametrize("name", NON_LINEARIZABLE_HISTORIES)
def test_checker_rejects_non_linearizable_history(name):
    assert not is_linearizable(NON_LINEARIZABLE_HISTORIES[name])


def test_checker_honours_the_initial_value():
    assert is_linearizable([get(1, 2, "a")], initial="a")
    assert not is_linearizable([get(1, 2, None)], initial="a")


def _random_history(rng, size):
    history = []
    for number in range(size):
        invoked_at = rng.randrange(10)
        returned_at = invoked_at + rng.randrange(1, 6)
        value = rng.choice(["a", "b", None])
        operation = rng.choice(
            [
                put(invoked_at, returned_at, str(value)),
                get(invoked_at, returned_at, value),
                swap(invoked_at, returned_at, value, "b" if number % 2 else "a", rng.choice([SWAPPED, value, "c"])),
                delete(invoked_at, returned_at, rng.choice([True, False, None])),
            ]
        )
        history.append(indeterminate(operation) if rng.random() < 0.2 and operation.kind != GET else operation)
    return history


def _is_linearizable_by_brute_force(history):
    """Try every order of the known operations with every subset of the others."""
    determinate_ops = [operation for operation in history if operation.is_determinate]
    indeterminate_ops = [operation for operation in history if not operation.is_determinate]
    return any(
        _is_valid_order(order)
        for count in range(len(indeterminate_ops) + 1)
        for subset in itertools.combinations(indeterminate_ops, count)
        for order in itertools.permutations([*determinate_ops, *subset])
    )


def _is_valid_order(order):
    for index, operation in enumerate(order):
        if any(later_operation.returned_at < operation.invoked_at for later_operation in order[index + 1 :]):
            return False
    value = None
    for _, _, kind, argument, result, is_determinate in order:
        if kind == PUT:
            value = argument
        elif kind == GET:
            if result != value:
                return False
        elif kind == DELETE:
            if is_determinate and result is not None and result != (value is not None):
                return False
            value = None
        elif value == argument[0]:
            if is_determinate and result is not SWAPPED:
                return False
            value = argument[1]
        elif is_determinate and (result is SWAPPED or result != value):
            return False
    return True


@pytest.mark.slow
def test_checker_agrees_with_brute_force_search():
    rng = random.Random(5)
    verdict_counts = {True: 0, False: 0}
    for _ in range(1_500):
        history = _random_history(rng, rng.randrange(1, 6))
        expected = _is_linearizable_by_brute_force(history)
        assert is_linearizable(history) == expected, history
        verdict_counts[expected] += 1
    assert min(verdict_counts.values()) > 200


@pytest.mark.slow
@pytest.mark.parametrize("is_valid", [True, False])
def test_checker_is_fast_with_many_indeterminate_writes(is_valid):
    """Without memoization, the search takes exponential time, especially for a non-linearizable history."""
    rng = random.Random(6)
    history = []
    value = None
    for step in range(0, 1_800, 3):
        if rng.random() < 0.5:
            value = f"v{step}"
            history.append(put(step - rng.randrange(20), step + 1, value))
        else:
            history.append(get(step, step + 1 + rng.randrange(2), value))
        if step % 90 == 0:
            history.append(indeterminate(put(step, step, f"never {step}")))
    if not is_valid:
        history.append(get(1_900, 1_901, "never written"))
    started_at = time.process_time()
    assert is_linearizable(history) == is_valid
    assert time.process_time() - started_at < 20
