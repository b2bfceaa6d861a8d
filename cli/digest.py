"""`danube-raft digest`: check that all nodes have the same state.

Every node hashes its state at the same index of the log and reports the hash. The command waits for the reports and
compares each with that of the majority of voters. The exit code is 1 if hashes differ or a report is missing. A node whose
state has diverged starts again without it, and loads a snapshot of the leader's.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from .exit_codes import FAILED
from .options import Settings, duration_ms, time_option, with_settings
from .output import show
from .progress import ProgressBar

if TYPE_CHECKING:
    from danube_raft.client.store import MetadataStore
    from danube_raft.kv.digests import Report

ASK_AGAIN_S = 0.1
"""Pause between two requests for the reports."""


@with_settings()
def digest(
    settings: Settings,
    wait: Annotated[str, time_option("How long to wait for the hashes.")] = "1m",
) -> None:
    """Check that all nodes have the same state. Exit code 1 if one differs or does not report its hash."""
    deadline = time.monotonic() + duration_ms("--wait", wait) / 1000
    with settings.store() as store:
        index = store.digest()
        members = {row["node_id"]: row for row in store.members()}
        reports = _reports(store, index, set(members), deadline)
    rows, agree = _judged(members, reports)
    cells = [list(row.values()) for row in rows]
    lines = [" ".join(str(value) for value in row if value) for row in cells]
    lines.append(
        f"index {index}: " + ("all states agree" if agree else "states differ, or hashes are missing")
    )
    header = ("NODE ID", "CLIENT ADDR", "SHA256", "VERDICT")
    show(settings.format(), {"index": index, "agree": agree, "nodes": rows}, header, cells, lines)
    if not agree:
        raise typer.Exit(FAILED)


def _reports(store: MetadataStore, index: int, node_ids: set[int], deadline: float) -> dict[int, Report]:
    """The reports by node id, once all members have reported or the time is up.

    Every node collects the reports of all nodes, but forgets them when it restarts, as one does whose state has diverged.
    So the command asks any node, and keeps what it has seen.
    """
    from danube_raft.kv.digests import Report

    found: dict[int, Report] = {}
    with ProgressBar("hashing the states", len(node_ids), "nodes") as progress:
        while True:
            rows = store.digest_reports(index)[1]
            found.update({row.node_id: Report(row.format, row.sha256) for row in rows})
            progress.done = len(found)
            if found.keys() >= node_ids or time.monotonic() >= deadline:
                return found
            time.sleep(ASK_AGAIN_S)


def _judged(
    members: dict[int, dict[str, Any]], reports: dict[int, Report]
) -> tuple[list[dict[str, Any]], bool]:
    """A row for each member, and whether all states are the same."""
    from danube_raft.kv.digests import judge

    verdict = judge(reports, [node_id for node_id, row in members.items() if row["kind"] == "voter"])
    rows = []
    for node_id, member in sorted(members.items()):
        report = reports.get(node_id)
        if report is None:
            judged = "no hash"
        elif node_id in verdict.diverged:
            judged = "DIFFERS from the majority"
        else:
            judged = "agrees" if verdict.settled else "no majority"
        sha256 = None if report is None else report.sha256.hex()
        rows.append(
            {"node_id": node_id, "client_addr": member["client_addr"], "sha256": sha256, "verdict": judged}
        )
    return rows, verdict.settled and not verdict.differ and reports.keys() >= members.keys()
