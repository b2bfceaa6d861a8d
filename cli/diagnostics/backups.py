"""The `doctor` check for scheduled backups."""

from __future__ import annotations

from ..output import format_bytes, format_duration
from .finding import NOTE, WARNING, Finding, findings_or_ok
from .survey import Survey


def check_backups(survey: Survey) -> list[Finding]:
    """Check that scheduled backups are configured and up to date."""
    backup_nodes = [node for node in survey.nodes_with_diagnostics if "backup_ms" in node.diagnostics]
    if not backup_nodes:
        return [Finding(NOTE, "no backups are scheduled", "set backup_dir")] if survey.nodes_with_diagnostics else []

    findings = []
    latest_backups = []
    for node in backup_nodes:
        diagnostics = node.diagnostics
        if diagnostics["backup_at_ms"]:
            age_ms = max(0, diagnostics["wall_ms"] - diagnostics["backup_at_ms"])
            latest_backups.append((age_ms, diagnostics["backup_bytes"]))
        if diagnostics.get("backup_retention_failed"):
            advice = "check that the node may delete files in backup_dir, which grows until a retry succeeds"
            findings.append(Finding(WARNING, f"{node.name} {diagnostics['backup_error']}", advice))
        elif diagnostics["backup_error"]:
            if diagnostics["backup_at_ms"]:
                last_success = f"the last successful backup is {format_duration(age_ms)} old"
            else:
                last_success = "the node has found no earlier backup since it started"
            findings.append(
                Finding(
                    WARNING,
                    f"the backup on {node.name} failed: {diagnostics['backup_error']}; {last_success}",
                    "check that backup_dir is reachable and writable from that node, which retries automatically; "
                    "in the meantime, take backups elsewhere with `danube-raft snapshot save`",
                )
            )
        elif diagnostics["backup_at_ms"] and age_ms > 2 * diagnostics["backup_ms"] + 60_000:
            text = f"the latest backup of {node.name} is {format_duration(age_ms)} old"
            findings.append(Finding(WARNING, text, "check that its backup_dir is responsive"))

    reporter = max(backup_nodes, key=lambda node: node.diagnostics.get("backups_future_dated", 0))
    if count := reporter.diagnostics.get("backups_future_dated"):
        text = f"backups dated in the future, by the clock of {reporter.name}: {count}"
        findings.append(Finding(WARNING, text, "check the clocks; retention deletes these backups first"))

    if not latest_backups:
        advice = "if this persists, check that backup_dir is responsive"
        return findings or [Finding(NOTE, "the first backup has not been written yet", advice)]
    age_ms, size_bytes = min(latest_backups)
    return findings_or_ok(findings, f"the latest backup is {format_duration(age_ms)} old ({format_bytes(size_bytes)})")
