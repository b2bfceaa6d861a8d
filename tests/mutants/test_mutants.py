"""The runner of `scripts/mutants` is trustworthy: it reports SURVIVED for an equivalent mutant, and counts neither a
stale mutant nor a broken product as a success.

These tests use a tiny checkout of their own, so no change to the product fails them. `scripts/mutants --check` finds
the mutants that such a change has made stale.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing

import psutil
import pytest

from tests.mutants import trial
from tests.mutants.mutant import ROOT, BadMutant, Change, Mutant, applied, load, load_areas, mutated_sources
from tests.mutants.trial import ChildProcesses, TrialOptions, Verdict, reject_if_stale, run_trial
from tests.support.nodes.real_node import until

COMMAND = [sys.executable, "-m", "tests.mutants", "--jobs", "1"]
ENVIRONMENT = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
LIMIT_S = 120
MIN_MUTANTS = 25
QUORUM_FILE = "danube_raft/quorum.py"
QUORUM_TESTS = "tests/raft/test_quorum.py"
CATCHER = f"{QUORUM_TESTS}::test_majority"
MAJORITY = "count // 2 + 1"
ENDLESS_LOOP = "any(False for _ in iter(int, 1))"
CHECKOUT_FILES = {
    "README.md": "",
    "scripts/__init__.py": "",
    "pyproject.toml": "[tool.pytest.ini_options]\naddopts = '-p timeout'\ntimeout_method = 'thread'\n",
    "cli/__init__.py": "",
    "danube_raft/__init__.py": "",
    QUORUM_FILE: f"def majority(count):\n    return {MAJORITY}\n",
    QUORUM_TESTS: "from danube_raft.quorum import majority\ndef test_majority(): assert majority(4) == 3\n",
    "tests/kv/test_other.py": "def test_other(): pass\n",
    "tests/simulator/settings.py": "Options = int\n",
    "tests/simulator/run.py": "from danube_raft.quorum import majority\n"
    "def simulate(seed): assert 2 * majority(seed) > seed, 'two quorums'\n",
}


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    ignored = shutil.ignore_patterns("bugs", "test_*", "__pycache__")
    shutil.copytree(ROOT / "tests/mutants", tmp_path / "tests/mutants", ignore=ignored)
    (tmp_path / "tests/mutants/bugs").mkdir()
    (tmp_path / "examples").mkdir()
    for name, text in CHECKOUT_FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.fixture
def children():
    with closing(ChildProcesses()) as children:
        yield children


def run_command(checkout, *arguments):
    with subprocess.Popen(
        [*COMMAND, *arguments], cwd=checkout, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as command:
        try:
            outputs = command.communicate(timeout=LIMIT_S)
        except BaseException:
            # SIGTERM lets the runner stop its trials. SIGKILL would leave them running.
            command.terminate()
            raise
    return subprocess.CompletedProcess(command.args, command.returncode, *outputs)


def majority_mutant(new):
    """A mutant that replaces the expression of the majority with `new`."""
    return Mutant("planted", "Planted by a test.", (Change(QUORUM_FILE, MAJORITY, new, "majority"),), ())


def write_mutant(checkout, name, new, old=MAJORITY, area="quorum", **fields):
    lines = [f"[{name}]", "fault = 'Planted by a test.'", *(f"{field} = {value!r}" for field, value in fields.items())]
    lines += [f"[[{name}.change]]", f"file = {QUORUM_FILE!r}", "scope = 'majority'", f"old = {old!r}", f"new = {new!r}"]
    with (checkout / f"tests/mutants/bugs/{area}.toml").open("a") as file:
        print(*lines, sep="\n", file=file)


# ---------------------------------------------------------------- the files


def test_mutants_are_distinct_sorted_and_name_their_catchers():
    areas = load_areas()
    mutants = [mutant for area in areas.values() for mutant in area]
    assert len(mutants) >= MIN_MUTANTS
    for area in areas.values():
        names = [mutant.name for mutant in area]
        assert names == sorted(names)
    assert all(mutant.caught_by for mutant in mutants)
    assert len({mutant.changes for mutant in mutants}) == len(mutants)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("fault = 'F.'", "change"),
        ("fault = 'F'\n[[change]]\nfile = 'cli/f'\nold = 'a'\nnew = 'b'", "not a sentence"),
        ("fault = 'F.'\nchange = []", "changes nothing"),
        ("fault = 'F.'\n[[change]]\nfile = 'cli/f'\nold = 'a'\nnew = 'a'", "changes nothing"),
        ("fault = 'F.'\n[[change]]\nfile = 'cli/f'\nold = 'a'", "new"),
        ("fault = 'F.'\nlevel = 1\n[[change]]\nfile = 'cli/f'\nold = 'a'\nnew = 'b'", "level"),
        ("fault = 'F.'\n[[change]]\nfile = 'tests/f'\nold = 'a'\nnew = 'b'", "not part of the product"),
        ("fault = 'F.'\n[[change]]\nfile = 'cli/f.js'\nscope = 'f'\nold = 'a'\nnew = 'b'", "remove `scope`"),
        ("fault = 'F.'\n[[change]]\nfile = 'cli/f.py'\nscope = ['f']\nold = 'a'\nnew = 'b'", "must be strings"),
        ("fault = ", "Invalid value"),
    ],
)
def test_invalid_mutant_file_is_rejected(tmp_path, text, message):
    path = tmp_path / "area.toml"
    path.write_text("[some]\n" + text.replace("[[change]]", "[[some.change]]"))
    with pytest.raises(BadMutant, match=message):
        load(path)


@pytest.mark.parametrize("old", ["no such text", "count"])
def test_mutation_is_rejected_unless_its_text_matches_exactly_once(checkout, old):
    with pytest.raises(BadMutant, match=r"(times|is not) in majority"):
        mutated_sources(majority_mutant("")._replace(changes=(Change(QUORUM_FILE, old, "", "majority"),)), checkout)


@pytest.mark.slow
def test_neither_mutated_nor_restored_file_runs_from_old_bytecode(checkout, children):
    """Both texts have the same size and the same time of modification."""
    path = checkout / QUORUM_FILE
    (checkout / "program.py").write_text("from danube_raft.quorum import majority; print(majority(4))")

    def compute_majority():
        os.utime(path, (1, 1))
        return int(children.run(["program"], checkout, LIMIT_S)[1])

    assert compute_majority() == 3
    with applied(majority_mutant("count // 2 + 0"), checkout):
        assert compute_majority() == 2
    assert compute_majority() == 3


# ---------------------------------------------------------------- the command


@pytest.mark.slow
def test_runner_reports_what_caught_each_mutant(checkout):
    write_mutant(checkout, "half", "count // 2 + 0", caught_by=CATCHER)
    write_mutant(checkout, "one", "1", caught_by="seed 7")
    write_mutant(checkout, "three", "3", caught_by="seed 1")
    result = run_command(checkout, "--seed", "20")
    assert result.returncode == 0, result.stdout + result.stderr
    assert sorted(result.stdout.splitlines()) == [
        "3 mutants: 1 caught by unit tests, 2 by the simulator, 0 survived",
        f"half: caught by {CATCHER}",
        "one: caught by seed 7: AssertionError: two quorums",
        f"three: caught by seed 20: AssertionError: two quorums{trial.MISSED_NOTE}",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("names", "count"), [("", 3), ("one", 1), ("small", 2), ("small one", 2), ("one large", 2)])
def test_names_select_mutants_and_areas(checkout, names, count):
    for name, new, area in (("one", "1", "small"), ("two", "2", "small"), ("nine", "9", "large")):
        write_mutant(checkout, name, new, area=area)
    assert run_command(checkout, "--check", *names.split()).stdout == f"{count} mutants: none is stale\n"


@pytest.mark.parametrize(
    ("names", "arguments", "message"),
    [
        ([], [], "found no mutant"),
        (["one"], ["two"], "no mutant or area is named two"),
        (["one", "one"], [], "not unique: one"),
        (["area0"], [], "not unique: area0"),
        (["13b"], [], "the name is not"),
    ],
)
def test_missing_or_ambiguous_name_makes_runner_exit_with_2(checkout, names, arguments, message):
    for number, name in enumerate(names):
        write_mutant(checkout, name, "1", area=f"area{number}")
    result = run_command(checkout, *arguments)
    assert result.returncode == 2
    assert message in result.stderr


@pytest.mark.slow
def test_equivalent_mutant_survives_and_runner_exits_with_1(checkout):
    write_mutant(checkout, "equivalent", "1 + count // 2")
    result = run_command(checkout, "equivalent")
    assert result.returncode == 1, result.stdout + result.stderr
    assert result.stdout.splitlines() == [
        "equivalent: SURVIVED",
        "1 mutants: 0 caught by unit tests, 0 by the simulator, 1 survived",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("catcher", [CATCHER, "seed 1"])
def test_failure_of_unchanged_product_makes_runner_exit_with_2(checkout, catcher):
    (checkout / "tests/simulator/run.py").write_text("def simulate(seed): assert False\n")
    (checkout / QUORUM_TESTS).write_text("def test_majority(): assert False\n")
    write_mutant(checkout, "equivalent", "1 + count // 2", caught_by=catcher)
    result = run_command(checkout, "equivalent")
    assert result.returncode == 2
    assert f"the unchanged product: FAILS {catcher}" in result.stdout
    assert "AssertionError" in result.stdout


@pytest.mark.slow
def test_mutant_that_prevents_collection_makes_runner_exit_with_2(checkout):
    write_mutant(checkout, "broken", "def other(", "def majority(")
    result = run_command(checkout)
    assert result.returncode == 2
    assert "caught" not in result.stdout
    assert "tests cannot be run" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [[], ["--check"]])
def test_runner_lists_all_stale_mutants_before_any_trial(checkout, arguments):
    write_mutant(checkout, "current", "1", caught_by=CATCHER)
    write_mutant(checkout, "old-text", "1", old="this is not there")
    write_mutant(checkout, "syntax", "1 +")
    write_mutant(checkout, "undefined", "former_name")
    write_mutant(checkout, "catcher", "1", caught_by=f"{CATCHER}[1]")
    write_mutant(checkout, "tests", "1", tests=["tests/test_moved.py"])
    result = run_command(checkout, *arguments)
    assert (result.returncode, result.stdout) == (2, "")
    stale_names = set(re.findall(r"^error: ([\w-]+):", result.stderr, re.MULTILINE))
    assert stale_names == {"old-text", "syntax", "undefined", "catcher", "tests"}
    assert "Edit these mutants in tests/mutants/bugs/" in result.stderr


@pytest.mark.slow
def test_ctrl_c_kills_running_mutant_trials(checkout):
    marker = checkout / "has-started"
    write_mutant(checkout, "loop", f"open({str(marker)!r}, 'w').close() or {ENDLESS_LOOP}")
    with subprocess.Popen(COMMAND, cwd=checkout, env=ENVIRONMENT, stdout=subprocess.PIPE) as command:
        try:
            until(marker.exists, "the trial to start", LIMIT_S)
            processes = psutil.Process(command.pid).children(recursive=True)
            command.send_signal(signal.SIGINT)
            assert command.wait(30) == 130
        finally:
            command.terminate()
        assert processes
        assert psutil.wait_procs(processes, timeout=10)[1] == []


# ---------------------------------------------------------------- verdicts


@pytest.mark.slow
@pytest.mark.parametrize("options", [TrialOptions((QUORUM_TESTS,), 0), TrialOptions((), 1)], ids=["unit", "simulator"])
def test_stale_mutant_is_an_error_and_does_not_count_as_caught(checkout, children, options):
    with pytest.raises(BadMutant, match="stale: name 'former_name' is not defined"):
        run_trial(majority_mutant("former_name // 2"), options, checkout, children)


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


@pytest.mark.slow
def test_mutant_that_hangs_counts_as_caught(checkout, children, monkeypatch):
    monkeypatch.setattr(trial, "SEED_LIMIT_S", 1)
    monkeypatch.setenv("PYTEST_TIMEOUT", "1")
    looping_mutant = majority_mutant(ENDLESS_LOOP)
    assert run_trial(looping_mutant, TrialOptions((), 15), checkout, children) == Verdict(
        looping_mutant, "simulator", "seed 1: SeedTimeout: timed out"
    )
    assert run_trial(looping_mutant, TrialOptions((QUORUM_TESTS,), 0), checkout, children) == Verdict(
        looping_mutant, "unit", f"{CATCHER}, which timed out"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "caught_by", "message"),
    [
        ("assert False", "", "the unchanged product also fails"),
        (ENDLESS_LOOP, CATCHER, "the unchanged product also fails .* timed out"),
        ("pytest.skip('no tool')", CATCHER, "did not run: .* SKIPPED"),
        ("os.kill(os.getpid(), 9)", CATCHER, "cannot be run"),
    ],
    ids=["failing", "slow", "skipped", "killed"],
)
def test_defect_of_test_does_not_count_as_caught(checkout, children, monkeypatch, body, caught_by, message):
    monkeypatch.setenv("PYTEST_TIMEOUT", "1")
    (checkout / QUORUM_TESTS).write_text(f"import os, pytest\ndef test_majority(): {body}\n")
    mutant = majority_mutant("1")._replace(caught_by=caught_by)
    with pytest.raises(BadMutant, match=message):
        run_trial(mutant, TrialOptions((QUORUM_TESTS,), 0), checkout, children)


@pytest.mark.slow
def test_timeout_before_first_test_does_not_count_as_caught(checkout, children, monkeypatch):
    monkeypatch.setattr(trial, "UNIT_LIMIT_S", 0.5)
    (checkout / QUORUM_TESTS).write_text(ENDLESS_LOOP)
    with pytest.raises(BadMutant, match="cannot be run"):
        run_trial(majority_mutant("1"), TrialOptions((QUORUM_TESTS,), 0), checkout, children)
