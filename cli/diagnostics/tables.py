"""The `doctor` checks for the tables that users share: sessions and pending reads. Each names the largest holder."""

from __future__ import annotations

from danube_raft.wire.limits import MAX_WRITE_LIFETIME_MS
from danube_raft.wire.status import TableUsage

from .finding import PROBLEM, WARNING, Finding
from .survey import Survey

WARNING_FRACTION = 0.8
"""Using more than this fraction of a limit is a warning."""
REMOVAL_ADVICE = "if a user harms the others, run `danube-raft user remove NAME`"
SESSION_ADVICE = (
    f"keep one client open instead of opening one per write; {REMOVAL_ADVICE}; a session's slot is free "
    f"{MAX_WRITE_LIFETIME_MS // 60_000} minutes after its last write"
)
READ_ADVICE = f"reduce the concurrency of the clients that `danube-raft top` shows; {REMOVAL_ADVICE}"


def describe_top_holder(table: TableUsage | None) -> str:
    """Return a clause that names who holds most of a table. Empty if the node has named no one."""
    if not table or not table["top_holder"]:
        return ""
    return f"; {table['top_holder']} holds {table['top_count']:,}"


def check_limit(count: int, limit: int, text: str, advice: str) -> list[Finding]:
    """Return a problem at the limit, and a warning near it."""
    if count <= WARNING_FRACTION * limit:
        return []
    return [Finding(PROBLEM if count >= limit else WARNING, text, advice)]


def check_sessions(survey: Survey) -> list[Finding]:
    """Check the session table, which the leader reports."""
    table = survey.leader.diagnostics.get("session_table") if survey.leader else None
    if table is None:
        return []
    text = f"the session table has {table['count']:,} clients that wrote recently, and is full at {table['limit']:,}"
    return check_limit(table["count"], table["limit"], text + describe_top_holder(table), SESSION_ADVICE)


def check_pending_reads(survey: Survey) -> list[Finding]:
    """Check the read queue of each node. A read that waits for a long time does not appear in `top`."""
    findings = []
    for node in survey.nodes_with_diagnostics:
        if table := node.diagnostics.get("read_table"):
            text = f"{node.name} has {table['count']:,} pending reads, and its queue is full at {table['limit']:,}"
            findings += check_limit(table["count"], table["limit"], text + describe_top_holder(table), READ_ADVICE)
    return findings
