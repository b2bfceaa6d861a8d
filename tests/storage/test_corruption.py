"""A sample of `scripts/corruption`: corrupting one file on one of three nodes causes no wrong read or silent loss.

See `corruption_trial.py` for the properties. The sweep runs as a subprocess because it forks, which is unsafe in a
process that has opened RocksDB.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.suite.seeds import is_long_run

ROOT = Path(__file__).parents[2]
LIMIT_S = 900
SAMPLE = 9 if is_long_run() else 27
"""The sampling interval over files and kinds of corruption. The script tests all of them, several times."""

pytestmark = pytest.mark.timeout(LIMIT_S + 10)

PATCHED_SWEEP = """
import sys
from tests.support.storage import corruption_trial
from danube_raft.storage import mark_keeper
from danube_raft.storage.log_store import RocksLogStore

import runpy

original = corruption_trial.run_trial


def run_trial(*args):
    {patch}
    return original(*args)


corruption_trial.run_trial = run_trial
sys.argv[:] = ["corruption", *sys.argv[1:]]
runpy.run_path("tests/storage/corruption/__main__.py", run_name="__main__")
"""
DISABLE_MARK_CHECK = "mark_keeper.describe_loss = lambda *_: ''"
CORRUPT_READS = (
    "read = RocksLogStore.read; "
    "RocksLogStore.read = lambda *args: tuple(entry._replace(payload=entry.payload + b'?') for entry in read(*args))"
)


def run_sweep(*arguments, script=""):
    """The command's exit code and what it prints."""
    entry_point = ["-c", script] if script else ["tests/storage/corruption"]
    process = subprocess.run(
        [sys.executable, *entry_point, *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    return process.returncode, process.stdout + process.stderr


@pytest.mark.slow
def test_corrupt_file_causes_no_wrong_read_or_silent_loss():
    code, output = run_sweep("--per-kind", "1", "--every", str(SAMPLE))
    assert code == 0, output
    assert "new id, caught up" in output
    assert "refused 11" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("patch", "kind", "damage", "outcome"),
    [
        (DISABLE_MARK_CHECK, "grown log: WAL", "cut in half", "SILENT LOSS"),
        (CORRUPT_READS, "grown lock", "cut to 0", "WRONG READ"),
    ],
)
def test_corruption_sweep_detects_disabled_integrity_checks(patch, kind, damage, outcome):
    """Test the sweep itself, by disabling the mark's check and by making the log return wrong bytes."""
    script = PATCHED_SWEEP.format(patch=patch)
    code, output = run_sweep("--per-kind", "1", "--kind", kind, "--damage", damage, script=script)
    assert code == 1, output
    assert f"{outcome}: {kind}, {damage}" in output
    assert f"1 {outcome}" in output


@pytest.mark.slow
def test_corruption_sweep_rejects_unknown_file_kind_as_usage_error():
    code, output = run_sweep("--kind", "no such file")
    assert code == 2
    assert "grown log: WAL" in output
