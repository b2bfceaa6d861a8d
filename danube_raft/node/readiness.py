"""Reasons why a running node is not ready, other than its faults (`condition.py`)."""

from __future__ import annotations

from typing import NamedTuple

from danube_raft.wire.status import CoreStatus


class Reason(NamedTuple):
    """What is wrong, and what an operator can do about it."""

    finding: str
    remedy: str = ""

    @property
    def text(self) -> str:
        return f"{self.finding}; {self.remedy}" if self.remedy else self.finding


def separate_remedy(text: str, remedy: str) -> Reason:
    """Pair a message with its known remedy, without repeating the remedy if the message ends with it."""
    return Reason(text.removesuffix(f"; {remedy}"), remedy)


NOT_CAUGHT_UP_FINDING = "this node has not caught up with a leader since it started"
NOT_CAUGHT_UP_MESSAGE = f"{NOT_CAUGHT_UP_FINDING}: try another node, and check that a majority of the nodes are running"
"""The error for a request that needs current state or the users' access keys."""
NO_SPACE_FOR_SNAPSHOT_MESSAGE = (
    "cannot take a snapshot: neither the disk nor the memory of this node can hold it (see its log); free disk space, "
    "or try another node"
)
OUT_OF_MEMORY_REMEDY = "raise the memory limit and restart the node, then delete keys or keep the higher limit"
"""Ends the description of a process that ran out of memory."""
WAITING_FOR_DISK = "waiting_for_disk"
"""The `details` of a node's rejections while its supervisor cannot stop or start the core processes."""
SPACE_AVAILABLE = "space_available"
"""The code of the restart with which a node leaves read-only mode."""


def too_old_reason(node_names: str) -> Reason:
    """Return the reason why this node does not work with these nodes."""
    return Reason(
        f"the release of {node_names} is too old to share a cluster with this node",
        "stop all nodes and then upgrade them, or first upgrade every node to the previous release",
    )


def missing_member_reasons(status: CoreStatus) -> list[Reason]:
    """Return the reasons that name the members a leaderless node is waiting for."""
    if not status.get("leader_id") and status.get("too_old"):
        return [too_old_reason(status["too_old"])]
    if status.get("leader_id") or not status.get("missing"):
        return []
    reason = Reason(
        f"no leader: waiting for {status['missing']} to respond",
        "a majority of the members must be running and able to reach each other",
    )
    if not status.get("lost"):
        return [reason]
    remedy = "check whether its data volume is mounted and data_dir is correct"
    return [reason, Reason(status["lost"], remedy)]


def describe_unsafe_stop(status: CoreStatus) -> str:
    """Explain why a node is not among the `stoppable_node_ids` of a status."""
    if status.get("leader_id") == 0 or "members" not in status:
        return "this node has no leader"
    if "healthy_voter_ids" not in status:
        return "this node does not know which voters are healthy"
    voters = [member for member in status["members"] if member["kind"] != "learner"]
    addresses = [voter["raft_addr"] for voter in voters if voter["node_id"] not in status["healthy_voter_ids"]]
    if not addresses:
        return "the quorum needs every voter"
    return f"no healthy quorum would remain; unreachable, lagging or not persisting entries: {', '.join(addresses)}"
