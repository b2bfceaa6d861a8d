"""Predicts what a second restore could not undo. No I/O.

A restore is undone by restoring the revision before it. That works only if the history still has that revision, and if
each earlier version can be written again with its lease.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from danube_raft.kv.record import RECORD_OVERHEAD_BYTES

from .plan import RestorePlan, is_too_large


class UndoObstacle(StrEnum):
    """Why a restore cannot be undone completely."""

    HISTORY = (
        "its writes exceed the retained history (history_max_events, history_max_bytes, history_retention_revisions); "
        "take a backup first with `danube-raft snapshot save`"
    )
    LEASE = "a key that is taken from its lease returns only while that lease is alive, or with a new TTL"
    TOO_LARGE = "a current value exceeds the size limit of a write"
    COUNTER = "a restore never decreases a counter"


class HistoryLimits(NamedTuple):
    """The limits of the cluster's history."""

    max_events: int
    max_bytes: int


def find_undo_obstacles(plan: RestorePlan, history_limits: HistoryLimits, max_request_bytes: int) -> list[UndoObstacle]:
    """List the reasons why `plan` cannot be undone, assuming that no other client writes."""
    changes = plan.changes
    event_bytes = sum(
        RECORD_OVERHEAD_BYTES + len(change.key) + (0 if change.target is None else len(change.target.value))
        for change in changes
    )
    does_obstacle_apply = {
        UndoObstacle.HISTORY: len(changes) > history_limits.max_events or event_bytes > history_limits.max_bytes,
        UndoObstacle.LEASE: any(change.detaches_lease for change in changes),
        UndoObstacle.TOO_LARGE: any(
            change.current is not None and is_too_large(change.current, max_request_bytes) for change in changes
        ),
        UndoObstacle.COUNTER: bool(plan.counters),
    }
    return [obstacle for obstacle in UndoObstacle if does_obstacle_apply[obstacle]]
