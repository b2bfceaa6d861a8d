"""`danube-raft history`: lists the retained changes of a key or a prefix, to find the revision that `restore` needs."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..options import KeyOrPrefix, KeysOnlyOption, PrefixOption, Settings, count_option, with_settings
from ..output import Format, column_headers, format_key, format_table, key_to_json, print_line, show_json
from .key_history import retained_changes
from .watch import print_event, print_event_header

if TYPE_CHECKING:
    from danube_raft.client.record import Event


class RevisionSummary(NamedTuple):
    """The matching changes of one revision."""

    revision: int
    puts: int
    deletes: int
    first_key: str | bytes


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
    keys_only: KeysOnlyOption = False,
    consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE,
) -> None:
    """List the retained changes of a key or a prefix.

    \b
      danube-raft history /config/limits
      danube-raft history /topics/ --prefix --deletes --summary

    Changes are listed oldest first, including deletes. To undo the change at revision N, run `danube-raft restore` with
    revision N-1.
    """
    output_format = settings.format()
    compaction_revisions: list[int] = []
    with explain_consistency(consistency, "history"), settings.store() as store:
        if from_revision and from_revision > (current_revision := store.revision(consistency=consistency)) + 1:
            raise typer.BadParameter(f"--from-revision {from_revision}: the cluster is at revision {current_revision}")
        events = retained_changes(
            store,
            key,
            prefix=prefix,
            from_revision=from_revision or 0,
            keys_only=keys_only or summary,
            include_puts=not deletes,
            consistency=consistency,
            on_compacted=compaction_revisions.append,
        )
        if summary:
            printed_count = _show_summaries(list(deque(_summarize_revisions(events), limit)), output_format)
        else:
            printed_count = _show_events(deque(events, limit) if limit else events, output_format)
        should_suggest_prefix = not printed_count and not prefix and store.get(key, consistency=consistency) is None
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


def _show_summaries(summaries: list[RevisionSummary], output_format: Format) -> int:
    if output_format is Format.JSON:
        for summary in summaries:
            show_json(summary._asdict() | {"first_key": key_to_json(summary.first_key)})
    elif summaries:
        rows = [
            (summary.revision, summary.puts, summary.deletes, format_key(summary.first_key)) for summary in summaries
        ]
        for text in format_table(column_headers(RevisionSummary._fields), rows):
            print_line(text)
    return len(summaries)


def _show_events(events: Iterable[Event], output_format: Format) -> int:
    count = 0
    print_event_header(output_format)
    for event in events:
        print_event(event, output_format)
        count += 1
    return count
