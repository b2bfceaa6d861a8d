"""A truth test of a condition warns at the application's line and keeps its result. Nothing else warns."""

import copy
import dataclasses
import json
import logging
import pickle
import pprint
import reprlib
import subprocess
import sys
from unittest import mock

import pytest

from danube_raft import Key, Prefix, errors, when

KEY = Key("/a")
FENCE = Key("/lock/7").has(create_revision=3)
ABSENT = KEY.is_absent()


@pytest.mark.parametrize(
    ("expression", "result"),
    [
        (lambda: FENCE and ABSENT, ABSENT),
        (lambda: ABSENT and FENCE, FENCE),
        (lambda: ABSENT or FENCE, ABSENT),
        (lambda: FENCE + KEY.has(version=1) and ABSENT, ABSENT),
        (lambda: copy.deepcopy(FENCE) and ABSENT, ABSENT),
        (lambda: 5 < KEY.version < 9, KEY.version < 9),
        (lambda: not Prefix("/").is_empty(), False),
        (lambda: "held" if FENCE else "lost", "held"),
    ],
)
def test_truth_test_warns_at_its_line_and_keeps_its_result(expression, result):
    with pytest.warns(RuntimeWarning, match=r"Write when\(a, b\)") as caught:
        assert expression() == result
    assert [(warning.filename, warning.lineno) for warning in caught] == [
        (__file__, expression.__code__.co_firstlineno)
    ]


@pytest.mark.slow
def test_warning_is_shown_by_default_in_an_imported_module(tmp_path):
    (tmp_path / "service.py").write_text("from danube_raft import Key\nKey('/a').exists() and 1\n")
    program = f"import sys; sys.path[:0] = {[str(tmp_path), *sys.path]!r}; import service"
    run = subprocess.run([sys.executable, "-I", "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert "service.py:2: RuntimeWarning" in run.stderr


def test_negated_condition_is_rejected_with_remedy():
    with pytest.warns(RuntimeWarning), pytest.raises(errors.InvalidArgument, match=r"not False\. To negate"):
        when(not ABSENT)


@dataclasses.dataclass(frozen=True)
class Plan:
    guard: object


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("guard", [ABSENT, FENCE], ids=["condition", "fence"])
def test_handling_a_condition_as_data_does_not_warn(guard):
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
