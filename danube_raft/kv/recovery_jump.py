"""The jump of revisions and IDs in a recovery, past every number that an earlier cluster may have issued.

A backup says nothing about the clusters that were recovered after it was taken. Only the time orders them, so a
recovery continues at a *floor* that rises with the wall clock, faster than a cluster issues numbers:

    number ≤ floor(t), for every number that any cluster has issued by the time t

A recovery at t starts exactly at floor(t), which preserves the invariant for any sequence of backups and recoveries.
A margin on top would put the new cluster ahead of the clock, and the next recovery inside its range.

If the state has a number at or above the floor, some clock was wrong. That number advances by `FALLBACK_INCREMENT`,
which passes the cluster that took the backup, but not other recoveries.

The constants may never change so that a floor gets lower.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from danube_raft.wire.limits import MAX_ADVANCED_ID, MAX_INTEGER

FLOOR_ORIGIN_MS: Final = 1_767_225_600_000
"""2026-01-01 UTC."""
REVISIONS_PER_MS: Final = 200
"""Keeps revisions within 14 digits until 2041. Lua, and so APISIX, rounds a longer number when it formats it."""
IDS_PER_MS: Final = 2_000
"""Higher than the rate of revisions, because one write can allocate a block of IDs."""
FALLBACK_INCREMENT: Final = 1 << 32
"""To get that far beyond its backup, a cluster would need 10,000 changes per second for five days."""


class RecoveryJump(NamedTuple):
    """The floors of one recovery. Both are 0 if the clock is unusable."""

    revision_floor: int = 0
    id_floor: int = 0

    @classmethod
    def at(cls, wall_ms: int) -> RecoveryJump:
        """The jump at a time since the Unix epoch. A time after 2097 is unusable, because it would leave few IDs."""
        elapsed_ms = wall_ms - FLOOR_ORIGIN_MS
        jump = cls(elapsed_ms * REVISIONS_PER_MS, elapsed_ms * IDS_PER_MS)
        is_clock_usable = jump.revision_floor > FALLBACK_INCREMENT and jump.id_floor <= MAX_ADVANCED_ID
        return jump if is_clock_usable else cls()

    def advance_revision(self, revision: int) -> int:
        """The revision at which the new cluster starts."""
        return _advance(revision, self.revision_floor)

    def advance_id(self, number: int) -> int:
        """The new value of a counter, or of the next lease ID. A counter at `MAX_INTEGER` is exhausted."""
        return _advance(number, self.id_floor)


def _advance(number: int, floor: int) -> int:
    return floor if number < floor else min(number + FALLBACK_INCREMENT, MAX_INTEGER)
