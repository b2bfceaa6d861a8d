"""The alarms that etcd's clients, probes and metrics see.

Besides the alarms that a client has activated (`kv/alarms.py`), every cause of `NoSpace` is a NOSPACE alarm of the
member that lacks the space. Such an alarm is derived from the status, so it lasts exactly as long as its cause.
"""

from __future__ import annotations

from danube_raft.node.condition import FULL_STORE, LOST_FILE, LOW_MEMORY, Condition
from danube_raft.wire.arguments import NO_SPACE_ALARM
from danube_raft.wire.status import CoreStatus


def to_member_id(status: CoreStatus, node_id: int) -> int:
    """The ID under which etcd's clients see a node; 0 for no node."""
    members = status.get("etcd_members", ())
    if node_id == 0:
        return 0
    return next((member["member_id"] for member in members if member["node_id"] == node_id), node_id)


def find_alarms(status: CoreStatus, node_id: int) -> list[tuple[int, str]]:
    """Return the member ID and kind of each alarm in the status of a node.

    A full store is an alarm of the member with the lowest node ID, so that all members report the same alarm.
    """
    full_node_ids = list(status.get("low_space_node_ids", ()))
    condition = Condition.from_status(status)
    if condition.has(LOST_FILE):
        # Liveness probes exclude NOSPACE. With CORRUPT, they would restart the node and so discard its data.
        full_node_ids.append(node_id)
    if condition.has(FULL_STORE):
        full_node_ids.append(min((member["node_id"] for member in status.get("members", ())), default=node_id))
    if condition.has(LOW_MEMORY):
        full_node_ids.append(status.get("memory_node_id", node_id))

    activated_alarms = {(member_id, kind) for member_id, kind in status.get("alarms", ())}
    derived_alarms = {(to_member_id(status, full_node_id), NO_SPACE_ALARM) for full_node_id in full_node_ids}
    return sorted(activated_alarms | derived_alarms)


def find_blocking_alarms(status: CoreStatus, node_id: int) -> list[tuple[int, str]]:
    """Return the alarms that stop writes at a node. A follower's full disk stops only the writes of its own clients."""
    low_space_node_ids = {node_id, status["leader_id"]} & set(status.get("low_space_node_ids", ()))
    return find_alarms({**status, "low_space_node_ids": list(low_space_node_ids)}, node_id)
