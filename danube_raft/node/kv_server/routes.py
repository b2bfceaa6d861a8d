"""The table from each client operation to the service that owns it.

Every operation that a client may send has exactly one row, and there is no default. A row names a method of the owner.
A *stage* around that method may delay, split or reject a request on its way to the owner:

- `pace_deletes` queues a write that deletes many keys, and splits a very large `delete_prefix`.
- `pace_reads` defers a request once the read budget of the event-loop iteration is spent.
- `require_confirmed_level` rejects a request until all members have confirmed the feature level.
- `log_outcome` surrounds every administrative change, so that no row can omit it.

The table is built once, at startup. The checks that apply to all requests belong in `handler.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from danube_raft.node.kv_server.background.snapshot_scheduler import SnapshotService
from danube_raft.node.kv_server.cleanup.deletes import DeletePacer
from danube_raft.node.kv_server.cleanup.housekeeping import Housekeeping
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.request_log import ADMIN_CHANGES, RequestLog
from danube_raft.node.kv_server.cluster.digests import DigestService
from danube_raft.node.kv_server.cluster.leadership import LeadershipService
from danube_raft.node.kv_server.cluster.level_confirmation import LevelConfirmation
from danube_raft.node.kv_server.cluster.members import MemberService
from danube_raft.node.kv_server.cluster.quota import QuotaService
from danube_raft.node.kv_server.data.audit_queries import AuditQueries
from danube_raft.node.kv_server.data.lease_confirmation import LeaseConfirmation
from danube_raft.node.kv_server.data.locks import LockService
from danube_raft.node.kv_server.data.long_polls import LongPollService
from danube_raft.node.kv_server.data.private_leases import find_private_leases
from danube_raft.node.kv_server.data.reads import QueryHandler, ReadQueue, ReadService
from danube_raft.node.kv_server.data.user_queries import UserQueries
from danube_raft.node.kv_server.data.watches import WatchService
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.reports.member_reports import MemberReportService
from danube_raft.node.kv_server.reports.status import StatusService
from danube_raft.node.kv_server.reports.usage_service import UsageService
from danube_raft.node.kv_server.service import Replica, RequestHandler, Service

ServiceT = TypeVar("ServiceT", bound=Service)


class Route(NamedTuple):
    """A row of the table."""

    operation: str
    handler: RequestHandler
    query: QueryHandler | None = None
    """Computes the result of a read once the state is recent enough. Reads of keys use `kv/reads.py` instead."""


def build_routes(replica: Replica, services: Sequence[Service]) -> tuple[Route, ...]:
    """Return the route of every client operation."""

    def find(service_type: type[ServiceT]) -> ServiceT:
        (match,) = (service for service in services if isinstance(service, service_type))
        return match

    access = find(Access)
    digests = find(DigestService)
    housekeeping = find(Housekeeping)
    leadership = find(LeadershipService)
    locks = find(LockService)
    member_reports = find(MemberReportService)
    members = find(MemberService)
    polls = find(LongPollService)
    quota = find(QuotaService)
    reads = find(ReadService)
    snapshots = find(SnapshotService)
    status = find(StatusService)
    usage = find(UsageService)
    watches = find(WatchService)
    writes = find(WriteService)
    audit = AuditQueries(replica, access)
    users = UserQueries(replica, access)
    lease_confirmation = LeaseConfirmation(replica, access, lambda: reads.leader_time_ms)

    pace_deletes = find(DeletePacer).pace
    pace_reads = find(ReadQueue).pace
    require_confirmed_level = find(LevelConfirmation).guard

    routes = (
        # Keys
        Route("get", reads.read),
        Route("range", reads.read),
        Route("get_children", reads.read),
        Route("get_bulk", reads.read),
        Route("read_txn", reads.read),
        Route("put", writes.write),
        Route("put_with_ttl", writes.write),
        Route("delete", writes.write),
        Route("allocate_id", writes.write),
        Route("advance_counter", writes.write),
        Route("compare_and_swap", writes.propose_read_heavy_write),
        Route("txn", pace_deletes(writes.propose_read_heavy_write)),
        Route("delete_prefix", pace_deletes(writes.write)),
        Route("compact", housekeeping.compact),
        Route("audit", reads.read, query=audit.find_records),
        Route("revisions_before", reads.read, query=audit.find_revisions_before),
        # Leases and locks
        Route("lease_grant", writes.write),
        Route("lease_keep_alive", writes.renew),
        Route("lease_time_to_live", writes.write),
        Route("lease_revoke", pace_deletes(writes.write)),
        Route("lease_list", writes.propose_read_heavy_write),
        Route("lease_confirm", reads.read_with_leader_time, query=lease_confirmation.confirm),
        Route("private_leases", reads.read, query=partial(find_private_leases, replica)),
        Route("lock", locks.acquire),
        Route("lock_list", reads.read, query=locks.list_locks),
        Route("lock_waiter", reads.read, query=locks.find_waiter),
        # Watches
        Route("watch", watches.open_watch),
        Route("watch_key", watches.open_watch),
        Route("watch_range", watches.open_watch),
        Route("watch_poll", polls.serve_poll),
        Route("watch_credit", watches.add_flow_control_credit),
        Route("watch_cancel", watches.cancel),
        Route("watch_progress", watches.serve_progress_request),
        Route("watch_positions", watches.queue_positions_request),
        Route("watch_heartbeat", reads.open_heartbeat_stream),  # A heartbeat reports a ReadIndex round.
        # Users and roles
        Route("whoami", access.whoami),
        Route("user_login", reads.read, query=users.login),
        Route("user_list", reads.read, query=users.list_users),
        Route("role_list", reads.read, query=users.list_roles),
        Route("user_create", writes.write),
        Route("user_set", writes.write),
        Route("user_remove", writes.write),
        Route("user_key_add", writes.write),
        Route("user_key_remove", writes.write),
        Route("user_copies", writes.write),
        Route("user_password", writes.write),
        Route("user_grant_role", writes.write),
        Route("user_revoke_role", writes.write),
        Route("role_add", writes.write),
        Route("role_remove", writes.write),
        Route("role_grant", writes.write),
        Route("role_revoke", writes.write),
        Route("auth_enable", require_confirmed_level(writes.write)),
        Route("auth_disable", writes.write),
        # The cluster
        Route("members", members.queue_request),
        Route("member_history", members.queue_request),
        Route("etcd_members", reads.read, query=members.read_etcd_members),
        Route("change_members", members.queue_request),
        Route("change_etcd_members", members.queue_request),
        Route("leadership_poll", leadership.serve_poll),
        Route("quota", reads.read, query=quota.read_quota),
        Route("key_sizes", reads.read, query=quota.read_key_sizes),
        Route("quota_set", writes.write),
        Route("alarm", writes.write),
        Route("digest", digests.request_digest),
        Route("digest_reports", digests.serve_reports),
        # Snapshots and reports
        Route("snapshot_take", snapshots.take_for_client),
        Route("snapshot_chunk", pace_reads(snapshots.serve_chunk)),
        Route("status", status.queue_request),
        Route("diagnostics", status.queue_request),
        Route("usage", pace_reads(usage.serve_usage)),
        Route("member_report", member_reports.request_report),
    )

    log_outcome = find(RequestLog).track_all
    return tuple(
        route._replace(handler=log_outcome(route.handler)) if route.operation in ADMIN_CHANGES else route
        for route in routes
    )
