"""One member's equal share of the rate at which the cluster commits bytes.

The windows of all nodes see the same latency, so they grow and shrink together, and a small window would stay small.
Clients that spread their writes evenly would then all end up waiting at that node. Its window may therefore grow to
this share (`kv_server/data/proposal_window.py`). This serves only flow control.
"""

from __future__ import annotations

SAMPLE_INTERVAL_MS = 500


class MemberShare:
    """The share, averaged over the last few samples."""

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self.next_sample_at = 0
        self._sampled_at = 0
        self._sampled_bytes = 0

    def sample(self, committed_bytes: int, member_count: int, now: int) -> None:
        """`committed_bytes` is the total since the process started."""
        elapsed_ms = max(now - self._sampled_at, 1)
        bytes_per_s = (committed_bytes - self._sampled_bytes) * 1_000 // elapsed_ms // max(member_count, 1)
        self.bytes_per_s = (self.bytes_per_s + bytes_per_s) // 2
        self.next_sample_at = now + SAMPLE_INTERVAL_MS
        self._sampled_at = now
        self._sampled_bytes = committed_bytes
