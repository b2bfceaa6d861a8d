"""`scripts/mutants`: injects known bugs into copies of the source, and reports which test or seed catches each.

Prints one line per mutant as it finishes, and totals at the end. Exit codes: 0 all mutants were caught; 1 at least one
survived; 2 usage error, a stale or invalid mutant, or a failure of the unchanged product.
"""

import argparse
import signal
import sys
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

from tests.mutants.mutant import UNCHANGED, BadMutant, load, mutant_files
from tests.mutants.trial import UNIT_TESTS, ChildProcesses, TrialOptions, run_trial

POLL_INTERVAL_S = 0.5
DEFAULT_JOBS = 2


def main(arguments=None):
    parsed_args = _parse_arguments(arguments)
    try:
        mutants = _select_mutants(parsed_args.names)
        options = TrialOptions(
            () if parsed_args.only == "simulator" else tuple(parsed_args.tests or UNIT_TESTS),
            0 if parsed_args.only == "unit" else parsed_args.seeds,
            parsed_args.seed,
        )
        return _report_totals(_run_trials(mutants, options, parsed_args.jobs))
    except BadMutant as error:
        sys.stderr.write(f"error: {error}\n")
        return 2
    except KeyboardInterrupt:
        return 130


def _parse_arguments(arguments):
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
    """The named mutants. Without names, all mutants and the unchanged product."""
    paths_by_name = {path.stem: path for path in mutant_files()}
    if not names:
        mutants = [load(path) for path in paths_by_name.values()]
        extra_tests = dict.fromkeys(test for mutant in mutants for test in mutant.tests)
        return [UNCHANGED._replace(tests=tuple(extra_tests)), *mutants]
    selected = []
    for name in names:
        if name.endswith(".toml"):
            selected.append(load(Path(name)))
            continue
        matching_paths = [path for stem, path in paths_by_name.items() if name in (stem, stem.split("-")[0])]
        if not matching_paths:
            raise BadMutant(f"unknown mutant {name}; choose from: {', '.join(paths_by_name)}")
        selected += [load(path) for path in matching_paths]
    return selected


def _run_trials(mutants, options, jobs):
    children = ChildProcesses()
    verdicts = []
    # Terminating this command also terminates its trials.
    signal.signal(signal.SIGTERM, _raise_interrupt)
    pool = ThreadPoolExecutor(jobs)
    try:
        with _defer_interrupts():
            trials = {pool.submit(run_trial, mutant, options, children) for mutant in mutants}
        while trials:
            # Wait with a timeout, because a signal delivered to another thread does not wake this thread.
            finished, trials = wait(trials, POLL_INTERVAL_S, FIRST_COMPLETED)
            for future in finished:
                verdict = future.result()
                verdicts.append(verdict)
                _print_line(verdict.describe())
    finally:
        children.kill()
        pool.shutdown(cancel_futures=True)
    return verdicts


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
