"""The `doctor` check for memory."""

from __future__ import annotations

from danube_raft.config import MIB

from ..output import format_bytes
from .finding import PROBLEM, WARNING, Finding, findings_or_ok
from .survey import Survey

MIN_FREE_MEMORY_BYTES = 100 * MIB
"""Less available memory than this is a problem. A snapshot may need this much plus the node's current memory use."""


def check_memory(survey: Survey) -> list[Finding]:
    """Check that each node has enough memory for a snapshot, which may copy the whole state."""
    findings, free_bytes_per_node = [], []
    for node in survey.nodes_with_diagnostics:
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
