"""`danube-raft watch`: print changes as they happen, or run a command for each, until Ctrl-C or --count.

A command receives the event as JSON on stdin, and its type, key and revision in environment variables. The next event
is handled after the command exits. If the command fails, the watch stops with an error that gives the revision to
resume from, so that no change is silently missed.
"""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from ..options import (
    KeyOrPrefix,
    KeysOnlyOption,
    PrefixOption,
    Settings,
    count_option,
    plain_option,
    variable_of,
    with_settings,
)
from ..output import Format, json_text, line, plain_event, show_json, shown_key, text_value

if TYPE_CHECKING:
    from danube_raft.client.record import Event


@with_settings()
def watch(
    settings: Settings,
    key: KeyOrPrefix,
    prefix: PrefixOption = False,
    from_revision: Annotated[
        int | None, count_option("Start at revision N, which may be in the past. [default: now]")
    ] = None,
    prev: Annotated[bool, typer.Option("--prev", help="Include the previous record in JSON output.")] = False,
    keys_only: KeysOnlyOption = False,
    latest: Annotated[
        bool,
        typer.Option("--latest", help="If changes arrive too fast, report only the latest change of each key."),
    ] = False,
    count: Annotated[int | None, count_option("Exit after N changes.")] = None,
    command: Annotated[
        str | None,
        plain_option(
            "COMMAND",
            "Run this shell command for each change, one at a time. It receives the change as JSON on stdin, and the environment variables "
            "DANUBE_RAFT_EVENT (put or delete), DANUBE_RAFT_EVENT_KEY and DANUBE_RAFT_EVENT_REVISION.",
            "--exec",
        ),
    ] = None,
) -> None:
    """Watch a key or a prefix and print its changes.

    Runs until Ctrl-C. After a lost connection, the watch resumes without missing a change.
    """
    how = settings.format()
    seen = 0
    if not prefix and key.endswith(("/", "*")):
        print(f"watching only the key {key}; for all keys that start with it, use --prefix", file=sys.stderr)
    if command is None:
        show_header(how)
    try:
        with (
            settings.store() as store,
            store.watch(key, from_revision=from_revision, prev=prev, keys_only=keys_only, latest=latest) as events,
        ):
            for event in events:
                if not prefix and event.key != key:
                    continue
                if command is None:
                    show(event, how)
                else:
                    run(command, event)
                seen += 1
                if seen == count:
                    return
    except KeyboardInterrupt:
        # Ctrl-C is the normal way to stop a watch.
        return


def run(command: str, event: Event) -> None:
    """Run a shell command for one event. Raises Rejected if it fails."""
    variables = {
        "DANUBE_RAFT_EVENT": event.kind,
        "DANUBE_RAFT_EVENT_KEY": variable_of(event.key),
        "DANUBE_RAFT_EVENT_REVISION": str(event.revision),
    }
    done = subprocess.run(  # noqa: S602 -- the user's own command; stored data is passed only in the environment and on stdin
        command,
        shell=True,
        input=json_text(plain_event(event)).encode(),
        env=os.environ | variables,
        check=False,
    )
    if done.returncode:
        from danube_raft.errors import Rejected

        raise Rejected(
            f"the command exited with code {done.returncode} for {shown_key(event.key)}: to resume at this change, use --from-revision {event.revision}"
        )


def show_header(how: Format) -> None:
    """Print the header for the events that follow, if the format has one."""
    if how is Format.TABLE:
        _row("EVENT", "REVISION", "KEY", "VALUE")


def show(event: Event, how: Format) -> None:
    """Print one event."""
    key, raw = shown_key(event.key), event.record.raw
    if how is Format.JSON:
        show_json(plain_event(event))
    elif how is Format.TABLE:
        _row(event.kind, str(event.revision), key, text_value(raw))
    else:
        fields = [event.kind, str(event.revision), key]
        line("\t".join(fields if raw is None else [*fields, text_value(raw)]))


def _row(kind: str, revision: str, key: str, value: str) -> None:
    """Print a row with fixed column widths, because later events are not known yet."""
    line(f"{kind:<6}  {revision:>10}  {key:<32}  {value}".rstrip())
