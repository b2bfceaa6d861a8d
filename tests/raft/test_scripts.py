"""Runs the step-by-step scripts in tests/raft/scripts. `--rewrite` regenerates their expected output."""

from pathlib import Path

import pytest

from . import script

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_raft_scenario_script_matches_its_golden_output(path, rewrite):
    """The cores produce the output that the script expects."""
    actual = script.run(path)
    if rewrite:
        path.write_text(actual)
    assert actual == path.read_text()
