"""The checks that `danube-raft doctor` and the web UI run on a survey. Each check returns findings with advice.

A *problem* affects clients now. A *warning* may affect them soon, or did recently. A *note* is a recommendation.

Advice never includes a step that discards data, unless the survey shows that the step is needed. The node and quorum
checks are in `availability.py`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from danube_raft.config import MIB
from danube_raft.kv.limits import FEATURE_LEVEL, MAX_STATE_BYTES
from danube_raft.wire.codec import as_named_tuple

from ..output import format_bytes, format_duration
from .availability import check_nodes, check_quorum
from .data_loss import check_data_loss
from .election_log import merge_election_events
from .finding import LEVELS, NOTE, OK, PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey, SurveyedNode
from .users_prefix import check_users_prefix

__all__ = ["FSYNC_STALL_MS", "LEVELS", "NOTE", "OK", "PROBLEM", "WARNING", "CheckResult", "run_checks"]

SAMPLE_WINDOW_MS = 30_000
"""Latency checks use the samples from this most recent period, if it has any."""
RECENT_EVENT_WINDOW_MS = 900_000
"""How long an election or a restart is reported as a warning."""
FSYNC_STALL_MS = 1_000
MAX_CLOCK_SKEW_MS = 1_000
MAX_LAG_ENTRIES = 1_000
STALE_LEARNER_AGE_MS = 3_600_000
CERTIFICATE_WARNING_DAYS = 14
"""A certificate that expires within this time is a warning."""
MIN_FREE_MEMORY_BYTES = 100 * MIB
"""Less available memory than this is a problem. A snapshot may need this much plus the node's current memory use."""


class _LatencyThresholds(NamedTuple):
    """The latencies above which a check reports a warning and a problem."""

    warning_ms: int
    problem_ms: int


FSYNC_THRESHOLDS = _LatencyThresholds(warning_ms=25, problem_ms=100)
WRITE_THRESHOLDS = _LatencyThresholds(warning_ms=100, problem_ms=500)
ROUND_TRIP_THRESHOLDS = _LatencyThresholds(warning_ms=50, problem_ms=250)


class _LatencySample(NamedTuple):
    """The durations that a node measured in one interval: a row of `syncs` in its diagnostics."""

    age_ms: float
    sample_count: float
    sum_ms: float
    max_ms: float


class _RequestSample(NamedTuple):
    """A row of `requests` in a node's diagnostics."""

    age_ms: float
    requests: float
    errors: float
    write_count: float
    write_sum_ms: float
    write_max_ms: float


class _Latency(NamedTuple):
    mean_ms: float
    max_ms: float

    def describe(self) -> str:
        """The latency as text for a finding."""
        return f"{format_duration(self.mean_ms)} on average (max {format_duration(self.max_ms)})"


class _NodeClock(NamedTuple):
    """A node's clock, as measured from this host."""

    offset_ms: float
    round_trip_ms: float
    node_name: str


class CheckResult(NamedTuple):
    """A `Finding` with the name of its check."""

    check: str
    level: str
    text: str
    step: str


def _severity_level(latency_ms: float, thresholds: _LatencyThresholds) -> str:
    return PROBLEM if latency_ms > thresholds.problem_ms else WARNING if latency_ms > thresholds.warning_ms else OK


def _nodes_with_diagnostics(survey: Survey) -> list[SurveyedNode]:
    return [node for node in survey.nodes if node.diagnostics]


# ---------------------------------------------------------------- members


def check_learners(survey: Survey) -> list[Finding]:
    """Report learners that were never promoted or removed."""
    findings = []
    for node in survey.nodes:
        if node.member.get("kind") == "learner":
            member_change_times_ms = [
                change.wall_ms for change in survey.history if change.node_id == node.member["node_id"]
            ]
            age_ms = time.time() * 1_000 - member_change_times_ms[-1] if member_change_times_ms else None
            age_text = "" if age_ms is None else f" for {format_duration(age_ms)}"
            address = node.member["raft_addr"]
            findings.append(Finding(
                NOTE if age_ms is not None and age_ms < STALE_LEARNER_AGE_MS else WARNING,
                f"{node.name} has been a non-voting learner{age_text}",
                f"unless it should remain a learner, run `danube-raft members promote {address}`",
            ))  # fmt: skip
    return findings_or_ok(findings, "no learners") if any(node.member for node in survey.nodes) else []


def check_lag(survey: Survey) -> list[Finding]:
    """Report running nodes that lag in replicating or applying the log."""
    findings = []
    lags = [
        (node, lag_entries)
        for node in survey.responding_nodes
        if (lag_entries := node.member.get("lag_entries")) is not None
    ]
    for node, entries_behind_leader in lags:
        unapplied_entries = node.status.get("commit_index", 0) - node.status.get("applied_index", 0)
        if entries_behind_leader > MAX_LAG_ENTRIES:
            text = f"{node.name} lags the leader by {entries_behind_leader:,} entries"
            findings.append(Finding(WARNING, text, "if the lag does not shrink, check its disk and its network"))
        elif unapplied_entries > MAX_LAG_ENTRIES:
            findings.append(
                Finding(
                    WARNING,
                    f"{node.name} has {unapplied_entries:,} committed entries left to apply",
                    "check for CPU contention on its host",
                )
            )
    return findings_or_ok(findings, "no reachable node lags significantly") if lags else []


# ---------------------------------------------------------------- latency


def _recent_latency(samples: Sequence[_LatencySample]) -> _Latency | None:
    """Return the recent mean and maximum duration, or None if nothing was measured."""
    samples = [sample for sample in samples if sample.sample_count]
    recent_samples = [sample for sample in samples if sample.age_ms <= SAMPLE_WINDOW_MS] or samples[-1:]
    if not recent_samples:
        return None
    mean_ms = sum(sample.sum_ms for sample in recent_samples) / sum(sample.sample_count for sample in recent_samples)
    return _Latency(mean_ms, max(sample.max_ms for sample in recent_samples))


def check_fsync_latency(survey: Survey) -> list[Finding]:
    """Check fsync latency, because every write waits for an fsync on a quorum."""
    findings, mean_latencies_ms = [], []
    advice = "check the disk and other I/O on it; the log needs an fsync latency of a few ms"
    for node in _nodes_with_diagnostics(survey):
        pending_fsync_ms = node.diagnostics["sync_waits_ms"]
        latency = _recent_latency([as_named_tuple(_LatencySample, tuple(row)) for row in node.diagnostics["syncs"]])
        if pending_fsync_ms > FSYNC_STALL_MS:
            findings.append(
                Finding(
                    PROBLEM,
                    f"an fsync on {node.name} is still pending after {format_duration(pending_fsync_ms)}",
                    advice,
                )
            )
        elif latency is not None:
            mean_latencies_ms.append(latency.mean_ms)
            level = _severity_level(latency.mean_ms, FSYNC_THRESHOLDS)
            if level != OK or latency.max_ms > FSYNC_STALL_MS:
                text = f"fsync on {node.name} takes {latency.describe()}"
                findings.append(Finding(WARNING if level == OK else level, text, advice))
    ok_text = (
        f"mean fsync latency is {format_duration(max(mean_latencies_ms))} on the slowest node"
        if mean_latencies_ms
        else "no fsync measured yet"
    )
    return findings_or_ok(findings, ok_text) if _nodes_with_diagnostics(survey) else []


def check_round_trips(survey: Survey) -> list[Finding]:
    """Check the round-trip time from the leader to each peer."""
    leader = survey.leader
    if leader is None or not leader.diagnostics.get("round_trips"):
        return []
    round_trip_times = leader.diagnostics["round_trips"]
    findings = [
        Finding(
            level,
            f"the round-trip time from the leader to {survey.node_name(node_id)} is {format_duration(round_trip_ms)}",
            "check the network link and the load on both hosts",
        )
        for node_id, round_trip_ms in round_trip_times
        if (level := _severity_level(round_trip_ms, ROUND_TRIP_THRESHOLDS)) != OK
    ]
    return findings_or_ok(
        findings,
        f"round trips from the leader take at most {max(1, *(rtt_ms for _, rtt_ms in round_trip_times))} ms",
    )


def check_write_latency(survey: Survey) -> list[Finding]:
    """Check the write latency that clients experience."""
    findings, requests_per_s = [], 0.0
    for node in _nodes_with_diagnostics(survey):
        samples = [as_named_tuple(_RequestSample, tuple(row)) for row in node.diagnostics["requests"]]
        if len(samples) > 1:
            previous_sample, latest_sample = samples[-2:]
            requests_per_s += 1_000 * latest_sample.requests / max(1, previous_sample.age_ms - latest_sample.age_ms)
        latency = _recent_latency(
            [
                _LatencySample(sample.age_ms, sample.write_count, sample.write_sum_ms, sample.write_max_ms)
                for sample in samples
                if sample.age_ms <= SAMPLE_WINDOW_MS
            ]
        )
        if latency is not None and (level := _severity_level(latency.mean_ms, WRITE_THRESHOLDS)) != OK:
            text = f"a write on {node.name} takes {latency.describe()}"
            findings.append(
                Finding(
                    level,
                    text,
                    "if disk and network latency are normal, run `danube-raft top` to find the source of the load",
                )
            )
    return (
        findings_or_ok(findings, f"{requests_per_s:,.0f} requests/s; `danube-raft top` lists them by client")
        if _nodes_with_diagnostics(survey)
        else []
    )


# ---------------------------------------------------------------- hosts


def check_storage_quota(survey: Survey) -> list[Finding]:
    """Warn before the store reaches its quota. The `nodes` check reports a store or disk that is already full."""
    statuses = [node.status for node in survey.responding_nodes if node.status.get("disk_free_bytes") is not None]
    if not statuses or any(status["low_space"] or status["read_only"] or status["full"] for status in statuses):
        return []
    state_bytes = max(status["state_bytes"] for status in statuses)
    text = f"the store uses {format_bytes(state_bytes)} of {format_bytes(MAX_STATE_BYTES)}"
    if state_bytes > 0.8 * MAX_STATE_BYTES:
        return [
            Finding(
                WARNING,
                text,
                "save a backup, then delete unused keys or compact the history that you no longer need",
            )
        ]
    free_bytes = min(status["disk_free_bytes"] or 0 for status in statuses)
    return [Finding(OK, f"{text}; the fullest disk has {format_bytes(free_bytes)} free")]


def check_memory(survey: Survey) -> list[Finding]:
    """Check that each node has enough memory for a snapshot, which may copy the whole state."""
    findings, free_bytes_per_node = [], []
    for node in _nodes_with_diagnostics(survey):
        free_bytes, used_bytes = node.diagnostics["memory_left_bytes"], node.diagnostics["memory_bytes"]
        if free_bytes is None:
            continue
        free_bytes_per_node.append(free_bytes)
        if free_bytes < MIN_FREE_MEMORY_BYTES + used_bytes:
            text = (
                f"{node.name} has {format_bytes(max(0, free_bytes))} of memory available, and a snapshot may need "
                f"{format_bytes(used_bytes)}"
            )
            findings.append(
                Finding(
                    PROBLEM if free_bytes < MIN_FREE_MEMORY_BYTES else WARNING,
                    text,
                    "give its host or container more memory",
                )
            )
    return (
        findings_or_ok(findings, f"each node has at least {format_bytes(min(free_bytes_per_node))} available")
        if free_bytes_per_node
        else []
    )


def check_file_descriptors(survey: Survey) -> list[Finding]:
    """Check file descriptor use. A node accepts connections up to half of its descriptor limit."""
    findings = []
    for node in _nodes_with_diagnostics(survey):
        open_descriptors, descriptor_limit = node.diagnostics["descriptors"], node.diagnostics["descriptors_max"]
        if open_descriptors > 0.4 * descriptor_limit:
            findings.append(Finding(
                PROBLEM if open_descriptors >= descriptor_limit // 2 else WARNING,
                f"{node.name} has {open_descriptors:,} open file descriptors, and rejects new clients at "
                f"{descriptor_limit // 2:,}",
                "find the client that leaks connections (`ss -tnp`), or raise the limit (LimitNOFILE=)",
            ))  # fmt: skip
    busiest_node = max(_nodes_with_diagnostics(survey), key=lambda node: node.diagnostics["descriptors"], default=None)
    if busiest_node is None:
        return []
    open_descriptors, descriptor_limit = (
        busiest_node.diagnostics["descriptors"],
        busiest_node.diagnostics["descriptors_max"],
    )
    return findings_or_ok(findings, f"at most {open_descriptors:,} of {descriptor_limit:,} file descriptors are in use")


def check_clocks(survey: Survey) -> list[Finding]:
    """Check clock skew between the nodes. Correctness does not depend on their wall clocks."""
    clocks = [
        _NodeClock(node.clock_offset_ms, node.round_trip_ms, node.name)
        for node in survey.nodes
        if node.clock_offset_ms is not None
    ]
    if len(clocks) < 2:
        return []
    earliest_clock, latest_clock = min(clocks), max(clocks)
    skew_ms = latest_clock.offset_ms - earliest_clock.offset_ms
    skew_error_margin_ms = (earliest_clock.round_trip_ms + latest_clock.round_trip_ms) / 2
    if skew_ms - skew_error_margin_ms > MAX_CLOCK_SKEW_MS:
        text = (
            f"the clock of {latest_clock.node_name} is {format_duration(skew_ms)} ahead of {earliest_clock.node_name}"
        )
        return [
            Finding(
                WARNING,
                text,
                "synchronize the clocks (NTP); skew affects log timestamps and the backup schedule, but not TTLs",
            )
        ]
    return [Finding(OK, f"clock skew is below {format_duration(skew_ms + skew_error_margin_ms + 1)}")]


def check_versions(survey: Survey) -> list[Finding]:
    """Report an unfinished rolling upgrade."""
    nodes_by_version: dict[str, list[str]] = {}
    for node in survey.responding_nodes:
        nodes_by_version.setdefault(node.status.get("version", "0.1.0"), []).append(node.name)
    if len(nodes_by_version) > 1:
        text = "; ".join(f"{version} on {', '.join(node_names)}" for version, node_names in nodes_by_version.items())
        return [Finding(WARNING, text, "finish the rolling upgrade")]
    feature_level = max((node.status.get("feature_level", 1) for node in survey.responding_nodes), default=0)
    if 0 < feature_level < FEATURE_LEVEL:
        text = f"{next(iter(nodes_by_version))}, with feature level {feature_level} of {FEATURE_LEVEL}"
        upgrade_blocking_keys_text = "the key /danube-raft/hold-feature-level"
        if feature_level == 1:
            upgrade_blocking_keys_text += " or a key below /danube-raft/counters/"
        advice = (
            "the level rises automatically once all members are upgraded, "
            f"unless {upgrade_blocking_keys_text} exists; a "
            "downgrade is then impossible"
        )
        return [Finding(NOTE, text, advice)]
    return [Finding(OK, f"{version} on all responding nodes") for version in nodes_by_version]


# ---------------------------------------------------------------- recent events


def check_elections(survey: Survey) -> list[Finding]:
    """Report the latest election, preferably with the cause that the previous leader logged."""
    recent_events = [line for line in merge_election_events(survey) if line.age_ms < RECENT_EVENT_WINDOW_MS]
    if not recent_events:
        return (
            [Finding(OK, f"no elections in the last {format_duration(RECENT_EVENT_WINDOW_MS)}")]
            if _nodes_with_diagnostics(survey)
            else []
        )
    newest_event = recent_events[0]
    previous_term = max(
        (line.term for line in recent_events if line.event == "elected" and line.term < newest_event.term), default=0
    )
    leadership_losses = (
        line
        for line in recent_events
        if line.event == "lost" and line.term >= previous_term and line.age_ms - newest_event.age_ms < SAMPLE_WINDOW_MS
    )
    cause = next(leadership_losses, newest_event)
    election_count = sum(line.event == "elected" for line in recent_events)
    count_text = (
        f" ({election_count} elections in the last {format_duration(RECENT_EVENT_WINDOW_MS)})"
        if election_count > 1
        else ""
    )
    text = f"{format_duration(cause.age_ms)} ago, {cause.text}{count_text}"
    if "handed over" in cause.text:
        return [Finding(NOTE, text)]
    return [
        Finding(
            WARNING,
            text,
            "if it recurs, fix that cause; each node logs every election",
        )
    ]


def check_restarts(survey: Survey) -> list[Finding]:
    """Report processes that a supervisor has restarted recently."""
    findings = []
    for node in _nodes_with_diagnostics(survey):
        diagnostics = node.diagnostics
        age_ms = diagnostics["wall_ms"] - diagnostics.get("restart_at_ms", 0)
        if age_ms < RECENT_EVENT_WINDOW_MS:
            restart_count_text = "once" if diagnostics["restarts"] == 1 else f"{diagnostics['restarts']} times"
            text = (
                f"{node.name} has restarted a process {restart_count_text}, most recently "
                f"{format_duration(age_ms)} ago: {diagnostics['restart_reason']}"
            )
            was_sigkilled = "SIGKILL" in diagnostics["restart_reason"]
            findings.append(
                Finding(
                    WARNING,
                    text,
                    "unless an operator killed the process, check `dmesg` for an out-of-memory kill"
                    if was_sigkilled
                    else "check its log",
                )
            )
    return (
        findings_or_ok(findings, f"no restarts in the last {format_duration(RECENT_EVENT_WINDOW_MS)}")
        if _nodes_with_diagnostics(survey)
        else []
    )


def check_snapshot_and_digest_jobs(survey: Survey) -> list[Finding]:
    """Snapshots and digests whose forked process has failed recently."""
    return [
        Finding(
            WARNING,
            f"{node.name} failed to {job} {format_duration(age_ms)} ago",
            "its log shows the cause; check its memory and its disk",
        )
        for node in _nodes_with_diagnostics(survey)
        for failed_at_ms, job in (
            (node.diagnostics.get("snapshots_failed_at_ms"), "write a snapshot"),
            (node.diagnostics.get("digests_failed_at_ms"), "compute a digest"),
        )
        if failed_at_ms is not None and (age_ms := node.diagnostics["wall_ms"] - failed_at_ms) < RECENT_EVENT_WINDOW_MS
    ]


def check_digests(survey: Survey) -> list[Finding]:
    """Report whether the last digest comparison found diverged replicas."""
    statuses = [node.status for node in survey.responding_nodes if node.status.get("digest_index")]
    divergence_messages = {status["digest_difference"] for status in statuses} - {""}
    findings = [
        Finding(PROBLEM, text, "start all nodes that are down, then run `danube-raft digest`")
        for text in sorted(divergence_messages)
    ]
    return findings_or_ok(findings, "the last digest comparison found no divergence") if statuses else []


def check_backups(survey: Survey) -> list[Finding]:
    """Check that scheduled backups are configured and up to date."""
    backup_nodes = [node for node in _nodes_with_diagnostics(survey) if "backup_ms" in node.diagnostics]
    if not backup_nodes:
        return [Finding(NOTE, "no backups are scheduled", "set backup_dir")] if _nodes_with_diagnostics(survey) else []
    findings, latest_backups = [], []
    for node in backup_nodes:
        diagnostics = node.diagnostics
        if diagnostics["backup_at_ms"]:
            latest_backups.append(
                (age_ms := max(0, diagnostics["wall_ms"] - diagnostics["backup_at_ms"]), diagnostics["backup_bytes"])
            )
        if diagnostics["backup_error"]:
            findings.append(Finding(WARNING, f"the backup on {node.name} failed: {diagnostics['backup_error']}"))
        elif diagnostics["backup_at_ms"] and age_ms > 2 * diagnostics["backup_ms"] + 60_000:
            findings.append(
                Finding(
                    WARNING,
                    f"the latest backup of {node.name} is {format_duration(age_ms)} old",
                    "check that its backup_dir is responsive",
                )
            )
    if not latest_backups:
        return findings or [
            Finding(
                NOTE,
                "the first backup has not been written yet",
                "if this persists, check that backup_dir is responsive",
            )
        ]
    age_ms, size_bytes = min(latest_backups)
    return findings_or_ok(findings, f"the latest backup is {format_duration(age_ms)} old ({format_bytes(size_bytes)})")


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


def check_certificates(survey: Survey) -> list[Finding]:
    """The certificates that the etcd ports use: expiry by the node's clock, and failed reloads."""
    findings, days_until_expiry = [], []
    for node in _nodes_with_diagnostics(survey):
        diagnostics = node.diagnostics
        if error := diagnostics.get("etcd_reload_error"):
            text = f"{node.name} cannot reload its certificates: {error}"
            findings.append(Finding(WARNING, text, "fix the files before the node restarts"))
        for expires_at_s, setting in (
            (diagnostics.get("etcd_certificate_expiry_seconds"), "etcd_cert_file"),
            (diagnostics.get("etcd_client_ca_expiry_seconds"), "etcd_client_ca_file"),
        ):
            if expires_at_s is None:
                continue
            days_until_expiry.append(remaining_days := (expires_at_s - diagnostics["wall_ms"] / 1_000) / 86_400)
            if remaining_days < CERTIFICATE_WARNING_DAYS:
                level, expiry_verb = (WARNING, "expires") if remaining_days > 0 else (PROBLEM, "expired")
                expiry_text = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires_at_s))
                text = f"a certificate in {setting} of {node.name} {expiry_verb} on {expiry_text}"
                findings.append(Finding(level, text, "replace it; the node reloads the file automatically"))
    return (
        findings_or_ok(findings, f"the next certificate expires in {int(min(days_until_expiry)):,} days")
        if days_until_expiry
        else findings
    )


def check_permissions(survey: Survey) -> list[Finding]:
    """Explain why most checks were skipped, if no node returned diagnostics."""
    if not survey.responding_nodes or _nodes_with_diagnostics(survey):
        return []
    return [
        Finding(
            NOTE,
            "skipped the checks of disks, hosts, elections, restarts and etcd ports",
            "they require an admin's access key and nodes newer than 0.1.0",
        )
    ]


CHECKS: dict[str, Callable[[Survey], list[Finding]]] = {
    "majority": check_quorum,
    "data loss": check_data_loss,
    "nodes": check_nodes,
    "elections": check_elections,
    "restarts": check_restarts,
    "jobs": check_snapshot_and_digest_jobs,
    "lag": check_lag,
    "disk": check_fsync_latency,
    "round trips": check_round_trips,
    "writes": check_write_latency,
    "space": check_storage_quota,
    "memory": check_memory,
    "descriptors": check_file_descriptors,
    "clocks": check_clocks,
    "versions": check_versions,
    "learners": check_learners,
    "digests": check_digests,
    "backups": check_backups,
    "alarms": check_alarms,
    "certificates": check_certificates,
    "users prefix": check_users_prefix,
    "rights": check_permissions,
}
"""The checks, by the name under which their findings are printed."""


def run_checks(survey: Survey) -> list[CheckResult]:
    """Run every check that the survey has data for. Results are sorted by severity, with quorum loss first."""
    results = [CheckResult(name, *finding) for name, check in CHECKS.items() for finding in check(survey)]
    return sorted(results, key=lambda result: LEVELS.index(result.level))
