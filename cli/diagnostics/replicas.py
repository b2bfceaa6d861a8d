"""The `doctor` checks for replicas: learners, lag, versions and digests."""

from __future__ import annotations

import time

from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.wire.features import MIN_FEATURE_LEVEL

from ..output import format_duration
from .finding import NOTE, OK, PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey

MAX_LAG_ENTRIES = 1_000
STALE_LEARNER_AGE_MS = 3_600_000


def check_learners(survey: Survey) -> list[Finding]:
    """Report learners that were never promoted or removed."""
    findings = []
    for node in survey.nodes:
        if node.member.get("kind") == "learner":
            member_change_times_ms = [
                change.wall_ms for change in survey.history if change.node_id == node.member["node_id"]
            ]
            level = WARNING
            text = f"{node.name} has been a non-voting learner"
            if member_change_times_ms:
                age_ms = time.time() * 1_000 - member_change_times_ms[-1]
                # The time of the change is by the clock of the leader at that time, which may have been far ahead.
                text += f" for {format_duration(age_ms)}" if age_ms >= 0 else " for an unknown time"
                if abs(age_ms) < STALE_LEARNER_AGE_MS:
                    level = NOTE

            address = node.member["raft_addr"]
            advice = f"unless it should remain a learner, run `danube-raft members promote {address}`"
            findings.append(Finding(level, text, advice))
    return findings_or_ok(findings, "no learners") if any(node.member for node in survey.nodes) else []


def check_lag(survey: Survey) -> list[Finding]:
    """Report running nodes that lag in replicating or applying the log."""
    findings = []
    nodes = [node for node in survey.responding_nodes if node.member.get("lag_entries") is not None]
    for node in nodes:
        entries_behind_leader = node.member["lag_entries"] or 0
        unapplied_entries = node.status.get("commit_index", 0) - node.status.get("applied_index", 0)
        if entries_behind_leader > MAX_LAG_ENTRIES:
            text = f"{node.name} lags the leader by {entries_behind_leader:,} entries"
            findings.append(Finding(WARNING, text, "if the lag does not shrink, check its disk and its network"))
        elif unapplied_entries > MAX_LAG_ENTRIES:
            text = f"{node.name} has {unapplied_entries:,} committed entries left to apply"
            findings.append(Finding(WARNING, text, "check for CPU contention on its host"))

    # A few large entries are enough for a node to fall behind. The check of the nodes reports that with its cause.
    is_any_node_behind = any(
        not node.condition.can_persist or node.status.get("serves") is False for node in survey.responding_nodes
    )
    if is_any_node_behind or not nodes:
        return findings
    return findings_or_ok(findings, "no reachable node lags significantly")


def check_versions(survey: Survey) -> list[Finding]:
    """Report an unfinished rolling upgrade."""
    nodes_by_version: dict[str, list[str]] = {}
    for node in survey.responding_nodes:
        nodes_by_version.setdefault(node.status.get("version", "unknown"), []).append(node.name)
    feature_level = max((node.status.get("feature_level", 0) for node in survey.nodes_with_state), default=0)
    if 0 < feature_level < MIN_FEATURE_LEVEL:
        text = f"this release accepts no writes at feature level {feature_level}"
        awaited = next(filter(None, (node.status.get("level_awaits") for node in survey.nodes_with_state)), "a leader")
        return [Finding(PROBLEM, text, f"the rise to level {MIN_FEATURE_LEVEL} is waiting for {awaited}")]
    if len(nodes_by_version) > 1:
        text = "; ".join(f"{version} on {', '.join(node_names)}" for version, node_names in nodes_by_version.items())
        return [Finding(WARNING, text, "finish the rolling upgrade")]

    if 0 < feature_level < FEATURE_LEVEL:
        text = f"{next(iter(nodes_by_version))}, with feature level {feature_level} of {FEATURE_LEVEL}"
        advice = (
            "the level rises automatically once all members are upgraded, unless the key "
            "/danube-raft/hold-feature-level exists; a downgrade is then impossible"
        )
        return [Finding(NOTE, text, advice)]
    return [Finding(OK, f"{version} on all responding nodes") for version in nodes_by_version]


def check_digests(survey: Survey) -> list[Finding]:
    """Report whether the last digest comparison found diverged replicas."""
    statuses = [node.status for node in survey.responding_nodes if node.status.get("digest_index")]
    divergence_messages = {status["digest_difference"] for status in statuses} - {""}
    findings = [
        Finding(PROBLEM, text, "start all nodes that are down, then run `danube-raft digest`")
        for text in sorted(divergence_messages)
    ]
    return findings_or_ok(findings, "the last digest comparison found no divergence") if statuses else []
