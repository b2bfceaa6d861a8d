"""Runs one mutant against the unit tests, and then against the simulator, seed by seed.

- Everything runs in a copy of the tree, and each process verifies that it imports the packages from that copy.
- A trial stops at the first failure. Exceeding the time limit or `MEMORY_BYTES` also counts as a failure, because users
  would notice a cluster that hangs.
- If the tests cannot be collected, the trial proves nothing and raises `BadMutant`. A mutant must import and start.
- A stale mutant, whose text uses a name that the source no longer has, also raises `BadMutant`. It fails every test
  that reaches it, whether or not that test would detect its bug.
- The test or seed in `caught_by` runs first. For most mutants, nothing else runs.
- Results are reproducible, because hash order and Hypothesis are seeded.
- `ChildProcesses.kill` immediately kills all trial processes and their descendants.
"""

import contextlib
import json
import os
import re
import resource
import signal
import subprocess
import sys
import threading
from typing import NamedTuple

from tests.mutants.mutant import ROOT, UNCHANGED, BadMutant, Mutant, applied

PYTEST = ("-m", "pytest", "--assert=plain", "-p", "no:xdist")
"""A trial needs neither detailed assertion messages nor this plugin, which cost more time than most tests."""
NO_TESTS_COLLECTED = 5
BYTECODE_VARIABLES = ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX")
"""Trials need bytecode, and in the directories from which `applied` deletes it."""
MISSED_NOTE = " (not by its `caught_by`, which needs an update)"
UNIT_TESTS = ("tests/raft", "tests/kv")
TIMING_TEST = "tests/raft/test_core.py::test_proposal_stays_within_cpu_budget"
"""This test measures time, which is unreliable while other trials run, so it is skipped."""
SLOW_TESTS = ("tests/raft/test_fuzzer.py", "tests/kv/test_model.py")
"""Long randomized tests. They run last, because a fast test catches most mutants."""
UNIT_LIMIT_S = 900.0
SEED_LIMIT_S = 300
"""A seed with seven nodes can take 30 s on an idle machine. Too low a limit would count a mutant as caught."""
START_LIMIT_S = 60
"""The time to start the simulator."""
MEMORY_BYTES = 4 << 30
"""Limits the data of a process and not its address space, because a real etcd maps 10 GiB of its database."""
MAX_ERROR_LENGTH = 150
"""The maximum length of a simulator failure message, in characters."""
MISSING_NAME = re.compile(
    r"(?:name '(\w+)' is not defined"
    r"|cannot access (?:local|free) variable '(\w+)'"
    r"|(?<!'NoneType' object) has no attribute '(\w+)'"
    r"|cannot import name '(\w+)'"
    r"|No module named '(?:\w+\.)*(\w+)'"
    r"|unexpected keyword argument '(\w+)'"
    r"|(\w+)\(\) (?:missing \d+ required|takes (?:from \d+ to )?\d+ positional))"
)
"""Python's messages for a name that does not exist, and for a call that does not match the function's signature.

An attribute of None is excluded, because a real bug causes that.
"""


class TrialOptions(NamedTuple):
    """The unit test paths and the number of seeds in a trial. Either may be empty or 0."""

    tests: tuple[str, ...] = UNIT_TESTS
    seeds: int = 300
    first_seed: int | None = None
    """None: start at 1, after trying the seed that has caught the mutant before."""


class Verdict(NamedTuple):
    """`stage` is "unit", "simulator", or empty if the mutant survived. `detail` is a human-readable detail."""

    mutant: Mutant
    stage: str
    detail: str

    def describe(self):
        if self.mutant.name == UNCHANGED.name:
            return f"the unchanged product: {f'FAILS {self.detail}' if self.stage else 'passes'}"
        return f"{self.mutant.name}: {f'caught by {self.detail}' if self.stage else 'SURVIVED'}"


class TrialCancelled(Exception):
    """`ChildProcesses.kill` was called during the trial."""


class ChildProcesses:
    """The processes of all running trials. Thread-safe."""

    def __init__(self):
        self._running = set()
        self._stopped = False
        self._lock = threading.Lock()

    def run(self, arguments, copy_dir, limit_s):
        """Run Python in `copy_dir`. Returns (exit code, output), with code None on timeout. Raises TrialCancelled."""
        child = self._start(arguments, copy_dir)
        try:
            output, _ = child.communicate(timeout=limit_s)
            exit_code = child.returncode
        except subprocess.TimeoutExpired:
            _kill_process_group(child)
            output, exit_code = child.communicate()[0], None
        with self._lock:
            self._running.discard(child)
            if self._stopped:
                raise TrialCancelled
        # Processes that a test left behind would keep running during the next trial.
        _kill_process_group(child)
        return exit_code, output

    def _start(self, arguments, copy_dir):
        environment = {
            **{name: value for name, value in os.environ.items() if name not in BYTECODE_VARIABLES},
            "PYTHONPATH": str(copy_dir),
            "PYTHONHASHSEED": "1",
            "SKIP_SHRINKING": "1",
        }
        with self._lock:
            if self._stopped:
                raise TrialCancelled
            child = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=copy_dir,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                start_new_session=True,
            )
            self._running.add(child)
        resource.prlimit(child.pid, resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
        return child

    def kill(self):
        """Kill all processes, and prevent new ones from starting."""
        with self._lock:
            self._stopped = True
            for child in self._running:
                _kill_process_group(child)


def _kill_process_group(child):
    with contextlib.suppress(ProcessLookupError):  # the whole group has already exited
        os.killpg(child.pid, signal.SIGKILL)


def run_trial(mutant, options, copy_dir, children):
    """Run the unit tests and the simulator on the mutant. Raises BadMutant or TrialCancelled."""
    with applied(mutant, copy_dir):
        seed = mutant.catching_seed
        note = ""
        if seed is None:
            if mutant.caught_by and options.tests:
                if detail := _run_unit_tests(mutant, (mutant.caught_by,), copy_dir, children):
                    return Verdict(mutant, "unit", detail)
                note = MISSED_NOTE
        elif options.seeds and options.first_seed is None:
            if detail := _run_simulator(mutant, 1, copy_dir, children, seed):
                return Verdict(mutant, "simulator", detail)
            note = MISSED_NOTE
        if options.tests and (detail := _run_unit_tests(mutant, (*mutant.tests, *options.tests), copy_dir, children)):
            return Verdict(mutant, "unit", detail + note)
        first_seed = options.first_seed or 1
        if options.seeds and (detail := _run_simulator(mutant, options.seeds, copy_dir, children, first_seed)):
            return Verdict(mutant, "simulator", detail + note)
    return Verdict(mutant, "", "")


def run_control(mutants, options, copy_dir, children):
    """Run the unchanged product against the tests and seeds in the `caught_by` of the mutants."""
    tests = _catching_tests(mutants)
    if options.tests and tests and (detail := _run_unit_tests(UNCHANGED, tests, copy_dir, children)):
        return Verdict(UNCHANGED, "unit", detail)
    for seed in sorted({mutant.catching_seed for mutant in mutants} - {None}):
        if options.seeds and (detail := _run_simulator(UNCHANGED, 1, copy_dir, children, seed)):
            return Verdict(UNCHANGED, "simulator", detail)
    return Verdict(UNCHANGED, "", "")


def _catching_tests(mutants):
    return sorted({mutant.caught_by for mutant in mutants if mutant.caught_by and mutant.catching_seed is None})


def find_missing_catchers(mutants, children):
    """A message for each mutant whose `caught_by` names no test of the short series. Raises BadMutant.

    The tests are collected, because `caught_by` may include the ID of a parameter set.
    """
    missing_tests = set(_catching_tests(mutants))
    files = {test.partition("::")[0] for test in missing_tests}
    if existing_files := sorted(file for file in files if (ROOT / file).is_file()):
        arguments = [*PYTEST, "--collect-only", "--verbosity=-1", *existing_files]
        exit_code, output = children.run(arguments, ROOT, UNIT_LIMIT_S)
        if exit_code not in (0, NO_TESTS_COLLECTED):
            raise BadMutant(f"the tests cannot be collected (pytest's exit code {exit_code}):\n{output[-2_000:]}")
        for test in output.splitlines():
            missing_tests -= {test, test.partition("[")[0]}
    return [
        f"{mutant.name}: `caught_by` names {mutant.caught_by}, which does not exist or runs only with --seeds"
        for mutant in mutants
        if mutant.caught_by in missing_tests
    ]


def reject_if_stale(mutant, output):
    """Raise BadMutant if the output of a failed run reports a missing name that the mutant's new text uses."""
    used_names = {name for change in mutant.changes for name in re.findall(r"\w+", change.new)}
    for match in MISSING_NAME.finditer(output):
        if match[match.lastindex] in used_names:
            raise BadMutant(f"{mutant.name}: its new text is stale: {match[0].strip()}")


# ---------------------------------------------------------------- unit tests


def _run_unit_tests(mutant, tests, copy_dir, children):
    """Run the tests. Returns the first test that failed, or "" if all passed."""
    options = ["--deselect", TIMING_TEST, "-x", "--verbosity=1", "--tb=short", "--capture=fd"]
    arguments = [*PYTEST, *_order_slow_tests_last(tests, copy_dir), *options]
    exit_code, output = children.run(arguments, copy_dir, UNIT_LIMIT_S)
    if exit_code == 0:
        return ""
    reject_if_stale(mutant, output)
    if exit_code is None or "+++ Timeout +++" in output:
        return f"{_last_test(output)}, which timed out"
    failure_match = re.search(r"^(\S+::.*?) (?:FAILED|ERROR)\b", output, re.MULTILINE)
    if failure_match is not None:
        return failure_match[1]
    if exit_code < 0:
        return f"{_last_test(output)}, killed by {signal.Signals(-exit_code).name}"
    raise BadMutant(f"{mutant.name}: its tests cannot be run (pytest's exit code {exit_code}):\n{output[-2_000:]}")


def _order_slow_tests_last(tests, copy_dir):
    files = []
    for test in tests:
        directory = copy_dir / test
        test_files = sorted(directory.glob("test_*.py")) if directory.is_dir() else []
        files += [str(file.relative_to(copy_dir)) for file in test_files] or [test]
    return sorted(dict.fromkeys(files), key=lambda file: file in SLOW_TESTS)


def _last_test(output):
    """The test that was running when the output ended."""
    started_tests = re.findall(r"^(tests/\S+::\S+)", output, re.MULTILINE)
    return started_tests[-1] if started_tests else "the unit tests"


# ---------------------------------------------------------------- simulator


def _run_simulator(mutant, seed_count, copy_dir, children, first_seed):
    """Run the seeds. Returns the failing seed and its error, or "" if all seeds passed."""
    script = copy_dir / "tests" / "mutants" / "run_seeds.py"
    arguments = [str(script), str(first_seed), str(seed_count), str(SEED_LIMIT_S)]
    exit_code, output = children.run(arguments, copy_dir, START_LIMIT_S + SEED_LIMIT_S * seed_count)
    lines = output.splitlines()
    if exit_code == 0:
        return ""
    reject_if_stale(mutant, output)
    if exit_code == 1 and lines and lines[-1].startswith("{"):
        failure = json.loads(lines[-1])
        return f"seed {failure['seed']}: {failure['error'][:MAX_ERROR_LENGTH]}"
    last_seed = first_seed - 1 + sum(line.startswith("seed ") for line in lines)
    if exit_code is None:
        return f"seed {last_seed}: timed out"
    if exit_code < 0:
        return f"seed {last_seed}: killed by {signal.Signals(-exit_code).name}"
    raise BadMutant(f"the simulator cannot be run (exit code {exit_code}):\n{output[-2_000:]}")
