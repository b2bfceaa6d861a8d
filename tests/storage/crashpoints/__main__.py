"""`scripts/crashpoints`: crashes the log-writer before and after every call that makes data durable.

It then opens the files that each kind of power failure would leave. Prints one line per failure, and counts at the end.
Exit codes: 0 no data loss, 1 data loss, 2 usage error, no C compiler, or no call to crash at.
"""

import argparse
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.storage.crash_image import CRASH_MODES
from tests.support.storage.crash_trial import CRASH_TIMINGS, Crash, build_shim, check_crash_states, run_workload

JOBS = 2


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/crashpoints",
        description="Crash a fixed workload at every durable call, and check that no acknowledged write is lost.",
    )
    parser.add_argument("--every", type=int, default=1, metavar="N", help="test only every Nth call (default: 1)")
    parser.add_argument("--call", type=int, default=0, metavar="N", help="test only the call with this number")
    args = parser.parse_args()
    if args.every < 1:
        parser.error("--every must be positive")
    with tempfile.TemporaryDirectory() as scratch:
        shim = build_shim(Path(scratch))
        if shim is None:
            sys.stderr.write("error: no C compiler (cc) found; it is needed to build the library that counts calls\n")
            return 2
        _, calls = run_workload(shim, Path(scratch) / "whole", None)
        if not 1 <= (args.call or 1) <= calls:
            sys.stderr.write(f"error: cannot crash at call {args.call or 1}, because {calls} calls were counted\n")
            return 2
        numbers = [args.call] if args.call else list(range(1, calls + 1, args.every))
        crashes = [Crash(number, when) for number in numbers for when in CRASH_TIMINGS]
        with ThreadPoolExecutor(JOBS) as pool:
            results = list(pool.map(lambda crash: _run_trial(shim, Path(scratch), crash), crashes))
    problems = [problem for trial_problems in results for problem in trial_problems]
    for problem in problems:
        print(problem)
    print(
        f"{calls} durable calls; {len(crashes)} crashes, each with {len(CRASH_MODES)} outcomes: "
        f"{len(crashes) * len(CRASH_MODES)} starts, {len(problems)} failed"
    )
    return 1 if problems else 0


def _run_trial(shim, scratch, crash):
    with tempfile.TemporaryDirectory(dir=scratch) as trial_dir:
        work_dir = Path(trial_dir) / "work"
        acked_seq, _ = run_workload(shim, work_dir, crash)
        return check_crash_states(work_dir, crash, acked_seq)


if __name__ == "__main__":
    sys.exit(main())
