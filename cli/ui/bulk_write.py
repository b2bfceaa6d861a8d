"""Writes many keys, and reports the keys that were not written in groups that share a reason.

Undo, import and the restore of one version all write a `RestorePlan`, so each key is guarded by its planned state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any

from danube_raft.errors import DanubeRaftError

from ..copying.cluster import CONFLICT_REASON, RestoreScope, RestoreTally, write_plan
from ..copying.plan import RestoreAction, RestorePlan, SkipReason
from .fields import key_json

MAX_LISTED_KEYS = 100
"""The most keys that are named in one group."""
_SKIP_REASONS: Mapping[SkipReason, str] = {
    SkipReason.EXPIRED_LEASE: "the key had a lease that is not alive here, and its TTL is unknown",
    SkipReason.OTHER_LEASE: "the live lease of another client has the key now. To take the key from it, use the "
    "command line with `--include-leased`",
}
"""Replacements for the texts that name an option of the command line."""

KeysByReason = Mapping[str, Collection[bytes]]


def key_groups_json(keys_by_reason: KeysByReason) -> list[dict[str, Any]]:
    """The reason, the number of keys and the first keys of each group that is not empty."""
    return [
        {"reason": reason, "count": len(keys), "keys": list(map(key_json, islice(keys, MAX_LISTED_KEYS)))}
        for reason, keys in keys_by_reason.items()
        if keys
    ]


def list_skipped_keys(plan: RestorePlan) -> dict[str, list[bytes]]:
    """The keys that the plan leaves out, by reason."""
    return {_SKIP_REASONS.get(reason, reason.value): keys for reason, keys in plan.skipped.items()}


def needs_ttl(plan: RestorePlan) -> bool:
    """Whether the user should be asked for a TTL."""
    return SkipReason.EXPIRED_LEASE in plan.skipped


def apply_plan(scope: RestoreScope, plan: RestorePlan, skipped_keys: KeysByReason) -> dict[str, Any]:
    """Write the changes of `plan`, and account for every key, including the further `skipped_keys`.

    An error that interrupts the writes is part of the result, because the earlier writes have been applied.
    """
    tally = RestoreTally()
    interruption = None
    try:
        write_plan(scope, plan, tally, lambda _: None)
    except DanubeRaftError as error:
        interruption = error.message

    keys_by_reason = defaultdict(list, {reason: list(keys) for reason, keys in skipped_keys.items()})
    keys_by_reason |= list_skipped_keys(plan)
    keys_by_reason[CONFLICT_REASON] += tally.conflicting_keys
    explained_keys = tally.revealed_counters.union(plan.skipped.get(SkipReason.EXPIRED_LEASE, ()))
    for key, message in tally.rejected_keys.items():
        if key not in explained_keys:
            keys_by_reason[message].append(key)
    return {
        "created": tally.applied_counts[RestoreAction.CREATE],
        "overwritten": tally.applied_counts[RestoreAction.CHANGE],
        "skipped": key_groups_json(keys_by_reason),
        "needs_ttl": needs_ttl(plan),
        "interruption": interruption,
        "unconfirmed": len(tally.unconfirmed_changes),
    }
