"""The `doctor` check for the certificates of the etcd ports and the Raft ports."""

from __future__ import annotations

import time

from .finding import PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey

CERTIFICATE_WARNING_DAYS = 14
"""A certificate that expires within this time is a warning."""


def check_certificates(survey: Survey) -> list[Finding]:
    """Expiry by the node's clock, failed reloads, and failing deliveries of the cluster key."""
    findings = []
    days_until_expiry = []
    for node in survey.nodes_with_diagnostics:
        diagnostics = node.diagnostics
        if error := diagnostics.get("key_delivery_error"):
            findings.append(Finding(PROBLEM, f"{node.name} {error}", "see the logs of both nodes"))
        if error := diagnostics.get("etcd_reload_error"):
            text = f"{node.name} cannot reload its certificates: {error}"
            findings.append(Finding(WARNING, text, "fix the files before the node restarts"))

        for expires_at_s, setting in (
            (diagnostics.get("etcd_certificate_expiry_seconds"), "etcd_cert_file"),
            (diagnostics.get("etcd_client_ca_expiry_seconds"), "etcd_client_ca_file"),
            (diagnostics.get("raft_certificate_expiry_seconds"), "raft_cert_file or raft_client_cert_file"),
        ):
            if expires_at_s is None:
                continue
            remaining_days = (expires_at_s - diagnostics["wall_ms"] / 1_000) / 86_400
            days_until_expiry.append(remaining_days)
            if remaining_days < CERTIFICATE_WARNING_DAYS:
                level, expiry_verb = (WARNING, "expires") if remaining_days > 0 else (PROBLEM, "expired")
                expiry_text = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires_at_s))
                text = f"a certificate in {setting} of {node.name} {expiry_verb} on {expiry_text}"
                findings.append(Finding(level, text, "replace it; the node reloads the file automatically"))

    if not days_until_expiry:
        return findings
    return findings_or_ok(findings, f"the next certificate expires in {int(min(days_until_expiry)):,} days")
