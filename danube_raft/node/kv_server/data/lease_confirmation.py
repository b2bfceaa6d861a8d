"""Serves `lease_confirm`, with which a client proves that its lease is alive while the log accepts no renewal.

Invariant: if a request that was sent at real time s returns R > 0, no entry expires the lease before s + R.

    R = D - T. D is the lease's deadline in this node's state, and renewals only raise it. T is at least the cluster
    time of a leader at a moment after s, and a ReadIndex round shows that no newer leader existed at s (`reads.py`).
    - The entries of that leader and its predecessors up to that moment have stamps ≤ T < D, so an expiry among them has
      no effect, even if it is not committed yet.
    - Cluster time never runs faster than real time. Every later leader has the first entry of that leader's term, and
      so resumes from a time that is not ahead of it (`raft/cluster_clock.py`). No stamp reaches D before s + R.

The stamp of the last applied entry, or the time of the last heartbeat, may be older than s, and would overestimate R.
As after a renewal, a client may revoke the lease at any time.
"""

from __future__ import annotations

from collections.abc import Callable

from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.lease_operations import LeaseConfirmOp, LeaseConfirmResult
from danube_raft.wire.peer import UNKNOWN_TIME


class LeaseConfirmation:
    """`get_leader_time_ms` returns the cluster time of the latest confirmed ReadIndex round."""

    def __init__(self, replica: Replica, access: Access, get_leader_time_ms: Callable[[], int]) -> None:
        self._replica = replica
        self._access = access
        self._get_leader_time_ms = get_leader_time_ms

    def confirm(self, request: ClientRequest) -> tuple[LeaseConfirmResult, int]:
        """Return a lower bound on the remaining time of a lease, and the number of visited items."""
        lease = self._access.find_lease(request, request.parse(LeaseConfirmOp).lease)
        leader_time_ms = self._get_leader_time_ms()
        # A write can shorten the TTL of a private lease.
        if lease is None or lease.private or leader_time_ms == UNKNOWN_TIME:
            return LeaseConfirmResult(0), 1
        # The state may contain a renewal that is newer than the round.
        time_ms = max(leader_time_ms, self._replica.machine.cluster_ms)
        return LeaseConfirmResult(max(0, lease.deadline_ms - time_ms)), 1
