"""The target latency of the window, as it shows in the limit after one late batch."""

import pytest

from danube_raft.node.kv_server.data.proposal_window import ProposalWindow
from danube_raft.wire.local import UNKNOWN_ROUND_TRIP_MS

BYTES_PER_MS = 1_000
LATENCY_MS = 8_000


@pytest.mark.parametrize(
    ("conditions", "batch_bytes", "target_ms"),
    [
        ({}, 0, 1_000),
        ({"round_trip_ms": 100}, 0, 1_400),
        ({"round_trip_ms": UNKNOWN_ROUND_TRIP_MS}, 0, 2_000),
        ({"disk_latency_ms": 500}, 0, 3_000),
        ({}, 1_000_000, 1_500),
        ({}, 4_000_000, 2_000),
        ({"foreign_lag_ms": 1_000}, 0, 3_000),
        ({"foreign_lag_ms": 9_000}, 0, 4_800),
        ({"fair_bytes_per_s": 1_500_000}, 0, 1_500),
        ({"fair_bytes_per_s": 100_000_000}, 0, 2_000),
    ],
)
def test_late_batch_shrinks_the_window_to_the_target(conditions, batch_bytes, target_ms):
    window = ProposalWindow(1 << 20)
    for name, value in {"round_trip_ms": 0, **conditions}.items():
        setattr(window, name, value)
    window.measure(BYTES_PER_MS * LATENCY_MS, 0, LATENCY_MS, timeout_ms=6_000, batch_bytes=batch_bytes)
    assert window.limit == BYTES_PER_MS * target_ms
