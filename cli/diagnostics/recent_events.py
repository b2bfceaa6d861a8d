"""The `doctor` checks for recent events: elections, restarts, failed jobs and dropped log lines."""

from __future__ import annotations

from collections.abc import Iterator

from danube_raft.node.readiness import OUT_OF_MEMORY_REMEDY, SPACE_AVAILABLE, separate_remedy
from danube_raft.wire.status import KILLED, OUT_OF_MEMORY, PLANNED_STOP, PLANNED_TRANSFER

from ..output import format_duration
from .election_log import AFTER_RESTART, merge_election_events
from .finding import NOTE, OK, WARNING, Finding, findings_or_ok
from .survey import Survey, SurveyedNode

RECENT_EVENT_WINDOW_MS = 900_000
"""How long an election or a restart is reported as a warning."""
_WINDOW_TEXT = f"in the last {format_duration(RECENT_EVENT_WINDOW_MS)}"
ELECTION_CAUSE_WINDOW_MS = 30_000
"""A loss of leadership at most this long before an election is reported as its cause."""
_ADVICE_BY_RESTART_CODE = {
    OUT_OF_MEMORY: OUT_OF_MEMORY_REMEDY,
    KILLED: "unless an operator killed the process, check `dmesg` for an out-of-memory kill",
}


def _describe_age(age_ms: int) -> str:
    return f"{format_duration(max(0, age_ms))} ago"


def check_elections(survey: Survey) -> list[Finding]:
    """Report the latest election, preferably with the cause that the previous leader logged."""
    recent_events = [line for line in merge_election_events(survey) if line.age_ms < RECENT_EVENT_WINDOW_MS]
    if not recent_events:
        return [Finding(OK, f"no elections {_WINDOW_TEXT}")] if survey.nodes_with_diagnostics else []

    newest_event = recent_events[0]
    previous_term = max(
        (line.term for line in recent_events if line.event == "elected" and line.term < newest_event.term), default=0
    )
    leadership_losses = (
        line
        for line in recent_events
        if line.event == "lost"
        and line.term >= previous_term
        and line.age_ms - newest_event.age_ms < ELECTION_CAUSE_WINDOW_MS
    )
    cause = next(leadership_losses, newest_event)

    election_count = sum(line.event == "elected" for line in recent_events)
    count_text = f" ({election_count} elections {_WINDOW_TEXT})" if election_count > 1 else ""
    text = f"{format_duration(cause.age_ms)} ago, {cause.text}{count_text}"
    # `check_restarts` warns about a restart that was not planned.
    if cause.cause_code in (PLANNED_TRANSFER, AFTER_RESTART):
        return [Finding(NOTE, text)]
    return [Finding(WARNING, text, "if it recurs, fix that cause; each node logs every election")]


def _diagnose_node_restart(node: SurveyedNode) -> Iterator[Finding]:
    diagnostics = node.diagnostics
    if not diagnostics.get("previous_stop"):
        return
    age_ms = diagnostics["wall_ms"] - diagnostics["started_at_ms"]
    if age_ms >= RECENT_EVENT_WINDOW_MS:
        return

    text = f"{node.name} restarted {_describe_age(age_ms)}"
    if diagnostics["previous_stop"] == PLANNED_STOP:
        yield Finding(NOTE, f"{text}, after a clean shutdown")
    else:
        advice = "unless an operator killed it, check its log, and whether its host rebooted or ran out of memory"
        yield Finding(WARNING, f"{text}, without a clean shutdown", advice)


def check_restarts(survey: Survey) -> list[Finding]:
    """Report nodes that have restarted recently, and processes that a supervisor has restarted."""
    findings = [finding for node in survey.nodes for finding in _diagnose_node_restart(node)]
    for node in survey.nodes_with_diagnostics:
        diagnostics = node.diagnostics
        if not diagnostics.get("restart_at_ms"):
            continue
        age_ms = diagnostics["wall_ms"] - diagnostics["restart_at_ms"]
        if age_ms >= RECENT_EVENT_WINDOW_MS:
            continue
        if diagnostics["restart_code"] == SPACE_AVAILABLE:
            text = f"{node.name} had a full disk, and resumed accepting writes {_describe_age(age_ms)}"
            findings.append(Finding(NOTE, text))
        else:
            restart_count_text = "once" if diagnostics["restarts"] == 1 else f"{diagnostics['restarts']} times"
            text = (
                f"{node.name} has restarted a process {restart_count_text}, most recently "
                f"{_describe_age(age_ms)}: {diagnostics['restart_reason']}"
            )
            advice = _ADVICE_BY_RESTART_CODE.get(diagnostics["restart_code"], "check its log")
            findings.append(Finding(WARNING, *separate_remedy(text, advice)))

    ok_text = f"no restarts {_WINDOW_TEXT}"
    if unknown_names := [node.name for node in survey.nodes if "started_at_ms" not in node.diagnostics]:
        ok_text = f"no known restarts {_WINDOW_TEXT}; no start time from {', '.join(unknown_names)}"
    return findings_or_ok(findings, ok_text) if survey.nodes_with_diagnostics else []


def check_snapshot_and_digest_jobs(survey: Survey) -> list[Finding]:
    """Snapshots and digests that have failed recently."""
    findings = []
    for node in survey.nodes_with_diagnostics:
        for failed_at_ms, job in (
            (node.diagnostics.get("snapshots_failed_at_ms"), "write a snapshot"),
            (node.diagnostics.get("digests_failed_at_ms"), "compute a digest"),
        ):
            if failed_at_ms is None:
                continue
            age_ms = node.diagnostics["wall_ms"] - failed_at_ms
            if age_ms < RECENT_EVENT_WINDOW_MS:
                text = f"{node.name} failed to {job} {_describe_age(age_ms)}"
                findings.append(Finding(WARNING, text, "its log shows the cause; check its memory and its disk"))
    return findings


def check_dropped_log_lines(survey: Survey) -> list[Finding]:
    """Report nodes that have recently dropped log lines."""
    advice = (
        "check the program that reads its standard error (journald, the container runtime, a pipe or a terminal), "
        "or the disk of its log file"
    )

    findings = []
    for node in survey.nodes_with_diagnostics:
        drop_count = node.diagnostics.get("log_lines_dropped")
        if not drop_count:
            continue
        age_ms = node.diagnostics["wall_ms"] - node.diagnostics["log_dropped_at_ms"]
        if age_ms < RECENT_EVENT_WINDOW_MS:
            text = f"{node.name} has dropped {drop_count:,} log lines, most recently {_describe_age(age_ms)}"
            findings.append(Finding(WARNING, text, advice))
    return findings
