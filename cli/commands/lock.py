"""`danube-raft lock` and `elect`: run a command while holding a lock, show the holder, or break the lock.

An election is a lock whose key has a value that other clients read. `lock_runner.py` runs the command.
"""

from __future__ import annotations

import os
import shutil
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from ..exit_codes import FAILED, NOT_FOUND
from ..options import (
    Settings,
    duration_option,
    option_without_env,
    parse_duration_ms,
    parse_text_argument,
    with_settings,
)
from ..output import Format, escape_controls, fail, format_value, show, value_to_json
from .kv import encode_value_argument

if TYPE_CHECKING:
    from danube_raft import MetadataStore
    from danube_raft.client.record import Record

COMMAND_NOT_FOUND = 127
"""The exit code of a shell for a command that is not found."""
DEFAULT_TTL = "30s"
REQUEST_TIMEOUT = "10s"
"""Long enough for a cluster to elect a new leader."""

LockNameArgument = Annotated[
    str, typer.Argument(metavar="NAME", help="Name of the lock, such as /locks/backup.", parser=parse_text_argument)
]
CommandArgument = Annotated[
    list[str] | None,
    typer.Argument(metavar="COMMAND", help="Command to run, preceded by `--`.", show_default=False),
]
TtlOption = Annotated[
    str, duration_option("TTL of the lock's lease. If this host fails, the lock is released after this time.")
]
WaitOption = Annotated[
    str | None,
    duration_option("Maximum time to wait for the lock, or 0 to fail immediately if it is held. [default: unlimited]"),
]
ShowHolderOption = Annotated[
    bool, option_without_env(None, "Show the current holder and exit. Exit code 3 if there is no holder.", "--who")
]
ForceReleaseOption = Annotated[
    bool, option_without_env(None, "Forcibly release the lock from its current holder and exit.", "--break")
]


class LockCommand(TyperCommand):
    """Accepts options only before COMMAND. Typer would take them from anywhere, and so out of the job's arguments."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Raise a usage error if a word of COMMAND starts with a dash, unless `--` precedes COMMAND."""
        options: list[Any] = [parameter for parameter in self.params if parameter.param_type_name == "option"]
        flags_with_value = {flag for option in options if not option.is_flag for flag in option.opts}
        argument_count = 0  # NAME, and then the words of COMMAND
        words = iter(args)
        for word in words:
            if word == "-" or not word.startswith("-"):
                argument_count += 1
            elif argument_count > 1 and not ctx.resilient_parsing:
                flag = word.partition("=")[0]
                ctx.fail(f"{flag} follows COMMAND: write `{ctx.info_name} NAME [OPTIONS] -- COMMAND [ARGUMENTS]`")
            elif word == "--":
                break
            elif word in flags_with_value:
                next(words, None)
        return super().parse_args(ctx, args)


@with_settings(timeout=REQUEST_TIMEOUT)
def lock(
    settings: Settings,
    name: LockNameArgument,
    command: CommandArgument = None,
    ttl: TtlOption = DEFAULT_TTL,
    wait: WaitOption = None,
    who: ShowHolderOption = False,
    break_: ForceReleaseOption = False,
) -> None:
    """Run a command while holding a distributed lock.

    \b
      danube-raft lock /locks/backup -- ./backup.sh
      danube-raft lock /locks/backup --who

    Exits with the exit code of the command. If the lock is lost, the command receives SIGTERM, and SIGKILL a third of
    --ttl later.

    In the command's environment, DANUBE_RAFT_LOCK_KEY is the holder's key, and DANUBE_RAFT_LOCK_TOKEN is a fencing
    token: the create_revision of that key. A transaction that compares the token has no effect once the lock is lost.
    """
    _dispatch_lock_command(settings, name, command, ttl, wait, who, break_, None)


@with_settings(timeout=REQUEST_TIMEOUT)
def elect(
    settings: Settings,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the election, such as /leaders/jobs.")],
    command: CommandArgument = None,
    value: Annotated[
        str | None,
        typer.Option(
            metavar="VALUE",
            help="Value that --who shows for this candidate. [default: host name and process ID]",
        ),
    ] = None,
    ttl: TtlOption = DEFAULT_TTL,
    wait: WaitOption = None,
    who: ShowHolderOption = False,
    break_: ForceReleaseOption = False,
) -> None:
    """Campaign in an election and run a command as leader.

    \b
      danube-raft elect /leaders/jobs --value host7:8080 -- ./scheduler
      danube-raft elect /leaders/jobs --who

    An election is a lock with a value. See `danube-raft lock --help` for signals and the fencing token.
    """
    _dispatch_lock_command(settings, name, command, ttl, wait, who, break_, value)


def _dispatch_lock_command(
    settings: Settings,
    name: str,
    command: list[str] | None,
    ttl: str,
    wait: str | None,
    should_show_holder: bool,
    should_force_release: bool,
    value: str | None,
) -> None:
    actions = [should_show_holder, should_force_release, bool(command)]
    if actions.count(True) != 1:
        raise typer.BadParameter("expected one of: `-- COMMAND`, --who, --break")
    if not command:
        _show_holder(settings, name, should_force_release)
        return

    if not hasattr(os, "fork"):
        fail(
            "running a command under a lock requires Linux or macOS; only --who and --break work on this system",
            FAILED,
        )
    if shutil.which(command[0]) is None:
        exists = os.sep in command[0] and os.access(command[0], os.F_OK)
        fail(f"{command[0]}: {'not an executable file' if exists else 'command not found'}", COMMAND_NOT_FOUND)

    import asyncio
    import socket

    from .lock_runner import run_command_under_lock

    if value is None:
        value = f"{socket.gethostname()}, process {os.getpid()}"
    encoded_value = encode_value_argument(value)
    ttl_ms = parse_duration_ms("--ttl", ttl)
    wait_ms = None if wait is None else parse_duration_ms("--wait", wait, allows_zero=True)
    store = settings.async_store()
    raise typer.Exit(asyncio.run(run_command_under_lock(store, command, name, encoded_value, ttl_ms, wait_ms)))


def _show_holder(settings: Settings, name: str, should_force_release: bool) -> None:
    """Show the holder of the lock. With `should_force_release`, also delete the holder's key."""
    from danube_raft.client.record import check_lock_waiters, sort_lock_queue

    with settings.store() as store:
        queue = sort_lock_queue(name, store.get_prefix(f"{name}/", consistency="linearizable"))
        if not queue:
            fail(f"lock {name!r} is not held", NOT_FOUND)
        check_lock_waiters(name, queue[:1])
        if should_force_release:
            _delete_holder(store, name, queue[0])
    _print_holder(queue[0], len(queue) - 1, settings.format(), was_released=should_force_release)


def _delete_holder(store: MetadataStore, name: str, holder: Record) -> None:
    from danube_raft import Key, when

    key = Key(holder.key)
    # A holder that has only written a new value is still the same holder.
    is_same_holder = key.has(create_revision=holder.create_revision, lease=holder.lease)
    if not store.txn(when(is_same_holder).then(key.delete())):
        fail(f"cannot break lock {name!r}: the key {holder.key!r} has just changed. Check it with --who", FAILED)


def _print_holder(holder: Record, waiter_count: int, output_format: Format, *, was_released: bool) -> None:
    created_at = datetime.fromtimestamp(holder.created_at_ms / 1_000, UTC).astimezone()
    held_since_text = created_at.isoformat(" ", "milliseconds") if holder.created_at_ms else "an unknown time"

    holder_value = value_to_json(holder.raw)
    fields: dict[str, Any] = {
        "holder": holder_value,
        "since_ms": holder.created_at_ms,
        "key": holder.key,
        "token": holder.create_revision,
        "waiting": waiter_count,
    }

    text = escape_controls(holder_value) if isinstance(holder_value, str) else format_value(holder.raw)
    if holder_value in (None, ""):  # a client acquired the lock without a value
        text = f"lease {holder.lease or holder.key.rpartition('/')[2]}"
    since = f"since {held_since_text.partition('.')[0]}"  # Scripts parse whole seconds without a zone.
    summary = f"released the lock held by {text} {since}" if was_released else f"{text}\t{since}"
    row = (text, held_since_text, holder.key, holder.create_revision, waiter_count)
    show(output_format, fields, ("HOLDER", "SINCE", "KEY", "TOKEN", "WAITING"), [row], [summary])
