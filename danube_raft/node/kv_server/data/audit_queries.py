"""Reads of audit records (`kv/audit.py`). `reads.py` serves them with the requested consistency level.

Every user may read times and causes, which name no key. Only admins get users and hosts.
"""

from __future__ import annotations

from danube_raft.kv.limits import AUDIT_BLOCK_RUNS
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.audit_operations import AuditOp, AuditResult, RevisionsBeforeOp, RevisionsBeforeResult

WORK_UNITS_PER_REVISION = 5
"""The cost of finding one record, in keys that a read visits."""


class AuditQueries:
    """Serves `audit` and `revisions_before`."""

    def __init__(self, replica: Replica, access: Access) -> None:
        self._replica = replica
        self._access = access

    def find_records(self, request: ClientRequest) -> tuple[AuditResult, int]:
        revisions = request.parse(AuditOp).revisions
        rows = self._replica.machine.audit.find_all(revisions)
        if not self._access.is_admin(request):
            rows = [row._replace(user=None, host=None) for row in rows]
        return AuditResult(tuple(rows)), AUDIT_BLOCK_RUNS + WORK_UNITS_PER_REVISION * len(revisions)

    def find_revisions_before(self, request: ClientRequest) -> tuple[RevisionsBeforeResult, int]:
        audit = self._replica.machine.audit
        time_ms = request.parse(RevisionsBeforeOp).time_ms
        return audit.find_revisions_before(time_ms), AUDIT_BLOCK_RUNS + audit.block_count
