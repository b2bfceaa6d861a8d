"""Requests about the node itself, its load and the members, and long polls for the leader."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

from danube_raft.config import NEVER
from danube_raft.errors import Timeout, Uncertain, from_wire
from danube_raft.node.handler import KV
from danube_raft.node.histogram import Histogram, Samples
from danube_raft.node.kv_server.access import Access
from danube_raft.node.kv_server.reads import ReadQueue
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Quota, Replica, Service, Waiting
from danube_raft.node.kv_server.usage import Usage
from danube_raft.node.kv_server.watches import WatchService
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.node.system.host import Host
from danube_raft.version import __version__, interpreter
from danube_raft.wire.client import ARGS, OP
from danube_raft.wire.limits import REQUEST_MS
from danube_raft.wire.local import LeaderRequest, LeaderResult, StatusReply, StatusRequest

DIAGNOSTICS = "diagnostics"
LOOKING_MS = 30_000
USAGE_WORK = 5_000
"""What an answer to `usage` costs at most beside the watches, in keys that a read looks at."""
AGAIN_MS = 300
ANNOUNCE_MS = 1_000
"""Until the state has the right address, the node looks this often."""

FOR_USERS = (
    "node_id",
    "cluster_id",
    "role",
    "leader_id",
    "term",
    "revision",
    "compaction_revision",
    "commit_index",
    "applied_index",
    "version",
    "feature_level",
    "alarms",
    "auth_enabled",
    "auth_revision",
)
"""The fields of `status` for users who are no admins: they show which node leads, and how far this one lags."""


class StatusService(Service):
    """Answers `status` and `diagnostics`. Consensus knows half of the answer, so each request waits for its reply.

    The requests of one turn share one StatusRequest. Consensus replies in every role and state, so these requests need no deadline.
    """

    def __init__(
        self,
        replica: Replica,
        pid: int,
        own_report: Callable[[int], dict[str, Any]],
        access: Access,
        host: Host,
    ) -> None:
        self.operations = dict.fromkeys(("status", DIAGNOSTICS), self._ask)
        self.of_supervisor: dict[str, Any] = {}
        self._host = host
        self._samples = Samples()
        self._counted = (0, 0)
        """Requests and errors at the last sample."""
        self.messages = {StatusReply: self._answer}
        self._replica = replica
        self._pid = pid
        self._own_report = own_report
        self._access = access
        self._waiting: Waiting[int] = Waiting(
            Quota(replica.config, "{} status requests wait already; try again shortly")
        )
        self._next = 1
        self._asked: set[int] = set()
        """The numbers of this turn's requests: `_next` for `status`, one more for `diagnostics`."""

    def _ask(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        number = self._next + (request.fields[OP] == DIAGNOSTICS)
        self._waiting.add(number, request)
        self._asked.add(number)
        self.wake()

    def turn(self, now: int) -> None:  # noqa: ARG002
        self._replica.send(*[StatusRequest(number, number > self._next) for number in sorted(self._asked)])
        self._asked.clear()
        self._next += 2

    def sample(self, writes: Histogram, now: int) -> None:
        """Note what has happened since the last sample, if another one is due."""
        if self._samples.is_due(now):
            before, self._counted = (
                self._counted,
                (self._replica.requests, self._replica.replies.errors.total()),
            )
            self._samples.add(now, self._counted[0] - before[0], self._counted[1] - before[1], *writes.take())

    def _answer(self, message: StatusReply, now: int) -> None:
        requests = [request for _, request in self._waiting.take(lambda number: number == message.id)]
        if requests and requests[0].fields[OP] == DIAGNOSTICS:
            found = (
                message.status
                | self.of_supervisor
                | self._host.facts()
                | {"requests": self._samples.report(now)}
            )
            for request in requests:
                self._replica.answer(request, (found,))
        else:
            self._answer_status(requests, message.status, now)

    def _answer_status(self, requests: list[ClientRequest], theirs: dict[str, Any], now: int) -> None:
        own, me = self._own_report(now), self._replica.identity
        result = {
            "node_id": me.node_id,
            "cluster_id": me.cluster_id,
            "boot_epoch": me.boot_epoch,
            "version": __version__,
            "python": interpreter(),
            **theirs,
            **own,
            "pids": {**theirs["pids"], KV: self._pid},
            "counters": {**theirs.get("counters", {}), **own["counters"]},
        }
        # Until the log-writer has read its log, consensus knows next to nothing.
        for_users = {name: result[name] for name in FOR_USERS if name in result}
        for request in requests:
            self._replica.answer(request, (result if self._access.is_admin(request) else for_users,))


class UsageService(Service):
    """Answers `usage`. The node counts from the first request on, until nobody has asked for `LOOKING_MS`."""

    def __init__(
        self, replica: Replica, queue: ReadQueue, access: Access, watches: WatchService, host: Host
    ) -> None:
        self.operations = {"usage": lambda request, now: queue.serve(request, self._answer, now)}
        self._replica = replica
        self._queue = queue
        self._watches = watches
        self._begin = partial(Usage, host.address_of, access.name, access.may_name_host, watches.request_of)
        self._until = 0

    def _answer(self, request: ClientRequest, now: int) -> None:
        replies = self._replica.replies
        usage = replies.usage = replies.usage or self._begin(now)
        self._until = now + LOOKING_MS
        watches = [each.origin for each in self._watches.requests()]
        self._queue.spend(len(watches) + USAGE_WORK, 0)
        self._replica.answer(request, (usage.report(watches, now),))

    def count_turn(self, now: int) -> None:
        """Call this at the end of each turn while the node counts."""
        replies = self._replica.replies
        if now >= self._until:
            replies.usage = None
        elif replies.usage is not None:
            replies.usage.turn(now)


class MemberService(Service):
    """Serves `members`, `member_history` and `change_members`.

    Only the leader knows the progress of each member, and only it can change them. So consensus forwards a LeaderRequest to it. Equal
    requests of one turn share one. It is repeated until the result arrives, since it may be lost with a leader. A repetition changes
    nothing.
    """

    def __init__(self, replica: Replica) -> None:
        self.operations = dict.fromkeys(("members", "member_history", "change_members"), self._ask)
        self.messages = {LeaderResult: self._answer}
        self._replica = replica
        self._waiting: Waiting[LeaderRequest] = Waiting(
            Quota(replica.config, "{} requests about the members wait already; try again shortly")
        )
        self._numbers = itertools.count(1)
        self._new: dict[tuple[Any, ...], LeaderRequest] = {}
        """Those of this turn, by what they ask for."""
        self._again_at = 0

    def _ask(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        wanted = (request.fields[OP], *request.fields[ARGS:])
        if wanted not in self._new:
            self._new[wanted] = LeaderRequest(next(self._numbers), wanted)
        self._waiting.add(self._new[wanted], request)
        self.wake()

    def _answer(self, message: LeaderResult, now: int) -> None:  # noqa: ARG002
        for _, request in self._waiting.take(lambda wanted: wanted.id == message.id):
            code, result = message.answer
            if code:
                self._replica.refuse(request, from_wire(code, result))
            else:
                self._replica.answer(
                    request, self._told(result) if request.fields[OP] == "members" else (result,)
                )

    def _told(self, result: tuple[Any, ...]) -> tuple[Any, ...]:
        """The members, each with the address for etcd's clients."""
        rows, *others = result
        urls = self._replica.machine.etcd_urls
        return [{**row, "etcd_url": urls.get(row["node_id"], "")} for row in rows], *others

    def turn(self, now: int) -> None:
        for _, request in self._waiting.late(now):
            error = Uncertain if request.fields[OP] == "change_members" else Timeout
            self._replica.refuse(request, error("the leader did not answer in time; try again"))
        if not len(self._waiting):
            return
        if now >= self._again_at:
            self._replica.send(*self._waiting.keys())
            self._again_at = now + AGAIN_MS
        else:
            self._replica.send(*self._new.values())
        self._new.clear()
        self.wake(min(self._again_at, self._waiting.deadline))


class LeadershipService(Service):
    """Long polls for the leader.

    A poll names the term and the leader (0: none) that the client knows. It is answered as soon as this node knows another term
    or leader, or after `wait_ms` with the same values.
    """

    def __init__(self, replica: Replica) -> None:
        self.operations = {"leadership_poll": self._poll}
        self._replica = replica
        self._waiting: Waiting[tuple[int, int]] = Waiting(
            Quota(replica.config, "{} polls for the leader wait already; try again shortly")
        )

    @property
    def _present(self) -> tuple[int, int]:
        return self._replica.role.term, self._replica.role.leader_id

    def _poll(self, request: ClientRequest, now: int) -> None:
        known_term, known_leader, wait_ms = request.fields[ARGS:]
        request = request._replace(deadline=now + min(wait_ms, REQUEST_MS))
        if (known_term, known_leader) != self._present or request.deadline <= now:
            self._answer(request)
            return
        self._waiting.add(self._present, request)
        self.wake(request.deadline)

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        present = self._present
        for _, request in self._waiting.take(lambda known: known != present):
            self._answer(request)

    def turn(self, now: int) -> None:
        for _, request in self._waiting.late(now):
            self._answer(request)
        self.wake(self._waiting.deadline)

    def _answer(self, request: ClientRequest) -> None:
        role = self._replica.role
        self._replica.answer(request, (role.leader_id, role.term, role.role))


class Announcement(Service):
    """Tells the cluster where etcd's clients find this node, so that any node can list the addresses of all.

    It also announces whether this node is exposed, which prevents enabling authentication. Both are part of the state. This node proposes
    its own values whenever the state differs from its configuration.
    """

    def __init__(self, replica: Replica, writes: WriteService) -> None:
        self._replica = replica
        self._writes = writes
        self._url = replica.config.etcd_url

    def role_changed(self, now: int) -> None:
        self.wake(now + ANNOUNCE_MS)

    def state_replaced(self, now: int) -> None:
        self.wake(now + ANNOUNCE_MS)

    def turn(self, now: int) -> None:
        """See Service: compare the state with the configuration."""
        machine, role = self._replica.machine, self._replica.role
        node_id, is_exposed = self._replica.identity.node_id, self._replica.config.is_exposed
        has_url = machine.etcd_urls.get(node_id, "") == self._url
        if has_url and (node_id in machine.users.accounts.exposed) == is_exposed:
            self.wake(NEVER)
            return
        if role.is_member and role.leader_id:
            if machine.feature_level > 2:
                self._writes.propose("announce", self._url, is_exposed)
            elif machine.feature_level == 2 and not has_url:
                self._writes.propose("announce", self._url)
        self.wake(now + ANNOUNCE_MS)
