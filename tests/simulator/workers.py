"""Runs many seeds in two worker processes, one per core of the intended test machines.

A worker runs its seeds sequentially and prints one JSON line for each, with a report or a failure description. The
parent process collects the lines, and prints progress and totals. Workers exit with the parent, however it exits.
"""

import json
import os
import selectors
import signal
import subprocess
import sys
import time
from collections import Counter
from typing import NamedTuple

from danube_raft.node.system.prctl import die_with_parent
from tests.simulator.run import Failure, InsufficientCoverage, Report, check_coverage, run_seed
from tests.simulator.settings import Options
from tests.simulator.shrink import format_failure

WORKER_COUNT = 2
PROGRESS_INTERVAL_S = 10.0
COVERAGE_CHECK_MIN_SEEDS = 100
"""From this many seeds on, every kind of fault must have had an effect."""


class Campaign(NamedTuple):
    """`seed_count` consecutive seeds, to be run for at most `time_limit_s` real seconds (0: no limit)."""

    first_seed: int
    seed_count: int
    time_limit_s: float
    nodes: int
    seconds: float
    keep_going: bool


def run_worker(campaign, parent_pid):
    """Run this worker's share of the seeds, and print one JSON line for each. Returns the exit code."""
    die_with_parent(parent_pid)
    deadline = time.monotonic() + campaign.time_limit_s if campaign.time_limit_s else None
    exit_code = 0
    for seed in range(campaign.first_seed, campaign.first_seed + campaign.seed_count, WORKER_COUNT):
        if deadline is not None and time.monotonic() >= deadline:
            break
        result = run_seed(Options(seed, campaign.nodes, campaign.seconds))
        if isinstance(result, Failure):
            exit_code = 1
            print_line(json.dumps({"seed": seed, "failure": format_failure(result)}))
            if not campaign.keep_going:
                break
        else:
            print_line(json.dumps(result._asdict()))
    return exit_code


def run_campaign(campaign):
    """Run all seeds in worker processes, and print the totals. Returns the exit code."""
    totals = _SimulationTotals(campaign)
    signal.signal(signal.SIGTERM, _exit_on_signal)
    workers = [_start_worker(campaign, worker_index) for worker_index in range(min(WORKER_COUNT, campaign.seed_count))]
    try:
        _collect_results(totals, workers)
    except KeyboardInterrupt:
        print_line(f"interrupted\n{totals}")
        return 130
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    print_line(str(totals))
    coverage_text = ", ".join(f"{name} {count}" for name, count in sorted(totals.effects.items()))
    print_line(f"effects: {coverage_text}")
    if totals.failed_seeds or any(worker.returncode for worker in workers):
        print_line(
            f"FAILED: seeds {totals.failed_seeds}"
            if totals.failed_seeds
            else "FAILED: a worker exited early, see above"
        )
        return 1
    if len(totals.reports) >= COVERAGE_CHECK_MIN_SEEDS:
        try:
            check_coverage(totals.reports)
        except InsufficientCoverage as error:
            print_line(f"FAILED: {error}")
            return 1
    return 0


def _exit_on_signal(_signal_number, _frame):
    raise SystemExit(128 + signal.SIGTERM)


class _SimulationTotals:
    def __init__(self, campaign):
        self.reports = []
        self.failed_seeds = []
        self.campaign = campaign
        self._started_at = time.monotonic()

    @property
    def effects(self):
        return sum((report.effects for report in self.reports), Counter())

    def __str__(self):
        campaign, reports = self.campaign, self.reports
        elapsed_s = max(time.monotonic() - self._started_at, 1e-9)
        simulated_time_s = sum(report.virtual_s for report in reports)
        total_text = f" of {campaign.seed_count}" if not campaign.time_limit_s else ""
        return (
            f"{len(reports)}{total_text} seeds from {campaign.first_seed} in {elapsed_s / 60:.1f} min, "
            f"{len(reports) / elapsed_s:.1f} seeds/s, {simulated_time_s / 3600:.2f} virtual hours "
            f"({simulated_time_s / elapsed_s:.0f} times "
            f"real time), {sum(report.succeeded_operations for report in reports)} of "
            f"{sum(report.operations for report in reports)} operations succeeded, "
            f"{sum(report.elections for report in reports)} elections, "
            f"{sum(report.faults for report in reports)} faults, "
            f"{len(self.failed_seeds)} failed"
        )


def _collect_results(totals, workers):
    """Read results until all workers have exited or, without `keep_going`, until one has failed."""
    last_progress_at = time.monotonic()
    with selectors.DefaultSelector() as selector:
        for worker in workers:
            selector.register(worker.stdout, selectors.EVENT_READ, worker)
        while selector.get_map():
            for selector_key, _ in selector.select():
                line = selector_key.fileobj.readline()
                if line:
                    _record_result(totals, json.loads(line))
                    continue
                selector.unregister(selector_key.fileobj)
                if selector_key.data.wait() and not totals.campaign.keep_going:
                    return
            if time.monotonic() - last_progress_at > PROGRESS_INTERVAL_S:
                last_progress_at = time.monotonic()
                print_line(str(totals))


def _record_result(totals, result):
    if "failure" in result:
        totals.failed_seeds.append(result["seed"])
        print_line(str(result["failure"]))
    else:
        totals.reports.append(Report(**{**result, "effects": Counter(result["effects"])}))


def _start_worker(campaign, worker_index):
    arguments = [
        f"--seed={campaign.first_seed + worker_index}",
        f"--seeds={campaign.seed_count - worker_index}",
        f"--minutes={campaign.time_limit_s / 60}",
        f"--nodes={campaign.nodes}",
        f"--seconds={campaign.seconds}",
        f"--worker-of={os.getpid()}",
        *(["--keep-going"] if campaign.keep_going else []),
    ]
    return subprocess.Popen([sys.executable, "-m", "tests.simulator", *arguments], stdout=subprocess.PIPE, text=True)


def print_line(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
