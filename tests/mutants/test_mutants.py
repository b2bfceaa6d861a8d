"""Every mutant applies to the current source, and the runner distinguishes caught mutants from survivors.

Checking that each mutant is caught takes half an hour, and is the job of `scripts/mutants`. These tests check only that
the mutants load, apply and compile, and that the runner is trustworthy: it reports SURVIVED for an equivalent mutant,
and counts neither a stale mutant nor a broken product as a success.
"""

import re
import signal
import subprocess
import sys

import psutil
import pytest

from tests.mutants import trial
from tests.mutants.mutant import ROOT, BadMutant, Change, Mutant, load, mutant_files, mutated_sources
from tests.mutants.trial import ChildProcesses, TrialOptions, Verdict, reject_if_stale, run_trial

COMMAND = [sys.executable, "-m", "tests.mutants"]
LIMIT_S = 600
MIN_MUTANTS = 25
QUORUM_FILE = "danube_raft/raft/quorum.py"
QUORUM_TESTS = "tests/raft/test_quorum.py"
MAJORITY_LINE = "    majority = len(voters) // 2 + 1\n"

pytestmark = pytest.mark.timeout(LIMIT_S)


def run_command(*arguments):
    with subprocess.Popen(
        [*COMMAND, "--jobs", "1", *arguments],
        cwd=ROOT,
        env={},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as command:
        try:
            outputs = command.communicate(timeout=LIMIT_S)
        except BaseException:
            # SIGTERM lets the runner stop its trials. SIGKILL would leave them running.
            command.terminate()
            raise
    return subprocess.CompletedProcess(command.args, command.returncode, *outputs)


def majority_mutant(new):
    """A mutant that replaces the line that computes the majority with `new`."""
    return Mutant("planted", "Planted by a test.", (Change(QUORUM_FILE, MAJORITY_LINE, new),), ())


def write_mutant(directory, new, old=MAJORITY_LINE):
    path = directory / "planted.toml"
    change = f"file = {QUORUM_FILE!r}\nold = '''\n{old}'''\nnew = '''\n{new}'''\n"
    path.write_text(f"fault = 'Planted by a test.'\n[[change]]\n{change}")
    return str(path)


# ---------------------------------------------------------------- the files


@pytest.mark.parametrize("path", mutant_files(), ids=lambda path: path.stem)
def test_mutant_applies_to_source_and_compiles(path):
    mutant = load(path)
    for file, text in mutated_sources(mutant, ROOT).items():
        is_fake = file.startswith("tests/simulator/memory_")
        assert is_fake or file.startswith(("danube_raft/", "cli/")), "a mutant may change only the product or its fakes"
        compile(text, file, "exec")
    assert all((ROOT / test).is_file() for test in mutant.tests)


def test_each_mutant_names_existing_test_or_seed_that_catches_it():
    """Collects the tests, because `caught_by` may include the ID of a parameter set."""
    mutants = [load(path) for path in mutant_files()]
    test_ids = {mutant.name: mutant.caught_by for mutant in mutants if not re.fullmatch(r"seed \d+", mutant.caught_by)}
    files = {test_id.partition("::")[0] for test_id in test_ids.values()}
    command = [sys.executable, "-m", "pytest", "--collect-only", *(file for file in files if (ROOT / file).is_file())]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    collected_tests = set(output.splitlines())
    collected_tests |= {test_id.partition("[")[0] for test_id in collected_tests}
    assert {name: test_id for name, test_id in test_ids.items() if test_id not in collected_tests} == {}


def test_mutants_are_distinct_and_have_unique_numbers():
    mutants = [load(path) for path in mutant_files()]
    assert len(mutants) >= MIN_MUTANTS
    for mutant in mutants:
        assert re.match(r"\d{2,3}[b-z]?-[a-z0-9-]+$", mutant.name), mutant.name
    numbers = [mutant.name.split("-")[0] for mutant in mutants]
    assert len(set(numbers)) == len(numbers), "two mutants have the same number"
    assert len({mutant.changes for mutant in mutants}) == len(mutants)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("fault = 'F.'", "change"),
        ("fault = 'F'\n[[change]]\nfile = 'f'\nold = 'a'\nnew = 'b'", "not a sentence"),
        ("fault = 'F.'\nchange = []", "changes nothing"),
        ("fault = 'F.'\n[[change]]\nfile = 'f'\nold = 'a'\nnew = 'a'", "changes nothing"),
        ("fault = 'F.'\n[[change]]\nfile = 'f'\nold = 'a'", "new"),
        ("fault = 'F.'\nlevel = 1\n[[change]]\nfile = 'f'\nold = 'a'\nnew = 'b'", "level"),
        ("fault = ", "Invalid value"),
    ],
)
def test_invalid_mutant_file_is_rejected(tmp_path, text, message):
    path = tmp_path / "20-some.toml"
    path.write_text(text)
    with pytest.raises(BadMutant, match=message):
        load(path)


@pytest.mark.parametrize("old", ["no such text", "voters"])
def test_mutation_is_rejected_unless_its_text_matches_exactly_once(old):
    with pytest.raises(BadMutant, match="times in"):
        mutated_sources(majority_mutant("")._replace(changes=(Change(QUORUM_FILE, old, ""),)), ROOT)


# ---------------------------------------------------------------- the command


def test_runner_reports_the_test_that_caught_a_mutant():
    result = run_command("20-half-is-a-majority-of-votes", "--only", "unit", "--tests", QUORUM_TESTS)
    assert result.returncode == 0, result.stdout + result.stderr
    first, last = result.stdout.splitlines()
    assert first.startswith(
        "20-half-is-a-majority-of-votes: caught by tests/raft/test_quorum.py::test_vote_tally_matches_brute_force"
    )
    assert last == "1 mutants: 1 caught by unit tests, 0 by the simulator, 0 survived"


def test_equivalent_mutant_survives_and_runner_exits_with_1(tmp_path):
    """The change preserves behaviour, so the unit tests and one simulated run both pass."""
    equivalent = write_mutant(tmp_path, "    majority = 1 + len(voters) // 2\n")
    result = run_command(equivalent, "--seeds", "1", "--tests", QUORUM_TESTS)
    assert result.returncode == 1, result.stdout + result.stderr
    assert result.stdout.splitlines() == [
        "planted: SURVIVED",
        "1 mutants: 0 caught by unit tests, 0 by the simulator, 1 survived",
    ]


def test_broken_mutant_makes_runner_exit_with_2(tmp_path):
    result = run_command(write_mutant(tmp_path, "    majority = \n"), "--only", "unit", "--tests", QUORUM_TESTS)
    assert (result.returncode, result.stdout) == (2, "")
    assert "tests cannot be run" in result.stderr
    result = run_command(write_mutant(tmp_path, "", "this is not there\n"))
    assert (result.returncode, result.stdout) == (2, "")
    assert "0 times in danube_raft/raft/quorum.py" in result.stderr


@pytest.fixture
def _interruptible():
    """Restore the SIGINT handler. A shell's background job ignores SIGINT, and children would inherit that."""
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous_handler)


@pytest.mark.usefixtures("_interruptible")
def test_ctrl_c_kills_running_mutant_trials(tmp_path):
    looping_mutant = write_mutant(tmp_path, "    while True:\n        majority = 1\n")
    with subprocess.Popen(
        [*COMMAND, looping_mutant, "--only", "unit", "--tests", QUORUM_TESTS],
        cwd=ROOT,
        env={},
        stderr=subprocess.PIPE,
    ) as command:
        runner = psutil.Process(command.pid)
        children = []
        while not children:
            assert command.poll() is None
            children = runner.children()
        command.send_signal(signal.SIGINT)
        try:
            assert command.wait(30) == 130
        finally:
            command.terminate()
        assert psutil.wait_procs(children, timeout=10)[1] == []


# ---------------------------------------------------------------- verdicts


@pytest.mark.parametrize("options", [TrialOptions((QUORUM_TESTS,), 0), TrialOptions((), 1)], ids=["unit", "simulator"])
def test_stale_mutant_is_an_error_and_does_not_count_as_caught(options):
    with pytest.raises(BadMutant, match="stale: name 'former_name' is not defined"):
        run_trial(majority_mutant("    majority = len(former_name) // 2\n"), options, ChildProcesses())


@pytest.mark.parametrize(
    "output",
    [
        "AttributeError: 'Log' object has no attribute 'former_name'",
        "AttributeError: module 'quorum' has no attribute 'former_name'",
        "UnboundLocalError: cannot access local variable 'former_name' where it is not associated with a value",
        "ImportError: cannot import name 'former_name' from 'danube_raft'",
        "ModuleNotFoundError: No module named 'danube_raft.former_name'",
        "TypeError: tally() got an unexpected keyword argument 'former_name'",
        "TypeError: Log.former_name() missing 1 required positional argument: 'now'",
        "TypeError: former_name() takes 2 positional arguments but 3 were given",
    ],
)
def test_undefined_name_makes_mutant_stale_only_if_mutant_uses_it(output):
    reject_if_stale(majority_mutant("other_name"), output)
    with pytest.raises(BadMutant, match="stale"):
        reject_if_stale(majority_mutant("former_name"), output)


def test_attribute_error_on_none_does_not_make_mutant_stale():
    reject_if_stale(majority_mutant("leader.term"), "AttributeError: 'NoneType' object has no attribute 'term'")


def test_mutant_that_hangs_counts_as_caught(monkeypatch):
    monkeypatch.setattr(trial, "SEED_LIMIT_S", 1)
    monkeypatch.setattr(trial, "UNIT_LIMIT_S", 1.5)
    looping_mutant = majority_mutant("    while True:\n        majority = 1\n")
    assert run_trial(looping_mutant, TrialOptions((), 15), ChildProcesses()) == Verdict(
        looping_mutant, "simulator", "seed 1: SeedTimeout: timed out"
    )
    verdict = run_trial(looping_mutant, TrialOptions((QUORUM_TESTS,), 0), ChildProcesses())
    assert verdict.stage == "unit"
    assert verdict.detail.endswith("which timed out")
