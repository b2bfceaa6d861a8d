"""The latencies that `scripts/bench big-delete` reports for its background clients."""

from tests.benchmarks.background_clients import Write, latencies_between


def test_latency_window_includes_write_in_flight_when_window_starts():
    writes = [Write(1.0, 0.5, 7), Write(1.9, 3.0, 8), Write(2.5, 0.1, 9), Write(3.0, 0.2, 10)]
    assert latencies_between(writes, started_at=2.0, ended_at=3.0) == [0.1, 3.0]
