"""Every mutant applies to the current source, and the runner distinguishes caught mutants from survivors.

Checking that each mutant is caught takes half an hour, and is the job of `scripts/mutants`. These tests check only that
the mutants load, apply and compile, and that the runner is trustworthy: it reports SURVIVED for an equivalent mutant,
and counts neither a mutant that cannot start nor a broken product as a success.
"""

import re
import signal
import subprocess
import sys

import psutil
import pytest
import trials
from mutants import MUTANTS, ROOT, BadMutant, Change, Mutant, changed, files, load
from trials import Children, Plan, Verdict, attempt

COMMAND = [sys.executable, str(MUTANTS)]
LEAST = 25
QUORUM = "danube_raft/raft/quorum.py"
QUORUM_TESTS = "tests/raft/test_quorum.py"
MAJORITY = "    majority = len(voters) // 2 + 1\n"


def run(*arguments):
    with subprocess.Popen(
        [*COMMAND, "--jobs", "1", *arguments],
        cwd=ROOT,
        env={"PYTHONPATH": str(ROOT / "tests" / "support")},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as command:
        try:
            said = command.communicate(timeout=100)
        except BaseException:
            # It ends its trials, which a kill would leave behind.
            command.terminate()
            raise
    return subprocess.CompletedProcess(command.args, command.returncode, *said)


def mutant(new):
    """With that line where majorities are counted."""
    return Mutant("planted", "Planted by a test.", (Change(QUORUM, MAJORITY, new),), ())


def written(directory, new, old=MAJORITY):
    path = directory / "planted.toml"
    change = f"file = {QUORUM!r}\nold = '''\n{old}'''\nnew = '''\n{new}'''\n"
    path.write_text(f"fault = 'Planted by a test.'\n[[change]]\n{change}")
    return str(path)


# ---------------------------------------------------------------- the files


@pytest.mark.parametrize("path", files(), ids=lambda path: path.stem)
def test_a_mutant_fits_the_product_and_compiles(path):
    found = load(path)
    for file, text in changed(found, ROOT).items():
        twin = file.startswith("tests/simulator/memory_")
        assert twin or file.startswith(("danube_raft/", "cli/")), "only the product is changed, and its twins in memory"
        compile(text, file, "exec")
    assert all((ROOT / test).is_file() for test in found.tests)


def test_names_begin_with_a_number_of_their_own_and_there_are_enough():
    found = [load(path) for path in files()]
    assert len(found) >= LEAST
    for each in found:
        assert re.match(r"\d\d[b-z]?-[a-z0-9-]+$", each.name), each.name
    numbers = [each.name.split("-")[0] for each in found]
    assert len(set(numbers)) == len(numbers), "a number names one mutant"
    assert len({each.changes for each in found}) == len(found)


@pytest.mark.parametrize(
    ("text", "trouble"),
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
def test_a_file_that_is_no_mutant_is_refused(tmp_path, text, trouble):
    path = tmp_path / "20-some.toml"
    path.write_text(text)
    with pytest.raises(BadMutant, match=trouble):
        load(path)


@pytest.mark.parametrize("old", ["no such text", "voters"])
def test_a_change_that_does_not_fit_exactly_once_is_refused(old):
    with pytest.raises(BadMutant, match="times in"):
        changed(mutant("")._replace(changes=(Change(QUORUM, old, ""),)), ROOT)


# ---------------------------------------------------------------- the command


def test_a_fault_is_caught_and_named():
    done = run("20-half-is-a-majority-of-votes", "--only", "unit", "--tests", QUORUM_TESTS)
    assert done.returncode == 0, done.stdout + done.stderr
    first, last = done.stdout.splitlines()
    assert first.startswith("20-half-is-a-majority-of-votes: caught by tests/raft/test_quorum.py::test_tally")
    assert last == "1 mutants: 1 caught by unit tests, 0 by the simulator, 0 survived"


def test_what_nobody_notices_survives_and_fails_the_command(tmp_path):
    """A change of no consequence, looked at by tests and by a world."""
    equal = written(tmp_path, "    majority = 1 + len(voters) // 2\n")
    done = run(equal, "--seeds", "1", "--tests", QUORUM_TESTS)
    assert done.returncode == 1, done.stdout + done.stderr
    assert done.stdout.splitlines() == [
        "planted: SURVIVED",
        "1 mutants: 0 caught by unit tests, 0 by the simulator, 1 survived",
    ]


def test_a_mutant_that_does_not_fit_or_cannot_start_is_an_error_and_not_a_catch(tmp_path):
    done = run(written(tmp_path, "    majority = \n"), "--only", "unit", "--tests", QUORUM_TESTS)
    assert (done.returncode, done.stdout) == (2, "")
    assert "tests cannot be run" in done.stderr
    done = run(written(tmp_path, "", "this is not there\n"))
    assert (done.returncode, done.stdout) == (2, "")
    assert "0 times in danube_raft/raft/quorum.py" in done.stderr


@pytest.fixture
def _interruptible():
    """Where the shell has put the tests into the background, interrupts are ignored, and so they would be by children."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("_interruptible")
def test_ctrl_c_ends_what_is_running(tmp_path):
    endless = written(tmp_path, "    while True:\n        majority = 1\n")
    with subprocess.Popen(
        [*COMMAND, endless, "--only", "unit", "--tests", QUORUM_TESTS],
        cwd=ROOT,
        env={"PYTHONPATH": str(ROOT / "tests" / "support")},
        stderr=subprocess.PIPE,
    ) as command:
        running = psutil.Process(command.pid)
        children = []
        while not children:
            assert command.poll() is None
            children = running.children()
        command.send_signal(signal.SIGINT)
        try:
            assert command.wait(30) == 130
        finally:
            command.terminate()
        assert psutil.wait_procs(children, timeout=10)[1] == []


# ---------------------------------------------------------------- verdicts


def test_what_does_not_end_is_caught(monkeypatch):
    monkeypatch.setattr(trials, "SEED_LIMIT_S", 1)
    monkeypatch.setattr(trials, "UNIT_LIMIT_S", 1.5)
    endless = mutant("    while True:\n        majority = 1\n")
    assert attempt(endless, Plan((), 3), Children()) == Verdict(endless, "simulator", "seed 1: Endless: it did not end")
    verdict = attempt(endless, Plan((QUORUM_TESTS,), 0), Children())
    assert verdict.by == "unit"
    assert verdict.what.endswith("which did not end")
