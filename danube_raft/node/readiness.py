"""Human-readable reasons why a running node is not ready, each with its remedy.

`/ready` derives them from the reports of the node's processes. `danube-raft doctor` and the web UI derive the same
reasons from the `status` response, and split a reason into finding and remedy at its last semicolon.
"""

from __future__ import annotations

from danube_raft.config import MIB
from danube_raft.wire.status import CoreStatus

NOT_CAUGHT_UP_MESSAGE = (
    "this node has not caught up with a leader since it started: try another node, "
    "and check that a majority of the nodes are running"
)
"""The error for a request that needs current state or the users' access keys. `doctor` shows it up to the colon."""
BLOCKED_BY_DISK_MESSAGE = (
    "this node has fallen behind the leader because its disk has stalled; use another node, and check the disk"
)
WRITES_STALLED_MESSAGE = "no write commits, and the disk of this node has stalled; check the disks of all nodes"
NO_SPACE_FOR_SNAPSHOT_MESSAGE = (
    "cannot take a snapshot: neither the disk nor the memory of this node can hold it (see its log); free disk space, "
    "or try another node"
)
OUT_OF_MEMORY_REMEDY = "raise the memory limit and restart the node, then delete keys or keep the higher limit"
"""Ends the description of a process that ran out of memory."""


def describe_low_memory(node_id: int, capacity_bytes: int) -> str:
    """Return why the cluster rejects growth, and the remedy. `node_id` is the node with the lowest memory capacity."""
    return (
        f"not enough memory: node {node_id} cannot hold a store of more than {capacity_bytes / MIB:.0f} MiB, so "
        "writes that need more space are rejected; delete keys, or give that node more memory"
    )


def describe_lost_file(name: str) -> str:
    """Return why a node rejects writes after it has lost the file `name` of its store, and the remedy."""
    return (
        f"files of the data directory were removed or replaced (such as {name}), so the node rejects all writes, and "
        "its memory may hold the last copy of the data; before you stop it, run `danube-raft snapshot save FILE "
        '--consistency stale` or `etcdctl snapshot save FILE`, and see "Files were removed" in '
        "docs/operate/troubleshoot.md"
    )


def describe_disk_stall(status: CoreStatus) -> str:
    """Return how a stalled disk affects the node's clients, and the remedy. Empty if they are not affected."""
    if status.get("blocked_by_disk"):
        return BLOCKED_BY_DISK_MESSAGE
    return WRITES_STALLED_MESSAGE if status.get("writes_stalled") else ""


def _first_sentence(report: str) -> str:
    """The first sentence of a status field.

    Nodes of 0.2.0 append destructive advice, which the finding alone does not justify.
    """
    return report.partition(". ")[0]


def missing_member_reasons(status: CoreStatus) -> list[str]:
    """Return the reasons that name the members a leaderless node is waiting for."""
    if status.get("leader_id") or not status.get("missing"):
        return []
    reason = (
        f"no leader: waiting for {status['missing']} to respond; a majority of the members must be running and able to "
        "reach each other"
    )
    if not status.get("lost"):
        return [reason]
    return [
        reason,
        f"{_first_sentence(status['lost'])}; check whether its data volume is mounted and data_dir is correct",
    ]


def fault_reasons(status: CoreStatus) -> list[str]:
    """Return the reasons that apply whether or not the node has a leader."""
    reasons = []
    if status.get("other_cluster"):
        reasons.append(
            f"{_first_sentence(status['other_cluster'])}; check seed_nodes, "
            "which must list the nodes of one cluster only"
        )
    if status.get("lost_file"):
        reasons.append(describe_lost_file(status["lost_file"]))
    elif status.get("read_only"):
        reasons.append(
            "no space: the disk is full, and the node rejects all writes; free disk space, and "
            "the node resumes accepting writes automatically"
        )
    elif status.get("low_space"):
        free_mib = (status.get("disk_free_bytes") or 0) // MIB
        reasons.append(
            f"no space: the disk of the data directory has {free_mib} MiB free, too little for writes that need space; "
            "free disk space"
        )
    if stall_reason := describe_disk_stall(status):
        reasons.append(stall_reason)
    if status.get("low_memory"):
        reasons.append(describe_low_memory(status["memory_node_id"], status["memory_capacity_bytes"]))
    if status.get("full"):
        reasons.append(
            "the store is full and rejects writes that increase its size; delete keys and compact the history, or "
            "raise the quota with `danube-raft quota set`"
        )
    return reasons
