"""Reports how full the tables are that users share (`kv/fair_share.py`), and which user holds most of each."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from danube_raft.kv import limits
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.queues import QueueLimit
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.status import NodeDiagnostics, TableUsage

MIN_REPORTED_SESSION_FRACTION = 0.75
"""An emptier session table is not reported, because the count visits every recent session."""


class TableReporter:
    """Counts the entries of each table by user, for `diagnostics`."""

    def __init__(self, replica: Replica, access: Access, read_limit: QueueLimit) -> None:
        self.count_connections: Callable[[], Counter[str]] = Counter
        """Returns the connections of the client port by public key, or by host if there is no cluster key."""
        self._replica = replica
        self._access = access
        self._read_limit = read_limit

    def report(self, now: int) -> NodeDiagnostics:
        """Return the tables' part of `diagnostics`."""
        connection_counts = self.count_connections()
        if self._access.has_cluster_key:
            connections = self._summarize_by_user(connection_counts)
        else:
            connections = _summarize(connection_counts, "host")
        diagnostics: NodeDiagnostics = {
            "connection_table": connections,
            "read_table": {
                **self._summarize_by_user(self._read_limit.count_by_key()),
                "limit": self._read_limit.max_commands,
            },
        }

        # Only the leader knows the cluster time of an idle store.
        role = self._replica.role
        machine = self._replica.machine
        is_nearly_full = len(machine.sessions) > MIN_REPORTED_SESSION_FRACTION * limits.MAX_SESSIONS
        if is_nearly_full and role.leader_id == self._replica.identity.node_id:
            cluster_ms = max(machine.cluster_ms, role.time_base_ms + now - role.time_at_ms)
            sessions = self._summarize_by_user(machine.sessions.count_recent_by_key(cluster_ms))
            diagnostics["session_table"] = {**sessions, "limit": limits.MAX_SESSIONS}
        return diagnostics

    def _summarize_by_user(self, count_by_key: Counter[str]) -> TableUsage:
        count_by_user: Counter[str] = Counter()
        for key, count in count_by_key.items():
            count_by_user[self._access.find_user_name(key)] += count
        return _summarize(count_by_user, "user")


def _summarize(count_by_name: Counter[str], kind: str) -> TableUsage:
    ((name, count),) = count_by_name.most_common(1) or [("", 0)]
    return {"count": count_by_name.total(), "top_holder": f"{kind} {name}" if name else "", "top_count": count}
