"""`danube-raft history`: lists the retained changes of a key or a prefix, and who made them when.

Scripts parse the simple output, so only tables and JSON include the audit records.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Annotated, NamedTuple, TypeVar

import typer

from ..audit_records import AUDIT_HEADERS, MAX_LOOKUP_EVENTS, audit_to_json, format_audit_cells, read_audit_records
from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..key_history import retained_changes
from ..options import (
    KeyOrPrefix,
    KeysOnlyOption,
    PrefixOption,
    Settings,
    count_option,
    option_without_env,
    with_settings,
)
from ..output import (
    Format,
    column_headers,
    event_to_json,
    format_key,
    format_table,
    format_value,
    key_to_json,
    print_line,
    show_json,
)
from .watch import print_event

if TYPE_CHECKING:
    from danube_raft.client.record import AuditRecord, Event
    from danube_raft.client.sync.store import MetadataStore

_EVENT_ROW = "{:<6}  {:>10}  {:<32}  {:<24}  {:<12}  {:<15}  {:<10}  {}"
"""The columns have fixed widths, because later events are not known yet."""


class RevisionSummary(NamedTuple):
    """The matching changes of one revision."""

    revision: int
    puts: int
    deletes: int
    first_key: str | bytes


_Change = TypeVar("_Change", bound="Event | RevisionSummary")


@with_settings(timeout="30s")
def history(
    settings: Settings,
    key: KeyOrPrefix,
    prefix: PrefixOption = False,
    deletes: Annotated[bool, typer.Option("--deletes", help="List only deletes.")] = False,
    summary: Annotated[
        bool, typer.Option("--summary", help="Print one line per revision, with its number of changes.")
    ] = False,
    from_revision: Annotated[
        int | None, count_option("Start at revision N. [default: the oldest retained revision]")
    ] = None,
    limit: Annotated[int | None, count_option("Print only the newest N lines.")] = None,
    follow: Annotated[
        bool, option_without_env(None, "Continue with new changes, until Ctrl-C or until stdout closes.", "--follow")
    ] = False,
    keys_only: KeysOnlyOption = False,
    consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE,
) -> None:
    """List the retained changes of a key or a prefix.

    \b
      danube-raft history /config/limits -o table
      danube-raft history /topics/ --prefix --deletes --summary
      danube-raft history "" --prefix --follow -o json

    Changes are listed oldest first, including deletes. To undo the change at revision N, run `danube-raft restore` with
    revision N-1. Tables and JSON include the time and cause of each change and, for admins, its user and host.

    --follow never skips a change. It waits through outages, and exits with code 1 if the next revision is compacted.
    """
    if follow and (summary or limit):
        raise typer.BadParameter("--follow cannot be combined with --summary or --limit")

    output_format = settings.format()
    compaction_revisions: list[int] = []
    with explain_consistency(consistency, "history"), settings.store() as store:
        current_revision = store.revision(consistency=consistency.value)
        if from_revision and from_revision > current_revision + 1:
            raise typer.BadParameter(f"--from-revision {from_revision}: the cluster is at revision {current_revision}")

        is_stale = consistency is CopyConsistency.STALE
        if follow:
            from .history_stream import follow_changes

            open_watch = partial(
                store.watch, key, keys_only=keys_only, puts=not deletes, exact=not prefix, consistency=consistency.value
            )
            # Ctrl-C is the normal way to stop.
            with suppress(KeyboardInterrupt):
                changes = follow_changes(store, open_watch, from_revision, current_revision, is_stale)
                _show_events(changes, output_format)
            return

        events = retained_changes(
            store,
            key,
            prefix=prefix,
            from_revision=from_revision or 0,
            to_revision=current_revision,
            keys_only=keys_only or summary,
            include_puts=not deletes,
            consistency=consistency.value,
            on_compacted=compaction_revisions.append,
        )
        if summary:
            summaries = _add_audit_records(store, deque(_summarize_revisions(events), limit), output_format, is_stale)
            printed_count = _show_summaries(list(summaries), output_format)
        else:
            changes = _add_audit_records(store, deque(events, limit) if limit else events, output_format, is_stale)
            printed_count = _show_events(changes, output_format)
        should_suggest_prefix = (
            not printed_count and not prefix and store.get(key, consistency=consistency.value) is None
        )

    if not printed_count:
        hint = "; for all keys that start with it, use --prefix" if should_suggest_prefix else ""
        print(f"no retained changes match {format_key(key)}{hint}", file=sys.stderr)
    if compaction_revisions:
        print(f"changes up to revision {compaction_revisions[0]} are compacted and not listed", file=sys.stderr)


def _summarize_revisions(events: Iterable[Event]) -> Iterator[RevisionSummary]:
    for revision, group in groupby(events, attrgetter("revision")):
        revision_events = list(group)
        puts = sum(event.kind == "put" for event in revision_events)
        yield RevisionSummary(revision, puts, len(revision_events) - puts, revision_events[0].key)


def _add_audit_records(
    store: MetadataStore, changes: Iterable[_Change], output_format: Format, is_stale: bool
) -> Iterator[tuple[_Change, AuditRecord | None]]:
    if output_format is Format.SIMPLE:
        yield from ((change, None) for change in changes)
        return
    unread_changes = iter(changes)
    while batch := list(islice(unread_changes, MAX_LOOKUP_EVENTS)):
        records = read_audit_records(store, {change.revision for change in batch}, is_stale)
        yield from ((change, records.get(change.revision)) for change in batch)


def _show_summaries(summaries: list[tuple[RevisionSummary, AuditRecord | None]], output_format: Format) -> int:
    if output_format is Format.JSON:
        for summary, record in summaries:
            show_json(summary._asdict() | {"first_key": key_to_json(summary.first_key)} | audit_to_json(record))
    elif summaries:
        headers = column_headers(RevisionSummary._fields)
        if output_format is Format.TABLE:
            headers += AUDIT_HEADERS
        rows = [[*numbers, format_key(key), *format_audit_cells(record)] for (*numbers, key), record in summaries]
        for text in format_table(headers, [row[: len(headers)] for row in rows]):
            print_line(text)
    return len(summaries)


def _show_events(events: Iterable[tuple[Event, AuditRecord | None]], output_format: Format) -> int:
    count = 0
    if output_format is Format.TABLE:
        print_line(_EVENT_ROW.format("EVENT", "REVISION", "KEY", *AUDIT_HEADERS, "VALUE"))
    for event, record in events:
        if output_format is Format.JSON:
            show_json(event_to_json(event) | audit_to_json(record))
        elif output_format is Format.TABLE:
            key = format_key(event.key)
            value = format_value(event.record.raw)
            print_line(_EVENT_ROW.format(event.kind, event.revision, key, *format_audit_cells(record), value).rstrip())
        else:
            print_event(event, output_format)
        count += 1
    return count
