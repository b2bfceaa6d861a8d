"""`scripts/corruption`: repeatedly corrupts one file on one of three nodes, in every way, and starts that node.

With `--real`, the nodes are real processes, clients write concurrently, and there are fewer trials.

Prints one line per failure, with the command that reproduces it, and then a table of outcomes. Exit codes: 0 no wrong
read, silent loss or other violation; 1 a violation; 2 usage error.
"""

import argparse
import os
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.support.stepped.stepped_cluster import MemoryNode
from tests.support.storage import corruption_baseline, corruptions
from tests.support.storage.corruption_baseline import AGES, CONFIG, YOUNG
from tests.support.storage.corruption_trial import SILENT_LOSS, VIOLATIONS, Trial, collect_result, fork_trial

PROGRESS_S = 10


def main():
    args = _parse_args()
    with tempfile.TemporaryDirectory(prefix="corruption-") as directory:
        return _run_real_trials(Path(directory), args) if args.real else _run_stepped_trials(Path(directory), args)


def _run_stepped_trials(scratch, args):
    """Run each trial in its own process, with node 1 on a real disk, stepped manually, and the others in memory."""
    _build_baseline(scratch)
    baseline = corruption_baseline.load_baseline(scratch)
    trials = _plan_trials(baseline, args)
    if not trials:
        return _report_no_match(
            f"{age} {kind}" for age in AGES for kind in corruptions.paths_by_kind(baseline.at_age(age)[0])
        )
    other_nodes = [
        MemoryNode(number, CONFIG, baseline.expected.now, disk)
        for number, disk in zip((2, 3), baseline.disks, strict=True)
    ]
    return _print_summary(_run_forked(trials, baseline, other_nodes, scratch, args.jobs))


def _run_real_trials(scratch, args):
    """Run the trials sequentially on three real nodes under load."""
    # Imported late, because a process with threads must not fork.
    from tests.support.storage.corruption_cluster import REAL, RealTrials

    outcomes = {}
    with RealTrials(scratch, args.seed) as real_trials:
        planned_trials = real_trials.plan(args.kind, args.damage)
        if not planned_trials:
            return _report_no_match((REAL,))
        for kind, name in planned_trials[:: args.every]:
            trial = Trial(REAL, kind, name, f"{args.seed} {REAL} {kind} {name}")
            result = real_trials.run_trial(trial)
            _record_outcome(outcomes, trial, result)
            print(f"{kind}, {name}: {result.outcome}", flush=True)
        violation = real_trials.check()
        if violation:
            outcomes.setdefault(("real, all of them", "any"), Counter())[SILENT_LOSS] += 1
            print(f"{SILENT_LOSS}: {violation}", flush=True)
    return _print_summary(outcomes)


def _report_no_match(kinds):
    sys.stderr.write(f"error: no such kind or damage; the kinds are: {', '.join(kinds)}\n")
    return 2


def _print_summary(outcomes):
    print(_format_table(outcomes), flush=True)
    failures = Counter({name: sum(counts[name] for counts in outcomes.values()) for name in VIOLATIONS})
    trials = sum(counts.total() for counts in outcomes.values())
    print(f"{trials} trials; " + ", ".join(f"{failures[name]} {name}" for name in VIOLATIONS))
    return 1 if failures.total() else 0


def _record_outcome(outcomes, trial, result):
    outcomes.setdefault((f"{trial.age} {trial.kind}", trial.corruption), Counter())[result.outcome] += 1
    if result.outcome in VIOLATIONS:
        _print_failure(trial, result)


def _parse_args():
    parser = argparse.ArgumentParser(
        prog="scripts/corruption",
        description="Corrupt one file on one of three nodes, and check for wrong reads and silent data loss.",
    )
    parser.add_argument(
        "--per-kind", type=int, default=3, metavar="N", help="trials per file and corruption (default: 3)"
    )
    parser.add_argument(
        "--every", type=int, default=1, metavar="N", help="test only every Nth combination (default: 1)"
    )
    parser.add_argument(
        "--seed", type=int, default=1, metavar="N", help="seed for the corrupted positions (default: 1)"
    )
    parser.add_argument("--kind", default="", metavar="NAME", help="only file kinds whose name contains NAME")
    parser.add_argument("--damage", default="", metavar="NAME", help="only corruptions whose name contains NAME")
    parser.add_argument(
        "--real", action="store_true", help="use three real nodes under load, with one trial per corruption"
    )
    parser.add_argument("--jobs", type=int, default=2, metavar="N", help="trials to run in parallel (default: 2)")
    args = parser.parse_args()
    if min(args.per_kind, args.every, args.jobs) < 1:
        parser.error("--per-kind, --every and --jobs must be positive")
    return args


def _build_baseline(scratch):
    """Runs in a child process, because a process that has opened RocksDB must not fork."""
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            corruption_baseline.build_baseline(scratch)
            code = 0
        finally:
            sys.stderr.flush()
            os._exit(code)
    _, status = os.waitpid(pid, 0)
    assert status == 0, "failed to build the nodes' initial state"


def _plan_trials(baseline, args):
    """Ordered by round, so that an interrupted run still covers every kind of trial."""
    combinations = [
        (age, kind, name)
        for age in AGES
        for kind, paths in corruptions.paths_by_kind(baseline.at_age(age)[0]).items()
        for name in corruptions.corruption_names(kind, paths, baseline.at_age(age)[0], baseline.old_copy)
        # A new node has no history.
        if (age, name) != (YOUNG, corruptions.OLD_COPY)
        if args.kind.lower() in f"{age} {kind}".lower() and args.damage.lower() in name.lower()
    ]
    return [
        Trial(*combination, f"{args.seed + round_} {' '.join(combination)}")
        for round_ in range(args.per_kind)
        for combination in combinations[:: args.every]
    ]


def _run_forked(trials, baseline, other_nodes, scratch, jobs):
    outcomes = {}
    running = {}
    reported_at, done_count, pending = time.monotonic(), 0, trials[::-1]
    while pending or running:
        while pending and len(running) < jobs:
            trial = pending.pop()
            trial_dir = scratch / f"trial-{len(pending)}"
            running[fork_trial(trial, baseline, other_nodes, trial_dir)] = (trial, trial_dir)
        pid, status = os.waitpid(-1, 0)
        trial, trial_dir = running.pop(pid)
        _record_outcome(outcomes, trial, collect_result(trial_dir, status))
        done_count += 1
        if time.monotonic() - reported_at >= PROGRESS_S:
            reported_at = time.monotonic()
            print(f"{done_count} of {len(trials)} trials", flush=True)
    return outcomes


def _print_failure(trial, result):
    seed = trial.seed.split(" ", 1)[0]
    file = f"{trial.age} {trial.kind}"
    mode_option = "--real" if trial.age == "real" else "--per-kind 1"
    repro_command = f'scripts/corruption --seed {seed} {mode_option} --kind "{file}" --damage "{trial.corruption}"'
    print(
        f"{result.outcome}: {file}, {trial.corruption} ({result.description}): {result.message}\n    {repro_command}",
        flush=True,
    )


def _format_table(outcomes):
    columns = sorted(
        {name for counts in outcomes.values() for name in counts}, key=lambda name: (name in VIOLATIONS, name)
    )
    kind_width = max(len(kind) for kind, _ in outcomes) + 2
    name_width = max(len(name) for _, name in outcomes) + 2
    lines = [f"{'file':{kind_width}}{'damage':{name_width}}" + "".join(f"{name:>{len(name) + 2}}" for name in columns)]
    last_kind = ""
    for (kind, name), counts in sorted(outcomes.items()):
        cells = "".join(f"{counts[column] or '.':>{len(column) + 2}}" for column in columns)
        lines.append(f"{kind if kind != last_kind else '':{kind_width}}{name:{name_width}}{cells}")
        last_kind = kind
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main())
