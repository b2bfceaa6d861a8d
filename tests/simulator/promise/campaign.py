"""Runs the combinations of a series in worker processes, and prints each failure and the totals."""

import multiprocessing
import os
from collections import Counter
from functools import partial
from statistics import median_high
from typing import NamedTuple

from danube_raft.node.system.prctl import die_with_parent
from tests.simulator.livelock import cpu_time_limit
from tests.simulator.overload.cases import CASE_CHOOSERS, COLLAPSES, choose_case
from tests.simulator.overload.simulation import OverloadSimulation
from tests.simulator.promise.combinations import CHOOSERS, COARSE_COMBINATIONS, KNOWN_EPISODES, choose_combination
from tests.simulator.promise.sequences import SEQUENCES, SequenceSimulation
from tests.simulator.promise.simulation import PromiseSimulation, Recovery
from tests.simulator.promise.stalemate import StalemateSimulation
from tests.simulator.run import CPU_LIMIT_S
from tests.simulator.workers import WORKER_COUNT, print_line

SIMULATIONS = {"stalemate": StalemateSimulation, "sequences": SequenceSimulation}
SERIES = (*CHOOSERS, *SIMULATIONS, *CASE_CHOOSERS)
ENUMERATED_COUNTS = {
    "known": len(KNOWN_EPISODES),
    "three": len(COARSE_COMBINATIONS),
    "collapses": len(COLLAPSES),
    "sequences": len(SEQUENCES),
}
"""By series: the number of consecutive seeds that cover it."""
OVERLOAD_CPU_LIMIT_S = 3 * CPU_LIMIT_S
"""Repeating clients at ten times the capacity send hundreds of megabytes."""
MEDIAN_RECOVERY_LIMIT_MS = 3_000
MIN_RECOVERIES_FOR_MEDIAN = 20


class Outcome(NamedTuple):
    elections: int
    recoveries: list[Recovery]
    failure: str
    """Empty if the combination has passed."""
    figures: str = ""


def run_combination(series, seed, print_trace_line=None):
    if series in CASE_CHOOSERS:
        case = choose_case(series, seed)
        simulation = OverloadSimulation(seed, case, print_trace_line)
        failure = _run_simulation(simulation, series, seed, OVERLOAD_CPU_LIMIT_S)
        return Outcome(simulation.elections, [], failure, f"seed {seed}: {case}: {', '.join(simulation.figures)}")
    if series in SIMULATIONS:
        simulation = SIMULATIONS[series](seed, print_trace_line)
    else:
        simulation = PromiseSimulation(seed, choose_combination(series, seed), print_trace_line)
    failure = _run_simulation(simulation, series, seed)
    return Outcome(simulation.elections, simulation.recoveries, failure)


def _run_simulation(simulation, series, seed, cpu_limit_s=CPU_LIMIT_S):
    """Returns the failure, or an empty string."""
    try:
        with cpu_time_limit(cpu_limit_s, lambda: simulation.schedule.now):
            simulation.run()
    except Exception as error:  # noqa: BLE001 -- any exception of the product is a failure
        replay = f"replay with: scripts/simulate --promise {series} --seed {seed} --trace"
        return "\n   ".join((f"{type(error).__name__}: {error}", *simulation.history, replay))
    return ""


def run_series(series, seeds, should_print_trace):
    """Returns the exit code."""
    if len(seeds) == 1:
        return _report([run_combination(series, seeds[0], print_line if should_print_trace else None)])
    with multiprocessing.get_context("fork").Pool(WORKER_COUNT, die_with_parent, (os.getpid(),)) as pool:
        try:
            return _report(pool.imap(partial(run_combination, series), seeds))
        except KeyboardInterrupt:
            return 130


def _report(outcomes):
    counts, recoveries = Counter(), []
    for outcome in outcomes:
        counts.update(combinations=1, elections=outcome.elections, failures=int(bool(outcome.failure)))
        recoveries += [recovery for recovery in outcome.recoveries if recovery.was_leader_sick]
        if outcome.figures:
            print_line(outcome.figures)
        if outcome.failure:
            print_line(outcome.failure)
    print_line(f"{counts['combinations']} combinations, {counts['elections']} elections, {counts['failures']} failed")
    if overload_times_ms := [recovery.milliseconds for recovery in recoveries if recovery.resembles_overload]:
        print_line(
            f"{len(overload_times_ms)} recoveries from faults that resemble an overload: "
            f"median {median_high(overload_times_ms) / 1000:.1f} s, worst {max(overload_times_ms) / 1000:.1f} s"
        )
    if recovery_times_ms := [recovery.milliseconds for recovery in recoveries if not recovery.resembles_overload]:
        median_ms = median_high(recovery_times_ms)
        print_line(
            f"{len(recovery_times_ms)} recoveries from faults of the leader: median {median_ms / 1000:.1f} s, "
            f"worst {max(recovery_times_ms) / 1000:.1f} s"
        )
        if len(recovery_times_ms) >= MIN_RECOVERIES_FOR_MEDIAN and median_ms > MEDIAN_RECOVERY_LIMIT_MS:
            print_line(f"FAILED: the median is above {MEDIAN_RECOVERY_LIMIT_MS / 1000:.0f} s")
            return 1
    return 1 if counts["failures"] else 0
