"""Runs consecutive simulator seeds, starting at FIRST, until one fails.

    python mutant_worlds.py FIRST COUNT LIMIT_S

Prints a line before each seed. If a simulation raises or runs for more than LIMIT_S seconds, the last line is the JSON
object {"seed": …, "says": …}, which names the exception, and the exit code is 1. Any exception counts: a product
assertion, a simulator check, or `Idle` for a run with too little activity.
"""

import json
import signal
import sys
from pathlib import Path

import danube_raft
from tests.simulator.run import simulate
from tests.simulator.settings import Options

TREE = Path(__file__).parent.parent.parent


class Endless(BaseException):
    """A seed exceeded its time limit. This is not an Exception, so that no handler on the stack catches it."""


def _stop(number, frame):
    raise Endless("it did not end")


def _say(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def main(first, count, limit_s):
    assert danube_raft.__file__ is not None
    assert Path(danube_raft.__file__).is_relative_to(TREE), f"{danube_raft.__file__} is not the package of {TREE}"
    signal.signal(signal.SIGALRM, _stop)
    for seed in range(first, first + count):
        _say(f"seed {seed}")
        signal.alarm(limit_s)
        try:
            simulate(Options(seed))
        except (Exception, Endless) as error:  # noqa: BLE001 -- whatever a fault leads to
            signal.alarm(0)
            says = str(error).strip().split("\n", 1)[0]
            _say(json.dumps({"seed": seed, "says": f"{type(error).__name__}: {says}"}))
            return 1
        signal.alarm(0)
    return 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
