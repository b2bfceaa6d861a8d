"""`danube-raft history`: lists the retained changes of a key or a prefix, to find the revision that `restore` needs."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from ..options import KeyOrPrefix, KeysOnlyOption, PrefixOption, Settings, count_option, with_settings
from ..output import Format, heading, line, plain_key, show_json, shown_key, table_lines
from .key_history import changes
from .watch import show, show_header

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
) -> None:
    """List the retained changes of a key or a prefix.

    \b
      danube-raft history /config/limits
      danube-raft history /topics/ --prefix --deletes --summary

    Changes are listed oldest first, including deletes. To undo the change at revision N, run `danube-raft restore` with
    revision N-1.
    """
    how = settings.format()
    compacted: list[int] = []
    with settings.store() as store:
        if from_revision and from_revision > (current := store.revision(consistency="linearizable")) + 1:
            raise typer.BadParameter(f"--from-revision {from_revision}: the cluster is at revision {current}")
        events = changes(
            store,
            key,
            prefix=prefix,
            since=from_revision or 0,
            keys_only=keys_only or summary,
            puts=not deletes,
            on_compacted=compacted.append,
        )
        if summary:
            printed = _show_summaries(list(deque(_summaries(events), limit)), how)
        else:
            printed = _show_events(deque(events, limit) if limit else events, how)
        may_be_prefix = not printed and not prefix and store.get(key) is None
    if not printed:
        hint = "; for all keys that start with it, use --prefix" if may_be_prefix else ""
        print(f"no retained changes match {shown_key(key)}{hint}", file=sys.stderr)
    if compacted:
        print(f"changes up to revision {compacted[0]} are compacted and not listed", file=sys.stderr)


def _summaries(events: Iterable[Event]) -> Iterator[RevisionSummary]:
    for revision, group in groupby(events, attrgetter("revision")):
        together = list(group)
        puts = sum(event.kind == "put" for event in together)
        yield RevisionSummary(revision, puts, len(together) - puts, together[0].key)


def _show_summaries(summaries: list[RevisionSummary], how: Format) -> int:
    if how is Format.JSON:
        for each in summaries:
            show_json(each._asdict() | {"first_key": plain_key(each.first_key)})
    elif summaries:
        rows = [(*each[:3], shown_key(each.first_key)) for each in summaries]
        for text in table_lines(heading(RevisionSummary._fields), rows):
            line(text)
    return len(summaries)


def _show_events(events: Iterable[Event], how: Format) -> int:
    count = 0
    show_header(how)
    for event in events:
        show(event, how)
        count += 1
    return count
