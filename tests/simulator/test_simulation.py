"""Runs a few seeds, and checks that a seed produces the same run everywhere.

`tests/simulator/checks/` defines the invariants, and `scripts/simulate` runs more seeds. `test_failed_seeds.py` replays
those that have failed.
"""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from danube_raft.config import Config
from tests.simulator.__main__ import main
from tests.simulator.checks.facts import Violation
from tests.simulator.run import (
    FAULT_COVERAGE_COUNTERS,
    REQUIRED_COVERAGE_COUNTERS,
    InsufficientCoverage,
    Report,
    check_coverage,
    min_nodes_to_cover,
    replay_command,
    simulate,
)
from tests.simulator.schedule import MS, SECOND
from tests.simulator.settings import MAX_NODES, Options, Settings, choose_settings
from tests.simulator.simulation import Simulation

ROOT = Path(__file__).parent.parent.parent
SHORT_SERIES = (9190, 9339)
"""Seeds that together run every optional workload and a disk revert, with few requests."""
CHEAP_SEED = 14431
"""With `--nodes 1`, this seed and the next send few requests and run no costly workload."""
COMMAND_TIMEOUT_S = 900
"""16 seeds take under a minute beside other tests, and five times that beside another simulation."""

pytestmark = pytest.mark.timeout(COMMAND_TIMEOUT_S)


def run_command(*arguments, **environment):
    return subprocess.run(
        [sys.executable, "-m", "tests.simulator", *arguments],
        cwd=ROOT,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", SHORT_SERIES)
def test_invariants_hold_under_faults_of_seed(seed):
    simulate(Options(seed))


def test_short_series_runs_every_optional_workload():
    all_settings = [choose_settings(Options(seed)) for seed in SHORT_SERIES]
    unused = [name for name in Settings._fields if not any(getattr(settings, name) for settings in all_settings)]
    assert set(unused) <= {"drift_ppm"}


@pytest.mark.nightly
def test_first_16_seeds_pass_and_exercise_most_fault_types():
    """A few effects may be missing from 16 seeds by chance. From 100 seeds on, the command requires all of them."""
    result = run_command("--seed", "1", "--seeds", "16")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "16 of 16 seeds" in result.stdout
    effect_counts = result.stdout.partition("effects: ")[2].strip().split(", ")
    missing = set(FAULT_COVERAGE_COUNTERS) - {text.rpartition(" ")[0] for text in effect_counts}
    assert len(missing) <= 3, missing


@pytest.mark.nightly
def test_auth_checker_ignores_delayed_duplicate_of_user_update():
    """A partition delays a duplicate of `user_set` until its session has discarded the result."""
    Simulation(Options(9717, faults=(6, 19))).run()


@pytest.mark.nightly
def test_node_slowed_by_tiny_appends_joins_with_a_valid_limit(monkeypatch):
    monkeypatch.setattr("tests.simulator.simulation.MEMBER_CHANGES_TIMEOUT_MS", 10_000)
    simulation = Simulation(Options(3102074, 3))
    simulation.run()
    slow_node_id = 5
    assert slow_node_id in {node.node_id for node in simulation.members}
    final_limit = simulation.nodes[slow_node_id]._config.append_max_bytes
    assert final_limit > simulation.settings.config.append_max_bytes, "the seed no longer needs the second wait"


@pytest.mark.parametrize(("append_max_bytes", "expected_wait_s"), [(300, 120), (1_024, 60)])
def test_membership_that_never_settles_times_out(monkeypatch, append_max_bytes, expected_wait_s):
    config = Config(append_max_bytes=append_max_bytes)
    monkeypatch.setattr(
        "tests.simulator.simulation.choose_settings", lambda options: choose_settings(options)._replace(config=config)
    )
    simulation = Simulation(Options(1, 1))
    monkeypatch.setattr(simulation.member_changes, "is_settled", lambda: False)
    with pytest.raises(Violation, match="no progress"):
        simulation._wait_for_membership()
    assert simulation.schedule.now == expected_wait_s * SECOND


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_killed_leader_is_replaced_within_an_election_timeout(seed, monkeypatch):
    """The followers detect the failure from their closed connections."""
    monkeypatch.setattr("tests.simulator.network.HOST_VANISH_CHANCE", 0.0)
    # Use the default timeouts. With the short timeouts of some seeds, half of the elections split the vote.
    config = Config(slow_request_ms=0)
    monkeypatch.setattr(
        "tests.simulator.simulation.choose_settings", lambda options: choose_settings(options)._replace(config=config)
    )
    simulation = Simulation(Options(seed, 3, 6.0, faults=()))
    has_new_leader = []

    def kill_leader():
        (leader,) = [node for node in simulation.nodes.values() if node.role.role == "leader"]
        leader.crash()
        simulation.schedule.after(config.election_min_ms * MS, check_for_new_leader, leader)

    def check_for_new_leader(old_leader):
        has_new_leader.append(any(node.is_up and node.role.role == "leader" for node in simulation.nodes.values()))
        old_leader.boot()

    simulation.schedule.at(5 * SECOND, kill_leader)
    simulation.run()
    assert has_new_leader == [True]


class AlwaysFailing(Simulation):
    """A simulation whose history check always fails."""

    def _check_history(self):
        raise AssertionError("planted")


@pytest.mark.slow
def test_failure_includes_the_replay_command(monkeypatch):
    monkeypatch.setattr("tests.simulator.run.Simulation", AlwaysFailing)
    with pytest.raises(AssertionError, match="planted") as caught:
        simulate(Options(CHEAP_SEED, 1, 2.0))
    (note,) = caught.value.__notes__
    assert "the last events:" in note
    assert note.endswith(f"replay with: scripts/simulate --seed {CHEAP_SEED} --nodes 1 --seconds 2 --trace")


@pytest.mark.slow
def test_replay_command_reproduces_the_trace_with_another_hash_seed():
    """Failures must be reproducible, and simulated replicas share one hash seed, which real replicas do not.

    The run includes a prefix delete, because the order of its keys is where hash order would show.
    """
    options = Options(9, 3, 5.0)
    report = simulate(options)
    assert report.effects["prefixes_deleted"]
    command, *arguments = replay_command(options).split()
    assert command == "scripts/simulate"
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    assert report.trace_digest in run_command(*arguments, PYTHONHASHSEED=hash_seed).stdout


@pytest.mark.parametrize("nodes", range(1, MAX_NODES + 1))
def test_coverage_check_requires_only_faults_possible_at_cluster_size(nodes):
    """Network faults need two nodes, so `--nodes 1` must not require them."""
    effects = Counter({name: 1 for name in REQUIRED_COVERAGE_COUNTERS if min_nodes_to_cover(name) <= nodes})
    report = Report(1, nodes, 10.0, 100, 90, 2, 4, effects, "")
    check_coverage([report])
    with pytest.raises(InsufficientCoverage, match="not covered by any seed: boots"):
        check_coverage([report._replace(effects=effects - Counter(boots=1))])


@pytest.mark.slow
def test_keep_going_option_lists_all_failed_seeds():
    result = run_command("--seed", str(CHEAP_SEED), "--seeds", "2", "--seconds", "0.01", "--nodes", "1", "--keep-going")
    assert result.returncode == 1
    match = re.search(r"FAILED: seeds \[(.*)\]", result.stdout)
    assert sorted(match[1].split(", ")) == [str(CHEAP_SEED), str(CHEAP_SEED + 1)]


@pytest.mark.slow
def test_minutes_option_limits_the_run_time():
    result = run_command("--seed", str(CHEAP_SEED), "--minutes", "0.001", "--seconds", "4", "--nodes", "1")
    assert result.returncode == 0, result.stdout + result.stderr
    seed_count = int(re.search(rf"(\d+) seeds from {CHEAP_SEED}", result.stdout)[1])
    assert 1 <= seed_count < 1_000


@pytest.mark.parametrize("arguments", [("--nodes", "9"), ("--faults", "1", "--seeds", "2")])
def test_usage_error_exits_with_2(arguments):
    with pytest.raises(SystemExit, match=r"^2$"):
        main(arguments)
