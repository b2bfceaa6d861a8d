"""The cases of `scripts/bench heavy-user` cover every operation, and the command's verdict is the promise."""

import re
from collections import Counter

import pytest

from danube_raft.etcd.api.messages import METHODS
from danube_raft.wire.declarations import INTERNAL
from danube_raft.wire.operations import OPERATIONS
from tests.benchmarks.build import ROOT
from tests.benchmarks.heavy_user.cases import CASES, Context
from tests.benchmarks.heavy_user.command import is_served
from tests.benchmarks.heavy_user.heavy import HeavyReport
from tests.benchmarks.heavy_user.light import LightReport
from tests.benchmarks.heavy_user.requests import PATHS
from tests.benchmarks.heavy_user.runner import Result

CLIENT_OPERATIONS = {name for name, declaration in OPERATIONS.items() if declaration.kind != INTERNAL} | set(PATHS)


def test_every_operation_of_both_ports_has_a_case():
    covered = {request.operation for case in CASES.values() for request in case.list_requests(Context(share=0))}
    assert len(PATHS) == len(METHODS)
    assert not CLIENT_OPERATIONS - covered, "add its heaviest legal form to tests/benchmarks/heavy_user/cases.py"


def test_manual_has_the_costs_of_every_operation():
    rows = re.findall(r"^\|.*", (ROOT / "docs/reference/costs.md").read_text(), re.MULTILINE)
    documented = {name for row in rows for name in re.findall(r"`([\w/]+)`", row.split("|")[1])}
    assert not CLIENT_OPERATIONS - documented


@pytest.mark.parametrize(
    ("light", "expected"),
    [
        (LightReport(slowest_s=2.0), True),
        (LightReport(slowest_s=2.1), False),
        (LightReport(failures=Counter(["put: Overloaded"])), False),
        (LightReport(lost_lease_count=1), False),
    ],
)
def test_slow_request_failure_or_lost_lease_fails_a_case(light, expected):
    result = Result("txn-range", CASES["txn-range"], light, HeavyReport(Counter(), 1.0, 0.0))
    assert is_served(result) == expected
