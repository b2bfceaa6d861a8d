"""The `doctor` check for etcd ports that have recently received more calls than they could serve."""

from __future__ import annotations

from .finding import WARNING, Finding
from .survey import Survey

OVERLOAD_ADVICE = (
    "reduce that client's load (`danube-raft top` shows its user and the busiest prefixes), "
    "or give the nodes more CPU time"
)


def check_etcd_overload(survey: Survey) -> list[Finding]:
    """Report each etcd port that has recently rejected calls, with the client host that had the most rejections."""
    findings = []
    for node in survey.nodes_with_diagnostics:
        rejected_count = node.diagnostics.get("etcd_recent_rejected_calls")
        if not rejected_count:
            continue
        client = node.diagnostics["etcd_busiest_host"] or "on a Unix socket"
        client_rejected_count = node.diagnostics["etcd_busiest_host_rejected_calls"]
        calls_text = "1 call" if rejected_count == 1 else f"{rejected_count:,} calls"
        text = (
            f"the etcd port of {node.name} rejected {calls_text} in the last 10 min that it could not serve in time; "
            f"the busiest client is {client}, with {client_rejected_count:,} of them"
        )
        findings.append(Finding(WARNING, text, OVERLOAD_ADVICE))
    return findings
