"""The checks that `danube-raft doctor` and the web UI run on a survey. Each check returns findings with advice.

A *problem* affects clients now. A *warning* may affect them soon, or did recently. A *note* is a recommendation.

Advice never includes a step that discards data, unless the survey shows that the step is needed. Each subject has its
own module; this module lists the checks and runs them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from .availability import check_nodes, check_quorum
from .backups import check_backups
from .certificates import check_certificates
from .clocks import check_clocks
from .cluster_keys import check_cluster_keys
from .clusters import check_clusters
from .connections import check_etcd_connections, check_file_descriptors
from .data_loss import check_data_loss
from .finding import LEVELS, NOTE, OK, PROBLEM, WARNING, Finding
from .latency import check_fsync_latency, check_round_trips, check_write_latency
from .local_advice import adapt_advice
from .memory import check_memory, check_watches
from .network import check_network
from .overload import check_etcd_overload
from .recent_events import check_dropped_log_lines, check_elections, check_restarts, check_snapshot_and_digest_jobs
from .replicas import check_digests, check_lag, check_learners, check_versions
from .retention import check_history_retention
from .space import check_alarms, check_storage_quota
from .survey import Survey
from .tables import check_pending_reads, check_sessions
from .volumes import check_volumes

__all__ = ["LEVELS", "NOTE", "OK", "PROBLEM", "WARNING", "CheckResult", "run_checks"]


class CheckResult(NamedTuple):
    """A `Finding` with the name of its check."""

    check: str
    level: str
    text: str
    step: str


def check_permissions(survey: Survey) -> list[Finding]:
    """Explain why most checks were skipped, if no node returned diagnostics."""
    if not survey.responding_nodes or survey.nodes_with_diagnostics:
        return []
    text = "skipped the checks of disks, hosts, elections, restarts and etcd ports"
    return [Finding(NOTE, text, "they require an admin's access key")]


CHECKS: dict[str, Callable[[Survey], list[Finding]]] = {
    "majority": check_quorum,
    "data loss": check_data_loss,
    "cluster key": check_cluster_keys,
    "nodes": check_nodes,
    "clusters": check_clusters,
    "network": check_network,
    "elections": check_elections,
    "restarts": check_restarts,
    "jobs": check_snapshot_and_digest_jobs,
    "logging": check_dropped_log_lines,
    "lag": check_lag,
    "disk": check_fsync_latency,
    "round trips": check_round_trips,
    "writes": check_write_latency,
    "space": check_storage_quota,
    "volumes": check_volumes,
    "history": check_history_retention,
    "memory": check_memory,
    "watches": check_watches,
    "descriptors": check_file_descriptors,
    "etcd port": check_etcd_connections,
    "sessions": check_sessions,
    "reads": check_pending_reads,
    "overload": check_etcd_overload,
    "clocks": check_clocks,
    "versions": check_versions,
    "learners": check_learners,
    "digests": check_digests,
    "backups": check_backups,
    "alarms": check_alarms,
    "certificates": check_certificates,
    "rights": check_permissions,
}
"""The checks, by the name under which their findings are printed."""


def run_checks(survey: Survey) -> list[CheckResult]:
    """Run every check that the survey has data for. Results are sorted by severity, with quorum loss first."""
    if survey.key_rejection:
        # The other checks would mistake the missing reports for an outage.
        text = f"cannot check the cluster, because authentication failed: {survey.key_rejection}"
        advice = "run the command again with a valid access key (--key-file); other clients may be unaffected"
        return [CheckResult("access key", PROBLEM, text, advice)]

    results = [
        CheckResult(name, *(adapt_advice(finding, survey.data_dir) if survey.data_dir else finding))
        for name, check in CHECKS.items()
        for finding in check(survey)
    ]
    return sorted(results, key=lambda result: LEVELS.index(result.level))
