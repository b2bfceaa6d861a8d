"""The `doctor` check that the endpoints and the members' addresses all lead to one cluster.

The cluster with more nodes may be the one that was bootstrapped by mistake, so the finding favors neither, unless a
recovery has replaced one of them. Each node queries its own `seed_nodes`, and reports another cluster there as a fault
(`node/condition.py`).
"""

from __future__ import annotations

from danube_raft.node.condition import REPLACED_CLUSTER
from danube_raft.wire.status import NodeStatus

from .finding import PROBLEM, WARNING, Finding
from .survey import Survey


def _describe_cluster(cluster_id: int, statuses_by_name: dict[str, NodeStatus]) -> str:
    newest_status = max(statuses_by_name.values(), key=lambda status: status.get("applied_index", 0))
    size_text = f" (keys: {newest_status['keys']:,})" if "keys" in newest_status else ""
    return f"cluster {cluster_id}{size_text} at {', '.join(statuses_by_name)}"


def check_clusters(survey: Survey) -> list[Finding]:
    """Report several clusters, and endpoints whose cluster cannot be determined."""
    clusters: dict[int, dict[str, NodeStatus]] = {}
    for node in survey.nodes:
        status = node.status or node.other_cluster_status
        if status.get("cluster_id"):
            clusters.setdefault(status["cluster_id"], {})[node.name] = status

    findings = [
        Finding(WARNING, f"{node.name} may belong to another cluster: {node.error}", "check --endpoints")
        for node in survey.rejecting_endpoints
    ]

    replaced_ids = {each for node in survey.nodes for each in node.status.get("replaced_cluster_ids", ())}
    for cluster_id in sorted(replaced_ids & clusters.keys()):
        text = f"a recovery has replaced {_describe_cluster(cluster_id, clusters.pop(cluster_id))}, which still runs"
        findings.append(Finding(PROBLEM, text, REPLACED_CLUSTER.remedy))

    if len(clusters) > 1:
        descriptions = "; ".join(_describe_cluster(*cluster) for cluster in clusters.items())
        advice = (
            "check --endpoints. If these nodes should be one cluster, stop the clients, back up each cluster, and "
            'see "There are two clusters" in docs/operate/troubleshoot.md'
        )
        findings.append(Finding(PROBLEM, f"the addresses lead to {len(clusters)} clusters: {descriptions}", advice))
    return findings
