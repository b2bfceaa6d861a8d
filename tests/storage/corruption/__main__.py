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

import corruption_baseline
import corruptions
from corruption_baseline import AGES, CONFIG, YOUNG
from corruption_trial import SILENT_LOSS, VIOLATIONS, Trial, collect_result, fork_trial
from stepped_cluster import ClusterNode

PROGRESS_S = 10


def main():
    given = _arguments()
    with tempfile.TemporaryDirectory(prefix="corruption-") as directory:
        return _real(Path(directory), given) if given.real else _stepped(Path(directory), given)


def _stepped(scratch, given):
    """Run each trial in its own process, with node 1 on a real disk, stepped manually, and the others in memory."""
    _make_origin(scratch)
    origin = corruption_baseline.load_baseline(scratch)
    trials = _plan(origin, given)
    if not trials:
        return _nothing(f"{age} {kind}" for age in AGES for kind in corruptions.paths_by_kind(origin.at_age(age)[0]))
    others = [
        ClusterNode(number, CONFIG, origin.expected.now, disk)
        for number, disk in zip((2, 3), origin.disks, strict=True)
    ]
    return _tell_all(_run(trials, origin, others, scratch, given.jobs))


def _real(scratch, given):
    """Run the trials sequentially on three real nodes under load."""
    # Imported late, because a process with threads must not fork.
    from corruption_cluster import REAL, RealTrials

    outcomes = {}
    with RealTrials(scratch, given.seed) as real:
        planned = real.plan(given.kind, given.damage)
        if not planned:
            return _nothing((REAL,))
        for kind, name in planned[:: given.every]:
            trial = Trial(REAL, kind, name, f"{given.seed} {REAL} {kind} {name}")
            result = real.run_trial(trial)
            _note(outcomes, trial, result)
            print(f"{kind}, {name}: {result.outcome}", flush=True)
        wrong = real.check()
        if wrong:
            outcomes.setdefault(("real, all of them", "any"), Counter())[SILENT_LOSS] += 1
            print(f"{SILENT_LOSS}: {wrong}", flush=True)
    return _tell_all(outcomes)


def _nothing(kinds):
    sys.stderr.write(f"error: no such kind or damage; the kinds are: {', '.join(kinds)}\n")
    return 2


def _tell_all(outcomes):
    print(_table(outcomes), flush=True)
    bad = Counter({name: sum(found[name] for found in outcomes.values()) for name in VIOLATIONS})
    trials = sum(found.total() for found in outcomes.values())
    print(f"{trials} trials; " + ", ".join(f"{bad[name]} {name}" for name in VIOLATIONS))
    return 1 if bad.total() else 0


def _note(outcomes, trial, result):
    outcomes.setdefault((f"{trial.age} {trial.kind}", trial.corruption), Counter())[result.outcome] += 1
    if result.outcome in VIOLATIONS:
        _tell(trial, result)


def _arguments():
    parser = argparse.ArgumentParser(
        prog="scripts/corruption",
        description="Corrupt one file on one of three nodes, and check that there is no wrong read or silent data loss.",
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
    given = parser.parse_args()
    if min(given.per_kind, given.every, given.jobs) < 1:
        parser.error("--per-kind, --every and --jobs must be positive")
    return given


def _make_origin(scratch):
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


def _plan(origin, given):
    """Ordered by round, so that an interrupted run still covers every kind of trial."""
    found = [
        (age, kind, name)
        for age in AGES
        for kind, paths in corruptions.paths_by_kind(origin.at_age(age)[0]).items()
        for name in corruptions.corruption_names(kind, paths, origin.at_age(age)[0], origin.old_copy)
        # A new node has no history.
        if (age, name) != (YOUNG, corruptions.OLD_COPY)
        if given.kind.lower() in f"{age} {kind}".lower() and given.damage.lower() in name.lower()
    ]
    return [
        Trial(*each, f"{given.seed + round_} {' '.join(each)}")
        for round_ in range(given.per_kind)
        for each in found[:: given.every]
    ]


def _run(trials, origin, others, scratch, jobs):
    outcomes = {}
    running = {}
    said_at, done, waiting = time.monotonic(), 0, trials[::-1]
    while waiting or running:
        while waiting and len(running) < jobs:
            trial = waiting.pop()
            own = scratch / f"trial-{len(waiting)}"
            running[fork_trial(trial, origin, others, own)] = (trial, own)
        pid, status = os.waitpid(-1, 0)
        trial, own = running.pop(pid)
        _note(outcomes, trial, collect_result(own, status))
        done += 1
        if time.monotonic() - said_at >= PROGRESS_S:
            said_at = time.monotonic()
            print(f"{done} of {len(trials)} trials", flush=True)
    return outcomes


def _tell(trial, result):
    seed = trial.seed.split(" ", 1)[0]
    file = f"{trial.age} {trial.kind}"
    how = "--real" if trial.age == "real" else "--per-kind 1"
    again = f'scripts/corruption --seed {seed} {how} --kind "{file}" --damage "{trial.corruption}"'
    print(
        f"{result.outcome}: {file}, {trial.corruption} ({result.description}): {result.message}\n    {again}",
        flush=True,
    )


def _table(outcomes):
    columns = sorted(
        {name for found in outcomes.values() for name in found}, key=lambda name: (name in VIOLATIONS, name)
    )
    width = max(len(kind) for kind, _ in outcomes) + 2
    wide = max(len(name) for _, name in outcomes) + 2
    lines = [f"{'file':{width}}{'damage':{wide}}" + "".join(f"{name:>{len(name) + 2}}" for name in columns)]
    last = ""
    for (kind, name), found in sorted(outcomes.items()):
        cells = "".join(f"{found[column] or '.':>{len(column) + 2}}" for column in columns)
        lines.append(f"{kind if kind != last else '':{width}}{name:{wide}}{cells}")
        last = kind
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main())
