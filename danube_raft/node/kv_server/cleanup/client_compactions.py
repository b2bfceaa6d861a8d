"""Splits a client's large `compact` into the steps of the automatic compaction. `housekeeping.py` paces both.

The node that has received the request proposes ordinary compactions to ever higher revisions, and then the request
itself, whose result is the response. Until the first step, nothing has changed, so:

- A revision that this node has not reached gets no step. An empty command goes through the log first, because the node
  may only be lagging.
- A retry of a request that was already applied gets no step either, because its cached result may be a rejection.
  Neither does a request behind the horizon, which may be such a retry. Both are checked before every step.

Each step carries the sender's access key, so the replicas check its permissions. After the first step, a rejection
would imply that nothing was compacted. The request therefore fails only with Uncertain, or with Compacted if another
compaction has overtaken it. A compaction that has started continues after the deadline of its request.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from danube_raft.errors import Compacted, DanubeRaftError, NoLeader, Timeout, Uncertain
from danube_raft.kv.results import Result, error_message
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.batch import ResultWaiter
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.client import REQUEST_ID, STATUS_OK
from danube_raft.wire.commands import NO_SESSION, SERIAL, SESSION, SESSION_PUBLIC_KEY, Command, build_command
from danube_raft.wire.key_operations import CompactOp
from danube_raft.wire.lease_operations import ExpireOp
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

INTERRUPTED_MESSAGE = "the compaction has started, but may be incomplete because {}: retry it"


class ClientCompaction:
    """A queued request, and its progress."""

    def __init__(self, request: ClientRequest, command: Command) -> None:
        self.request = request
        self.command = command
        self.revision = request.parse(CompactOp).revision
        self.abandon_at = request.arrived_at + MAX_REQUEST_DURATION_MS
        """Nothing is proposed after this time, which limits how late a write can take effect."""
        self.has_caught_up = False
        """Whether an empty command was proposed for it."""
        self.has_started = False
        """Whether a step or the request itself was proposed."""
        self.has_steps = False
        self.is_command_in_flight = False


class ClientCompactions:
    """The requests that need several steps, in order of arrival. Calls `on_applied` after each command."""

    def __init__(self, replica: Replica, write_service: WriteService, on_applied: Callable[[], None]) -> None:
        self._replica = replica
        self._write_service = write_service
        self._on_applied = on_applied
        self._unanswered = PendingRequests[ClientCompaction](QueueLimit(replica.config, "large compactions"))
        self._queue: deque[ClientCompaction] = deque()
        """Only the first one makes progress. It stays here after its deadline if it has started."""

    def __bool__(self) -> bool:
        return bool(self._queue)

    @property
    def deadline(self) -> int:
        """When to call `expire` next."""
        if not self._queue:
            return self._unanswered.deadline
        return min(self._unanswered.deadline, self._queue[0].abandon_at)

    def add(self, request: ClientRequest, now: int) -> None:
        """Queue a request, or propose it at once if it is a single step. Raises Overloaded."""
        compaction = ClientCompaction(request, self._write_service.build_command(request))
        if self._next_step(compaction) is None:
            self._write_service.write(request, now)
        else:
            self._unanswered.add(compaction, request)
            self._queue.append(compaction)

    def _next_step(self, compaction: ClientCompaction) -> int | None:
        """Return the revision of the next step, or None if only the request itself remains."""
        machine = self._replica.machine
        serial = compaction.command[SERIAL]
        if serial and machine.sessions.may_have_applied_request(compaction.command[SESSION], serial):
            return None
        if machine.is_behind_horizon(compaction.command):
            return None
        revision = machine.history.next_compaction_step(compaction.revision)
        return None if revision == compaction.revision else revision

    def propose_next(self) -> bool:
        """Propose the next command of the first request, if possible. Returns whether it did."""
        compaction = self._queue[0]
        if compaction.is_command_in_flight or not self._replica.leader_id:
            return False

        step_revision = self._next_step(compaction)
        is_future = compaction.revision > self._replica.machine.revision
        is_last = False
        if is_future and not compaction.has_caught_up:
            compaction.has_caught_up = True
            command = build_command(ExpireOp(leases=()))
        elif is_future or step_revision is None:
            compaction.has_started = True
            is_last = True
            command = compaction.command
        else:
            compaction.has_started = True
            compaction.has_steps = True
            sender = compaction.command[SESSION]
            session = (sender[SESSION_PUBLIC_KEY], NO_SESSION) if isinstance(sender, tuple) else NO_SESSION
            command = build_command(CompactOp(step_revision), session=session)

        compaction.is_command_in_flight = True
        self._write_service.propose_command(command, ResultWaiter(partial(self._on_result, compaction, is_last)))
        return True

    def _on_result(self, compaction: ClientCompaction, is_last: bool, result: Result) -> None:
        compaction.is_command_in_flight = False
        self._on_applied()

        status, revision, fields = result
        # A step is Compacted if another compaction is ahead, and Uncertain if an installed snapshot contains it.
        is_expected = status in (STATUS_OK, Compacted.code, Uncertain.code)
        if is_expected and not is_last:
            return
        needs_response = self._remove(compaction)
        if not needs_response:
            return

        request = compaction.request
        if status != STATUS_OK:
            message = error_message(status, *fields)
            if compaction.has_steps and not is_expected:
                self._replica.reject(request, Uncertain(INTERRUPTED_MESSAGE.format(f"of an error ({message})")))
                return
            fields = message, *fields
        self._replica.replies.add(request.envelope, request.fields[REQUEST_ID], status, revision, fields, request)

    def _remove(self, compaction: ClientCompaction) -> bool:
        """Stop working on a request. Returns whether it still needs a response."""
        if self._queue and self._queue[0] is compaction:
            self._queue.popleft()
        return bool(self._unanswered.pop_matching(lambda pending: pending is compaction))

    def expire(self, now: int) -> None:
        """Fail the requests whose deadline has passed."""
        for compaction, _ in self._unanswered.pop_overdue(now):
            error_type = Timeout if self._replica.leader_id else NoLeader
            self._fail(compaction, "the deadline passed", error_type)
        while self._queue and now >= self._queue[0].abandon_at:
            self._queue.popleft()

    def fail_all(self) -> None:
        """Fail all requests on shutdown, so that their clients continue on another node."""
        for compaction, _ in self._unanswered.pop_matching(lambda _: True):
            self._fail(compaction, "this node is shutting down", NoLeader)
        self._queue.clear()

    def _fail(self, compaction: ClientCompaction, reason: str, error_type: type[DanubeRaftError]) -> None:
        if compaction.has_started:
            self._replica.reject(compaction.request, Uncertain(INTERRUPTED_MESSAGE.format(reason)))
        else:
            self._queue.remove(compaction)
            self._replica.reject(compaction.request, error_type(f"the compaction was not started because {reason}"))
