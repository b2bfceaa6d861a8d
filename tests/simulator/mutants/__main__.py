"""`scripts/mutants`: injects known bugs into copies of the source, and reports which test or seed catches each.

Prints one line per mutant as it finishes, and totals at the end. Exit codes: 0 all mutants were caught; 1 at least one
survived; 2 usage error, a mutant that no longer applies, or a failure of the unchanged product.
"""

import argparse
import signal
import sys
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

from mutants import UNCHANGED, BadMutant, files, load
from trials import UNIT, Children, Plan, attempt

LOOK_S = 0.5
JOBS = 2


def main(arguments=None):
    given = _parse(arguments)
    try:
        chosen = _choose(given.names)
        plan = Plan(
            () if given.only == "simulator" else tuple(given.tests or UNIT),
            0 if given.only == "unit" else given.seeds,
            given.seed,
        )
        return _judge(_try_all(chosen, plan, given.jobs))
    except BadMutant as error:
        sys.stderr.write(f"error: {error}\n")
        return 2
    except KeyboardInterrupt:
        return 130


def _parse(arguments):
    parser = argparse.ArgumentParser(
        prog="scripts/mutants",
        description="Inject known bugs into copies of the source, one at a time. The unit tests or the simulator must "
        "catch each one. Without a NAME, the unchanged product is also tested, and must pass.",
    )
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help="a mutant's full name, its number (such as 13b), or the path of a .toml file (default: all)",
    )
    parser.add_argument(
        "--seeds",
        type=int,
        default=300,
        metavar="N",
        help="maximum number of simulated runs per mutant (default: 300)",
    )
    parser.add_argument(
        "--seed",
        type=int,
        metavar="N",
        help="first seed (default: the recorded seed of a mutant, then from 1)",
    )
    parser.add_argument("--only", choices=("unit", "simulator"), help="run only the unit tests or only the simulator")
    parser.add_argument(
        "--tests", action="append", metavar="PATH", help=f"unit tests to run instead of {' and '.join(UNIT)}"
    )
    parser.add_argument(
        "--jobs", type=int, default=JOBS, metavar="N", help=f"mutants to test in parallel (default: {JOBS})"
    )
    given = parser.parse_args(arguments)
    if given.seeds < 1 or given.jobs < 1:
        parser.error("--seeds and --jobs must be positive")
    return given


def _choose(names):
    """The named mutants. Without names, all mutants and the unchanged product."""
    known = {path.stem: path for path in files()}
    if not names:
        mutants = [load(path) for path in known.values()]
        every = dict.fromkeys(test for mutant in mutants for test in mutant.tests)
        return [UNCHANGED._replace(tests=tuple(every)), *mutants]
    found = []
    for name in names:
        if name.endswith(".toml"):
            found.append(load(Path(name)))
            continue
        fit = [path for stem, path in known.items() if name in (stem, stem.split("-")[0])]
        if not fit:
            raise BadMutant(f"unknown mutant {name}; choose from: {', '.join(known)}")
        found += [load(path) for path in fit]
    return found


def _try_all(mutants, plan, jobs):
    children = Children()
    verdicts = []
    # Terminating this command also terminates its trials.
    signal.signal(signal.SIGTERM, _interrupt)
    pool = ThreadPoolExecutor(jobs)
    try:
        with _uninterrupted():
            trials = {pool.submit(attempt, mutant, plan, children) for mutant in mutants}
        while trials:
            # Wait with a timeout, because a signal delivered to another thread does not wake this thread.
            over, trials = wait(trials, LOOK_S, FIRST_COMPLETED)
            for future in over:
                verdict = future.result()
                verdicts.append(verdict)
                _say(verdict.line())
    finally:
        children.kill()
        pool.shutdown(cancel_futures=True)
    return verdicts


@contextmanager
def _uninterrupted():
    """Defer interrupts until the block ends. An interrupt during thread startup would leave a thread that the pool does
    not track and never stops.
    """
    came = []
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = {number: signal.signal(number, lambda found, _: came.append(found)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if came:
        raise KeyboardInterrupt


def _interrupt(number, frame):
    raise KeyboardInterrupt


def _judge(verdicts):
    unchanged = [verdict for verdict in verdicts if verdict.mutant.name == UNCHANGED.name]
    mutants = [verdict for verdict in verdicts if verdict.mutant.name != UNCHANGED.name]
    counts = Counter(verdict.by for verdict in mutants)
    _say(
        f"{len(mutants)} mutants: {counts['unit']} caught by unit tests, {counts['simulator']} by the simulator, "
        f"{counts['']} survived"
    )
    if any(verdict.by for verdict in unchanged):
        _say("the unchanged product fails, so these results are invalid")
        return 2
    return 1 if counts[""] else 0


def _say(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
