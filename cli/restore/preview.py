"""The text and the JSON that `restore` prints about a plan and its result."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import to_key

from ..audit_records import audit_to_json, format_audit_cells
from ..copying.cluster import RestoreTally
from ..copying.plan import KeyRestore, KeyVersion, RestoreAction, RestorePlan
from ..copying.undo import UndoObstacle
from ..output import escape_controls, format_duration, format_key, format_table, format_value, key_to_json, truncate
from .authors import Author

MAX_LISTED_KEYS = 10
"""Keys listed per action or reason. `--dry-run` lists all keys."""
MAX_VALUE_WIDTH = 40
_AUTHOR_HEADERS = ("USER", "HOST", "CAUSE", "KEYS", "FIRST KEY", "LAST CHANGE")


def format_plan_lines(
    plan: RestorePlan, authors: list[Author], undo_obstacles: list[UndoObstacle], *, list_all_keys: bool
) -> Iterator[str]:
    """List the changes and the skipped keys, then all authors, the totals, and what prevents an undo."""
    limit = None if list_all_keys else MAX_LISTED_KEYS
    changes_by_action = _group_by_action(plan)
    for action, changes in changes_by_action.items():
        yield from map(_format_key_change, changes[:limit])
        yield from _format_omitted_count(len(changes), limit, f"to {action}")

    for name, value in list(plan.counters.items())[:limit]:
        yield f"advance the counter {format_key(name)} to {value}"
    yield from _format_omitted_count(len(plan.counters), limit, "to advance")

    for reason, keys in plan.skipped.items():
        yield f"skip {_format_key_count(len(keys))}, because {reason}:"
        yield from (f"  {format_key(key)}" for key in keys[:limit])
        yield from _format_omitted_count(len(keys), limit, "to skip")

    if authors:
        yield "this undoes the changes of:"
        yield from (f"  {line}" for line in format_table(_AUTHOR_HEADERS, list(map(_format_author, authors))))

    totals = ", ".join(f"{len(changes):,} to {action}" for action, changes in changes_by_action.items())
    skipped_count = sum(map(len, plan.skipped.values()))
    yield f"{totals}, {plan.unchanged_count:,} unchanged, {skipped_count:,} skipped"
    for reason_text in undo_obstacles:
        yield f"warning: this restore cannot be fully undone, because {reason_text}"


def plan_to_json(plan: RestorePlan, authors: list[Author], undo_obstacles: list[UndoObstacle]) -> dict[str, Any]:
    """The result of `--dry-run` as JSON."""
    keys_by_action = {
        action.value: [_raw_key_to_json(change.key) for change in changes]
        for action, changes in _group_by_action(plan).items()
    }
    undo_limits = [obstacle.name.lower() for obstacle in undo_obstacles]
    author_fields = [
        audit_to_json(author.last_record) | {"keys": author.key_count, "first_key": _raw_key_to_json(author.first_key)}
        for author in authors
    ]
    return keys_by_action | _common_json_fields(plan) | {"undo_limits": undo_limits, "authors": author_fields}


def format_result_lines(plan: RestorePlan, tally: RestoreTally) -> Iterator[str]:
    """List every previewed change that was not applied, then the totals."""
    if tally.conflicting_keys:
        yield f"skipped {_format_key_count(len(tally.conflicting_keys))} that changed after the preview:"
        yield from (f"  {format_key(key)}" for key in tally.conflicting_keys)
    if tally.rejected_keys:
        yield f"skipped {_format_key_count(len(tally.rejected_keys))} that the cluster rejected:"
        yield from (f"  {format_key(key)}: {escape_controls(message)}" for key, message in tally.rejected_keys.items())
    totals = ", ".join(f"{count:,} {action}d" for action, count in tally.applied_counts.items())
    counters_text = f", counters advanced: {len(plan.counters):,}" if plan.counters else ""
    skipped_keys = {*chain.from_iterable(plan.skipped.values()), *tally.conflicting_keys, *tally.rejected_keys}
    yield f"restored: {totals}, {len(skipped_keys):,} skipped{counters_text}"


def format_interrupted_restore(plan: RestorePlan, tally: RestoreTally) -> Iterator[str]:
    """List the previewed changes that were not applied, or may not have been, when the restore stopped early."""
    keys = [*tally.conflicting_keys, *tally.rejected_keys, *(change.key for change in tally.unconfirmed_changes)]
    keys += [(COUNTERS_PREFIX + name).encode() for name in plan.counters]
    yield f"{_format_key_count(len(keys))} may not have been restored:"
    yield from (f"  {format_key(key)}" for key in keys[:MAX_LISTED_KEYS])
    yield from _format_omitted_count(len(keys), MAX_LISTED_KEYS, "to restore")


def restore_result_to_json(plan: RestorePlan, tally: RestoreTally) -> dict[str, Any]:
    """The result of a restore as JSON."""
    counts = {f"{action}d": count for action, count in tally.applied_counts.items()}
    conflicts = list(map(_raw_key_to_json, tally.conflicting_keys))
    rejected = [{"key": _raw_key_to_json(key), "reason": message} for key, message in tally.rejected_keys.items()]
    outcome = {"conflicts": conflicts, "rejected": rejected, "start_revision": tally.start_revision}
    return counts | outcome | _common_json_fields(plan)


def _common_json_fields(plan: RestorePlan) -> dict[str, Any]:
    skipped = {reason.name.lower(): list(map(_raw_key_to_json, keys)) for reason, keys in plan.skipped.items()}
    return {"counters": plan.counters, "unchanged": plan.unchanged_count, "skipped": skipped}


def _group_by_action(plan: RestorePlan) -> dict[RestoreAction, list[KeyRestore]]:
    changes: dict[RestoreAction, list[KeyRestore]] = {action: [] for action in RestoreAction}
    for change in plan.changes:
        changes[change.action].append(change)
    return changes


def _format_author(author: Author) -> list[str]:
    time, user, host, cause = format_audit_cells(author.last_record)
    return [user, host, cause, f"{author.key_count:,}", format_key(author.first_key), time]


def _format_key_change(change: KeyRestore) -> str:
    values_text = " -> ".join(_format_version(version) for version in (change.current, change.target) if version)
    return f"{change.action}  {format_key(change.key)}  {values_text}"


def _format_version(version: KeyVersion) -> str:
    text = truncate(MAX_VALUE_WIDTH, format_value(version.value)[: MAX_VALUE_WIDTH + 1]) or "(empty)"
    if version.ttl_ms:
        return f"{text} (new TTL {format_duration(version.ttl_ms)})"
    return f"{text} (lease {version.lease})" if version.lease else text


def _format_omitted_count(count: int, limit: int | None, description: str) -> Iterator[str]:
    if limit is not None and count > limit:
        yield f"... and {count - limit:,} more {description} (--dry-run lists all keys)"


def _format_key_count(count: int) -> str:
    noun = "key" if count == 1 else "keys"
    return f"{count:,} {noun}"


def _raw_key_to_json(key: bytes) -> Any:
    return key_to_json(to_key(key))
