"""A sample of `scripts/corruption`: corrupting one file on one of three nodes causes no wrong read or silent loss.

See `corruption_trial.py` for the properties. The sweep runs as a subprocess because it forks, which is unsafe in a
process that has opened RocksDB.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LIMIT_S = 170
SAMPLE = 9
"""The sampling interval over files and kinds of corruption. The script tests all of them, several times."""

pytestmark = pytest.mark.timeout(LIMIT_S + 10)

BROKEN = """
import sys
import corruption_trial
from danube_raft.storage import mark_keeper
from danube_raft.storage.log_store import RocksLogStore

import runpy

real = corruption_trial.run_trial


def attempt(*given):
    {patch}
    return real(*given)


corruption_trial.run_trial = attempt
sys.argv[:] = ["corruption", *sys.argv[1:]]
runpy.run_path("tests/storage/corruption/__main__.py", run_name="__main__")
"""
NO_MARK = "mark_keeper.describe_loss = lambda *_: ''"
OTHER_BYTES = (
    "read = RocksLogStore.read; "
    "RocksLogStore.read = lambda *given: tuple(each._replace(payload=each.payload + b'?') for each in read(*given))"
)


def swept(*arguments, program=""):
    """The command's exit code and what it prints."""
    front = ["-c", program] if program else ["tests/storage/corruption"]
    done = subprocess.run(
        [sys.executable, *front, *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": f"{ROOT}:tests/support"},
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


def test_a_damaged_file_is_read_right_or_not_at_all():
    code, said = swept("--per-kind", "1", "--every", str(SAMPLE))
    assert code == 0, said
    assert "new id, caught up" in said
    assert "refused 11" in said


@pytest.mark.parametrize(
    ("patch", "kind", "damage", "outcome"),
    [
        (NO_MARK, "grown log: WAL", "cut in half", "SILENT LOSS"),
        (OTHER_BYTES, "grown lock", "cut to 0", "WRONG READ"),
    ],
)
def test_a_node_that_does_not_check_is_noticed(patch, kind, damage, outcome):
    """Test the sweep itself, by disabling the mark's check and by making the log return wrong bytes."""
    program = BROKEN.format(patch=patch)
    code, said = swept("--per-kind", "1", "--kind", kind, "--damage", damage, program=program)
    assert code == 1, said
    assert f"{outcome}: {kind}, {damage}" in said
    assert f"1 {outcome}" in said


def test_what_there_is_none_of_is_wrong_usage():
    code, said = swept("--kind", "no such file")
    assert code == 2
    assert "grown log: WAL" in said
