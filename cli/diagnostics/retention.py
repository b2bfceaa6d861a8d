"""The `doctor` check for the retention of the history by age or by revisions."""

from __future__ import annotations

from danube_raft.node.memory_budget import largest_history_bytes
from danube_raft.wire.status import NodeStatus

from ..output import format_bytes
from .finding import WARNING, Finding, findings_or_ok
from .survey import Survey


def _describe_remedy(status: NodeStatus) -> str:
    limit_bytes = status.get("memory_limit_bytes")
    if limit_bytes and status["history_max_bytes"] >= largest_history_bytes(limit_bytes):
        return "its memory limit caps that setting: restart the node with more memory, or shorten the retention"
    return "raise history_max_bytes within the quota, or shorten the retention"


def check_history_retention(survey: Survey) -> list[Finding]:
    """Warn if the byte limit cuts a retention short, or if a failover would change the retention."""
    nodes = [node for node in survey.responding_nodes if "history_events" in node.status]
    retentions = {
        (node.status.get("history_retention_ms", 0), node.status.get("history_retention_revisions", 0))
        for node in nodes
    }
    if retentions <= {(0, 0)}:
        return []

    findings = [
        Finding(
            WARNING,
            f"{node.name} has compacted history before its retention passed, because history_max_bytes is "
            f"{format_bytes(node.status['history_max_bytes'])}",
            _describe_remedy(node.status),
        )
        for node in nodes
        if node.status.get("history_cut_short")
    ]
    if len(retentions) > 1:
        findings.append(
            Finding(
                WARNING,
                "the nodes differ in history_retention_ms or history_retention_revisions, and each leader applies its "
                "own values",
                "configure the same values on every node",
            )
        )
    return findings_or_ok(findings, "the history is not cut short by history_max_bytes")
