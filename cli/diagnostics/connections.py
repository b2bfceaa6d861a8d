"""The `doctor` checks for the limits on client connections."""

from __future__ import annotations

from danube_raft.node.system.descriptors import max_client_port_descriptors

from .finding import Finding, findings_or_ok
from .survey import Survey
from .tables import check_limit, describe_top_holder

CONNECTION_LIMIT_ADVICE = (
    "find the client that leaks connections (`ss -tnp`), or raise the limit on open files (LimitNOFILE=), and "
    "connections_max if it is set"
)


def check_file_descriptors(survey: Survey) -> list[Finding]:
    """Check the limit of the client port, against which all file descriptors of the kv-server count."""
    findings = []
    usages = []
    for node in survey.nodes_with_diagnostics:
        descriptor_count = node.diagnostics["descriptors"]
        descriptors_max = node.diagnostics["descriptors_max"]
        limit = max_client_port_descriptors(descriptors_max, node.diagnostics.get("connections_max", 0))
        usages.append((descriptor_count, descriptors_max))
        text = f"{node.name} has {descriptor_count:,} open file descriptors, and rejects new clients at {limit:,}"
        text += describe_top_holder(node.diagnostics.get("connection_table"))
        findings += check_limit(descriptor_count, limit, text, CONNECTION_LIMIT_ADVICE)
    if not usages:
        return []
    descriptor_count, descriptors_max = max(usages)
    return findings_or_ok(findings, f"at most {descriptor_count:,} of {descriptors_max:,} file descriptors are in use")


def check_etcd_connections(survey: Survey) -> list[Finding]:
    """Check the connection limit of the etcd ports."""
    findings = []
    usages = []
    for node in survey.nodes_with_diagnostics:
        if limit := node.diagnostics.get("etcd_connections_max"):
            count = node.diagnostics["etcd_connections"]
            usages.append((count, limit))
            text = f"the etcd port of {node.name} has {count:,} connections, and rejects new clients at {limit:,}"
            text += describe_top_holder(node.diagnostics.get("etcd_connection_table"))
            findings += check_limit(count, limit, text, CONNECTION_LIMIT_ADVICE)
    if not usages:
        return []
    count, limit = max(usages)
    return findings_or_ok(findings, f"at most {count:,} of {limit:,} connections are in use")
