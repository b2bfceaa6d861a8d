"""`scripts/simulate`: runs many seeds in two processes, or one seed with its trace.

For a failing seed, it prints the violated invariant, a shrunk list of faults, the last events and the command that
reproduces the failure. It then exits or, with `--keep-going`, continues and lists the failed seeds at the end.

Exit codes: 0 all seeds passed, 1 failure, 2 usage error, 130 interrupted.
"""

import argparse
import logging
import sys
import time

from tests.simulator.run import Report, attempt
from tests.simulator.settings import NODES_MAX, Options
from tests.simulator.shrink import tell
from tests.simulator.workers import Campaign, lead, say, work

SEEDS = 100
"""The number of seeds if neither a count nor a duration is given."""
UNLIMITED = 1 << 40


def main(arguments=None):
    given = _parse(arguments)
    # Corrupt snapshots and failing disks are expected here, so suppress the nodes' log lines about them.
    logging.getLogger("danube_raft").setLevel(logging.CRITICAL)
    campaign = Campaign(given.seed, given.seeds, given.minutes * 60, given.nodes, given.seconds, given.keep_going)
    if given.worker_of:
        return work(campaign, given.worker_of)
    if given.seeds == 1:
        return _one(Options(given.seed, given.nodes, given.seconds, given.faults), given.trace)
    return lead(campaign)


def _one(options, trace):
    result = attempt(options, say if trace else None)
    if isinstance(result, Report):
        say(_line(result))
        return 0
    say(tell(result))
    return 1


def _line(report):
    return (
        f"seed {report.seed}: {report.nodes} nodes, {report.virtual_s:.1f} virtual s, {report.succeeded} of "
        f"{report.operations} operations succeeded, {report.elections} elections, trace {report.trace}"
    )


def _parse(arguments):
    parser = argparse.ArgumentParser(
        prog="scripts/simulate",
        description="Run deterministic cluster simulations with injected faults, one per seed.",
    )
    add = parser.add_argument
    add("--seed", type=int, help="first seed (default: the current time)")
    add("--seeds", type=int, metavar="COUNT", help=f"number of seeds (default: 1 with --seed, else {SEEDS})")
    add("--minutes", type=float, default=0.0, metavar="M", help="run seeds for this many minutes")
    add(
        "--nodes",
        type=int,
        default=0,
        choices=range(NODES_MAX + 1),
        help="cluster size (default: 0, chosen by the seed)",
    )
    add(
        "--seconds",
        type=float,
        default=Options(0).seconds,
        help="virtual seconds of fault injection per seed",
    )
    add(
        "--faults",
        type=_numbers,
        metavar="N,N…",
        help="inject only the planned faults with these numbers, or 'none'",
    )
    add("--trace", action="store_true", help="print every event (one seed only)")
    add("--keep-going", action="store_true", help="continue after a failure")
    add("--worker-of", type=int, default=0, metavar="PID", help=argparse.SUPPRESS)
    given = parser.parse_args(arguments)
    if (given.seeds is not None and given.seeds < 1) or given.seconds <= 0 or given.minutes < 0:
        parser.error("--seeds, --seconds and --minutes must be positive")
    if given.seeds is None:
        given.seeds = UNLIMITED if given.minutes else 1 if given.seed is not None else SEEDS
    if (given.trace or given.faults is not None) and given.seeds != 1:
        parser.error("--trace and --faults require a single --seed")
    if given.seed is None:
        given.seed = int(time.time())
    return given


def _numbers(text):
    return () if text == "none" else tuple(sorted(int(word) for word in text.split(",")))


if __name__ == "__main__":
    sys.exit(main())
