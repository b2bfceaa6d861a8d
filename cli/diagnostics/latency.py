"""The `doctor` checks for latency: fsync, round trips between the nodes, and writes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from danube_raft.config.thresholds import FSYNC_STALL_MS
from danube_raft.wire.codec import as_named_tuple

from ..output import format_duration
from .finding import OK, PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey, SurveyedNode

SAMPLE_WINDOW_MS = 30_000
"""Latency checks use the samples from this most recent period, if it has any."""
_CPU_HINT = "CPU throttling also lengthens the measured time"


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


def _severity_level(latency_ms: float, thresholds: _LatencyThresholds) -> str:
    if latency_ms > thresholds.problem_ms:
        return PROBLEM
    if latency_ms > thresholds.warning_ms:
        return WARNING
    return OK


def _recent_latency(samples: Sequence[_LatencySample]) -> _Latency | None:
    """Return the recent mean and maximum duration, or None if nothing was measured."""
    samples = [sample for sample in samples if sample.sample_count]
    recent_samples = [sample for sample in samples if sample.age_ms <= SAMPLE_WINDOW_MS] or samples[-1:]
    if not recent_samples:
        return None
    mean_ms = sum(sample.sum_ms for sample in recent_samples) / sum(sample.sample_count for sample in recent_samples)
    return _Latency(mean_ms, max(sample.max_ms for sample in recent_samples))


def _fsync_latency(node: SurveyedNode) -> _Latency | None:
    return _recent_latency([as_named_tuple(_LatencySample, tuple(row)) for row in node.diagnostics.get("syncs", ())])


def has_slow_disk(node: SurveyedNode) -> bool:
    """Whether `check_fsync_latency` reports a problem for this node."""
    latency = _fsync_latency(node)
    return node.has_overdue_fsync or (latency is not None and latency.mean_ms > FSYNC_THRESHOLDS.problem_ms)


def has_slow_round_trips(node: SurveyedNode, survey: Survey) -> bool:
    """Whether `check_round_trips` reports a problem for this node."""
    round_trips = dict(survey.leader.diagnostics.get("round_trips", ())) if survey.leader else {}
    return round_trips.get(node.member["node_id"], 0) > ROUND_TRIP_THRESHOLDS.problem_ms


def check_fsync_latency(survey: Survey) -> list[Finding]:
    """Check fsync latency, because every write waits for an fsync on a quorum."""
    findings = []
    mean_latencies_ms = []
    advice = "check the disk and other I/O on it; the log needs an fsync latency of a few ms"
    for node in survey.nodes_with_diagnostics:
        pending_fsync_ms = node.diagnostics["sync_waits_ms"]
        latency = _fsync_latency(node)
        if node.has_overdue_fsync:
            findings.append(
                Finding(
                    PROBLEM,
                    f"an fsync on {node.name} is still pending after {format_duration(pending_fsync_ms)}",
                    f"{advice}. Do not restart the node, because its next start would wait for the same disk",
                )
            )
        elif latency is not None:
            mean_latencies_ms.append(latency.mean_ms)
            level = _severity_level(latency.mean_ms, FSYNC_THRESHOLDS)
            if level != OK or latency.max_ms > FSYNC_STALL_MS:
                text = f"fsync on {node.name} takes {latency.describe()}"
                findings.append(Finding(WARNING if level == OK else level, text, f"{advice}. {_CPU_HINT}"))

    if mean_latencies_ms:
        ok_text = f"mean fsync latency is {format_duration(max(mean_latencies_ms))} on the slowest node"
    else:
        ok_text = "no fsync measured yet"
    return findings_or_ok(findings, ok_text) if survey.nodes_with_diagnostics else []


def check_round_trips(survey: Survey) -> list[Finding]:
    """Check the round-trip time from the leader to each peer."""
    leader = survey.leader
    if leader is None or not leader.diagnostics.get("round_trips"):
        return []

    round_trip_times = leader.diagnostics["round_trips"]
    advice = "check the network link and the load on both hosts"
    if len(round_trip_times) > 1 and all(rtt_ms > ROUND_TRIP_THRESHOLDS.problem_ms for _, rtt_ms in round_trip_times):
        advice = f"all links of the leader {leader.name} are slow: unless it is distant, check its network and its load"

    findings = []
    for node_id, round_trip_ms in round_trip_times:
        level = _severity_level(round_trip_ms, ROUND_TRIP_THRESHOLDS)
        if level != OK:
            name = survey.node_name(node_id)
            text = f"the round-trip time from the leader to {name} is {format_duration(round_trip_ms)}"
            findings.append(Finding(level, text, advice))

    slowest_ms = max(1, *(rtt_ms for _, rtt_ms in round_trip_times))
    return findings_or_ok(findings, f"round trips from the leader take at most {slowest_ms} ms")


def check_write_latency(survey: Survey) -> list[Finding]:
    """Check the write latency that clients experience."""
    findings = []
    requests_per_s = 0.0
    for node in survey.nodes_with_diagnostics:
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
        if latency is None:
            continue
        level = _severity_level(latency.mean_ms, WRITE_THRESHOLDS)
        if level != OK:
            text = f"a write on {node.name} takes {latency.describe()}"
            advice = "run `danube-raft top` to find the source of the load, which can also slow disks and links"
            findings.append(Finding(level, text, advice))

    ok_text = f"{requests_per_s:,.0f} requests/s; `danube-raft top` lists them by client"
    return findings_or_ok(findings, ok_text) if survey.nodes_with_diagnostics else []
