"""What keeps a running node from being ready, in words for people, with the step that mends it.

`/ready` makes these of the reports of the node's processes. `danube-raft doctor` and the page make the same ones of the answer to `status`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from danube_raft.config import MIB

NOT_CAUGHT_UP = "this node has not caught up with a leader since it started: try another node, and check that a majority of the nodes runs"
"""Why a node refuses a request that needs its newest state or the keys of its users."""


def _finding(report: str) -> str:
    """The first sentence of a status field. Nodes of 0.2.0 append destructive advice, which the finding alone does not justify."""
    return report.partition(". ")[0]


def missing(status: Mapping[str, Any]) -> list[str]:
    """Which members a node without a leader waits for."""
    if status.get("leader_id") or not status.get("missing"):
        return []
    reason = f"no leader: waiting for {status['missing']} to answer; a majority of the members must run and reach each other"
    if not status.get("lost"):
        return [reason]
    return [
        reason,
        f"{_finding(status['lost'])}; check whether its data volume is mounted and data_dir is correct",
    ]


def unsound(status: Mapping[str, Any]) -> list[str]:
    """What is wrong although the node may have a leader."""
    reasons = []
    if status.get("other_cluster"):
        reasons.append(
            f"{_finding(status['other_cluster'])}; check seed_nodes, which must list the nodes of one cluster only"
        )
    if status.get("read_only"):
        reasons.append(
            "no space: the disk is full, and the node serves stale and session reads only; make room on the disk, then "
            "the node takes writes again by itself"
        )
    elif status.get("low_space"):
        free_mib = (status.get("disk_free_bytes") or 0) // MIB
        reasons.append(
            f"no space: the disk of the data directory has {free_mib} MiB free, too little for writes that need space; "
            "make room on it"
        )
    if status.get("full"):
        reasons.append(
            "the store is full and refuses writes that make it larger; delete keys or compact the history"
        )
    return reasons
