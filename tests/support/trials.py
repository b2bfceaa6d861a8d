"""Runs one mutant against the unit tests, and then against the simulator, seed by seed.

- Everything runs in a copy of the tree, and each process verifies that it imports the packages from that copy.
- A trial stops at the first failure. Exceeding the time limit or `MEMORY_BYTES` also counts as a failure, because users
  would notice a cluster that hangs.
- If the tests cannot be collected, the trial proves nothing and raises `BadMutant`. A mutant must import and start.
- Results are reproducible, because hash order and Hypothesis are seeded.
- `Children.kill` immediately kills all trial processes and their descendants.
"""

import contextlib
import json
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import NamedTuple

from mutants import UNCHANGED, BadMutant, Mutant, make_copy

UNIT = ("tests/raft", "tests/kv")
CLOCKED = "tests/raft/test_core.py::test_cost_of_a_proposal"
"""This test measures time, which is unreliable while other trials run, so it is skipped."""
LAST = ("tests/kv/test_model.py",)
"""Long randomized tests. They run last, because a fast test catches most mutants."""
UNIT_LIMIT_S = 900.0
SEED_LIMIT_S = 60
"""A seed normally takes about 0.4 s, but may take much longer with a mutant."""
MEMORY_BYTES = 4 << 30
SAYS_MAX = 150
"""The maximum length of a simulator failure message, in characters."""


class Plan(NamedTuple):
    """The unit test paths and the number of seeds in a trial. Either may be empty or 0."""

    tests: tuple[str, ...] = UNIT
    seeds: int = 300
    first_seed: int | None = None
    """None: start at 1, after trying the seed that has caught the mutant before."""


class Verdict(NamedTuple):
    """`by` is "unit", "simulator", or empty if the mutant survived. `what` is a human-readable detail."""

    mutant: Mutant
    by: str
    what: str

    def line(self):
        if self.mutant.name == UNCHANGED.name:
            return f"the unchanged product: {f'FAILS {self.what}' if self.by else 'passes'}"
        return f"{self.mutant.name}: {f'caught by {self.what}' if self.by else 'SURVIVED'}"


class Stopped(Exception):
    """`Children.kill` was called during the trial."""


class Children:
    """The processes of all running trials. Thread-safe."""

    def __init__(self):
        self._running = set()
        self._stopped = False
        self._lock = threading.Lock()

    def run(self, arguments, copy, limit_s):
        """Run Python in `copy`. Returns (exit code, output), with code None on timeout. Raises Stopped."""
        child = self._start(arguments, copy)
        try:
            output, _ = child.communicate(timeout=limit_s)
            code = child.returncode
        except subprocess.TimeoutExpired:
            _kill(child)
            output, code = child.communicate()[0], None
        with self._lock:
            self._running.discard(child)
            if self._stopped:
                raise Stopped
        # Processes that a test left behind would keep running during the next trial.
        _kill(child)
        return code, output

    def _start(self, arguments, copy):
        environment = {
            **os.environ,
            "PYTHONPATH": str(copy),
            "PYTHONHASHSEED": "1",
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        with self._lock:
            if self._stopped:
                raise Stopped
            child = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=copy,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                start_new_session=True,
            )
            self._running.add(child)
        resource.prlimit(child.pid, resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
        return child

    def kill(self):
        """Kill all processes, and prevent new ones from starting."""
        with self._lock:
            self._stopped = True
            for child in self._running:
                _kill(child)


def _kill(child):
    with contextlib.suppress(ProcessLookupError):  # the whole group has ended by itself
        os.killpg(child.pid, signal.SIGKILL)


def attempt(mutant, plan, children):
    """Run the unit tests and the simulator on the mutant. Raises BadMutant or Stopped."""
    with tempfile.TemporaryDirectory(prefix="mutant-") as directory:
        copy = Path(directory)
        make_copy(mutant, copy)
        if verdict := _again(mutant, plan, copy, children):
            return verdict
        if plan.tests:
            what = _unit(mutant, tuple(dict.fromkeys((*mutant.tests, *plan.tests))), copy, children)
            if what:
                return Verdict(mutant, "unit", what)
        if plan.seeds:
            what = _simulator(plan.seeds, copy, children, plan.first_seed or 1)
            if what:
                return Verdict(mutant, "simulator", what)
    return Verdict(mutant, "", "")


def _again(mutant, plan, copy, children):
    """First try the test or seed that caught the mutant before, which takes only seconds."""
    kind, _, seed = mutant.caught_by.partition(" ")
    if kind == "seed" and plan.seeds and plan.first_seed is None:
        what = _simulator(1, copy, children, int(seed))
        return Verdict(mutant, "simulator", what) if what else None
    if kind.startswith("tests/") and plan.tests:
        what = _unit(mutant, (mutant.caught_by,), copy, children)
        return Verdict(mutant, "unit", what) if what else None
    return None


# ---------------------------------------------------------------- unit tests


def _unit(mutant, tests, copy, children):
    """The test that failed, empty if all passed."""
    arguments = [
        "-m",
        "pytest",
        *_quick_first(tests, copy),
        "--deselect",
        CLOCKED,
        "-x",
        "-vv",
        "--tb=no",
        "--hypothesis-seed=1",
        "--capture=fd",
    ]
    code, output = children.run(arguments, copy, UNIT_LIMIT_S)
    if code == 0:
        return ""
    if code is None or "+++ Timeout +++" in output:
        return f"{_last_test(output)}, which did not end"
    failed = re.search(r"^(\S+::.*?) (?:FAILED|ERROR)\b", output, re.MULTILINE)
    if failed is not None:
        return failed[1]
    if code < 0:
        return f"{_last_test(output)}, ended by {signal.Signals(-code).name}"
    raise BadMutant(f"{mutant.name}: its tests cannot be run (pytest's exit code {code}):\n{output[-2_000:]}")


def _quick_first(tests, copy):
    files = []
    for test in tests:
        directory = copy / test
        found = sorted(directory.glob("test_*.py")) if directory.is_dir() else []
        files += [str(file.relative_to(copy)) for file in found] or [test]
    return sorted(dict.fromkeys(files), key=lambda file: file in LAST)


def _last_test(output):
    """The test that was running when the output ended."""
    found = re.findall(r"^(tests/\S+::\S+)", output, re.MULTILINE)
    return found[-1] if found else "the unit tests"


# ---------------------------------------------------------------- simulator


def _simulator(seeds, copy, children, first):
    """The failing seed and its error, or "" if all seeds passed."""
    program = copy / "tests" / "support" / "mutant_worlds.py"
    arguments = [str(program), str(first), str(seeds), str(SEED_LIMIT_S)]
    code, output = children.run(arguments, copy, SEED_LIMIT_S + 6.0 * seeds)
    lines = output.splitlines()
    if code == 0:
        return ""
    if code == 1 and lines and lines[-1].startswith("{"):
        failure = json.loads(lines[-1])
        return f"seed {failure['seed']}: {failure['says'][:SAYS_MAX]}"
    last = first - 1 + sum(line.startswith("seed ") for line in lines)
    if code is None:
        return f"seed {last}: it did not end"
    if code < 0:
        return f"seed {last}: ended by {signal.Signals(-code).name}"
    raise BadMutant(f"no world can be run (exit code {code}):\n{output[-2_000:]}")
