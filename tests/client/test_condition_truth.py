"""A truth test of a part of a transaction raises TypeError. Nothing else does."""

import copy
import dataclasses
import json
import logging
import pickle
import pprint
import reprlib
from unittest import TestCase, mock

import pytest

from danube_raft import Key, Prefix, errors, when

KEY = Key("/a")
FENCE = Key("/lock/7").has(create_revision=3)
ABSENT = KEY.is_absent()


@pytest.mark.parametrize(
    ("expression", "remedy"),
    [
        (lambda: FENCE and ABSENT, "when(a, b)"),
        (lambda: ABSENT and FENCE, "when(a, b)"),
        (lambda: ABSENT or FENCE, "`a or b`"),
        (lambda: FENCE + KEY.has(version=1) and ABSENT, "when(a, b)"),
        (lambda: copy.deepcopy(FENCE) and ABSENT, "when(a, b)"),
        (lambda: 5 < KEY.version < 9, "for a range"),
        (lambda: not Prefix("/").is_empty(), "`not a`"),
        (lambda: "held" if FENCE else "lost", "lock.check()"),
        (lambda: all([ABSENT]), "when(a, b)"),
        (lambda: TestCase().assertTrue(ABSENT), "when(a, b)"),  # noqa: PT009 -- a caller in the standard library
        (lambda: KEY.put(1) and KEY.get(), "then(a, b)"),
        (lambda: 1 if KEY.get() else 0, "store.get(name)"),
        (lambda: when(ABSENT).then(KEY.put(1)) and KEY.get(), "then(a, b)"),
        (lambda: 1 if KEY.version else 0, "when(key.version > 0)"),
        (lambda: not Prefix("/").value, "when(key.version > 0)"),
    ],
)
def test_truth_test_raises_with_remedy(expression, remedy):
    with pytest.raises(TypeError, match="has no truth value") as raised:
        expression()
    assert remedy in str(raised.value)


def test_bool_as_condition_is_rejected_with_remedy():
    with pytest.raises(errors.InvalidArgument, match=r"not False\. To negate"):
        when(False)


@pytest.mark.parametrize("step", [KEY.get(), when(ABSENT).then(KEY.get())], ids=["step", "txn"])
def test_step_can_be_handled_as_data(step):
    assert logging.LogRecord("app", logging.INFO, "", 0, "%s", (step,), None).getMessage() == repr(step)
    assert pprint.pformat([step], width=10)
    assert step in {step}
    assert [None, KEY.delete(), step].index(step) == 2
    assert mock.call(step) == mock.call(step)


@dataclasses.dataclass(frozen=True)
class Plan:
    guard: object


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("guard", [ABSENT, FENCE], ids=["condition", "fence"])
def test_condition_can_be_handled_as_data(guard):
    assert logging.LogRecord("app", logging.INFO, "", 0, "%s", (guard,), None).getMessage() == repr(guard)
    assert pprint.pformat([guard], width=10)
    assert reprlib.repr(guard)
    assert json.dumps(guard, indent=1)
    assert dataclasses.asdict(Plan(guard)) == {"guard": guard}
    assert Plan(guard) == Plan(copy.deepcopy(guard))
    assert pickle.loads(pickle.dumps(guard)) in {guard}
    assert [None, guard].index(copy.copy(guard)) == 1
    assert mock.call(guard) == mock.call(guard)
    assert when(guard, [*FENCE]).conditions[-1] == FENCE[0]


def test_fence_still_behaves_as_a_tuple():
    (condition,) = FENCE
    assert (FENCE, hash(FENCE), repr(FENCE)) == ((condition,), hash((condition,)), repr((condition,)))
    assert (condition, ABSENT) == FENCE + (ABSENT,)  # noqa: RUF005 -- the operator is under test
