"""Selects the revision for `restore --before TIME`. No I/O.

Revisions carry the leader's wall clock, which can jump, also at a failover. Their times may then cross TIME repeatedly:

    revision    5      6      7      8
    time      09:58  10:01  09:59  10:02        TIME = 10:00
                ^ earliest    ^ latest

The earliest crossing is selected, because it alone undoes every change that is dated TIME or later. It may undo more
than the user intends, so the preview names both, and `--yes` cannot confirm the choice.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from ..timestamps import format_time

if TYPE_CHECKING:
    from danube_raft.client.record import AuditRecord


class PointInTime(NamedTuple):
    """The revision that a time selects."""

    time_ms: int
    revision: int
    latest_revision: int
    """The last revision that is dated before the time. It exceeds `revision` only after a clock jump."""
    audit_records: Mapping[int, AuditRecord]
    """The records of `revision` and its successor, as far as they are known."""

    @property
    def is_ambiguous(self) -> bool:
        """Whether the clock has jumped across the time."""
        return self.latest_revision > self.revision

    @property
    def is_after_history(self) -> bool:
        """Whether the history ends before the time."""
        times_ms = [record.time_ms for record in self.audit_records.values()]
        return bool(times_ms) and max(times_ms) < self.time_ms

    def format_lines(self, is_backup: bool) -> Iterator[str]:
        """The first lines of the preview."""
        time_text = format_time(self.time_ms)
        if not self.is_after_history:
            yield f"the state before {time_text} is revision {self.revision}"
        elif is_backup:
            yield f"warning: the backup ends at revision {self.revision}, and may lack changes made before {time_text}"
        else:
            yield f"no revision is dated {time_text} or later; the newest is revision {self.revision}"
        for revision, record in sorted(self.audit_records.items()):
            yield f"  revision {revision} was written at {format_time(record.time_ms)}"
        if self.is_ambiguous:
            yield (
                f"warning: the cluster's clock has jumped, and revision {self.latest_revision} is also dated before "
                f"{time_text}. To keep the changes up to that revision, use --revision {self.latest_revision}"
            )


def select_point_in_time(
    time_ms: int,
    crossings: tuple[int | None, int | None],
    retained_revisions: range,
    read_records: Callable[[list[int]], Mapping[int, AuditRecord]],
) -> PointInTime:
    """Select from the earliest and the latest crossing. Raises Rejected if the earliest is not retained."""
    from danube_raft.errors import Rejected

    earliest, latest = crossings
    if earliest is None:
        problem = f"cannot find the state before {format_time(time_ms)}"
        remedy = "Use --revision N"
        # After a recovery or an upgrade, the oldest revisions have no record.
        undated_count = bisect_left(retained_revisions, True, key=lambda revision: bool(read_records([revision])))
        first_revision = retained_revisions.start + undated_count
        records = read_records([first_revision]) if undated_count else {}
        if records:
            last_undated = first_revision - 1
            first_time_ms = records[first_revision].time_ms
            if first_time_ms == time_ms:
                return PointInTime(time_ms, last_undated, latest or last_undated, records)
            remedy = f"To undo all changes from {format_time(first_time_ms)} on, use --revision {last_undated}"

        if latest is None:
            raise Rejected(
                f"{problem}: no retained revision is known to be that old. {remedy}, or read the keys from an earlier "
                "backup with --from BACKUP"
            )
        raise Rejected(
            f"{problem}: the cluster's clock has jumped, and the oldest known time is later. To restore the last "
            f"revision that is dated earlier, use --revision {latest}"
        )
    return PointInTime(time_ms, earliest, latest or earliest, read_records([earliest, earliest + 1]))
