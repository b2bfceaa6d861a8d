"""Runs the programs of this directory, which print one line per step, on any Python."""

from pathlib import Path

from tests.support.nodes.real_node import run_command

DIRECTORY = Path(__file__).parent


def run_program(python, file_name, *arguments):
    """Return the lines of the steps that failed."""
    process = run_command("env", f"PYTHONPATH={DIRECTORY.parents[2]}", python, "-P", DIRECTORY / file_name, *arguments)
    assert (process.returncode, process.stderr) == (0, ""), process.stdout + process.stderr
    assert process.stdout
    return [line for line in process.stdout.splitlines() if not line.endswith(": ok")]


def check_callbacks(python, endpoint, seed, mode):
    assert run_program(python, "callback_program.py", endpoint, str(seed), mode) == []
