"""The `doctor` check for members that have lost acknowledged entries, and for members with another history.

Only a leader sees either, and it keeps the evidence after it has stepped down. All nodes are therefore consulted.
"""

from __future__ import annotations

from ..output import format_duration
from .finding import PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey

MAX_LOST_ACK_AGE_MS = 24 * 3_600_000
"""How long a loss of acknowledged entries is reported."""

_EXPORT_ADVICE = (
    "keep its data directory. To export its keys, run `danube-raft node recover` on a copy of that directory, with "
    "other ports and no seed_nodes, and start the copy. "
)
_ADVICE_WITH_QUORUM = (
    "To keep the running cluster's history, then start the node with an empty directory. To keep the node's history, "
    "stop all nodes and run `danube-raft node recover` on it, with its settings. "
)
_ADVICE_WITHOUT_QUORUM = (
    "To keep the history of the exited nodes, stop the other nodes and start the exited nodes, after deleting their "
    "conflict.json. To keep the other history, stop all nodes and run `danube-raft node recover` on a node that has "
    "it, with its settings. "
)
_GUIDE_REFERENCE = 'See "Conflicting histories" in docs/operate/recover.md'
_LOST_ACK_ADVICE = (
    "the leader has resent them. Check its disk, and that its VM or volume was not reverted or cloned, because that "
    "can lose acknowledged writes"
)


def find_log_conflicts(survey: Survey) -> dict[int, tuple[str, int]]:
    """Return, by the ID of each member that has another history, the reporting node's name and the entry index."""
    # A member that serves clients again has passed the history check of a later leader.
    serving_node_ids = {node.status["node_id"] for node in survey.responding_nodes if node.status.get("serves")}
    return {
        node_id: (node.name, index)
        for node in survey.responding_nodes
        for _, node_id, index in node.diagnostics.get("history_conflicts", ())
        if node_id not in serving_node_ids
    }


def _conflict_findings(survey: Survey) -> list[Finding]:
    conflicts = find_log_conflicts(survey)
    voters = {node.member["node_id"] for node in survey.voters}
    if len(voters - conflicts.keys()) > len(voters) // 2:
        recovery_advice = _ADVICE_WITH_QUORUM
    else:
        recovery_advice = _ADVICE_WITHOUT_QUORUM

    return [
        Finding(
            PROBLEM,
            f"{survey.node_name(node_id)} has exited because its log conflicts with the log of {leader} at entry "
            f"{index}: it may have the only copy of acknowledged writes",
            _EXPORT_ADVICE + recovery_advice + _GUIDE_REFERENCE,
        )
        for node_id, (leader, index) in conflicts.items()
    ]


def check_data_loss(survey: Survey) -> list[Finding]:
    """Report the newest evidence of each kind for each member."""
    reporting_nodes = [node for node in survey.responding_nodes if "lost_acks" in node.diagnostics]
    lost_acks = sorted((row for node in reporting_nodes for row in node.diagnostics["lost_acks"]), reverse=True)
    loss_findings = {
        node_id: Finding(
            WARNING,
            f"{survey.node_name(node_id)} lost log entries that it had acknowledged (up to index {index}), "
            f"{format_duration(age_ms)} ago",
            _LOST_ACK_ADVICE,
        )
        for age_ms, node_id, index in lost_acks
        if age_ms < MAX_LOST_ACK_AGE_MS
    }

    findings = [*_conflict_findings(survey), *loss_findings.values()]
    ok_text = "no running node has seen a member lose acknowledged entries"
    return findings_or_ok(findings, ok_text) if reporting_nodes else []
