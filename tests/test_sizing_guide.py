"""The worked example in docs/operate/size.md follows the rules that a node applies."""

from math import ceil
from pathlib import Path

from danube_raft.config import MIB, Config
from danube_raft.kv.limits import QUOTA_BYTES_PER_VERSION
from danube_raft.kv.record import DELETE_RESERVE_BYTES_PER_KEY, RECORD_OVERHEAD_BYTES
from danube_raft.node.memory_budget import required_memory_bytes

GUIDE = Path(__file__).parents[1] / "docs/operate/size.md"
KEYS = 1_000_000
KEY_AND_VALUE_BYTES = 24 + 256


def test_worked_example_matches_sizing_rule():
    versions = KEYS + Config().history_max_events
    store_bytes = versions * (KEY_AND_VALUE_BYTES + RECORD_OVERHEAD_BYTES) + KEYS * DELETE_RESERVE_BYTES_PER_KEY
    quota_used_bytes = versions * (KEY_AND_VALUE_BYTES + QUOTA_BYTES_PER_VERSION)
    text = " ".join(GUIDE.read_text().split())
    assert f"The total is {ceil(store_bytes / MIB)} MiB" in text
    assert f"That is {required_memory_bytes(store_bytes) // MIB:,} MiB" in text
    assert f"or {ceil(quota_used_bytes / MIB)} MiB in all" in text
