"""Runs consecutive simulator seeds, starting at FIRST, until one fails.

    python -m tests.mutants.run_seeds FIRST COUNT LIMIT_S

Prints a line before each seed. If a simulation raises or runs for more than LIMIT_S seconds, prints the traceback, then
the JSON object {"seed": …, "error": …} as the last line, and exits with code 1. Any exception counts: a product
assertion, a simulator check, or `InsufficientCoverage` for a run with too little activity.
"""

import json
import signal
import sys
import traceback

from tests.simulator.run import simulate
from tests.simulator.settings import Options


class SeedTimeout(BaseException):
    """A seed exceeded its time limit. This is not an Exception, so that no handler on the stack catches it."""


def _raise_timeout(signal_number, frame):
    raise SeedTimeout("timed out")


def _print_line(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def main(first_seed, seed_count, limit_s):
    signal.signal(signal.SIGALRM, _raise_timeout)
    for seed in range(first_seed, first_seed + seed_count):
        _print_line(f"seed {seed}")
        signal.alarm(limit_s)
        try:
            simulate(Options(seed))
        except (Exception, SeedTimeout) as error:  # noqa: BLE001 -- a mutant can cause any exception
            signal.alarm(0)
            traceback.print_exc()
            message = str(error).strip().split("\n", 1)[0]
            _print_line(json.dumps({"seed": seed, "error": f"{type(error).__name__}: {message}"}))
            return 1
        signal.alarm(0)
    return 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
