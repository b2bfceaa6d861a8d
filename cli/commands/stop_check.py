"""`node status --can-stop`: whether the cluster keeps a healthy quorum without a node.

The nodes decide that (`node/consensus/faults/spare_voters.py`). The leader's result takes precedence, because a
follower cannot count a voter that it does not reach. Whatever is unknown means no.

The nodes need seconds to detect a new fault. Before it says yes, the command therefore commits an entry that changes
no key, and counts the voters that persist it.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from contextlib import suppress

from danube_raft.client.sync.store import MetadataStore
from danube_raft.config import is_address, is_same_address
from danube_raft.errors import InvalidArgument, LeaseNotFound, PermissionDenied, Rejected, Uncertain
from danube_raft.node.readiness import describe_unsafe_stop
from danube_raft.wire.status import MemberStatus, NodeStatus

ANY_NODE = "any"
REPLICATION_WAIT_S = 2.0
"""The time that the other voters have to persist an entry after a quorum has."""
POLL_INTERVAL_S = 0.05


def find_objection(store: MetadataStore, statuses: Sequence[NodeStatus], node: str) -> str:
    """Return why `node` must not stop now, or an empty string. Raises InvalidArgument or PermissionDenied."""
    statuses = [status for status in statuses if status.get("leader_id")]
    if not statuses:
        return "no responding node has a leader"
    if len({status["cluster_id"] for status in statuses}) > 1:
        raise InvalidArgument("--can-stop: the endpoints belong to different clusters")

    status = max(statuses, key=lambda each: (each["term"], each["role"] == "leader", each["commit_index"]))
    if "members" not in status:
        raise PermissionDenied("--can-stop requires the access key of an admin")

    try:
        # A node that is joining has a leader before its log names all members, so only the leader's list is complete.
        members = store.members()
    except (Rejected, Uncertain) as error:
        return f"cannot list the members: {error.message}"

    node_ids = _select_node_ids(members, node)
    if not node_ids <= set(status.get("stoppable_node_ids", ())):
        status = status.copy()
        status["members"] = members
        return describe_unsafe_stop(status)
    try:
        return _test_replication(store, node_ids)
    except (Rejected, Uncertain) as error:
        return f"a test write failed: {error.message}"


def _select_node_ids(members: Sequence[MemberStatus], node: str) -> set[int]:
    node_ids = {
        member["node_id"]
        for member in members
        if node in (ANY_NODE, str(member["node_id"]))
        or (is_address(node) and is_same_address(node, member["raft_addr"]))
    }
    if not node_ids:
        addresses = ", ".join(member["raft_addr"] for member in members)
        raise InvalidArgument(f"--can-stop {node!r}: expected `{ANY_NODE}`, a node ID, or a Raft address: {addresses}")
    return node_ids


def _test_replication(store: MetadataStore, node_ids: Collection[int]) -> str:
    old_index = max(member["match_index"] or 0 for member in store.members())
    with suppress(LeaseNotFound):
        store.lease_time_to_live(1)  # This query goes through the log, even if the store is full.

    deadline = time.monotonic() + REPLICATION_WAIT_S
    while True:
        objection = _check_progress(store.members(), old_index, node_ids)
        if not objection or time.monotonic() >= deadline:
            return objection
        time.sleep(POLL_INTERVAL_S)


def _check_progress(members: Sequence[MemberStatus], old_index: int, node_ids: Collection[int]) -> str:
    voters = [member for member in members if member["kind"] != "learner"]
    if any(voter["kind"] != "voter" for voter in voters):
        return "a membership change is in progress"
    healthy_ids = {each["node_id"] for each in voters if each["reachable"] and (each["match_index"] or 0) > old_index}
    if all(len(healthy_ids - {node_id}) > len(voters) // 2 for node_id in node_ids):
        return ""
    return describe_unsafe_stop({"members": voters, "healthy_voter_ids": list(healthy_ids)})
