"""The `doctor` check for scheduled backups."""

from __future__ import annotations

from danube_raft.wire.status import NO_SPACE, PYTHON_REPLACED, NodeDiagnostics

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
        age_ms = _find_backup_age_ms(diagnostics)
        if age_ms is not None:
            latest_backups.append((age_ms, diagnostics["backup_bytes"]))
        if diagnostics.get("backup_retention_failed"):
            advice = "check that the node may delete files in backup_dir, which grows until a retry succeeds"
            findings.append(Finding(WARNING, f"{node.name} {diagnostics['backup_error']}", advice))
        elif diagnostics["backup_error"]:
            if age_ms is not None:
                last_success = f"the last successful backup is {format_duration(age_ms)} old"
            else:
                last_success = "the node has found no earlier backup since it started"
            findings.append(
                Finding(
                    WARNING,
                    f"the backup on {node.name} failed: {diagnostics['backup_error']}; {last_success}",
                    f"{_advise_on_failure(diagnostics)}; in the meantime, take backups elsewhere with "
                    "`danube-raft snapshot save`",
                )
            )
        elif age_ms is not None and age_ms > 2 * diagnostics["backup_ms"] + 60_000:
            text = f"the latest backup of {node.name} is {format_duration(age_ms)} old"
            findings.append(Finding(WARNING, text, "check that its backup_dir is responsive"))
        findings += _check_space(node.name, diagnostics)

    reporter = max(backup_nodes, key=lambda node: node.diagnostics.get("backups_future_dated", 0))
    if count := reporter.diagnostics.get("backups_future_dated"):
        text = f"backups dated in the future, by the clock of {reporter.name}: {count}"
        findings.append(Finding(WARNING, text, "check the clocks; retention deletes these backups first"))

    if not latest_backups:
        advice = "if this persists, check that backup_dir is responsive"
        return findings or [Finding(NOTE, "the first backup has not been written yet", advice)]
    age_ms, size_bytes = min(latest_backups)
    return findings_or_ok(findings, f"the latest backup is {format_duration(age_ms)} old ({format_bytes(size_bytes)})")


def _find_backup_age_ms(diagnostics: NodeDiagnostics) -> int | None:
    """Return the age of the node's latest backup; None if it has none."""
    if not diagnostics["backup_at_ms"]:
        return None
    return max(0, diagnostics["wall_ms"] - diagnostics["backup_at_ms"])


def _check_space(node_name: str, diagnostics: NodeDiagnostics) -> list[Finding]:
    """Warn before the backups run out of space. Afterwards, their failure is reported instead."""
    max_keep_count = diagnostics.get("backup_keep_max")
    if max_keep_count is None or max_keep_count >= diagnostics["backup_keep"]:
        return []
    if diagnostics["backup_error_code"] == NO_SPACE:
        return []
    text = (
        f"backup_dir of {node_name} has space to retain {max_keep_count} backups of "
        f"{format_bytes(diagnostics['backup_bytes'])}, but backup_keep is {diagnostics['backup_keep']}"
    )
    return [Finding(WARNING, text, _advise_on_space(diagnostics))]


def _advise_on_failure(diagnostics: NodeDiagnostics) -> str:
    code = diagnostics.get("backup_error_code")
    if code == NO_SPACE:
        return _advise_on_space(diagnostics)
    if code == PYTHON_REPLACED:
        return "stop the node, recreate its virtual environment with the new Python, and start it"
    return "check that backup_dir is reachable and writable from that node, which retries automatically"


def _advise_on_space(diagnostics: NodeDiagnostics) -> str:
    if diagnostics.get("backup_on_data_volume"):
        advice = "move backup_dir and its files off the volume of data_dir"
    else:
        advice = "free or add space on the volume of backup_dir"
    max_keep_count = diagnostics.get("backup_keep_max")
    if max_keep_count and max_keep_count < diagnostics["backup_keep"]:
        return f"{advice}, or lower backup_keep to {max_keep_count} or less and restart the node"
    return advice
