"""Runs the fuzzer of the Raft core. With `-s`, it prints how often each event occurred."""

import time
from collections import Counter

import pytest

from tests.support.suite.seeds import is_sample, series

from .fuzzer.actions import ACTIONS
from .fuzzer.driver import Run

SHORT_SERIES = 60
EXPECTED_EVENTS = (
    "elections",
    "elections by late votes",
    "elections in joint consensus",
    "commits",
    "commits by an offer",
    "confirmed reads",
    "truncations",
    "log reads",
    "snapshot installations",
    "entries applied before their fsync",
    "applied entries lost from a disk",
    "stale replies to a leader of the same term",
    *[action.__name__ for action in ACTIONS],
)


@pytest.mark.slow
def test_core_is_safe_under_random_faults_and_recovers():
    seeds, counts, started_at = series(SHORT_SERIES, long=5_000), Counter(), time.process_time()
    for seed in seeds:
        try:
            Run(seed, counts).fuzz(ACTIONS)
        except Exception as error:
            error.add_note(f"replay: scripts/test tests/raft/test_fuzzer.py --seeds {seed}..{seed + 1}")
            raise
    cpu_s = time.process_time() - started_at
    print(f"\n{counts['runs']:,} runs in {cpu_s:.1f} CPU seconds, {counts['elections'] / cpu_s:.0f} elections a second")
    for event in EXPECTED_EVENTS:
        print(f"{counts[event]:>12,} {event}")
    # The seeds of a sample may miss a rare event by chance.
    if len(seeds) >= SHORT_SERIES and not is_sample():
        assert [event for event in EXPECTED_EVENTS if not counts[event]] == []
