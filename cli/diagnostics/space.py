"""The `doctor` checks for storage space: the quota and the alarms that stop writes."""

from __future__ import annotations

from collections.abc import Iterable

from danube_raft.kv.limits import QUOTA_BYTES_PER_LEASE
from danube_raft.kv.record import MEMORY_BYTES_PER_LEASE
from danube_raft.node.alarms import find_alarms
from danube_raft.node.condition import FULL_DISK, FULL_STORE, LEASE_REMEDY, LOW_SPACE, Condition
from danube_raft.wire.status import NodeStatus, QuotaStatus

from ..output import format_bytes
from .finding import OK, PROBLEM, WARNING, Finding
from .survey import Survey

FULL_STORE_REMEDY = "delete keys and run `danube-raft compact`, or raise the quota with `danube-raft quota set`"
HISTORY_OVERSHOOT_FACTOR = 1.25
"""The history exceeds `history_max_bytes` by this factor before it is compacted."""


def find_usage(survey: Survey) -> QuotaStatus | None:
    """The quota and the size of the store on the most up-to-date node, or None if no node has reported them."""
    statuses = [node.status for node in survey.nodes_with_state if "quota_bytes" in node.status]
    if not statuses:
        return None
    newest_status = max(statuses, key=lambda status: status.get("applied_index", 0))
    return {"quota_bytes": newest_status["quota_bytes"], "state_bytes": newest_status["state_bytes"]}


def describe_usage(usage: QuotaStatus) -> str:
    """Describe how much of its quota the store uses."""
    return f"the store uses {format_bytes(usage['state_bytes'])} of {format_bytes(usage['quota_bytes'])}"


def describe_leases(lease_count: int) -> str:
    """Describe the space that the leases take, without their keys."""
    quota_size = format_bytes(QUOTA_BYTES_PER_LEASE * lease_count)
    memory_size = format_bytes(MEMORY_BYTES_PER_LEASE * lease_count)
    return f"leases: {lease_count:,}, which use {quota_size} of the quota and {memory_size} of memory"


def blame_quota_use(finding: Finding, status: NodeStatus) -> Finding:
    """Rewrite a finding about the quota if leases or the history use most of it."""
    lease_count = status.get("leases", 0)
    if 2 * QUOTA_BYTES_PER_LEASE * lease_count > status.get("state_bytes", 0) > 0:
        return finding._replace(text=f"{finding.text}; most of the store is leases", advice=LEASE_REMEDY)
    return blame_history(finding, status)


def blame_history(finding: Finding, status: NodeStatus) -> Finding:
    """Rewrite a finding about the size of the store if most of it is history, which deleting keys would not free."""
    history_bytes = status.get("history_bytes", 0)
    if 2 * history_bytes <= status.get("state_bytes", 0):
        return finding
    return finding._replace(
        text=f"{finding.text}; {100 * history_bytes // status['state_bytes']} % of the store is history",
        advice="find its keys with `danube-raft quota show`, save a backup, then discard the history with `danube-raft "
        "compact`. To keep less history, lower history_max_bytes on every node",
    )


def check_storage_quota(survey: Survey) -> list[Finding]:
    """Warn before the store reaches its quota, and about settings that conflict with the quota."""
    usage = find_usage(survey)
    if usage is None:
        return []
    statuses = [node.status for node in survey.nodes_with_state]
    return [
        *_check_usage(statuses, usage),
        *_check_quota_settings(survey, usage["quota_bytes"]),
        *check_history_fits_quota(statuses, usage["quota_bytes"]),
    ]


def _check_usage(all_statuses: Iterable[NodeStatus], usage: QuotaStatus) -> list[Finding]:
    """The `nodes` check reports a store or disk that is already full."""
    statuses = [status for status in all_statuses if status.get("disk_free_bytes") is not None]
    if not statuses or any(Condition.from_status(status).has(LOW_SPACE, FULL_DISK, FULL_STORE) for status in statuses):
        return []
    if usage["state_bytes"] > 0.8 * usage["quota_bytes"]:
        finding = Finding(WARNING, describe_usage(usage), f"save a backup, then {FULL_STORE_REMEDY}")
        return [blame_quota_use(finding, max(statuses, key=lambda status: status.get("applied_index", 0)))]
    free_bytes = min(status["disk_free_bytes"] or 0 for status in statuses)
    return [Finding(OK, f"{describe_usage(usage)}; the fullest disk has {format_bytes(free_bytes)} free")]


def _check_quota_settings(survey: Survey, quota_bytes: int) -> list[Finding]:
    """Report each node whose setting `quota_bytes` has no effect."""
    findings = []
    for node in survey.nodes_with_state:
        configured_bytes = node.status.get("configured_quota_bytes", 0)
        if configured_bytes in (0, quota_bytes):
            continue
        text = f"{node.name} has quota_bytes = {configured_bytes}, but the cluster's quota is {quota_bytes} bytes"
        remedy = (
            f"set `quota_bytes: {quota_bytes}` in the node's configuration, or remove the setting. To change the "
            "cluster's quota instead, use `danube-raft quota set`"
        )
        findings.append(Finding(WARNING, text, remedy))
    return findings


def check_history_fits_quota(statuses: Iterable[NodeStatus], quota_bytes: int) -> list[Finding]:
    """Warn if overwrites alone can fill the store, because the quota does not shorten the history."""
    history_max_bytes = max((status.get("history_max_bytes", 0) for status in statuses), default=0)
    if HISTORY_OVERSHOOT_FACTOR * history_max_bytes < quota_bytes:
        return []
    text = (
        f"the history alone can fill the quota of {format_bytes(quota_bytes)}, because history_max_bytes is "
        f"{format_bytes(history_max_bytes)}"
    )
    return [Finding(WARNING, text, f"set history_max_bytes to {quota_bytes // 4} or less on every node")]


def check_alarms(survey: Survey) -> list[Finding]:
    """Report alarms activated by etcd clients. They are replicated, so the most up-to-date node is used."""
    statuses = [node.status for node in survey.nodes_with_state if "alarms" in node.status]
    if not statuses:
        return []
    findings = [
        Finding(
            PROBLEM,
            f"the {alarm.upper()} alarm is active for {survey.node_name(member)}, so writes fail",
            "fix the cause, then run `etcdctl alarm disarm`",
        )
        for member, alarm in max(statuses, key=lambda status: status.get("applied_index", 0))["alarms"]
    ]
    # The checks of the nodes report the cause of each other alarm that etcd's clients see.
    if any(find_alarms(status, 0) for status in statuses):
        return findings
    return [Finding(OK, "no active alarms")]
