"""`danube-raft members`: list the members of the cluster, and change them.

The leader answers, whichever node gets the request. A change takes as long as a node needs to fetch the data, so the commands
show on standard error what they wait for. If one ends before its change is done, run it again: it goes on where it was.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..options import Settings, with_settings
from ..output import Format, heading, printable, show, show_result, warn
from .node import UNKNOWN, ask_all

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

app = typer.Typer(name="members", rich_markup_mode=None)

CHANGE_TIMEOUT = "10m"
"""A new node first fetches all data."""
REQUEST_MS = 5_000
"""If no node answers for this long, a command ends, however long it would wait for its change."""

_COLUMNS = (
    "raft_addr", "node_id", "client_addr", "kind", "is_leader", "reachable", "match_index", "lag_entries", "version",
)  # fmt: skip
VERSIONS_MS = 1_000
"""How long the list waits for the versions, which only the nodes themselves know."""

NodeArgument = Annotated[
    str, typer.Argument(metavar="NODE", help="Raft address of the member (HOST:PORT), or its node id.")
]
ForceOption = Annotated[
    bool,
    typer.Option(
        "--force",
        help="Do it even if too few healthy voters are left for a majority: the cluster may then stop until others return.",
    ),
]


@app.callback(invoke_without_command=True)
@with_settings()
def members(
    settings: Settings,
    history: Annotated[bool, typer.Option("--history", help="List the last changes instead.")] = False,
) -> None:
    """List the members of the cluster, or change them.

    Without a command: list the members, how far behind each is, and its version.
    """
    with settings.store() as store:
        if history:
            _show_history(store, settings)
        else:
            _show_members(store, settings)


@app.command()
@with_settings(timeout=CHANGE_TIMEOUT)
def add(
    settings: Settings,
    address: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="Raft address of the node, which must be running.")
    ],
    learner: Annotated[
        bool, typer.Option("--learner", help="Add it as a learner, which has the data but no vote.")
    ] = False,
    replaces: Annotated[
        str | None,
        typer.Option(
            "--replace", metavar="NODE", help="Member to remove in the same change; address or node id."
        ),
    ] = None,
) -> None:
    """Add a node once it has the data. Without --learner, a learner becomes a voter."""
    _change(
        settings,
        "is a {kind} now",
        lambda store, **wait: store.add_member(address, learner=learner, replace=replaces, **wait),
    )


@app.command()
@with_settings(timeout=CHANGE_TIMEOUT)
def promote(settings: Settings, node: NodeArgument) -> None:
    """Make a learner a voter."""
    _change(settings, "is a voter now", lambda store, **wait: store.promote_member(node, **wait))


@app.command()
@with_settings(timeout=CHANGE_TIMEOUT)
def demote(settings: Settings, node: NodeArgument, force: ForceOption = False) -> None:
    """Make a voter a learner."""
    _change(settings, "is a learner now", lambda store, **wait: store.demote_member(node, force, **wait))


@app.command()
@with_settings(timeout=CHANGE_TIMEOUT)
def remove(settings: Settings, node: NodeArgument, force: ForceOption = False) -> None:
    """Remove a member for good."""
    _change(settings, "was removed", lambda store, **wait: store.remove_member(node, force, **wait))


@app.command()
@with_settings(timeout=CHANGE_TIMEOUT)
def transfer(
    settings: Settings,
    node: Annotated[
        str | None,
        typer.Argument(metavar="NODE", help="Raft address or node id; by default the leader chooses."),
    ] = None,
) -> None:
    """Make another voter the leader."""
    _change(settings, "is the leader now", lambda store, **wait: store.transfer_leadership(node, **wait))


def _change(settings: Settings, outcome: str, change: Callable[..., dict[str, Any]]) -> None:
    """Make a change, show what it waits for, and print one line when it is done.

    `outcome` is the end of that line, and may name fields of the answer.
    """
    requests = replace(settings, timeout_ms=min(settings.timeout_ms, REQUEST_MS))
    with requests.store() as store, _progress() as progress:
        done = change(store, timeout_ms=settings.timeout_ms, progress=progress)
    node = {name: done[name] for name in ("raft_addr", "node_id")}
    show_result(settings.format(), node, printable(f"{_name(done)} {outcome.format(**done)}"))


@contextmanager
def _progress() -> Iterator[Callable[[dict[str, Any]], None]]:
    """Shows answers on standard error: on a terminal in one line, which is cleared at the end; else a line for each new
    reason to wait."""
    if sys.stderr is None:
        yield lambda _: None
        return
    terminal = sys.stderr.isatty()
    shown = ""

    def write(text: str) -> None:
        with suppress(OSError):
            print(text, end="", file=sys.stderr, flush=True)

    def progress(answer: dict[str, Any]) -> None:
        nonlocal shown
        text = _waiting(answer)
        if terminal:
            write(f"\r\x1b[K{text[: shutil.get_terminal_size().columns - 1]}")
        elif answer["waiting"] != shown:
            write(f"{text}\n")
        shown = answer["waiting"]

    try:
        yield progress
    finally:
        if terminal and shown:
            write("\r\x1b[K")


def _waiting(answer: dict[str, Any]) -> str:
    """What a change waits for, and how much is left to send."""
    parts, entries, size = [f"{_name(answer)}: {answer['waiting']}"], answer["entries"], answer["bytes"]
    if entries is not None:
        parts.append(f"{entries:,} entries to go")
    if size is not None:
        parts.append(f"{size / (1 << 20):,.1f} MiB to go")
    return printable(", ".join(parts))


def _name(answer: dict[str, Any]) -> str:
    """A node as people know it: its address first. Its id is 0 until it has answered."""
    address, node_id = answer["raft_addr"], answer["node_id"]
    return f"{address} (node {node_id})" if node_id else str(address)


def _show_members(store: MetadataStore, settings: Settings) -> None:
    rows = store.members()
    if not any(row.get("is_leader") and row.get("match_index") is not None for row in rows):
        warn("the leader does not answer, so these are the members as another node knows them")
    versions = _versions(rows, settings)
    rows = [{**row, "version": versions.get(row["client_addr"])} for row in rows]
    shown = [{**row, "version": row["version"] or UNKNOWN} for row in rows]
    cells = [[_cell(row.get(name)) for name in _COLUMNS] for row in shown]
    lines = (" ".join(map("{}={}".format, _COLUMNS, row)) for row in cells)
    show(settings.format(Format.TABLE), rows, heading(_COLUMNS), cells, lines)


def _versions(rows: list[dict[str, Any]], settings: Settings) -> dict[str, str]:
    """The version of each node that answers at its address for clients, by that address."""
    addresses = [
        row["client_addr"] for row in rows if row["client_addr"] and row.get("reachable") is not False
    ]
    if not addresses:
        return {}
    hasty = replace(settings, timeout_ms=min(settings.timeout_ms, VERSIONS_MS))
    with hasty.store() as store:
        *_, entries = ask_all(store, addresses)
    return {entry["endpoint"]: entry["version"] for entry in entries if "version" in entry}


def _show_history(store: MetadataStore, settings: Settings) -> None:
    changes = store.member_history()
    rows = [
        (
            time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(change.wall_ms / 1000)),
            change.action, change.raft_addr, change.node_id, change.reason,
        )
        for change in changes
    ]  # fmt: skip
    show(
        settings.format(Format.TABLE),
        [change._asdict() for change in changes],
        ("TIME", "ACTION", "RAFT ADDR", "NODE ID", "REASON"),
        rows,
        (
            printable(f"{when} {action} {address} (node {node}): {why}")
            for when, action, address, node, why in rows
        ),
    )


def _cell(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "" if value is None else str(value)
