"""The `doctor` check for the limits on client connections."""

from __future__ import annotations

from .finding import PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey


def check_file_descriptors(survey: Survey) -> list[Finding]:
    """Check file descriptor use. A node accepts connections up to half of its descriptor limit."""
    findings = []
    for node in survey.nodes_with_diagnostics:
        open_descriptors, descriptor_limit = node.diagnostics["descriptors"], node.diagnostics["descriptors_max"]
        if open_descriptors > 0.4 * descriptor_limit:
            findings.append(Finding(
                PROBLEM if open_descriptors >= descriptor_limit // 2 else WARNING,
                f"{node.name} has {open_descriptors:,} open file descriptors, and rejects new clients at "
                f"{descriptor_limit // 2:,}",
                "find the client that leaks connections (`ss -tnp`), or raise the limit (LimitNOFILE=)",
            ))  # fmt: skip
    busiest_node = max(survey.nodes_with_diagnostics, key=lambda node: node.diagnostics["descriptors"], default=None)
    if busiest_node is None:
        return []
    open_descriptors, descriptor_limit = (
        busiest_node.diagnostics["descriptors"],
        busiest_node.diagnostics["descriptors_max"],
    )
    return findings_or_ok(findings, f"at most {open_descriptors:,} of {descriptor_limit:,} file descriptors are in use")
