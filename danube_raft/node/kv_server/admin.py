"""Administrative requests: node status, load statistics, membership, and long polls for leader changes.

None of these requests reads the key space. `EtcdUrlAnnouncer` also publishes this node's etcd URL to the cluster.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from danube_raft.config import NEVER
from danube_raft.errors import Timeout, Uncertain, from_wire
from danube_raft.kv.user_copies import find_user_record_copies
from danube_raft.node.handler import KV
from danube_raft.node.histogram import Histogram, Samples
from danube_raft.node.kv_server.access import Access
from danube_raft.node.kv_server.reads import ReadQueue
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import PendingRequests, Quota, Replica, Service, route
from danube_raft.node.kv_server.usage import Usage
from danube_raft.node.kv_server.watches import WatchService
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.node.system.host import Host
from danube_raft.version import __version__, describe_interpreter
from danube_raft.wire import features
from danube_raft.wire.arguments import LEGACY_USERS_PREFIX
from danube_raft.wire.byte_key import prefix_range
from danube_raft.wire.client import ARGS, OP
from danube_raft.wire.cluster_operations import (
    AnnounceOp,
    DiagnosticsResult,
    LeadershipPollOp,
    LeadershipPollResult,
    MembersOp,
    MembersResult,
    StatusResult,
    UsageResult,
)
from danube_raft.wire.codec import WireArray
from danube_raft.wire.commands import build_command
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.local import LeaderRequest, LeaderResult, StatusReply, StatusRequest
from danube_raft.wire.status import (
    ConsensusDiagnostics,
    ConsensusStatus,
    EtcdMemberStatus,
    KvStatus,
    MemberStatus,
    NodeDiagnostics,
    NodeStatus,
    NodeUsage,
    SupervisorDiagnostics,
)

DIAGNOSTICS_OP = "diagnostics"
MEMBER_CHANGE_OPS = ("change_members", "change_etcd_members")
USAGE_IDLE_TIMEOUT_MS = 30_000
USAGE_REPORT_READ_BUDGET_COST = 5_000
"""Maximum cost of a `usage` response, excluding watches, in the unit of the read budget (keys visited)."""
MEMBER_QUERY_RETRY_MS = 300
MEMBER_CHANGE_TIMEOUT_MS = 1_000
"""A membership change fails as Uncertain if the leader does not respond within this time."""
ETCD_URL_CHECK_INTERVAL_MS = 1_000
"""Interval between checks until the replicated state has this node's current address."""

NON_ADMIN_STATUS_FIELDS: Final = (
    "node_id",
    "cluster_id",
    "role",
    "leader_id",
    "term",
    "revision",
    "compaction_revision",
    "history_max_events",
    "history_max_bytes",
    "history_retention_ms",
    "history_retention_revisions",
    "commit_index",
    "applied_index",
    "version",
    "feature_level",
    "alarms",
    "auth_enabled",
    "auth_revision",
)
"""The `status` fields that non-admin users receive: enough to find the leader, to see how far this node lags, and to
plan a restore."""


class StatusService(Service):
    """Serves `status` and `diagnostics`. Part of each response comes from consensus, so requests wait for its reply.

    Requests of the same event-loop iteration share a StatusRequest. They need no deadline, because consensus replies
    in every role and state.
    """

    def __init__(
        self,
        replica: Replica,
        pid: int,
        kv_status: Callable[[int], KvStatus],
        access: Access,
        host: Host,
    ) -> None:
        self.operations = dict.fromkeys(("status", DIAGNOSTICS_OP), self._queue_request)
        self.supervisor_diagnostics: SupervisorDiagnostics = {}
        self._host = host
        self._activity_samples = Samples()
        self._totals_at_last_sample = (0, 0)
        """Request and error totals at the last sample."""
        self.messages = {StatusReply: self._on_status_reply}
        self._replica = replica
        self._pid = pid
        self._get_kv_status = kv_status
        self._access = access
        self._pending_requests: PendingRequests[int] = PendingRequests(
            Quota(replica.config, "{} status requests are already pending; retry shortly")
        )
        self._next_status_request_id = 1
        self._unsent_request_ids: set[int] = set()
        """StatusRequest IDs to send in this iteration: the next ID for `status`, that ID plus 1 for `diagnostics`."""

    def _queue_request(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        status_request_id = self._next_status_request_id + (request.fields[OP] == DIAGNOSTICS_OP)
        self._pending_requests.add(status_request_id, request)
        self._unsent_request_ids.add(status_request_id)
        self.wake()

    def tick(self, now: int) -> None:  # noqa: ARG002
        self._replica.send(
            *[
                StatusRequest(status_id, status_id > self._next_status_request_id)
                for status_id in sorted(self._unsent_request_ids)
            ]
        )
        self._unsent_request_ids.clear()
        self._next_status_request_id += 2

    def record_sample(self, write_latencies: Histogram, now: int) -> None:
        """Record the activity since the last sample, if a new sample is due."""
        if self._activity_samples.is_due(now):
            previous_requests, previous_errors = self._totals_at_last_sample
            requests, errors = self._totals_at_last_sample = (
                self._replica.requests,
                self._replica.replies.errors.total(),
            )
            self._activity_samples.add(
                now,
                requests - previous_requests,
                errors - previous_errors,
                *write_latencies.summarize_recent(),
            )

    def _on_status_reply(self, message: StatusReply, now: int) -> None:
        requests = [
            request for _, request in self._pending_requests.pop_matching(lambda status_id: status_id == message.id)
        ]
        if requests and requests[0].fields[OP] == DIAGNOSTICS_OP:
            diagnostics = self.build_diagnostics(cast("ConsensusDiagnostics", message.status), now)
            for request in requests:
                self._replica.respond(request, DiagnosticsResult(diagnostics))
        else:
            self._respond_with_status(requests, cast("ConsensusStatus", message.status), now)

    def build_diagnostics(self, consensus_diagnostics: ConsensusDiagnostics, now: int) -> NodeDiagnostics:
        """Return the result of `diagnostics`."""
        return {
            **consensus_diagnostics,
            **self.supervisor_diagnostics,
            **self._host.facts(),
            **self._count_keys_under_users_prefix(),
            "connections_max": self._replica.config.connections_max,
            "requests": self._activity_samples.report(now),
        }

    def _count_keys_under_users_prefix(self) -> NodeDiagnostics:
        """Count the keys under /users/. At feature level 1, the prefix holds the records themselves."""
        machine = self._replica.machine
        if machine.feature_level < features.RESERVED_KEYS:
            return {}
        copied_user_record_count = (
            len(find_user_record_copies(machine.history, machine.users.by_name)) if machine.has_user_copies else 0
        )
        return {
            "user_copies": copied_user_record_count,
            "other_users_keys": machine.history.count(*prefix_range(LEGACY_USERS_PREFIX)) - copied_user_record_count,
        }

    def build_status(self, consensus_status: ConsensusStatus, now: int) -> NodeStatus:
        """Return the result of `status` for an admin."""
        kv_status, identity = self._get_kv_status(now), self._replica.identity
        return {
            "node_id": identity.node_id,
            "cluster_id": identity.cluster_id,
            "boot_epoch": identity.boot_epoch,
            "version": __version__,
            "python": describe_interpreter(),
            **consensus_status,
            **self._add_announced_urls(consensus_status),
            **kv_status,
            "pids": {**consensus_status["pids"], KV: self._pid},
            "counters": {**consensus_status.get("counters", {}), **kv_status["counters"]},
        }

    def _add_announced_urls(self, consensus_status: ConsensusStatus) -> ConsensusStatus:
        """Fill in the client URL of each member that has no row, which is the case below feature level 4."""
        if "etcd_members" not in consensus_status:
            return {}
        urls = self._replica.machine.etcd_urls
        members: list[EtcdMemberStatus] = [
            member
            if member["client_urls"] or member["node_id"] not in urls
            else {**member, "client_urls": (urls[member["node_id"]],)}
            for member in consensus_status["etcd_members"]
        ]
        return {"etcd_members": members}

    def _respond_with_status(self, requests: list[ClientRequest], consensus_status: ConsensusStatus, now: int) -> None:
        result = self.build_status(consensus_status, now)
        # Consensus omits most fields until the log-writer has read the log.
        non_admin_status = cast(
            "NodeStatus", {name: result[name] for name in NON_ADMIN_STATUS_FIELDS if name in result}
        )
        for request in requests:
            self._replica.respond(request, StatusResult(result if self._access.is_admin(request) else non_admin_status))


class UsageService(Service):
    """Serves `usage`. Counting starts with the first request and stops `USAGE_IDLE_TIMEOUT_MS` after the last."""

    def __init__(
        self, replica: Replica, read_queue: ReadQueue, access: Access, watch_service: WatchService, host: Host
    ) -> None:
        self.operations = {"usage": lambda request, now: read_queue.serve(request, self._serve_usage, now)}
        self._replica = replica
        self._read_queue = read_queue
        self._watch_service = watch_service
        self._create_usage_collector = partial(
            Usage, host.peer_address, access.display_name, access.can_forward_client_host, watch_service.find_origin
        )
        self._collection_ends_at = 0

    def _serve_usage(self, request: ClientRequest, now: int) -> None:
        self._replica.respond(request, UsageResult(self.build_report(now)))

    def build_report(self, now: int) -> NodeUsage:
        """Return the result of `usage`, and keep counting."""
        replies = self._replica.replies
        usage = replies.usage = replies.usage or self._create_usage_collector(now)
        self._collection_ends_at = now + USAGE_IDLE_TIMEOUT_MS
        watches = [watch_request.origin for watch_request in self._watch_service.requests()]
        self._read_queue.spend_budget(len(watches) + USAGE_REPORT_READ_BUDGET_COST, 0)
        return usage.report(watches, now)

    def finish_iteration(self, now: int) -> None:
        """Call this at the end of each event-loop iteration while counting is active."""
        replies = self._replica.replies
        if now >= self._collection_ends_at:
            replies.usage = None
        elif replies.usage is not None:
            replies.usage.tick(now)


class MemberService(Service):
    """Serves `members`, `member_history` and membership changes.

    Only the leader tracks each member's progress and can change the membership, so consensus forwards a LeaderRequest
    to it. Identical requests of the same event-loop iteration share a LeaderRequest. A query is retried until the
    result arrives, because it can be lost in a leader change. A change is sent only once, and its client retries it:
    otherwise the leader could reject one duplicate and apply another, and the client would see only the rejection.
    """

    def __init__(self, replica: Replica) -> None:
        self.operations = dict.fromkeys(("members", "member_history", *MEMBER_CHANGE_OPS), self._queue_request)
        self.messages = {LeaderResult: self._on_leader_result}
        self._replica = replica
        self._pending_requests: PendingRequests[LeaderRequest] = PendingRequests(
            Quota(replica.config, "{} membership requests are already pending; retry shortly")
        )
        self._request_ids = itertools.count(1)
        self._unsent_leader_requests: dict[WireArray, LeaderRequest] = {}
        """Requests that arrived in this iteration, by operation and arguments."""
        self._next_query_retry_at = 0

    def _queue_request(self, request: ClientRequest, now: int) -> None:
        op_and_args = (request.fields[OP], *request.fields[ARGS:])
        leader_request = self._unsent_leader_requests.get(op_and_args) or LeaderRequest(
            next(self._request_ids), op_and_args
        )
        if request.fields[OP] in MEMBER_CHANGE_OPS:
            request = request._replace(deadline=min(request.deadline, now + MEMBER_CHANGE_TIMEOUT_MS))
        # A request that `add` rejects as Overloaded must not be sent.
        self._pending_requests.add(leader_request, request)
        self._unsent_leader_requests[op_and_args] = leader_request
        self.wake()

    def _on_leader_result(self, message: LeaderResult, now: int) -> None:  # noqa: ARG002
        for _, request in self._pending_requests.pop_matching(lambda leader_request: leader_request.id == message.id):
            code, result = message.response
            if code:
                self._replica.reject(request, from_wire(code, result))
            elif request.fields[OP] == "members":
                self._replica.respond(request, self._add_etcd_urls(MembersOp.read_result(result)))
            else:
                self._replica.respond(request, (result,))

    def _add_etcd_urls(self, result: MembersResult) -> MembersResult:
        """Add each member's etcd client URL to a `members` result."""
        urls = self._replica.machine.etcd_urls
        members: list[MemberStatus] = [{**row, "etcd_url": urls.get(row["node_id"], "")} for row in result.members]
        return result._replace(members=members)

    def tick(self, now: int) -> None:
        for _, request in self._pending_requests.pop_overdue(now):
            error = Uncertain if request.fields[OP] in MEMBER_CHANGE_OPS else Timeout
            self._replica.reject(request, error("timed out waiting for the leader to respond; retry the request"))
        if not len(self._pending_requests):
            self._unsent_leader_requests.clear()
            return
        requests_to_send = list(self._unsent_leader_requests.values())
        if now >= self._next_query_retry_at:
            for pending_request in self._pending_requests.keys():  # noqa: SIM118 -- not a dict
                op_name, *_ = pending_request.request
                if op_name not in MEMBER_CHANGE_OPS and pending_request not in requests_to_send:
                    requests_to_send.append(pending_request)
            self._next_query_retry_at = now + MEMBER_QUERY_RETRY_MS
        self._replica.send(*requests_to_send)
        self._unsent_leader_requests.clear()
        self.wake(min(self._next_query_retry_at, self._pending_requests.deadline))


class LeadershipService(Service):
    """Serves long polls for leader changes.

    A poll carries the term and leader ID (0 for none) that the client last saw. It returns as soon as this node sees a
    different term or leader, or after `wait_ms` with unchanged values.
    """

    def __init__(self, replica: Replica) -> None:
        self.operations = route(LeadershipPollOp, self._serve_poll)
        self._replica = replica
        self._pending_polls: PendingRequests[tuple[int, int]] = PendingRequests(
            Quota(replica.config, "{} leadership polls are already pending; retry shortly")
        )

    @property
    def _term_and_leader(self) -> tuple[int, int]:
        return self._replica.role.term, self._replica.role.leader_id

    def _serve_poll(self, op: LeadershipPollOp, request: ClientRequest, now: int) -> None:
        request = request._replace(deadline=now + min(op.wait_ms, MAX_REQUEST_DURATION_MS))
        if (op.known_term, op.known_leader) != self._term_and_leader or request.deadline <= now:
            self._respond(request)
            return
        self._pending_polls.add(self._term_and_leader, request)
        self.wake(request.deadline)

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        term_and_leader = self._term_and_leader
        for _, request in self._pending_polls.pop_matching(
            lambda seen_term_and_leader: seen_term_and_leader != term_and_leader
        ):
            self._respond(request)

    def tick(self, now: int) -> None:
        for _, request in self._pending_polls.pop_overdue(now):
            self._respond(request)
        self.wake(self._pending_polls.deadline)

    def _respond(self, request: ClientRequest) -> None:
        role = self._replica.role
        self._replica.respond(request, LeadershipPollResult(leader_id=role.leader_id, term=role.term, role=role.role))


class EtcdUrlAnnouncer(Service):
    """Publishes this node's etcd client URL, so that any node can list the URLs of all members.

    It also announces whether this node is exposed, which prevents enabling authentication. Both values are part of the
    replicated state. The node proposes them whenever the state differs from its configuration.
    """

    def __init__(self, replica: Replica, write_service: WriteService) -> None:
        self._replica = replica
        self._write_service = write_service
        self._etcd_url = replica.config.etcd_url

    def role_changed(self, now: int) -> None:
        self.wake(now + ETCD_URL_CHECK_INTERVAL_MS)

    def state_replaced(self, now: int) -> None:
        self.wake(now + ETCD_URL_CHECK_INTERVAL_MS)

    def tick(self, now: int) -> None:
        """Propose an announcement if the state differs from the configuration."""
        machine, role = self._replica.machine, self._replica.role
        node_id, is_reachable_without_key = self._replica.identity.node_id, self._replica.config.is_exposed
        is_url_announced = machine.etcd_urls.get(node_id, "") == self._etcd_url
        if is_url_announced and (node_id in machine.users.accounts.exposed_members) == is_reachable_without_key:
            self.wake(NEVER)
            return
        if role.is_member and role.leader_id:
            if machine.feature_level >= features.ACCOUNTS:
                self._write_service.propose_command(
                    build_command(AnnounceOp(self._etcd_url, is_reachable_without_key), min_count=2)
                )
            elif machine.feature_level >= features.ETCD_PORT and not is_url_announced:
                self._write_service.propose(AnnounceOp(self._etcd_url))
        self.wake(now + ETCD_URL_CHECK_INTERVAL_MS)
