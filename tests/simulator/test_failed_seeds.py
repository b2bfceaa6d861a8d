"""Replays the seeds that have failed in `scripts/simulate`. Add every seed that fails.

A seed keeps its settings and planned faults only while the simulator draws them in the same way, and any change to the
product can shift its events. A bug in the product therefore needs a dedicated test too. Seeds with assertions of their
own are in `test_simulation.py`, `test_reverted_disk.py` and `test_rolling_upgrade.py`.
"""

import pytest

from tests.simulator.promise.campaign import run_combination
from tests.simulator.run import simulate
from tests.simulator.settings import Options

SEEDS = (
    Options(9602),
    Options(9717),
    Options(300236, nodes=3),
    Options(500358, nodes=5),
    Options(650045),
    Options(680202),
    Options(720025),
    Options(850089),
    Options(870564),
    Options(1798748461),
    Options(1798852552),
    Options(1799575657),
)
OLDER_SEEDS = (
    *(Options(seed, nodes=2, seconds=15) for seed in (300, 1058)),
    *map(Options, (3, 14, 19, 24, 65, 67, 79, 94, 187, 240, 655, 1543, 1587, 1764, 5246, 8041, 100343, 100377, 100969)),
    *map(Options, (103071, 103258, 300243, 300584, 502163, 1005204, 20261239, 20261362, 20261714, 80000325)),
    *map(Options, (1798094428, 1798225393, 1798264602)),
)
"""These failed before the simulator had all of its workloads and faults, so they may no longer reach their cause."""
PROMISE_SEEDS = (
    ("overloaded", 10),
    ("overloaded", 12),
    ("disturbed", 32),
    ("disturbed", 40),
    ("stalemate", 1798813300),
    ("three", 443888506),
    ("three", 977196908),
    *(("sequences", seed) for seed in (8880048, 8880064, 8880096, 8880136, 8880139, 134000019)),
)
"""Seed 12 of `disturbed` is in the short series of `test_promise.py`."""


@pytest.mark.nightly(pinned=True)
@pytest.mark.parametrize("options", SEEDS, ids=lambda options: str(options.seed))
def test_seed_that_has_failed_passes(options):
    simulate(options)


@pytest.mark.nightly
@pytest.mark.parametrize("options", OLDER_SEEDS, ids=lambda options: str(options.seed))
def test_seed_that_has_failed_in_an_older_simulator_passes(options):
    simulate(options)


@pytest.mark.nightly(pinned=True)
@pytest.mark.parametrize(("series_name", "seed"), PROMISE_SEEDS)
def test_case_that_has_broken_a_promise_passes(series_name, seed):
    outcome = run_combination(series_name, seed)
    assert not outcome.failure, outcome.figures
