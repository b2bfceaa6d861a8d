"""`danube-raft digest`: check that all nodes have the same state.

Every node hashes its state at the same log index and reports the hash. The command waits for the reports and compares
each hash with the hash of the majority of voters. The exit code is 1 if hashes differ or a report is missing. A
diverged node discards its state, restarts, and loads a snapshot from the leader.

A node skips a digest while it is still hashing for an earlier digest, or is catching up, and it does not report the
skip. The command therefore requests another digest when reports stop arriving, with exponential backoff. It keeps
polling the earlier digests too, because a missing node may only be slow.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from danube_raft.errors import Overloaded

from ..exit_codes import FAILED
from ..options import Settings, duration_option, parse_duration_ms, with_settings
from ..output import show
from ..progress import ProgressBar

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.kv.digests import Report
    from danube_raft.wire.status import MemberStatus

    Members = dict[int, MemberStatus]

POLL_INTERVAL_S = 0.1
"""Interval at which the reports are polled."""
INITIAL_RETRY_DELAY_S = 1.0
"""Another digest is requested after this time without a new report. The time doubles with each new digest."""


@with_settings()
def digest(
    settings: Settings,
    wait: Annotated[str, duration_option("How long to wait for the hashes.")] = "1m",
) -> None:
    """Check that all nodes have the same state.

    Exit code 1 if a node has diverged or does not report its hash.
    """
    deadline = time.monotonic() + parse_duration_ms("--wait", wait) / 1000
    with settings.store() as store:
        members = {row["node_id"]: row for row in store.members()}
        digests = collect_reports(store, members, deadline)
    index = _select_digest(digests, members)
    rows, all_hashes_match = _compare_member_hashes(members, digests[index])

    cells = [list(row.values()) for row in rows]
    lines = [" ".join(str(value) for value in row if value) for row in cells]
    verdict_text = "all states agree" if all_hashes_match else "states differ, or hashes are missing"
    lines.append(f"index {index}: {verdict_text}")
    header = ("NODE ID", "CLIENT ADDR", "SHA256", "VERDICT")
    show(settings.format(), {"index": index, "agree": all_hashes_match, "nodes": rows}, header, cells, lines)
    if not all_hashes_match:
        raise typer.Exit(FAILED)


def collect_reports(store: MetadataStore, members: Members, deadline: float) -> dict[int, dict[int, Report]]:
    """Request digests until all members have reported for the same index, or until the deadline.

    Returns the reports by index and node ID.

    Every node collects the reports of all nodes but loses them on restart, and a diverged node restarts. The command
    therefore queries any node and accumulates the reports itself.
    """
    from danube_raft.client.core.retry_policy import RETRYABLE_ERRORS
    from danube_raft.kv.digests import Report

    with ProgressBar("hashing the states", len(members), "nodes") as progress:
        digests: dict[int, dict[int, Report]] = {_request_digest(store, deadline): {}}
        last_report_count = 0
        last_activity_at = time.monotonic()
        while True:
            for index, reports in digests.items():
                _, rows = store.digest_reports(index)
                reports.update({row.node_id: Report(row.format, row.sha256) for row in rows})
            progress.done = max(len(reports.keys() & members.keys()) for reports in digests.values())

            now = time.monotonic()
            report_count = sum(map(len, digests.values()))
            if progress.done == len(members) or now >= deadline:
                return digests

            if report_count > last_report_count:
                last_report_count = report_count
                last_activity_at = now
            elif now - last_activity_at >= INITIAL_RETRY_DELAY_S * 2 ** (len(digests) - 1):
                with suppress(*RETRYABLE_ERRORS):
                    # Another digest cannot help a member that is down.
                    reachable_ids = {row["node_id"] for row in store.members() if row.get("reachable") is not False}
                    is_complete = any(reports.keys() >= reachable_ids for reports in digests.values())
                    # A node that is still hashing would start the second digest afterwards.
                    if not is_complete and not store.status().get("digest_pid"):
                        digests.setdefault(store.digest(), {})
                last_activity_at = time.monotonic()
            time.sleep(POLL_INTERVAL_S)


def _request_digest(store: MetadataStore, deadline: float) -> int:
    """Request a digest and return its index.

    A node rejects the request if it is still hashing for an earlier digest.
    """
    while True:
        try:
            return store.digest()
        except Overloaded:
            if time.monotonic() >= deadline:
                raise
            time.sleep(POLL_INTERVAL_S)


def _select_digest(digests: dict[int, dict[int, Report]], members: Members) -> int:
    """The index to show: a digest with a difference if there is one, and otherwise the digest with the most reports.

    A diverged node repairs itself, so a later digest could hide the difference.
    """
    from danube_raft.kv.digests import compare_reports

    return max(
        digests, key=lambda index: (compare_reports(digests[index], members).has_mismatch, len(digests[index]), index)
    )


def _compare_member_hashes(members: Members, reports: dict[int, Report]) -> tuple[list[dict[str, Any]], bool]:
    """Return a row for each member, and whether all states agree."""
    from danube_raft.kv.digests import compare_reports

    verdict = compare_reports(reports, [node_id for node_id, row in members.items() if row["kind"] == "voter"])
    rows = []
    for node_id, member in sorted(members.items()):
        report = reports.get(node_id)
        if report is None:
            verdict_text = "no hash"
        elif node_id in verdict.diverged:
            verdict_text = "DIFFERS from the majority"
        elif verdict.has_majority:
            verdict_text = "agrees"
        else:
            verdict_text = "no majority"
        sha256 = None if report is None else report.sha256.hex()
        rows.append(
            {"node_id": node_id, "client_addr": member["client_addr"], "sha256": sha256, "verdict": verdict_text}
        )

    all_states_agree = verdict.has_majority and not verdict.has_mismatch and reports.keys() >= members.keys()
    return rows, all_states_agree
