"""`danube-raft watch`: print changes as they happen, or run a command for each, until Ctrl-C, --count or --wait.

A command receives the event as JSON on stdin, and its type, key and revision in environment variables. The next event
is handled after the command exits. If the command fails, the watch stops with an error that gives the revision to
resume from, so that no change is silently missed.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from danube_raft.errors import Rejected

from ..options import (
    KeyOrPrefix,
    KeysOnlyOption,
    PrefixOption,
    Settings,
    count_option,
    duration_option,
    key_to_env_value,
    option_without_env,
    parse_duration_ms,
    with_settings,
)
from ..output import (
    Format,
    compact_json,
    event_to_json,
    format_key,
    format_value,
    print_line,
    show_json,
    suggest_prefix,
)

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
    initial: Annotated[
        bool, typer.Option("--initial", help="First report each existing key as a put, then the changes.")
    ] = False,
    prev: Annotated[bool, typer.Option("--prev", help="Include the previous record in JSON output.")] = False,
    keys_only: KeysOnlyOption = False,
    latest: Annotated[
        bool,
        typer.Option("--latest", help="If changes arrive too fast, report only the latest change of each key."),
    ] = False,
    count: Annotated[int | None, count_option("Exit after N changes.")] = None,
    wait: Annotated[
        str | None,
        duration_option(
            "Exit with code 1 after this time. A running --exec command finishes first. [default: unlimited]"
        ),
    ] = None,
    command: Annotated[
        str | None,
        option_without_env(
            "COMMAND",
            "Run this shell command for each change, one at a time. It receives the change as JSON on stdin, and the "
            "environment variables DANUBE_RAFT_EVENT (put or delete), DANUBE_RAFT_EVENT_KEY and "
            "DANUBE_RAFT_EVENT_REVISION.",
            "--exec",
        ),
    ] = None,
) -> None:
    """Watch a key or a prefix and print its changes.

    Runs until Ctrl-C, until the --exec command fails or, without --exec, until stdout closes. After a lost
    connection, the watch resumes without missing a change.
    """
    from .watch_events import WatchEvents, WatchQuery

    if initial and from_revision is not None:
        raise typer.BadParameter("use --initial or --from-revision, not both")
    wait_ms = None if wait is None else parse_duration_ms("--wait", wait)
    if wait_ms is not None:
        settings = replace(settings, timeout_ms=min(settings.timeout_ms, wait_ms))

    query = WatchQuery(
        key=key,
        prefix=prefix,
        from_revision=from_revision,
        initial=initial,
        prev=prev,
        keys_only=keys_only,
        latest=latest,
        wait_ms=wait_ms,
        has_command=command is not None,
    )

    output_format = settings.format()
    if hint := suggest_prefix(key, is_prefix=prefix):
        print(f"watching only the {'prefix' if prefix else 'key'} {format_key(key)}{hint}", file=sys.stderr)
    if command is None and output_format is Format.TABLE:
        _print_row("EVENT", "REVISION", "KEY", "VALUE")

    # Ctrl-C is the normal way to stop a watch.
    with suppress(KeyboardInterrupt), settings.store() as store, ExitStack() as stack:
        run_shell = _run_unguarded_shell
        if command is not None and hasattr(os, "fork"):
            from .watch_runner import ShellRunner

            run_shell = stack.enter_context(ShellRunner()).run
        for event_count, event in enumerate(WatchEvents(store, settings, query), 1):
            if command is None:
                print_event(event, output_format)
            else:
                run_event_command(run_shell, command, event, initial=initial)
            if event_count == count:
                return


def _run_unguarded_shell(command: str, variables: dict[str, str], stdin: bytes) -> int:
    return subprocess.run(command, shell=True, input=stdin, env=os.environ | variables, check=False).returncode  # noqa: S602 -- the user's own command


def run_event_command(
    run_shell: Callable[[str, dict[str, str], bytes], int], command: str, event: Event, *, initial: bool
) -> None:
    """Run a shell command for one event. Raises Rejected if it fails."""
    event_environment = {
        "DANUBE_RAFT_EVENT": event.kind,
        "DANUBE_RAFT_EVENT_KEY": key_to_env_value(event.key),
        "DANUBE_RAFT_EVENT_REVISION": str(event.revision),
    }
    exit_code = run_shell(command, event_environment, compact_json(event_to_json(event)).encode())
    if exit_code:
        remedy = f"to resume at this change, use --from-revision {event.revision}"
        if initial:
            # The revision of an existing key may have been compacted.
            remedy = f"to start from the current state, run the watch again; {remedy} instead of --initial"
        raise Rejected(f"the command exited with code {exit_code} for {format_key(event.key)}: {remedy}")


def print_event(event: Event, output_format: Format) -> None:
    """Print one event."""
    key = format_key(event.key)
    raw = event.record.raw
    if output_format is Format.JSON:
        show_json(event_to_json(event))
    elif output_format is Format.TABLE:
        _print_row(event.kind, str(event.revision), key, format_value(raw))
    else:
        fields = [event.kind, str(event.revision), key]
        print_line("\t".join(fields if raw is None else [*fields, format_value(raw)]))


def _print_row(kind: str, revision: str, key: str, value: str) -> None:
    """Print a row with fixed column widths, because later events are not known yet."""
    print_line(f"{kind:<6}  {revision:>10}  {key:<32}  {value}".rstrip())
