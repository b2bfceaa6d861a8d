"""The comparison of traces finds a small change of behavior, and nothing else."""

import shutil

import pytest

from tests.support.compatibility.release import ROOT
from tests.traces.comparison import describe_first_difference, record_digests

pytestmark = pytest.mark.slow
SCENARIOS = [f"{group}:{seed}" for group in ("clients", "leader") for seed in range(6)]


@pytest.fixture(scope="module")
def digests():
    return record_digests(ROOT, SCENARIOS)


@pytest.fixture
def copy(tmp_path):
    shutil.copytree(ROOT / "danube_raft", tmp_path / "danube_raft")
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    return tmp_path


def test_trace_depends_neither_on_the_process_nor_on_earlier_scenarios(digests):
    assert record_digests(ROOT, SCENARIOS[::-1]) == digests
    assert len(set(digests.values())) == len(SCENARIOS)


@pytest.mark.parametrize(
    ("group", "path", "change"),
    [
        ("clients", "client/core/hedging.py", "INITIAL_DELAY_MS += 1"),
        ("leader", "node/consensus/pings/pinger.py", "URGENT_INTERVAL_MS += 1"),
    ],
)
def test_changed_constant_changes_the_traces_of_its_group(digests, copy, group, path, change):
    with (copy / "danube_raft" / path).open("a") as file:
        print(change, file=file)

    changed_scenarios = [name for name, digest in record_digests(copy, SCENARIOS).items() if digest != digests[name]]
    assert {scenario.partition(":")[0] for scenario in changed_scenarios} == {group}
    assert "\n+ " in describe_first_difference(ROOT, copy, changed_scenarios[0])
