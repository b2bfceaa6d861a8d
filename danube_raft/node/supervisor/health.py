"""The liveness (/health), readiness (/ready) and /can-stop checks.

A node is healthy if its three core processes are running and making progress. Otherwise the supervisor restarts them
automatically; if the node stays unhealthy, an operator should check its log. A node that is waiting for its seed nodes
or for its disk is healthy, because a restart would not help.

A node is ready if it can serve clients now. The supervisor tests this as a client would, with one linearizable read on
the node's own client port, which requires a leader, a quorum and an up-to-date state machine. The read is issued only
when the node is probed, and `http_port.py` limits concurrent probes. The etcd port, if configured, must also be
listening (`etcd_process.py`).

A node that rejects growth for lack of space is not ready. A lack of memory stops growth on all nodes, but counts only
on the node that lacks it. `/ready?exclude=NOSPACE` passes in these states, in which the node still votes, reads and
deletes. Otherwise a load balancer would block the deletes that make room, and a rolling restart would stall. It fails
on a node that cannot write to its disk at all, because that node does not count towards the quorum.

`include=REPLICATION` also fails on a node that serves clients, but on which the quorum cannot rely. /can-stop succeeds
if a healthy quorum remains without this node. Both query the current status, because a report may be out of date.

All checks return human-readable reasons, such as a missing node, with advice. An empty list means success.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from danube_raft.errors import DanubeRaftError, Overloaded
from danube_raft.node.condition import LOW_MEMORY, Ability, fault_reasons
from danube_raft.node.handler import CONSENSUS, KV
from danube_raft.node.readiness import describe_unsafe_stop, missing_member_reasons
from danube_raft.node.supervisor.view import BOOTSTRAPPING, DOWN, STOPPING, NodeView
from danube_raft.node.transport.loopback import LoopbackClient
from danube_raft.wire import client
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.status import NodeStatus

READINESS_READ_TIMEOUT_MS = 800
"""The deadline of the readiness read. It is below the default `slow_request_ms`, so that probing a leaderless node
does not flood its log with slow requests."""
RESPONSE_TIMEOUT_MS = 1_500
"""How long to wait for the response. A working node responds by the read's deadline at the latest."""


def unhealthy_reasons(view: NodeView, now: int) -> list[str]:
    """Reasons why the node is not healthy."""
    if view.phase == BOOTSTRAPPING:
        return []
    if view.phase == STOPPING:
        return ["the node is shutting down"]
    if view.is_supervisor_waiting_for_disk:
        return []
    if view.phase == DOWN or not view.processes:
        return [f"{view.exit_reason}; the node is about to restart its core processes"]

    is_restarting = view.exit_reason and not any(
        process.ready or process.is_waiting_for_disk for process in view.processes
    )
    reasons = [f"{view.exit_reason}; the node is restarting its core processes"] if is_restarting else []
    reasons += [
        f"{process.name} (pid {process.pid}) has made no progress for {now - process.last_progress_at} ms (limit: "
        f"{process.watchdog_timeout_ms} ms); the node is about to restart its core processes"
        for process in view.processes
        if process.is_stuck(now)
    ]
    return reasons


def unready_reasons(view: NodeView, now: int, *, excludes_no_space: bool = False) -> list[str]:
    """Reasons why the node is not ready; may take up to `RESPONSE_TIMEOUT_MS`."""
    if view.phase == BOOTSTRAPPING:
        return [view.wait_reason() or "the node is starting"]
    if view.is_supervisor_waiting_for_disk:
        return ["the supervisor is waiting for the disk; check the disk"]
    reasons = unhealthy_reasons(view, now) or _startup_unready_reasons(view) or _failed_read_reasons(view.loopback)

    # The consensus report may be a second old. A successful read shows that there is a leader, so it takes precedence.
    status = view.report(CONSENSUS) | view.report(KV)
    condition = view.condition
    fault_texts = [
        condition.reason(fault).text
        for fault in condition.faults
        if not (excludes_no_space and fault.prevents == Ability.GROW)
        and not fault.is_masked
        and (fault is not LOW_MEMORY or status.get("memory_node_id") == view.identity.node_id)
    ]

    if reasons:
        reasons += [reason.text for reason in missing_member_reasons(status)]
    elif etcd_unready_reason := view.etcd_unready_reason.text:
        reasons = [etcd_unready_reason]
    return reasons + fault_texts


def _startup_unready_reasons(view: NodeView) -> list[str]:
    """Describe the processes that are still starting, or are loading a snapshot from the leader."""
    long_operation_by_process = view.long_operations()
    return [
        f"{process.name} is {long_operation_by_process.get(process.name, 'still starting')}"
        for process in view.processes
        if process.name in long_operation_by_process or not process.ready
    ]


def _failed_read_reasons(loopback_client: LoopbackClient) -> list[str]:
    """Return why the readiness read failed. An overloaded node counts as ready, because it is serving at capacity."""
    try:
        loopback_client.request(EMPTY_RANGE_READ, client.LINEARIZABLE, READINESS_READ_TIMEOUT_MS, RESPONSE_TIMEOUT_MS)
    except DanubeRaftError as error:
        return [] if isinstance(error, Overloaded) else [error.message]
    return []


def check_health(view: NodeView, now: int) -> dict[str, Any]:
    """The body of /health; its status is "ok", "forming" or "failing"."""
    reasons = unhealthy_reasons(view, now)
    if reasons:
        status = "failing"
    elif view.phase == BOOTSTRAPPING:
        status = "forming"
    else:
        status = "ok"
    return {"status": status, "reasons": reasons}


def check_readiness(
    view: NodeView, now: int, *, excludes_no_space: bool = False, includes_replication: bool = False
) -> dict[str, Any]:
    """The body of /ready; its status is "ready" or "not ready". May take up to `RESPONSE_TIMEOUT_MS`."""
    reasons = unready_reasons(view, now, excludes_no_space=excludes_no_space)
    if includes_replication and not reasons:
        reasons = _status_reasons(view, _replication_reasons)
    return {"status": "not ready" if reasons else "ready", "reasons": reasons}


def check_stop(view: NodeView) -> dict[str, Any]:
    """The body of /can-stop; its status is "yes" or "no". May take up to `RESPONSE_TIMEOUT_MS`."""
    reasons = _status_reasons(view, _unsafe_stop_reasons)
    return {"status": "no" if reasons else "yes", "reasons": reasons}


def _status_reasons(view: NodeView, find_reasons: Callable[[NodeStatus], list[str]]) -> list[str]:
    """Apply `find_reasons` to the node's current status, or return why there is none."""
    try:
        result = view.loopback.request(StatusOp(), None, READINESS_READ_TIMEOUT_MS, RESPONSE_TIMEOUT_MS, as_admin=True)
    except DanubeRaftError as error:
        return [error.message]
    return find_reasons(result.status)


def _replication_reasons(status: NodeStatus) -> list[str]:
    if status.get("is_replicating"):
        return []
    return ["this node lags, does not persist entries, or does not reach all healthy voters", *fault_reasons(status)]


def _unsafe_stop_reasons(status: NodeStatus) -> list[str]:
    return [] if status["node_id"] in status.get("stoppable_node_ids", ()) else [describe_unsafe_stop(status)]
