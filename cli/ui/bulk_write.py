"""Writes many keys, and reports the keys that were not written in groups that share a reason.

Undo and import both write a `RestorePlan`, so each key is guarded by the state in which the plan found it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any

from danube_raft.errors import DanubeRaftError

from ..restore.cluster import RestoreScope, RestoreTally, write_plan
from ..restore.plan import RestoreAction, RestorePlan
from .fields import key_json

MAX_LISTED_KEYS = 100
"""The most keys that are named in one group."""
CONFLICT_REASON = "another client has written the key in the meantime"

KeysByReason = Mapping[str, Collection[bytes]]


def key_groups_json(keys_by_reason: KeysByReason) -> list[dict[str, Any]]:
    """The reason, the number of keys and the first keys of each group that is not empty."""
    return [
        {"reason": reason, "count": len(keys), "keys": list(map(key_json, islice(keys, MAX_LISTED_KEYS)))}
        for reason, keys in keys_by_reason.items()
        if keys
    ]


def apply_plan(scope: RestoreScope, plan: RestorePlan, skipped_keys: KeysByReason) -> dict[str, Any]:
    """Write the changes of `plan`, and account for every key, including the `skipped_keys`.

    An error that interrupts the writes is part of the result, because the earlier writes have been applied.
    """
    tally = RestoreTally()
    interruption = None
    try:
        write_plan(scope, plan, tally, lambda _: None)
    except DanubeRaftError as error:
        interruption = error.message

    keys_by_reason = defaultdict(list, {reason: list(keys) for reason, keys in skipped_keys.items()})
    keys_by_reason[CONFLICT_REASON] += tally.conflicting_keys
    for key, message in tally.rejected_keys.items():
        keys_by_reason[message].append(key)
    return {
        "created": tally.applied_counts[RestoreAction.CREATE],
        "overwritten": tally.applied_counts[RestoreAction.CHANGE],
        "skipped": key_groups_json(keys_by_reason),
        "interruption": interruption,
        "unconfirmed": len(tally.unconfirmed_changes),
    }
