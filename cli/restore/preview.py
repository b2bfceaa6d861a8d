"""The text and the JSON that `restore` prints about a plan and its result."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import to_key

from ..output import cut_to, plain_key, printable, shown_key, text_value
from .cluster import Tally
from .plan import Action, KeyRestore, Plan, Version
from .undo import UndoLimit

SAMPLE_KEYS = 10
"""Keys listed per action or reason. `--dry-run` lists all keys."""
VALUE_COLUMNS = 40


def plan_lines(plan: Plan, undo_limits: list[UndoLimit], *, is_complete: bool) -> Iterator[str]:
    """List the changes and the skipped keys, then their totals, then what prevents an undo."""
    limit = None if is_complete else SAMPLE_KEYS
    by_action = _by_action(plan)
    for action, changes in by_action.items():
        yield from map(_change_line, changes[:limit])
        yield from _rest(len(changes), limit, f"to {action}")
    for name, value in list(plan.counters.items())[:limit]:
        yield f"advance the counter {shown_key(name)} to {value}"
    yield from _rest(len(plan.counters), limit, "to advance")
    for reason, keys in plan.skipped.items():
        yield f"skip {_keys(len(keys))}, because {reason}:"
        yield from (f"  {_shown(key)}" for key in keys[:limit])
        yield from _rest(len(keys), limit, "to skip")
    totals = ", ".join(f"{len(changes):,} to {action}" for action, changes in by_action.items())
    yield f"{totals}, {plan.unchanged:,} unchanged, {_skipped(plan):,} skipped"
    for reason_text in undo_limits:
        yield f"warning: this restore cannot be fully undone, because {reason_text}"


def plan_fields(plan: Plan, undo_limits: list[UndoLimit]) -> dict[str, Any]:
    """The result of `--dry-run` as JSON."""
    listed = {action.value: [_plain(change.key) for change in changes] for action, changes in _by_action(plan).items()}
    return listed | _common_fields(plan) | {"undo_limits": [limit.name.lower() for limit in undo_limits]}


def result_lines(plan: Plan, result: Tally) -> Iterator[str]:
    """List every previewed change that was not applied, then the totals."""
    if result.conflicts:
        yield f"skipped {_keys(len(result.conflicts))} that changed after the preview:"
        yield from (f"  {_shown(key)}" for key in result.conflicts)
    if result.rejected:
        yield f"skipped {_keys(len(result.rejected))} that the cluster rejected:"
        yield from (f"  {_shown(key)}: {printable(message)}" for key, message in result.rejected.items())
    totals = ", ".join(f"{count:,} {action}d" for action, count in result.done.items())
    counters = f", counters advanced: {len(plan.counters):,}" if plan.counters else ""
    skipped = {*chain.from_iterable(plan.skipped.values()), *result.conflicts, *result.rejected}
    yield f"restored: {totals}, {len(skipped):,} skipped{counters}"


def interruption_lines(plan: Plan, result: Tally) -> Iterator[str]:
    """List the previewed changes that were not applied, or may not have been, when the restore stopped early."""
    keys = [*result.conflicts, *result.rejected, *(change.key for change in result.unconfirmed)]
    keys += [(COUNTERS_PREFIX + name).encode() for name in plan.counters]
    yield f"{_keys(len(keys))} may not have been restored:"
    yield from (f"  {_shown(key)}" for key in keys[:SAMPLE_KEYS])
    yield from _rest(len(keys), SAMPLE_KEYS, "to restore")


def result_fields(plan: Plan, result: Tally) -> dict[str, Any]:
    """The result of a restore as JSON."""
    counts = {f"{action}d": count for action, count in result.done.items()}
    conflicts = list(map(_plain, result.conflicts))
    rejected = [{"key": _plain(key), "reason": message} for key, message in result.rejected.items()]
    outcome = {"conflicts": conflicts, "rejected": rejected, "start_revision": result.start_revision}
    return counts | outcome | _common_fields(plan)


def _common_fields(plan: Plan) -> dict[str, Any]:
    skipped = {reason.name.lower(): list(map(_plain, keys)) for reason, keys in plan.skipped.items()}
    return {"counters": plan.counters, "unchanged": plan.unchanged, "skipped": skipped}


def _by_action(plan: Plan) -> dict[Action, list[KeyRestore]]:
    found: dict[Action, list[KeyRestore]] = {action: [] for action in Action}
    for change in plan.changes:
        found[change.action].append(change)
    return found


def _change_line(change: KeyRestore) -> str:
    values = " -> ".join(_value(each) for each in (change.current, change.wanted) if each is not None)
    return f"{change.action}  {_shown(change.key)}  {values}"


def _value(version: Version) -> str:
    text = cut_to(VALUE_COLUMNS, text_value(version.value)[: VALUE_COLUMNS + 1]) or "(empty)"
    return f"{text} (lease {version.lease})" if version.lease else text


def _rest(count: int, limit: int | None, what: str) -> Iterator[str]:
    if limit is not None and count > limit:
        yield f"... and {count - limit:,} more {what} (--dry-run lists all keys)"


def _skipped(plan: Plan) -> int:
    return sum(map(len, plan.skipped.values()))


def _keys(count: int) -> str:
    return f"{count:,} key{'s' * (count != 1)}"


def _shown(key: bytes) -> str:
    return shown_key(to_key(key))


def _plain(key: bytes) -> Any:
    return plain_key(to_key(key))
