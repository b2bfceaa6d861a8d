"""Checks `commit_offer.pml` exhaustively with Spin, and checks that removing any condition of the rule is detected.

With `--seeds`, the bounds are larger and every control runs. `pytest -s` prints the number of states.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.suite.seeds import is_long_run, is_sample, sample

pytestmark = [pytest.mark.needs_tools("spin", "cc"), pytest.mark.slow]

MODEL = Path(__file__).with_name("commit_offer.pml")
TIMEOUT_S = 1_800
SMALL_BOUNDS = {
    "commits": "NODES=3 TERMS=2 ENTRIES=2 READS=0",
    "reads": "NODES=3 TERMS=2 ENTRIES=1 READS=1",
    "five_voters": "NODES=5 TERMS=1 ENTRIES=1 READS=0",
    "membership": "NODES=3 TERMS=1 ENTRIES=3 READS=0 CHANGE=1",
}
BOUNDS = {
    "commits": "NODES=3 TERMS=3 ENTRIES=2 READS=0",
    "reads": "NODES=3 TERMS=2 ENTRIES=2 READS=1",
    "five_voters": "NODES=5 TERMS=2 ENTRIES=1 READS=0",
    "membership": "NODES=3 TERMS=1 ENTRIES=3 READS=0 CHANGE=1",
}
LARGE_BOUNDS = {
    "large_terms": "NODES=3 TERMS=3 ENTRIES=2 READS=1",
    "large_log": "NODES=3 TERMS=2 ENTRIES=3 READS=0",
    "large_five_voters": "NODES=5 TERMS=1 ENTRIES=2 READS=1",
    "large_membership": "NODES=3 TERMS=1 ENTRIES=4 READS=1 CHANGE=1",
}
CONTROLS = [
    ("ROUND_IGNORES_OFFERS", "reads", "is_read_current"),
    ("WITNESS_IGNORES_OFFERS", "reads", "is_read_current"),
    ("ENTRY_TERM_UNCHECKED", "commits", "is_leader_complete"),
    ("OFFER_OUTLIVES_TERM", "commits", "is_leader_complete"),
    ("FOLLOWER_IGNORES_DISK", "commits", "is_leader_complete"),
    ("LEADER_IGNORES_DISK", "commits", "is_leader_complete"),
    ("OFFER_WITHOUT_QUORUM", "five_voters", "is_leader_complete"),
    ("NO_JOINT_CONSENSUS", "membership", "is_leader_complete"),
]
CHECKED_BOUNDS = BOUNDS | ({} if is_sample() else LARGE_BOUNDS) if is_long_run() else SMALL_BOUNDS


def run_verifier(directory, macros, optimization):
    """Generate, compile and run the verifier, and return its report. It exits with 0 even after a violation."""
    shutil.copy(MODEL, directory)
    for command in (
        ["spin", *(f"-D{macro}" for macro in macros.split()), "-a", MODEL.name],
        ["cc", optimization, "-w", "-DSAFETY", "-DNOREDUCE", "-DMEMLIM=6000", "-o", "pan", "pan.c"],
        ["./pan", "-n", "-m100000", "-w24" if is_long_run() else "-w20"],
    ):
        completed = subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        assert completed.returncode == 0, completed.stdout + completed.stderr
    return completed.stdout


@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("bounds", CHECKED_BOUNDS)
def test_complete_search_finds_no_violation(tmp_path, bounds):
    report = run_verifier(tmp_path, CHECKED_BOUNDS[bounds], "-O1" if is_long_run() else "-O0")
    assert "Full statespace search" in report, report
    assert "errors: 0" in report, report
    assert not re.search("Search not completed|depth too small|out of memory|MEMLIM", report), report
    state_count = re.search(r"(\S+) states, stored", report)[1]
    print(f"\n{CHECKED_BOUNDS[bounds]}: {state_count} states")


@pytest.mark.parametrize(("bug", "bounds", "violated_property"), sample(CONTROLS, 4))
def test_removed_condition_violates_property(tmp_path, bug, bounds, violated_property):
    report = run_verifier(tmp_path, f"{BOUNDS[bounds]} BUG_{bug}", "-O0")
    assert f"assertion violated {violated_property}" in report, report
