"""`scripts/simulate`: runs many seeds in two processes, or one seed with its trace.

For a failing seed, it prints the violated invariant, a shrunk list of faults, the last events and the command that
reproduces the failure. It then exits or, with `--keep-going`, continues and lists the failed seeds at the end.

With `--promise`, each seed is a combination of lasting faults instead (`promise/`), or a case of overload
(`overload/`).

Exit codes: 0 all seeds passed, 1 failure, 2 usage error, 130 interrupted.
"""

import argparse
import logging
import sys
import time

from tests.simulator.promise.campaign import ENUMERATED_COUNTS, SERIES, run_series
from tests.simulator.run import Report, run_seed
from tests.simulator.settings import MAX_NODES, Options
from tests.simulator.shrink import format_failure
from tests.simulator.workers import Campaign, print_line, run_campaign, run_worker

DEFAULT_SEED_COUNT = 100
"""The number of seeds if neither a count nor a duration is given."""
UNLIMITED_SEED_COUNT = 1 << 40


def main(arguments=None):
    parsed_args = _parse_arguments(arguments)
    # Corrupt snapshots and failing disks are expected here, so suppress the nodes' log lines about them.
    logging.getLogger("danube_raft").setLevel(logging.CRITICAL)
    if parsed_args.promise:
        seeds = range(parsed_args.seed, parsed_args.seed + parsed_args.seeds)
        return run_series(parsed_args.promise, seeds, parsed_args.trace)
    campaign = Campaign(
        parsed_args.seed,
        parsed_args.seeds,
        parsed_args.minutes * 60,
        parsed_args.nodes,
        parsed_args.seconds,
        parsed_args.keep_going,
    )
    if parsed_args.worker_of:
        return run_worker(campaign, parsed_args.worker_of)
    if parsed_args.seeds == 1:
        return _run_single_seed(
            Options(parsed_args.seed, parsed_args.nodes, parsed_args.seconds, parsed_args.faults), parsed_args.trace
        )
    return run_campaign(campaign)


def _run_single_seed(options, should_print_trace):
    result = run_seed(options, print_line if should_print_trace else None)
    if isinstance(result, Report):
        print_line(_format_report(result))
        return 0
    print_line(format_failure(result))
    return 1


def _format_report(report):
    return (
        f"seed {report.seed}: {report.nodes} nodes, {report.virtual_s:.1f} virtual s, {report.succeeded_operations} of "
        f"{report.operations} operations succeeded, {report.elections} elections, trace {report.trace_digest}"
    )


def _parse_arguments(arguments):
    parser = argparse.ArgumentParser(
        prog="scripts/simulate",
        description="Run deterministic cluster simulations with injected faults, one per seed.",
    )
    add_argument = parser.add_argument
    add_argument("--seed", type=int, help="first seed (default: the current time)")
    add_argument(
        "--seeds",
        type=int,
        metavar="COUNT",
        help=f"number of seeds (default: 1 with --seed, else {DEFAULT_SEED_COUNT})",
    )
    add_argument("--minutes", type=float, default=0.0, metavar="M", help="run seeds for this many minutes")
    add_argument(
        "--nodes",
        type=int,
        default=0,
        choices=range(MAX_NODES + 1),
        help="cluster size (default: 0, chosen by the seed)",
    )
    add_argument(
        "--seconds",
        type=float,
        default=Options(0).seconds,
        help="virtual seconds of fault injection per seed",
    )
    add_argument(
        "--faults",
        type=_parse_fault_numbers,
        metavar="N,N…",
        help="inject only the planned faults with these numbers, or 'none'",
    )
    add_argument(
        "--promise",
        choices=SERIES,
        help="check instead that the cluster serves under this series of faults or loads, and list every failure "
        "(without --seed and --seeds: all of an enumerated series)",
    )
    add_argument("--trace", action="store_true", help="print every event (one seed only)")
    add_argument("--keep-going", action="store_true", help="continue after a failure")
    add_argument("--worker-of", type=int, default=0, metavar="PID", help=argparse.SUPPRESS)
    parsed_args = parser.parse_args(arguments)
    if (parsed_args.seeds is not None and parsed_args.seeds < 1) or parsed_args.seconds <= 0 or parsed_args.minutes < 0:
        parser.error("--seeds, --seconds and --minutes must be positive")
    if parsed_args.promise and (parsed_args.minutes or parsed_args.nodes or parsed_args.faults is not None):
        parser.error("--promise cannot be combined with --minutes, --nodes or --faults")
    if parsed_args.seeds is None and parsed_args.seed is None:
        parsed_args.seeds = ENUMERATED_COUNTS.get(parsed_args.promise)
    if parsed_args.seeds is None:
        parsed_args.seeds = (
            UNLIMITED_SEED_COUNT if parsed_args.minutes else 1 if parsed_args.seed is not None else DEFAULT_SEED_COUNT
        )
    if (parsed_args.trace or parsed_args.faults is not None) and parsed_args.seeds != 1:
        parser.error("--trace and --faults require a single --seed")
    if parsed_args.seed is None:
        parsed_args.seed = int(time.time())
    return parsed_args


def _parse_fault_numbers(text):
    return () if text == "none" else tuple(sorted(int(number_text) for number_text in text.split(",")))


if __name__ == "__main__":
    sys.exit(main())
