"""Runs the first 16 seeds, and checks that a seed produces the same run everywhere.

`tests/simulator/checks/` defines the invariants, and `scripts/simulate` runs more seeds. Turn a failing seed into a
dedicated test in `tests/raft/`, `tests/kv/` or `tests/node/`, because any change to the simulator can change what a
seed does.
"""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from danube_raft.config import Config
from tests.simulator.run import EFFECTS, NEEDED, Idle, Report, check_coverage, command, needed_from, simulate
from tests.simulator.schedule import MS, SECOND
from tests.simulator.settings import NODES_MAX, Options, choose
from tests.simulator.world import World

ROOT = Path(__file__).parent.parent.parent
LIMIT_S = 900
"""16 seeds take under a minute beside other tests, and five times that beside another simulation."""


def run(*arguments, **environment):
    return subprocess.run(
        [sys.executable, "-m", "tests.simulator", *arguments],
        cwd=ROOT,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )


@pytest.mark.timeout(LIMIT_S)
def test_seeds_pass_and_faults_of_all_kinds_have_an_effect():
    """In so few worlds, chance may leave out some.

    Of a hundred and more, the command itself demands each, and much besides.
    """
    done = run("--seed", "1", "--seeds", "16")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "16 of 16 seeds" in done.stdout
    told = done.stdout.partition("effects: ")[2].strip().split(", ")
    missing = set(EFFECTS) - {each.rpartition(" ")[0] for each in told}
    assert len(missing) <= 3, missing


DIGESTS = """
from tests.simulator.run import simulate
from tests.simulator.settings import Options
for seed in (6, 9):
    report = simulate(Options(seed, 3, 5.0))
    print(seed, report.trace, report.effects["prefixes_deleted"])
"""


@pytest.mark.timeout(LIMIT_S)
def test_seeds_of_all_kinds_give_the_same_trace_whatever_the_hash_seed():
    """Else a failure could not be repeated, and replicas in one process, which share its hash seed, would agree on what real ones would
    not. Order among the keys of one prefix is where hashing would show."""
    found = []
    for hash_seed in ("1", "4711"):
        done = subprocess.run(
            [sys.executable, "-c", DIGESTS],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=True,
        )
        found.append(done.stdout)
    assert found[0] == found[1]
    assert any(int(line.split()[2]) for line in found[0].splitlines())


@pytest.mark.timeout(LIMIT_S)
def test_permission_model_ignores_a_late_duplicate():
    """A partition delays a duplicate of `user_set` until its session has discarded the result."""
    World(Options(9717, faults=(6, 19))).run()


@pytest.mark.parametrize("seed", range(1, 3))
def test_a_killed_leader_is_followed_before_an_election_timeout(seed, monkeypatch):
    """Its connections close, which tells the others."""
    monkeypatch.setattr("tests.simulator.network.VANISHED_SHARE", 0.0)
    # Some worlds have such short pauses that every other vote is split.
    config = Config(slow_request_ms=0)
    monkeypatch.setattr("tests.simulator.world.choose", lambda options: choose(options)._replace(config=config))
    world = World(Options(seed, 3, 6.0, faults=()))
    followed = []

    def kill():
        (leader,) = [node for node in world.nodes.values() if node.role.role == "leader"]
        leader.crash()
        world.schedule.after(config.election_min_ms * MS, look, leader)

    def look(killed):
        followed.append(any(node.up and node.role.role == "leader" for node in world.nodes.values()))
        killed.boot()

    world.schedule.at(5 * SECOND, kill)
    world.run()
    assert followed == [True]


class Broken(World):
    """A world whose check fails at some moment."""

    def _check_history(self):
        raise AssertionError("planted")


def test_a_failure_says_how_to_repeat_it(monkeypatch):
    monkeypatch.setattr("tests.simulator.run.World", Broken)
    with pytest.raises(AssertionError, match="planted") as caught:
        simulate(Options(3, 1, 2.0))
    (note,) = caught.value.__notes__
    assert "the last events:" in note
    assert note.endswith("repeat with: scripts/simulate --seed 3 --nodes 1 --seconds 2 --trace")


def test_the_command_that_repeats_a_world_runs_that_world():
    options = Options(5, 3, 3.0)
    words = command(options).split()
    assert words[0] == "scripts/simulate"
    assert simulate(options).trace in run(*words[1:]).stdout


@pytest.mark.parametrize("nodes", range(1, NODES_MAX + 1))
def test_a_fault_that_never_happened_is_a_failure_if_clusters_of_this_size_can_have_it(nodes):
    """Links take two nodes: else `--nodes 1` would always end as a failure."""
    effects = Counter({name: 1 for name in NEEDED if needed_from(name) <= nodes})
    report = Report(1, nodes, 10.0, 100, 90, 2, 4, effects, "")
    check_coverage([report])
    with pytest.raises(Idle, match="not covered by any seed: boots"):
        check_coverage([report._replace(effects=effects - Counter(boots=1))])


def test_the_command_may_go_on_and_tell_all_that_failed():
    done = run("--seed", "1", "--seeds", "2", "--seconds", "0.01", "--nodes", "3", "--keep-going")
    assert done.returncode == 1
    found = re.search(r"FAILED: seeds \[(.*)\]", done.stdout)
    assert sorted(found[1].split(", ")) == ["1", "2"]


def test_the_command_stops_when_its_time_is_over():
    done = run("--seed", "1", "--minutes", "0.02", "--seconds", "4")
    assert done.returncode == 0, done.stdout + done.stderr
    seeds = int(re.search(r"(\d+) seeds from 1", done.stdout)[1])
    assert 1 <= seeds < 1_000


@pytest.mark.parametrize("arguments", [("--nodes", "9"), ("--faults", "1", "--seeds", "2")])
def test_wrong_usage_is_exit_code_2(arguments):
    assert run(*arguments).returncode == 2
