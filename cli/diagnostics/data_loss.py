"""The `doctor` check for members that have lost acknowledged entries, and for members with another history.

Only a leader sees either, and it keeps the evidence after it has stepped down. All nodes are therefore consulted.
"""

from __future__ import annotations

from ..output import shown_time
from .remark import PROBLEM, WARNING, Remark, or_else
from .survey import Survey

LOST_ACK_REPORT_MS = 24 * 3_600_000
"""How long a loss of acknowledged entries is reported."""

_EXPORT = (
    "keep its data directory. To export its keys, run `danube-raft node recover` on a copy of that directory, with "
    "other ports and no seed_nodes, and start the copy. "
)
_CHOOSE_WITH_QUORUM = (
    "To keep the running cluster's history, then start the node with an empty directory. To keep the node's history, "
    "stop all nodes and run `danube-raft node recover` on it. "
)
_CHOOSE_WITHOUT_QUORUM = (
    "To keep the history of the exited nodes, stop the other nodes and start the exited nodes. To keep the other "
    "history, stop all nodes and run `danube-raft node recover` on a node that has it. "
)
_GUIDE = 'See "Conflicting histories" in docs/guides/recover.md'
_FIND_CAUSE = (
    "the leader has resent them. Check its disk, and that its VM or volume was not reverted or cloned, because that "
    "can lose acknowledged writes"
)


def find_conflicts(survey: Survey) -> dict[int, tuple[str, int]]:
    """Return, by the ID of each member that has another history, the reporting node's name and the entry index."""
    # A member that serves clients again has passed the history check of a later leader.
    serving = {node.status["node_id"] for node in survey.answering if node.status.get("serves")}
    return {
        node_id: (node.name, index)
        for node in survey.answering
        for _, node_id, index in node.diagnostics.get("history_conflicts", ())
        if node_id not in serving
    }


def _conflict_remarks(survey: Survey) -> list[Remark]:
    conflicts = find_conflicts(survey)
    voters = {node.member["node_id"] for node in survey.nodes if node.member.get("kind") == "voter"}
    choice = _CHOOSE_WITH_QUORUM if len(voters - conflicts.keys()) > len(voters) // 2 else _CHOOSE_WITHOUT_QUORUM
    return [
        Remark(
            PROBLEM,
            f"{survey.name_of(node_id)} has exited because its log conflicts with the log of {leader} at entry {index}: "
            "it may have the only copy of acknowledged writes",
            _EXPORT + choice + _GUIDE,
        )
        for node_id, (leader, index) in conflicts.items()
    ]


def data_loss(survey: Survey) -> list[Remark]:
    """Report the newest evidence of each kind for each member."""
    reporting = [node for node in survey.answering if "lost_acks" in node.diagnostics]
    oldest_first = sorted((row for node in reporting for row in node.diagnostics["lost_acks"]), reverse=True)
    losses = {
        node_id: Remark(
            WARNING,
            f"{survey.name_of(node_id)} lost log entries that it had acknowledged (up to index {index}), "
            f"{shown_time(age_ms)} ago",
            _FIND_CAUSE,
        )
        for age_ms, node_id, index in oldest_first
        if age_ms < LOST_ACK_REPORT_MS
    }
    found = [*_conflict_remarks(survey), *losses.values()]
    return or_else(found, "no running node has seen a member lose acknowledged entries") if reporting else []
