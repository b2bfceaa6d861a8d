"""Runs one mutant against the unit tests, and then against the simulator, seed by seed.

- Everything runs in a copy of the tree.
- A trial stops at the first failure. Exceeding the limit of time or memory also counts as a failure, because users
  would notice a cluster that hangs.
- A failure counts only if the unchanged product passes the same test or seed. `run_control` checks that for every
  `caught_by`. A trial checks it at once for any other test or seed, and after a timeout, as on a busy machine.
- If the tests cannot be collected, or `caught_by` is skipped, or SIGKILL ends the process, the trial proves nothing and
  raises `BadMutant`. A mutant must import and start.
- A stale mutant, whose text uses a name that the source no longer has, also raises `BadMutant`. It fails every test
  that reaches it, whether or not that test would detect its bug.
- The test or seed in `caught_by` runs first. For most mutants, nothing else runs.
- Results are reproducible, because hash order and Hypothesis are seeded.
- `ChildProcesses.kill` immediately kills all trial processes and their descendants.
"""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from typing import NamedTuple

from tests.mutants.mutant import ROOT, UNCHANGED, BadMutant, Mutant, applied, parse_seed

PYTEST = ("pytest", "--assert=plain", "-p", "no:xdist")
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
CONTROL_BATCH_SIZE = 25
UNIT_LIMIT_S = 900.0
SEED_LIMIT_S = 300
"""A seed with seven nodes can take 30 s on an idle machine. Too low a limit would count a mutant as caught."""
START_LIMIT_S = 60
"""The time to start the simulator."""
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
    first_seed: int = 1


class Failure(NamedTuple):
    """`catcher` is the test or the seed that failed, in the format of `caught_by`. `cause` continues that text."""

    catcher: str
    cause: str = ""
    has_timed_out: bool = False

    @property
    def stage(self):
        return "simulator" if self.catcher.startswith("seed ") else "unit"

    def __str__(self):
        return self.catcher + self.cause


class Verdict(NamedTuple):
    """`stage` is "unit", "simulator", or empty if the mutant survived. `detail` is a human-readable detail."""

    mutant: Mutant
    stage: str
    detail: str

    def describe(self):
        if self.mutant.name == UNCHANGED.name:
            return f"the unchanged product: FAILS {self.detail}" if self.stage else ""
        return f"{self.mutant.name}: {f'caught by {self.detail}' if self.stage else 'SURVIVED'}"


class TrialCancelled(Exception):
    """`ChildProcesses.kill` was called during the trial."""


class ChildProcesses:
    """The processes of all running trials. Thread-safe, if each thread uses its own directory."""

    def __init__(self):
        self._servers = {}
        self._stopped = False
        self._lock = threading.Lock()

    def run(self, arguments, copy_dir, limit_s):
        """Run a module in `copy_dir`. Returns (exit code, output), with code None on timeout. Raises TrialCancelled."""
        with self._lock:
            if self._stopped:
                raise TrialCancelled
            if copy_dir not in self._servers:
                self._servers[copy_dir] = _start_fork_server(copy_dir)
            server = self._servers[copy_dir]
            server.stdin.write(json.dumps([arguments, limit_s]) + "\n")
            server.stdin.flush()
        response = server.stdout.readline()
        if self._stopped:
            raise TrialCancelled
        assert response, f"the fork server in {copy_dir} exited with code {server.wait()}"
        return json.loads(response)

    def kill(self):
        """Kill all processes, and prevent new ones from starting."""
        with self._lock:
            self._stopped = True
            for server in self._servers.values():
                server.stdin.close()

    def close(self):
        """Kill all processes, and wait for them. No thread may be in `run`."""
        self.kill()
        for server in self._servers.values():
            server.stdout.close()
            server.wait()


def _start_fork_server(copy_dir):
    environment = {
        **{name: value for name, value in os.environ.items() if name not in BYTECODE_VARIABLES},
        "PYTHONPATH": str(copy_dir),
        "PYTHONHASHSEED": "1",
        "SKIP_SHRINKING": "1",
        "CI": "",  # A copy has no git history, so the tests of releases skip. That must not count as a failure.
    }
    return subprocess.Popen(
        [sys.executable, "-m", "tests.mutants.fork_server"],
        cwd=copy_dir,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def run_trial(mutant, options, copy_dir, children):
    """Run the unit tests and the simulator on the mutant. Raises BadMutant or TrialCancelled."""
    is_catcher_enabled = mutant.caught_by and (options.tests if mutant.catching_seed is None else options.seeds)
    with applied(mutant, copy_dir):
        expected_failure = _run_catchers(mutant, [mutant.caught_by], copy_dir, children) if is_catcher_enabled else None
        failure = expected_failure or _search_failure(mutant, options, copy_dir, children)
    if failure is None:
        return Verdict(mutant, "", "")
    needs_control = failure.has_timed_out or not expected_failure
    if needs_control and (control_failure := _run_catchers(UNCHANGED, [failure.catcher], copy_dir, children)):
        raise BadMutant(f"{mutant.name}: the unchanged product also fails {control_failure}")
    note = MISSED_NOTE if is_catcher_enabled and not expected_failure else ""
    return Verdict(mutant, failure.stage, f"{failure}{note}")


def _run_catchers(mutant, catchers, copy_dir, children):
    """Run some tests, or one seed. Returns the first `Failure`, or None."""
    if (seed := parse_seed(catchers[0])) is not None:
        return _run_simulator(mutant, 1, copy_dir, children, seed)
    return _run_unit_tests(mutant, catchers, copy_dir, children, may_skip=False)


def _search_failure(mutant, options, copy_dir, children):
    tests = (*mutant.tests, *options.tests)
    if options.tests and (failure := _run_unit_tests(mutant, tests, copy_dir, children, may_skip=True)):
        return failure
    return _run_simulator(mutant, options.seeds, copy_dir, children, options.first_seed) if options.seeds else None


def plan_controls(mutants, options):
    """The `caught_by` of the mutants, in batches for `run_control`. Each seed is a batch of its own."""
    tests = _catching_tests(mutants) if options.tests else []
    seeds = {mutant.caught_by for mutant in mutants if options.seeds and mutant.catching_seed is not None}
    test_batches = [tests[first : first + CONTROL_BATCH_SIZE] for first in range(0, len(tests), CONTROL_BATCH_SIZE)]
    return test_batches + [[seed] for seed in sorted(seeds)]


def run_control(catchers, copy_dir, children):
    """Run the unchanged product against some tests, or one seed."""
    failure = _run_catchers(UNCHANGED, catchers, copy_dir, children)
    return Verdict(UNCHANGED, failure.stage, str(failure)) if failure else Verdict(UNCHANGED, "", "")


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


def _run_unit_tests(mutant, tests, copy_dir, children, *, may_skip):
    """Run the tests. Returns the first `Failure`, or None if all passed."""
    options = ["--deselect", TIMING_TEST, "-x", "--verbosity=1", "--tb=short", "--capture=fd"]
    arguments = [*PYTEST, *_order_slow_tests_last(tests, copy_dir), *options]
    exit_code, output = children.run(arguments, copy_dir, UNIT_LIMIT_S)
    if exit_code == 0:
        if not may_skip and (skip_match := re.search(r"^\S+::.* SKIPPED\b.*", output, re.MULTILINE)):
            raise BadMutant(f"{mutant.name}: its test did not run: {skip_match[0]}")
        return None
    reject_if_stale(mutant, output)
    started_tests = re.findall(r"^(tests/\S+::\w+(?:\[.*?\](?= |$))?)", output, re.MULTILINE)
    # A failure of the unchanged product may not recur, so its output is the only evidence.
    evidence = f":\n{output[-4_000:]}" if mutant is UNCHANGED else ""
    if started_tests and (exit_code is None or "+++ Timeout +++" in output):
        return Failure(started_tests[-1], f", which timed out{evidence}", has_timed_out=True)
    if failure_match := re.search(r"^(\S+::.*?) (?:FAILED|ERROR)\b", output, re.MULTILINE):
        return Failure(failure_match[1], evidence)
    if started_tests and _has_crashed(exit_code):
        return Failure(started_tests[-1], f", killed by {signal.Signals(-exit_code).name}")
    raise BadMutant(f"{mutant.name}: its tests cannot be run (pytest's exit code {exit_code}):\n{output[-2_000:]}")


def _has_crashed(exit_code):
    """SIGKILL comes from outside, for example when another process has exhausted the memory."""
    return exit_code is not None and exit_code < 0 and exit_code != -signal.SIGKILL


def _order_slow_tests_last(tests, copy_dir):
    files = []
    for test in tests:
        directory = copy_dir / test
        test_files = sorted(directory.glob("test_*.py")) if directory.is_dir() else []
        files += [str(file.relative_to(copy_dir)) for file in test_files] or [test]
    return sorted(dict.fromkeys(files), key=lambda file: file in SLOW_TESTS)


# ---------------------------------------------------------------- simulator


def _run_simulator(mutant, seed_count, copy_dir, children, first_seed):
    """Run the seeds. Returns the first `Failure`, or None if all passed."""
    arguments = ["tests.mutants.run_seeds", str(first_seed), str(seed_count), str(SEED_LIMIT_S)]
    exit_code, output = children.run(arguments, copy_dir, START_LIMIT_S + SEED_LIMIT_S * seed_count)
    if exit_code == 0:
        return None
    reject_if_stale(mutant, output)
    lines = output.splitlines()
    if exit_code == 1 and lines and lines[-1].startswith("{"):
        failure = json.loads(lines[-1])
        error = failure["error"][:MAX_ERROR_LENGTH]
        return Failure(f"seed {failure['seed']}", f": {error}", has_timed_out=error.startswith("SeedTimeout"))
    started_seeds = re.findall(r"^seed \d+$", output, re.MULTILINE)
    if started_seeds and exit_code is None:
        return Failure(started_seeds[-1], ": timed out", has_timed_out=True)
    if started_seeds and _has_crashed(exit_code):
        return Failure(started_seeds[-1], f": killed by {signal.Signals(-exit_code).name}")
    raise BadMutant(f"{mutant.name}: the simulator cannot be run (exit code {exit_code}):\n{output[-2_000:]}")
