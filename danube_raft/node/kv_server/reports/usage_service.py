"""Serves `usage`, with the load statistics that `usage.py` collects."""

from __future__ import annotations

from functools import partial

from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.clients.usage import Usage
from danube_raft.node.kv_server.data.long_polls import LongPollService
from danube_raft.node.kv_server.data.reads import ReadQueue
from danube_raft.node.kv_server.data.watches import WatchService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.system.host import Host
from danube_raft.wire.cluster_operations import UsageResult
from danube_raft.wire.status import NodeUsage

USAGE_IDLE_TIMEOUT_MS = 30_000
USAGE_REPORT_READ_BUDGET_COST = 5_000
"""Maximum cost of a `usage` response, excluding watches, in the unit of the read budget (keys visited)."""


class UsageService(Service):
    """Counting starts with the first request and stops `USAGE_IDLE_TIMEOUT_MS` after the last."""

    def __init__(
        self,
        replica: Replica,
        read_queue: ReadQueue,
        access: Access,
        watches: WatchService,
        polls: LongPollService,
        host: Host,
    ) -> None:
        self._replica = replica
        self._read_queue = read_queue
        self._watches = watches
        self._polls = polls
        self._create_usage_collector = partial(Usage, host.peer_address, access.identify_sender, watches.find_origin)
        self._collection_ends_at = 0

    def serve_usage(self, request: ClientRequest, now: int) -> None:
        self._replica.respond(request, UsageResult(self.build_report(now)))

    def build_report(self, now: int) -> NodeUsage:
        """Return the result of `usage`, and keep counting."""
        replies = self._replica.replies
        if replies.usage is None:
            replies.usage = self._create_usage_collector(now)
        usage = replies.usage
        self._collection_ends_at = now + USAGE_IDLE_TIMEOUT_MS

        watches = [request.origin for request in self._watches.requests() + self._polls.parked.waiters()]
        self._read_queue.spend_budget(len(watches) + USAGE_REPORT_READ_BUDGET_COST, 0)
        return usage.report(watches, now)

    def finish_iteration(self, now: int) -> None:
        """Call this at the end of each event-loop iteration while counting is active."""
        replies = self._replica.replies
        if now >= self._collection_ends_at:
            replies.usage = None
        elif replies.usage is not None:
            replies.usage.tick(now)
