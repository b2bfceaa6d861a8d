"""Predicts what a second restore could not undo. No I/O.

A restore is undone by restoring the revision before it. That works only if the history still has that revision, and if
each earlier version can be written again with its lease.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from danube_raft.kv.record import OVERHEAD_BYTES

from .plan import RestorePlan, is_too_large


class UndoLimit(StrEnum):
    """Why a restore cannot be undone completely."""

    HISTORY = (
        "its writes exceed the retained history (history_max_events, history_max_bytes); "
        "take a backup first with `danube-raft snapshot save`"
    )
    LEASE = "a key that is taken from its lease returns only while that lease is alive, and never if it had a TTL"
    TOO_LARGE = "a current value exceeds the size limit of a write"
    COUNTER = "a restore never decreases a counter"


class HistoryLimits(NamedTuple):
    """The limits of the cluster's history."""

    max_events: int
    max_bytes: int


def undo_limits(plan: RestorePlan, history: HistoryLimits) -> list[UndoLimit]:
    """List the reasons why `plan` cannot be undone, assuming that no other client writes."""
    changes = plan.changes
    event_bytes = sum(
        OVERHEAD_BYTES + len(change.key) + (0 if change.target is None else len(change.target.value))
        for change in changes
    )
    applies = {
        UndoLimit.HISTORY: len(changes) > history.max_events or event_bytes > history.max_bytes,
        UndoLimit.LEASE: any(change.detaches_lease for change in changes),
        UndoLimit.TOO_LARGE: any(change.current is not None and is_too_large(change.current) for change in changes),
        UndoLimit.COUNTER: bool(plan.counters),
    }
    return [limit for limit in UndoLimit if applies[limit]]
