"""Detects that most of the state was deleted and compacted, and returns the unused memory to the operating system.

Freeing the records is not enough, for three reasons:

- A dict keeps its hash table when keys are removed.
- Python releases an arena of small objects only when it is empty. Cached session results and the interpreter's free
  lists occupy a little of almost every arena (`Sessions.reallocate`).
- Objects above 512 bytes come from `malloc`, and glibc releases only the top of its heap until `malloc_trim` is called.
  Other C libraries lack that function.

The replicated state does not change, so each node decides independently when to release memory.
"""

from __future__ import annotations

import ctypes

from danube_raft.config import MIB
from danube_raft.kv.machine import Machine

SHRINK_FACTOR = 4
"""The state has shrunk when it is this many times smaller than its peak."""
MIN_SHRINK_BYTES_FOR_RELEASE = 8 * MIB
"""Memory is released only after the state has shrunk by at least this much."""
MAX_RELEASE_STATE_BYTES = 128 * MIB
"""A larger state releases no memory, because the node serves no requests while it copies its hash tables."""

_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)


def trim_heap() -> None:
    """Return the free pages of the C heap to the operating system."""
    if _malloc_trim is not None:
        _malloc_trim(ctypes.c_size_t(0))


class ShrinkDetector:
    """Tracks the peak size of a state. A decrease of less than `min_shrink_bytes` is ignored."""

    def __init__(self, min_shrink_bytes: int) -> None:
        self._min_shrink_bytes = min_shrink_bytes
        self._peak_bytes = 0
        self.has_shrunk = False
        """Whether the state has shrunk at any time since the last reset."""

    def reset(self) -> None:
        """Forget the peak."""
        self._peak_bytes, self.has_shrunk = 0, False

    def observe(self, before_bytes: int, after_bytes: int) -> None:
        """Record a decrease of the size. Every peak precedes a decrease."""
        self._peak_bytes = max(self._peak_bytes, before_bytes)
        if after_bytes * SHRINK_FACTOR <= self._peak_bytes and self._peak_bytes - after_bytes >= self._min_shrink_bytes:
            self.has_shrunk = True


class MemoryRelease:
    """Decides when to release memory, and releases it."""

    def __init__(self) -> None:
        self._shrink_detector = ShrinkDetector(MIN_SHRINK_BYTES_FOR_RELEASE)

    def is_due(self, machine: Machine, before_bytes: int) -> bool:
        """Whether to call `release`. Call this after each compaction, with the previous size of the history."""
        self._shrink_detector.observe(before_bytes, machine.history.state_bytes)
        return self._shrink_detector.has_shrunk and machine.state_bytes <= MAX_RELEASE_STATE_BYTES

    def release(self, machine: Machine) -> None:
        """Release the memory that `machine` no longer uses."""
        self._shrink_detector.reset()
        machine.history.shrink_hash_tables()
        machine.sessions.reallocate()
        trim_heap()
