"""A node's wall clock. Faults may set it to any value, and only `created_at_ms` may depend on it."""

from danube_raft.wire.entry import KIND_BATCH
from tests.simulator.schedule import MS

_EPOCH_MS = 1_700_000_000_000
_SKEW_THRESHOLD_MS = 60_000
"""A larger error can come only from a clock fault. It exceeds both the normal offset and the age of a new entry."""


class WallClock:
    """A wall clock that is `offset_ms` ahead of the true time."""

    def __init__(self, scheduler, rng):
        self.offset_ms = rng.randrange(-10_000, 10_000)
        self._schedule = scheduler

    def read(self):
        return self.unskewed_time_ms() + self.offset_ms

    def unskewed_time_ms(self):
        return _EPOCH_MS + self._schedule.now // MS

    def is_entry_time_skewed(self, entry):
        """Whether a new entry has its timestamp from a clock that a fault has skewed."""
        return entry.kind == KIND_BATCH and abs(entry.wall_ms - self.unskewed_time_ms()) > _SKEW_THRESHOLD_MS
