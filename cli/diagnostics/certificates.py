"""The `doctor` check for the certificates of the etcd ports and the Raft ports."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import NamedTuple

from danube_raft.wire.status import NodeDiagnostics

from .finding import PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey

CERTIFICATE_WARNING_DAYS = 14
"""A certificate that expires within this time is a warning."""


class _Expiry(NamedTuple):
    """When the certificates of a setting expire, as Unix time."""

    setting: str
    first_s: int
    last_s: int
    """When the file stops working altogether. In a bundle, each CA works without the others."""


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

        now_s = diagnostics["wall_ms"] / 1_000
        for expiry in _list_expiries(diagnostics):
            remaining_days = (expiry.first_s - now_s) / 86_400
            days_until_expiry.append(remaining_days)
            if remaining_days < CERTIFICATE_WARNING_DAYS:
                findings.append(_describe_expiry(node.name, expiry, now_s))

    if not days_until_expiry:
        return findings
    return findings_or_ok(findings, f"the next certificate expires in {int(min(days_until_expiry)):,} days")


def _list_expiries(diagnostics: NodeDiagnostics) -> Iterator[_Expiry]:
    if expiry_s := diagnostics.get("etcd_certificate_expiry_seconds"):
        yield _Expiry("etcd_cert_file", expiry_s, expiry_s)
    if expiry_s := diagnostics.get("etcd_client_ca_expiry_seconds"):
        latest_expiry_s = diagnostics.get("etcd_client_ca_latest_expiry_seconds") or expiry_s
        yield _Expiry("etcd_client_ca_file", expiry_s, latest_expiry_s)
    if expiry_s := diagnostics.get("raft_certificate_expiry_seconds"):
        yield _Expiry("raft_cert_file or raft_client_cert_file", expiry_s, expiry_s)
    if expiry_s := diagnostics.get("raft_ca_expiry_seconds"):
        yield _Expiry("raft_ca_file", expiry_s, expiry_s)


def _describe_expiry(node_name: str, expiry: _Expiry, now_s: float) -> Finding:
    subject = f"a certificate in {expiry.setting} of {node_name}"
    advice = "replace it; the node reloads the file automatically"
    if now_s < expiry.first_s:
        return Finding(WARNING, f"{subject} expires on {_format_time(expiry.first_s)}", advice)

    text = f"{subject} expired on {_format_time(expiry.first_s)}"
    if now_s >= expiry.last_s:
        return Finding(PROBLEM, text, advice)
    # The node cannot determine whether a client still has a certificate of the expired CA.
    text += f"; another CA in the file is valid until {_format_time(expiry.last_s)}"
    return Finding(WARNING, text, "remove the expired CA, and reissue the certificates of any clients that it signed")


def _format_time(unix_s: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_s))
