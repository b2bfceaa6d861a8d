"""`danube-raft lock` and `elect`: run a command while a lock is held, and see who holds it.

An election is a lock whose key has a value that others read. `lock_runner.py` runs the command.
"""

from __future__ import annotations

import os
import shutil
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..exit_codes import FAILED, NOT_FOUND
from ..options import Settings, duration_ms, plain_option, time_option, unicode_of, with_settings
from ..output import Format, fail, plain_value, printable, show, text_value
from .kv import stored

if TYPE_CHECKING:
    from danube_raft.client.record import Record

NO_COMMAND = 127
"""What a shell returns for a command that does not exist."""
TTL = "30s"
TIMEOUT = "10s"
"""Enough for a cluster to find a new leader."""

NameArgument = Annotated[
    str, typer.Argument(metavar="NAME", help="Name of the lock, such as /locks/backup.", parser=unicode_of)
]
CommandArgument = Annotated[
    list[str] | None,
    typer.Argument(metavar="COMMAND", help="What to run. Write `--` before it.", show_default=False),
]
TtlOption = Annotated[str, time_option("If this host fails, the others wait for this time.")]
WaitOption = Annotated[
    str | None, time_option("Give up if it is not free by then; 0: at once. [default: never]")
]
WhoOption = Annotated[
    bool, plain_option(None, "Only show the holder. Exit code 3 if there is none.", "--who")
]
BreakOption = Annotated[bool, plain_option(None, "Only take it away from its holder.", "--break")]


@with_settings(timeout=TIMEOUT)
def lock(
    settings: Settings,
    name: NameArgument,
    command: CommandArgument = None,
    ttl: TtlOption = TTL,
    wait: WaitOption = None,
    who: WhoOption = False,
    break_: BreakOption = False,
) -> None:
    """Run a command while no other holder of the same lock runs one.

    \b
      danube-raft lock /locks/backup -- ./backup.sh
      danube-raft lock /locks/backup --who

    Ends with the exit code of the command. If the lock is lost, the command gets SIGTERM, and SIGKILL a third of --ttl later. In
    its environment, DANUBE_RAFT_LOCK_KEY is the key of the holder, and DANUBE_RAFT_LOCK_TOKEN the create_revision of that key: a
    transaction that compares it has no effect after the lock was lost.
    """
    _take_or_show(settings, name, command, ttl, wait, who, break_, None)


@with_settings(timeout=TIMEOUT)
def elect(
    settings: Settings,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the election, such as /leaders/jobs.")],
    command: CommandArgument = None,
    value: Annotated[
        str | None,
        typer.Option(metavar="VALUE", help="What --who shows to others. [default: host and process id]"),
    ] = None,
    ttl: TtlOption = TTL,
    wait: WaitOption = None,
    who: WhoOption = False,
    break_: BreakOption = False,
) -> None:
    """Run a command while this candidate is the elected one.

    \b
      danube-raft elect /leaders/jobs --value host7:8080 -- ./scheduler
      danube-raft elect /leaders/jobs --who

    It is a lock with a value; see danube-raft lock --help.
    """
    _take_or_show(settings, name, command, ttl, wait, who, break_, value)


def _take_or_show(
    settings: Settings,
    name: str,
    command: list[str] | None,
    ttl: str,
    wait: str | None,
    who: bool,
    break_: bool,
    value: str | None,
) -> None:
    if who + break_ + bool(command) != 1:
        raise typer.BadParameter("expected one of: `-- COMMAND`, --who, --break")
    if not command:
        _show_holder(settings, name, break_)
        return
    if not hasattr(os, "fork"):
        fail("only Linux and macOS can run a command under a lock; --who and --break work here", FAILED)
    if shutil.which(command[0]) is None:
        fail(f"{command[0]}: command not found", NO_COMMAND)
    import asyncio
    import socket

    from .lock_runner import run_while_held

    data = stored(f"{socket.gethostname()}, process {os.getpid()}" if value is None else value)
    ttl_ms = duration_ms("--ttl", ttl)
    wait_ms = None if wait is None else 0 if wait == "0" else duration_ms("--wait", wait)
    store = settings.async_store()
    raise typer.Exit(asyncio.run(run_while_held(store, command, name, data, ttl_ms, wait_ms)))


def _show_holder(settings: Settings, name: str, break_: bool) -> None:
    """Show who holds the lock, and end that if `break_`."""
    from danube_raft.client.record import queue_of

    with settings.store() as store:
        queue = queue_of(name, store.get_prefix(f"{name}/", consistency="linearizable"))
        if not queue:
            fail(f"nobody holds {name!r}", NOT_FOUND)
        if break_:
            store.delete(queue[0].key)
    _show(queue[0], len(queue) - 1, settings.format(), broken=break_)


def _show(holder: Record, waiting: int, how: Format, *, broken: bool) -> None:
    created = time.localtime(holder.created_at_ms / 1_000)
    since = time.strftime("%Y-%m-%d %H:%M:%S", created) if holder.created_at_ms else "an unknown time"
    name = plain_value(holder.raw)
    shown: dict[str, Any] = {
        "holder": name,
        "since_ms": holder.created_at_ms,
        "key": holder.key,
        "token": holder.create_revision,
        "waiting": waiting,
    }
    text = printable(name) if isinstance(name, str) else text_value(holder.raw)
    if name in (None, ""):  # a program has taken it without a value
        text = f"lease {holder.key.rpartition('/')[2]}"
    simple = f"taken away from {text}, who held it since {since}" if broken else f"{text}\tsince {since}"
    row = (text, since, holder.key, holder.create_revision, waiting)
    show(how, shown, ("HOLDER", "SINCE", "KEY", "TOKEN", "WAITING"), [row], [simple])
