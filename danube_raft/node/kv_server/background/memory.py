"""Detects that the state has shrunk, and returns the unused memory to the operating system.

Memory is released whenever the state has shrunk by an eighth since the last release. A long compaction thus releases
it in several short steps. Freeing the records is not enough, for three reasons:

- Objects above 512 bytes come from `malloc`, which keeps free memory until `trim_heap` is called.
- A dict keeps its hash table when keys are removed.
- Python releases an arena of small objects only when it is empty. Cached session results and the interpreter's free
  lists occupy a little of almost every arena (`Sessions.reallocate`).

The replicated state does not change, so each node decides independently when to release memory.
"""

from __future__ import annotations

from danube_raft.config import MIB
from danube_raft.kv.machine import Machine
from danube_raft.node.system.allocator import trim_heap

SHRINK_FACTOR = 4
"""For `ShrinkDetector`, the state has shrunk when it is this many times smaller than its peak."""
RELEASE_DIVISOR = 8
MIN_SHRINK_BYTES_FOR_RELEASE = 8 * MIB
"""Memory is released only after the state has shrunk by at least this much."""
MAX_REALLOCATED_STATE_BYTES = 16 * MIB
"""A larger state keeps its hash tables and sessions, because the node serves no requests while it copies them."""
MAX_REALLOCATED_SESSION_BYTES = 2 * MIB
"""Sessions have a lower limit, because copying a session takes 20 times as long as copying a key's slot."""


class ShrinkDetector:
    """Tracks the peak size of a state. A decrease of less than `min_shrink_bytes` is ignored."""

    def __init__(self, min_shrink_bytes: int) -> None:
        self._min_shrink_bytes = min_shrink_bytes
        self._peak_bytes = 0
        self.has_shrunk = False
        """Whether the state has shrunk at any time since the last reset."""

    def reset(self) -> None:
        """Forget the peak."""
        self._peak_bytes = 0
        self.has_shrunk = False

    def observe(self, before_bytes: int, after_bytes: int) -> None:
        """Record a decrease of the size. Every peak precedes a decrease."""
        self._peak_bytes = max(self._peak_bytes, before_bytes)
        if after_bytes * SHRINK_FACTOR <= self._peak_bytes and self._peak_bytes - after_bytes >= self._min_shrink_bytes:
            self.has_shrunk = True


class MemoryRelease:
    """Decides when to release memory, and releases it."""

    def __init__(self) -> None:
        self._peak_bytes = 0
        """The largest size of the history since the last release."""

    def is_due(self, machine: Machine, before_bytes: int) -> bool:
        """Whether to call `release`. Call this after each compaction, with the previous size of the history."""
        self._peak_bytes = max(self._peak_bytes, before_bytes)
        freed_bytes = self._peak_bytes - machine.history.state_bytes
        return freed_bytes >= max(MIN_SHRINK_BYTES_FOR_RELEASE, self._peak_bytes // RELEASE_DIVISOR)

    def release(self, machine: Machine) -> None:
        """Release the memory that `machine` no longer uses."""
        self._peak_bytes = 0
        if machine.state_bytes <= MAX_REALLOCATED_STATE_BYTES:
            machine.history.shrink_hash_tables()
            if machine.sessions.cached_bytes <= MAX_REALLOCATED_SESSION_BYTES:
                machine.sessions.reallocate()
        trim_heap()
