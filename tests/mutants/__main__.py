"""`scripts/mutants`: injects known bugs into copies of the source, and reports which test or seed catches each.

First lists all stale mutants, and exits if there is one. Then prints one line per mutant as it finishes, and totals.
Exit codes: 0 all mutants were caught; 1 at least one survived; 2 usage error, a stale or invalid mutant, a
skipped test, or a failure of the unchanged product.
"""

import argparse
import signal
import sys
import tempfile
import threading
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.mutants.mutant import UNCHANGED, BadMutant, copy_checkout, find_stale, load, load_areas
from tests.mutants.trial import (
    UNIT_TESTS,
    ChildProcesses,
    TrialOptions,
    find_missing_catchers,
    plan_controls,
    run_control,
    run_trial,
)

STALE_HINT = "\nEdit these mutants in tests/mutants/bugs/, then run `scripts/mutants NAME` for each."
POLL_INTERVAL_S = 0.5
DEFAULT_JOBS = 3
"""One more than two cores, because a test often waits for its timeout before it fails."""


def main(arguments=None):
    parsed_args = _parse_arguments(arguments)
    children = ChildProcesses()
    # Terminating this command also terminates its trials.
    signal.signal(signal.SIGTERM, _raise_interrupt)
    try:
        mutants = _select_mutants(parsed_args.names)
        _raise_problems(find_stale(mutants) + find_missing_catchers(mutants, children), STALE_HINT)
        if parsed_args.check:
            _print_line(f"{len(mutants)} mutants: none is stale")
            return 0
        options = TrialOptions(
            () if parsed_args.only == "simulator" else tuple(parsed_args.tests or UNIT_TESTS),
            0 if parsed_args.only == "unit" else parsed_args.seeds,
            parsed_args.seed,
        )
        trial_functions = [partial(run_control, catchers) for catchers in plan_controls(mutants, options)]
        trial_functions += [partial(run_trial, mutant, options) for mutant in mutants]
        with tempfile.TemporaryDirectory(prefix="mutants-", ignore_cleanup_errors=True) as directory:
            return _report_totals(_run_trials(trial_functions, parsed_args.jobs, Path(directory), children))
    except BadMutant as error:
        sys.stderr.write(f"error: {error}\n")
        return 2
    except KeyboardInterrupt:
        return 130
    finally:
        children.close()


def _parse_arguments(arguments):
    parser = argparse.ArgumentParser(
        prog="scripts/mutants",
        description="Inject known bugs into copies of the source, one at a time. The unit tests or the simulator must "
        "catch each one. The unchanged product must pass the tests that catch them.",
    )
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help="a mutant, an area such as leases, or the path of a .toml file (default: all)",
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
        default=1,
        metavar="N",
        help="first seed for a mutant that neither its `caught_by` nor the unit tests catch (default: 1)",
    )
    parser.add_argument("--check", action="store_true", help="only list the stale mutants, which takes seconds")
    parser.add_argument("--only", choices=("unit", "simulator"), help="run only the unit tests or only the simulator")
    parser.add_argument(
        "--tests", action="append", metavar="PATH", help=f"unit tests to run instead of {' and '.join(UNIT_TESTS)}"
    )
    parser.add_argument(
        "--jobs",
        type=int,
        default=DEFAULT_JOBS,
        metavar="N",
        help=f"mutants to test in parallel (default: {DEFAULT_JOBS})",
    )
    parsed_args = parser.parse_args(arguments)
    if parsed_args.seeds < 1 or parsed_args.jobs < 1:
        parser.error("--seeds and --jobs must be positive")
    return parsed_args


def _select_mutants(names):
    """The mutants with these names or in these areas or files, or all mutants. Raises BadMutant."""
    areas = load_areas()
    choices = areas | {mutant.name: [mutant] for mutants in areas.values() for mutant in mutants}
    selected = []
    for name in names or areas:
        if name not in choices and not name.endswith(".toml"):
            raise BadMutant(f"no mutant or area is named {name}; the areas are: {', '.join(areas)}")
        selected += choices[name] if name in choices else load(Path(name))
    if not selected:
        raise BadMutant("found no mutant")
    return list(dict.fromkeys(selected))


def _run_trials(trial_functions, jobs, scratch_dir, children):
    """Call each function with a copy of the checkout. Each thread has its own copy.

    Raises BadMutant after the last trial, if any trial has raised it.
    """
    verdicts, problems = [], []

    def run_in_copy(trial_function):
        copy_dir = scratch_dir / str(threading.get_ident())
        if not copy_dir.exists():
            copy_dir.mkdir()
            copy_checkout(copy_dir)
        return trial_function(copy_dir, children)

    pool = ThreadPoolExecutor(jobs)
    try:
        with _defer_interrupts():
            trials = {pool.submit(run_in_copy, trial_function) for trial_function in trial_functions}
        while trials:
            # Wait with a timeout, because a signal delivered to another thread does not wake this thread.
            finished, trials = wait(trials, POLL_INTERVAL_S, FIRST_COMPLETED)
            for future in finished:
                try:
                    verdicts.append(future.result())
                    if line := verdicts[-1].describe():
                        _print_line(line)
                except BadMutant as error:
                    problems.append(str(error))
    finally:
        children.kill()
        pool.shutdown(cancel_futures=True)
    _raise_problems(problems)
    return verdicts


def _raise_problems(problems, hint=""):
    if problems:
        raise BadMutant("\nerror: ".join(problems) + hint)


@contextmanager
def _defer_interrupts():
    """Defer interrupts until the block ends. An interrupt during thread startup would leave a thread that the pool does
    not track and never stops.
    """
    received_signals = []
    signal_numbers = (signal.SIGINT, signal.SIGTERM)
    previous_handlers = {
        signal_number: signal.signal(signal_number, lambda received, _: received_signals.append(received))
        for signal_number in signal_numbers
    }
    try:
        yield
    finally:
        for signal_number, handler in previous_handlers.items():
            signal.signal(signal_number, handler)
    if received_signals:
        raise KeyboardInterrupt


def _raise_interrupt(signal_number, frame):
    raise KeyboardInterrupt


def _report_totals(verdicts):
    unchanged = [verdict for verdict in verdicts if verdict.mutant.name == UNCHANGED.name]
    mutants = [verdict for verdict in verdicts if verdict.mutant.name != UNCHANGED.name]
    counts = Counter(verdict.stage for verdict in mutants)
    _print_line(
        f"{len(mutants)} mutants: {counts['unit']} caught by unit tests, {counts['simulator']} by the simulator, "
        f"{counts['']} survived"
    )
    if any(verdict.stage for verdict in unchanged):
        _print_line("the unchanged product fails, so these results are invalid")
        return 2
    return 1 if counts[""] else 0


def _print_line(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
