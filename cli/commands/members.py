"""`danube-raft members`: list the members of the cluster and change the membership.

The leader handles these requests, whichever node receives them. A change lasts until the affected node has caught up,
so the commands report their progress on stderr. An interrupted command resumes the change when it is run again.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from danube_raft.errors import DanubeRaftError, NoLeader

from ..options import Settings, with_settings
from ..output import Format, column_headers, escape_controls, show, show_result, warn
from ..progress import redraw_line, write_stderr
from .node import query_statuses

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.wire.status import MemberChangeProgress, MemberStatus


app = typer.Typer(name="members", rich_markup_mode=None)

MEMBERSHIP_CHANGE_TIMEOUT = "10m"
"""Long, because a new node must first receive all data."""
REQUEST_TIMEOUT_MS = 5_000
"""A command fails if no node responds for this long, regardless of the timeout of the change."""
SURVEY_TIMEOUT_MS = 1_000
"""Time to wait for each member after a change has failed for lack of a leader."""
NO_RESPONSE_WARNING_MS = 3_000
"""How long `members add` waits for the first response of a node before it lists the likely causes."""
NO_RESPONSE_WARNING = (
    "no node has responded to the leader at {raft_addr}; still waiting. Likely causes: the address is mistyped or is "
    "not the Raft port; the node is not running; a firewall blocks the port; the node has a different cluster key, or "
    "none; or it listens only on loopback, because the name in its raft_listen resolves to an address such as "
    "127.0.1.1 on that host (see its /etc/hosts)"
)

_COLUMNS: Final = (
    "raft_addr", "node_id", "client_addr", "kind", "is_leader", "reachable", "match_index", "lag_entries", "version",
)  # fmt: skip
VERSION_TIMEOUT_MS = 1_000
"""Time to wait for the versions, which must be queried from each node."""

NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Raft address (HOST:PORT) or node ID of the member.")]
ForceOption = Annotated[
    bool,
    typer.Option(
        "--force",
        help="Proceed even if the remaining healthy voters are not a quorum. The cluster may then be unavailable "
        "until other voters return.",
    ),
]


@app.callback(invoke_without_command=True)
@with_settings()
def members(
    settings: Settings,
    history: Annotated[bool, typer.Option("--history", help="List recent membership changes instead.")] = False,
) -> None:
    """List or change the members of the cluster.

    Without a subcommand, lists the members with their replication lag and version.
    """
    with settings.store() as store:
        if history:
            _show_history(store, settings)
        else:
            _show_members(store, settings)


@app.command()
@with_settings(timeout=MEMBERSHIP_CHANGE_TIMEOUT)
def add(
    settings: Settings,
    address: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="Raft address of the node, which must be running.")
    ],
    learner: Annotated[
        bool,
        typer.Option("--learner", help="Add the node as a learner, which replicates data but does not vote."),
    ] = False,
    replaces: Annotated[
        str | None,
        typer.Option(
            "--replace",
            metavar="NODE",
            help="Raft address or node ID of a member to remove after the new node has been added.",
        ),
    ] = None,
) -> None:
    """Add a node to the cluster.

    Waits until the node has caught up. Without --learner, the node becomes a voter, even if it is already a learner.
    """
    _run_membership_change(
        settings,
        "is a {kind} now",
        lambda store, **wait: store.add_member(address, learner=learner, replace=replaces, **wait),
        warn_if_silent=True,
    )


@app.command()
@with_settings(timeout=MEMBERSHIP_CHANGE_TIMEOUT)
def promote(settings: Settings, node: NodeArgument) -> None:
    """Promote a learner to a voter."""
    _run_membership_change(settings, "is a voter now", lambda store, **wait: store.promote_member(node, **wait))


@app.command()
@with_settings(timeout=MEMBERSHIP_CHANGE_TIMEOUT)
def demote(settings: Settings, node: NodeArgument, force: ForceOption = False) -> None:
    """Demote a voter to a learner."""
    _run_membership_change(settings, "is a learner now", lambda store, **wait: store.demote_member(node, force, **wait))


@app.command()
@with_settings(timeout=MEMBERSHIP_CHANGE_TIMEOUT)
def remove(settings: Settings, node: NodeArgument, force: ForceOption = False) -> None:
    """Remove a member permanently."""
    _run_membership_change(settings, "was removed", lambda store, **wait: store.remove_member(node, force, **wait))


@app.command()
@with_settings(timeout=MEMBERSHIP_CHANGE_TIMEOUT)
def transfer(
    settings: Settings,
    node: Annotated[
        str | None,
        typer.Argument(
            metavar="NODE",
            help="Raft address or node ID of the new leader. If omitted, the current leader chooses.",
        ),
    ] = None,
) -> None:
    """Transfer leadership to another voter."""
    _run_membership_change(settings, "is the leader now", lambda store, **wait: store.transfer_leadership(node, **wait))


def _run_membership_change(
    settings: Settings,
    outcome_template: str,
    request_change: Callable[..., MemberChangeProgress],
    *,
    warn_if_silent: bool = False,
) -> None:
    """Run a membership change with progress output, and print one line when it completes.

    `outcome_template` is the end of that line, and may contain format fields of the response.
    """
    request_settings = replace(settings, timeout_ms=min(settings.timeout_ms, REQUEST_TIMEOUT_MS))
    try:
        with request_settings.store() as store, _progress_printer(warn_if_silent) as progress:
            response = request_change(store, timeout_ms=settings.timeout_ms, progress=progress)
    except KeyboardInterrupt:
        warn("the cluster may still complete the change; run the same command again to wait for it")
        raise
    except NoLeader as error:
        if explanation := _explain_missing_quorum(settings):
            raise NoLeader(f"cannot change the membership without a quorum: {explanation}", error.details) from None
        raise

    node_fields = {name: response[name] for name in ("raft_addr", "node_id")}
    outcome = escape_controls(f"{_format_node(response)} {outcome_template.format(**response)}")
    show_result(settings.format(), node_fields, outcome)


def _explain_missing_quorum(settings: Settings) -> str:
    """Query the members to distinguish a quorum loss from an election. Empty unless too few voters respond."""
    from ..diagnostics.availability import explain_missing_quorum
    from ..diagnostics.survey import Surveyor

    timeout_ms = min(settings.timeout_ms, SURVEY_TIMEOUT_MS)
    with suppress(DanubeRaftError), replace(settings, timeout_ms=timeout_ms).store() as store:
        surveyor = Surveyor(store, settings.endpoints, diagnostics=False, skips_closed_ports=True)
        return explain_missing_quorum(surveyor.collect())
    return ""


@contextmanager
def _progress_printer(warn_if_silent: bool) -> Iterator[Callable[[MemberChangeProgress], None]]:
    """Yield a callback that shows progress responses on stderr.

    A terminal gets a single line, which is cleared at the end. Otherwise, each new reason for waiting gets a line.
    """
    if sys.stderr is None:
        yield lambda _: None
        return

    is_terminal = sys.stderr.isatty()
    last_reason = ""
    warn_at = time.monotonic() + NO_RESPONSE_WARNING_MS / 1000

    def print_progress(response: MemberChangeProgress) -> None:
        nonlocal last_reason, warn_if_silent
        if response["node_id"]:
            warn_if_silent = False
        elif warn_if_silent and time.monotonic() >= warn_at:
            warn_if_silent = False
            if is_terminal:
                redraw_line()
            warn(NO_RESPONSE_WARNING.format(**response))

        text = _describe_change_progress(response)
        if is_terminal:
            redraw_line(text[: shutil.get_terminal_size().columns - 1])
        elif response["waiting"] != last_reason:
            write_stderr(f"{text}\n")
        last_reason = response["waiting"]

    try:
        yield print_progress
    finally:
        if is_terminal and last_reason:
            redraw_line()


def _describe_change_progress(response: MemberChangeProgress) -> str:
    """Describe what a change is waiting for, and how much data remains to be sent."""
    parts = [f"{_format_node(response)}: {response['waiting']}"]
    if response["entries"] is not None:
        parts.append(f"{response['entries']:,} entries remaining")
    if response["bytes"] is not None:
        parts.append(f"{response['bytes'] / (1 << 20):,.1f} MiB remaining")
    return escape_controls(", ".join(parts))


def _format_node(response: MemberChangeProgress) -> str:
    """Format a node as its address and ID. The ID is 0, and omitted, until the node has responded."""
    address = response["raft_addr"]
    node_id = response["node_id"]
    return f"{address} (node {node_id})" if node_id else str(address)


def _show_members(store: MetadataStore, settings: Settings) -> None:
    rows = store.members() or _survey_members(store, settings)
    if not any(row.get("is_leader") and row.get("match_index") is not None for row in rows):
        warn("the leader did not respond, so this member list comes from another node and may be stale")

    versions = _query_versions(rows, settings)
    members_json = [{**row, "version": versions.get(row["node_id"])} for row in rows]

    display_rows = [{**row, "version": row["version"] or "unknown"} for row in members_json]
    cells = [[_format_cell(row.get(name)) for name in _COLUMNS] for row in display_rows]
    lines = (" ".join(map("{}={}".format, _COLUMNS, row)) for row in cells)
    show(settings.format(Format.TABLE), members_json, column_headers(_COLUMNS), cells, lines)


def _survey_members(store: MetadataStore, settings: Settings) -> list[MemberStatus]:
    """Query every address of the endpoints for the members, because a node without data lists none."""
    from ..diagnostics.survey import Surveyor

    survey = Surveyor(store, settings.endpoints, diagnostics=False).collect()
    return list(survey.members)


def _query_versions(member_rows: list[MemberStatus], settings: Settings) -> dict[int, str | None]:
    """Return the version of each responding member, by node ID."""
    rows = [row for row in member_rows if row.get("reachable") is not False]
    versions: dict[int, str | None] = {}
    with replace(settings, timeout_ms=min(settings.timeout_ms, VERSION_TIMEOUT_MS)).store() as store:
        if addresses := list({row["client_addr"] for row in rows} - {""}):
            *_, statuses = query_statuses(store, addresses)
            versions = {status["node_id"]: status.get("version") for status in statuses if "error" not in status}
        for node_id in [row["node_id"] for row in rows if row["node_id"] not in versions]:
            with suppress(DanubeRaftError):
                if version := store.member_report(node_id, "status").get("version"):
                    versions[node_id] = version
    return versions


def _show_history(store: MetadataStore, settings: Settings) -> None:
    changes = store.member_history()
    header = ("TIME", "ACTION", "RAFT ADDR", "NODE ID", "REASON")
    rows = []
    lines = []
    for change in changes:
        timestamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(change.wall_ms / 1000))
        rows.append((timestamp, change.action, change.raft_addr, change.node_id, change.reason))
        lines.append(f"{timestamp} {change.action} {change.raft_addr} (node {change.node_id}): {change.reason}")
    show(settings.format(Format.TABLE), [each._asdict() for each in changes], header, rows, map(escape_controls, lines))


def _format_cell(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "" if value is None else str(value)
