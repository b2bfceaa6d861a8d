"""`danube-raft import FILE`: writes or previews the plan, and reports every key that is left out."""

from __future__ import annotations

from typing import Any, NamedTuple

import typer

from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import to_key

from ..copying.cluster import CONFLICT_REASON, RestoreScope, RestoreTally, write_plan
from ..copying.dump_format import Dump
from ..copying.dump_import import plan_import
from ..copying.omissions import SKIP_OPTION, fail_for_omissions
from ..copying.plan import RestorePlan, SkipReason
from ..exit_codes import FAILED
from ..options import Settings
from ..output import column_headers, escape_controls, format_key, show, warn, warn_if_incomplete
from ..progress import ProgressBar
from .dry_run import show_changes

_FIELD_BY_REASON = {SkipReason.EXPIRED_LEASE: "without_lease_ttl", SkipReason.LOCK: "locks", SkipReason.USER: "users"}


class ImportOptions(NamedTuple):
    """The options of the command."""

    file: str
    ttl_ms: int
    include_leased: bool
    skip_unsupported: bool
    dry_run: bool


def run_import(settings: Settings, dump: Dump, options: ImportOptions) -> None:
    """Run the command. Raises typer.Exit if a key is left out."""
    tally = RestoreTally()
    with settings.store(raw=True) as store, ProgressBar("comparing") as progress, gc_paused():
        scope = RestoreScope(store, b"", exact=False)
        plan, rejected_keys, possible_counters = plan_import(scope, dump, options.ttl_ms, options.include_leased)
        if (keys := plan.skipped.get(SkipReason.EXPIRED_LEASE)) and not options.skip_unsupported:
            raise typer.BadParameter(
                f"nothing was imported, because {options.file} lacks the TTL of keys that had a lease ({len(keys):,}, "
                f"such as {format_key(keys[0])}). Pass --lease-ttl TIME to import them, or {SKIP_OPTION} to leave "
                "them out"
            )
        if not options.dry_run:
            progress.start_phase("importing", len(plan.changes), "keys")
            with warn_if_incomplete("import"):
                write_plan(scope, plan, tally, progress.set_completed_count)

    failed_keys = tally.rejected_keys | dict.fromkeys(tally.conflicting_keys, CONFLICT_REASON)
    # The write that has revealed a counter is no failure.
    reasons = rejected_keys | {key: reason for key, reason in failed_keys.items() if key not in tally.revealed_counters}
    for reason, keys in plan.skipped.items():
        if reason is not SkipReason.COUNTER:
            reasons |= dict.fromkeys(keys, reason)
    _print_summary(settings, dump, plan, reasons, options.dry_run)

    unproven_keys = [key for key in possible_counters if key not in failed_keys]
    if unproven_keys:
        warn(
            f"{'would be ' if options.dry_run else ''}imported as ordinary keys, because the file does not mark them "
            f"as counters: {len(unproven_keys):,}, such as {format_key(unproven_keys[0])}. To import /counters/NAME as "
            "a counter, delete the key, run `danube-raft next-id NAME`, and import the file again"
        )
    fail_for_omissions(len(reasons) + len(unproven_keys), options.skip_unsupported, options.dry_run)
    if dump.missing_key_count or tally.failure_count:
        raise typer.Exit(FAILED)


def _print_summary(settings: Settings, dump: Dump, plan: RestorePlan, reasons: dict[bytes, str], dry_run: bool) -> None:
    """Print how many keys were imported, or the changes of a dry run, and why each other key was not."""
    refused = {_name_key(key): reasons[key] for key in sorted(reasons)}
    fields: dict[str, Any] = {
        "imported": len(dump.versions.keys() - reasons.keys()),
        **{name: len(plan.skipped.get(reason, ())) for reason, name in _FIELD_BY_REASON.items()},
        "missing": dump.missing_key_count,
        "refused": refused,
    }
    lines = [f"refused {escape_controls(key)}: {escape_controls(reason)}" for key, reason in refused.items()]
    if count := dump.missing_key_count:
        lines.append(f"missing from the file: {count} of the keys that were found; was it created with --limit?")

    if dry_run:
        keys_by_action: dict[str, list[str | bytes]] = {
            "create": [to_key(key) for key, _, current in plan.changes if current is None],
            "update": [to_key(key) for key, _, current in plan.changes if current is not None],
            "advance": [COUNTERS_PREFIX + name for name in plan.counters],
        }
        show_changes(settings.format(), keys_by_action, fields, lines)
    else:
        row = [*list(fields.values())[:-1], len(refused)]
        lines.insert(0, f"imported: {fields['imported']}")
        show(settings.format(), fields, column_headers(fields), [row], lines)


def _name_key(key: bytes) -> str:
    """A name in a JSON object must be text."""
    text = to_key(key)
    return text if isinstance(text, str) else format_key(key)
