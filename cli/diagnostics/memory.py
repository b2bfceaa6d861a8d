"""The `doctor` check for memory."""

from __future__ import annotations

from danube_raft.config import MIB
from danube_raft.node.condition import LOW_MEMORY, Condition, choose_memory_remedy, is_mostly_leases
from danube_raft.node.memory_budget import describe_oversized_quota, memory_per_quota_byte, required_memory_bytes
from danube_raft.wire.limits import MAX_QUOTA_BYTES
from danube_raft.wire.status import NodeStatus

from ..output import format_bytes
from .finding import PROBLEM, WARNING, Finding, findings_or_ok
from .space import blame_history
from .survey import Survey, SurveyedNode

MIN_FREE_MEMORY_BYTES = 32 * MIB
"""Less available memory than this is a problem."""
STEP_MEMORY_DIVISOR = 3
"""A snapshot under writes, or a delete of all keys, may need about this fraction of the store's size in memory."""
CAPACITY_WARNING_RATIO = 0.8
EMPTY_KV_SERVER_BYTES = 64 * MIB
"""An upper estimate of the resident memory of a kv-server without a store."""
MEMORY_PER_CONNECTION_BYTES = 64 << 10
"""An upper estimate for an idle client connection. A restart does not return this memory for long."""


def blame_memory_use(finding: Finding, status: NodeStatus) -> Finding:
    """Rewrite a finding about a store that fills the memory if leases or the history use most of that memory."""
    lease_count = status.get("leases", 0)
    store_bytes = status.get("state_memory_bytes", 0)
    if is_mostly_leases(lease_count, store_bytes):
        return finding._replace(advice=choose_memory_remedy(lease_count, store_bytes))
    return blame_history(finding, status)


def _check_quota_fits(survey: Survey) -> list[Finding]:
    """Report the nodes whose memory is too small for the quota, in one finding about the smallest of them."""
    findings_by_name = {}
    nodes = [node for node in survey.nodes_with_state if "memory_limit_bytes" in node.status]
    store_bytes = max((node.status["state_memory_bytes"] for node in nodes), default=0)
    for node in sorted(nodes, key=lambda node: node.status["memory_limit_bytes"]):
        status = node.status
        finding = describe_oversized_quota(
            status["quota_bytes"], store_bytes, status["memory_limit_bytes"], status["memory_limit_source"]
        )
        if finding:
            findings_by_name[node.name] = finding
    if not findings_by_name:
        return []

    name, *other_names = findings_by_name
    text, advice = findings_by_name[name]
    others = f"; it does not fit on {', '.join(other_names)} either" if other_names else ""
    return [Finding(WARNING, f"{name}: {text}{others}", advice)]


def check_quota_fits_cluster(status: NodeStatus, quota_bytes: int) -> list[Finding]:
    """Warn if the memory of a voter stops growth below `quota_bytes`. The status of any node names that voter."""
    capacity_bytes = status.get("memory_capacity_bytes", quota_bytes)
    if quota_bytes <= capacity_bytes or quota_bytes == MAX_QUOTA_BYTES:
        return []
    text = (
        f"the quota does not fit in the memory of node {status['memory_node_id']}, so the cluster rejects growth at "
        f"{format_bytes(capacity_bytes)}"
    )
    store_bytes = int(quota_bytes * memory_per_quota_byte(status["state_bytes"], status.get("state_memory_bytes", 0)))
    return [Finding(WARNING, text, f"give each node {required_memory_bytes(store_bytes) // MIB} MiB of memory")]


def _advise_more_memory(status: NodeStatus) -> str:
    advice = "give its host or container more memory"
    if status.get("memory_limit_source") == "memory_limit_bytes":
        return f"raise memory_limit_bytes, or {advice}"
    return advice


def _check_capacity(survey: Survey) -> list[Finding]:
    """Warn before the store fills the memory. The `nodes` check reports a store that has filled it."""
    statuses = [node.status for node in survey.nodes_with_state if "memory_capacity_bytes" in node.status]
    if not statuses or any(Condition.from_status(status).has(LOW_MEMORY) for status in statuses):
        return []
    status = min(statuses, key=lambda status: status["memory_capacity_bytes"])
    state_bytes = status["state_bytes"]
    capacity_bytes = status["memory_capacity_bytes"]
    if state_bytes <= CAPACITY_WARNING_RATIO * capacity_bytes or status["quota_bytes"] <= capacity_bytes:
        return []
    text = (
        f"the store uses {format_bytes(state_bytes)} of the {format_bytes(capacity_bytes)} that fit in the memory of "
        f"{survey.node_name(status['memory_node_id'])}"
    )
    return [blame_memory_use(Finding(WARNING, text, "delete unused keys, or give that node more memory"), status)]


def _estimate_retained_bytes(node: SurveyedNode) -> int:
    """Estimate the memory that the kv-server holds although neither its store nor a client needs it."""
    pids = node.status.get("pids", {})
    if len(set(pids.values())) <= 1 or "state_memory_bytes" not in node.status:
        # The process of a node in threads also holds the memory of the application.
        return 0
    connection_bytes = MEMORY_PER_CONNECTION_BYTES * node.diagnostics.get("descriptors", 0)
    needed_bytes = EMPTY_KV_SERVER_BYTES + node.status["state_memory_bytes"] + connection_bytes
    needed_bytes += node.diagnostics.get("watch_memory_bytes", 0)
    return max(0, node.diagnostics.get("memory_bytes", 0) - needed_bytes)


def _check_retained_memory(node: SurveyedNode, free_bytes: int) -> list[Finding]:
    """Warn if a node holds more unused memory than it has left, and so cannot grow its store as a new node could."""
    retained_bytes = _estimate_retained_bytes(node)
    if retained_bytes < max(free_bytes, MIN_FREE_MEMORY_BYTES):
        return []
    text = (
        f"{node.name} holds about {format_bytes(retained_bytes)} of memory that its store does not need. Deleted "
        "data can leave memory fragmented, and only a restart returns that memory"
    )
    return [Finding(WARNING, text, "restart the node, and only one node at a time")]


def check_watches(survey: Survey) -> list[Finding]:
    """Report the nodes on which watches have reached their limit, with the user who has most of them."""
    findings = []
    for node in survey.nodes_with_diagnostics:
        if holder := node.diagnostics.get("watches_exhausted_by"):
            text = (
                f"{node.name} has {node.status.get('watchers', 0):,} watches in about "
                f"{format_bytes(node.diagnostics['watch_memory_bytes'])}, and accepts more only from users who have "
                f"few; {holder} has the most"
            )
            advice = "find the clients with `danube-raft top --sort watches`, and stop them or remove their user"
            findings.append(Finding(PROBLEM, text, advice))
    return findings


def check_memory(survey: Survey) -> list[Finding]:
    """Check that each node has enough memory for the quota, and for a snapshot or a large delete."""
    findings = _check_quota_fits(survey) + _check_capacity(survey)
    free_bytes_per_node = []
    for node in survey.nodes_with_diagnostics:
        free_bytes = node.diagnostics["memory_left_bytes"]
        if free_bytes is None:
            continue
        free_bytes_per_node.append(free_bytes)
        findings += _check_retained_memory(node, free_bytes)
        store_bytes = node.status.get("state_memory_bytes", 0)
        needed_bytes = MIN_FREE_MEMORY_BYTES + store_bytes // STEP_MEMORY_DIVISOR
        if free_bytes < needed_bytes:
            text = (
                f"{node.name} has {format_bytes(max(0, free_bytes))} of memory available, and a snapshot or a large "
                f"delete may need {format_bytes(needed_bytes)}"
            )
            level = PROBLEM if free_bytes < MIN_FREE_MEMORY_BYTES else WARNING
            findings.append(Finding(level, text, _advise_more_memory(node.status)))

    if not free_bytes_per_node:
        return findings
    subject = "each node" if len(free_bytes_per_node) == len(survey.nodes) else "each node that reports its memory"
    return findings_or_ok(findings, f"{subject} has at least {format_bytes(min(free_bytes_per_node))} available")
