"""Runs scenarios in this version, and prints a digest of each trace, or the lines of one.

python -m tests.traces.recorder [--lines] GROUP:SEED...
"""

import logging
import sys
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import NamedTuple
from unittest import mock

from tests.simulator.promise.campaign import run_combination
from tests.simulator.run import Failure, run_seed
from tests.simulator.settings import Options
from tests.simulator.trace import Trace
from tests.traces.client_fleet import Fleet
from tests.traces.scripted_leader import run_scripted_leader


class Group(NamedTuple):
    """Scenarios of one kind. `run(seed, record)` runs one, and calls `record(*details)` for each event."""

    run: Callable
    seed_count: int


def _run_fleet(seed, record):
    Fleet(seed, record).run()


def _run_cluster(seed, record):
    with _recording_simulator_events(record):
        result = run_seed(Options(seed))
    if isinstance(result, Failure):
        raise result.error


def _run_promise(series, seed, record):
    # A prime step spreads a few seeds over an enumerated series.
    with _recording_simulator_events(record):
        outcome = run_combination(series, 37 * seed)
    assert not outcome.failure, outcome.failure


def _recording_simulator_events(record):
    add = Trace.add

    def add_and_record(trace, *details, payload=None):
        add(trace, *details, payload=payload)
        record(*details)

    return mock.patch.object(Trace, "add", add_and_record)


GROUPS = {
    "clients": Group(_run_fleet, 200),
    "leader": Group(run_scripted_leader, 100),
    "cluster": Group(_run_cluster, 3),
    "three": Group(partial(_run_promise, "three"), 10),
    "five": Group(partial(_run_promise, "five"), 4),
    "sequences": Group(partial(_run_promise, "sequences"), 1),
    "disturbed": Group(partial(_run_promise, "disturbed"), 3),
    "overloaded": Group(partial(_run_promise, "overloaded"), 1),
}


class _LogRecorder(logging.Handler):
    def __init__(self, record):
        super().__init__()
        self._record = record

    def emit(self, record):
        self._record("log", record.levelname, record.getMessage())


def record_trace(scenario, write_line):
    """Run the scenario `GROUP:SEED`, and pass each line of its trace to `write_line`."""
    group, seed = scenario.split(":")

    def record(*details):
        write_line(repr(details))

    logger = logging.getLogger("danube_raft")
    with mock.patch.multiple(logger, handlers=[_LogRecorder(record)], propagate=False):
        level = logger.level
        logger.setLevel(logging.INFO)
        try:
            GROUPS[group].run(int(seed), record)
        finally:
            logger.setLevel(level)


def digest_trace(scenario):
    digest = blake2b(digest_size=16)
    record_trace(scenario, lambda line: digest.update(line.encode()))
    return digest.hexdigest()


def main(arguments):
    if arguments[0] == "--lines":
        record_trace(arguments[1], print)
        return
    for scenario in arguments:
        try:
            print(scenario, digest_trace(scenario))
        except Exception as error:
            error.add_note(f"in the scenario {scenario}")
            raise


if __name__ == "__main__":
    main(sys.argv[1:])
