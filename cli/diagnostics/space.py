"""The `doctor` checks for storage space: the quota and the alarms that stop writes."""

from __future__ import annotations

from danube_raft.kv.limits import DEFAULT_QUOTA_BYTES

from ..output import format_bytes
from .finding import OK, PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey


def check_storage_quota(survey: Survey) -> list[Finding]:
    """Warn before the store reaches its quota. The `nodes` check reports a store or disk that is already full."""
    statuses = [node.status for node in survey.responding_nodes if node.status.get("disk_free_bytes") is not None]
    if not statuses or any(status["low_space"] or status["read_only"] or status["full"] for status in statuses):
        return []
    state_bytes = max(status["state_bytes"] for status in statuses)
    quota_bytes = max(statuses, key=lambda status: status["applied_index"]).get("quota_bytes", DEFAULT_QUOTA_BYTES)
    text = f"the store uses {format_bytes(state_bytes)} of {format_bytes(quota_bytes)}"
    if state_bytes > 0.8 * quota_bytes:
        return [
            Finding(
                WARNING,
                text,
                "save a backup, then delete unused keys or compact the history that you no longer need",
            )
        ]
    free_bytes = min(status["disk_free_bytes"] or 0 for status in statuses)
    return [Finding(OK, f"{text}; the fullest disk has {format_bytes(free_bytes)} free")]


def check_alarms(survey: Survey) -> list[Finding]:
    """Report alarms activated by etcd clients. They are replicated, so the most up-to-date node is used."""
    statuses = [node.status for node in survey.responding_nodes if "alarms" in node.status]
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
    return findings_or_ok(findings, "no active alarms")
