"""Serializes large deletes and splits very large ones into chunks, so that other writes stall only briefly.

Deleting a key takes a few microseconds on every replica, and no other write is applied during that time. A request
that deletes more than a few keys is therefore queued here until the earlier ones are applied. Users take turns,
measured in keys (`flow/queue.py`). All other requests go straight to `writes.py`.

With `in_steps`, a `delete_prefix` of more than `delete_max_keys` keys spans several revisions. This node deletes most
of the keys in chunks (`DeleteChunks`), interleaved with other large deletes. It then proposes the request itself, which
deletes the rest. Below `features.ATOMIC_PREFIX_DELETES`, every request counts as having `in_steps`.

A client that waits for a long time retries on other nodes, and each of them continues the same delete. The response
still has the correct total, because the chunks are writes of a session that these nodes share:

- The session ID is derived from the request's client ID and serial, and a chunk's serial is its sequence number. Each
  chunk is therefore applied at most once, whichever node proposes it, and every node has the results of all chunks.
- No chunk deletes a key that was written after the request completed. Each chunk is built from a state in which
  the request is neither applied nor behind the horizon, and its condition fails if that state was outdated
  (`kv/deletion.py`).
- Once a chunk has been proposed, the request returns either the total or Uncertain, because a rejection would imply
  that nothing was deleted.

Without `in_steps`, such a request is rejected. Other nodes may have another count, setting or feature level, so the log
decides for all attempts. A `RejectOp` first takes the place of the next chunk, after which no node adds one. If no
chunk has deleted a key and the prefix is still too large, a second `RejectOp` takes the place of the request.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from operator import attrgetter
from typing import Any

from danube_raft.errors import DanubeRaftError, NoLeader, Timeout, TooManyOperations, Uncertain
from danube_raft.flow.queue import FairQueue
from danube_raft.kv.deletion import max_deleted_keys, next_delete_chunk
from danube_raft.kv.machine import Machine
from danube_raft.kv.results import BEHIND_HORIZON, RESULT_STATUS_INDEX, Result, error_message
from danube_raft.node.kv_server.cleanup.proposal_pacer import ProposalPacer
from danube_raft.node.kv_server.cleanup.retention import effective_max_events
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.request_log import RequestLog
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, RequestHandler, Service
from danube_raft.wire import features
from danube_raft.wire.byte_key import prefix_range
from danube_raft.wire.client import OP, REQUEST_ID, STATUS_OK, parse_operation, replace_operation
from danube_raft.wire.cluster_operations import RejectOp
from danube_raft.wire.codec import WireArray
from danube_raft.wire.commands import ARGUMENTS, NO_SENDER, SERIAL, SESSION, Command, SessionId, build_command
from danube_raft.wire.declarations import Operation, RemovedResult
from danube_raft.wire.key_operations import DeletePrefixOp
from danube_raft.wire.lease_operations import ExpireOp, LeaseRevokeOp
from danube_raft.wire.limits import SESSION_SERIAL_WINDOW
from danube_raft.wire.transactions import TxnOp

MAX_QUEUE_BYPASS_KEYS = 10
"""A request that deletes at most this many keys bypasses the queue."""
CHUNK_SIZE_DIVISOR = 10
"""A chunk has at most `delete_max_keys / CHUNK_SIZE_DIVISOR` keys. Smaller requests are batched up to the same size."""
HISTORY_BACKPRESSURE_FACTOR = 2
"""Chunks are held back, so that compaction can catch up, while the history exceeds this multiple of its event limit."""
COMPACTION_CHECK_INTERVAL_MS = 20
"""Interval between checks for that compaction."""

_MARKER = build_command(ExpireOp(leases=()))
"""A no-op. Its callback signals that the writes before it are applied, whatever their outcome."""


class DeleteChunks:
    """Tracks the chunks of one `delete_prefix` that this node has applied."""

    def __init__(self, command: Command, fallback_request_id: bytes, allows_steps: bool) -> None:
        """`command` is the request's command.

        `fallback_request_id` identifies a request that has no serial. Such a request is never retried on another node.
        """
        self.command = command
        self._allows_steps = allows_steps
        sender = command[SESSION]
        serial = command[SERIAL]
        access_key, client_id = sender if isinstance(sender, tuple) else ("", sender)
        unique_request_id = b"%d %d" % (client_id, serial) if serial else fallback_request_id
        session_id = 1 + int.from_bytes(blake2b(unique_request_id, digest_size=6).digest())
        self.owner: SessionId = (access_key, session_id) if access_key else session_id
        """Owner of the chunks' session. It includes the sender's access key, so its permissions apply to each chunk."""
        self.next_serial = 1
        """Serial of the first chunk that is not applied yet."""
        self.proposed_serial = 0
        """Serial of the last chunk that this node proposed."""
        self.deleted_keys = 0
        """Number of keys that the applied chunks deleted."""
        self.is_last_chunk_rejected = False
        """Whether the last applied chunk was rejected."""
        self._first_time_ms = 0

    @property
    def must_be_atomic(self) -> bool:
        """Whether the request forbids chunks. Once another node has started them, only more chunks can complete it."""
        return not self._allows_steps and not self.deleted_keys

    def count_applied_chunks(self, machine: Machine) -> None:
        """Count the chunks that were applied since the last call, whichever node proposed them."""
        while (result := machine.sessions.cached_result(self.owner, self.next_serial)) is not None:
            if not self.deleted_keys and _count_deleted_keys(result):
                _, revision, _ = result
                record = machine.audit.find(revision)
                self._first_time_ms = record.time_ms if record else 0
            self.next_serial += 1
            self.deleted_keys += _count_deleted_keys(result)
            self.is_last_chunk_rejected = result[RESULT_STATUS_INDEX] != STATUS_OK

    def date_request(self, request: ClientRequest) -> ClientRequest:
        """Return a copy of the request with the time of the first chunk that deleted keys."""
        return request._replace(first_chunk_time_ms=self._first_time_ms)

    def add_deleted_count_to_result(self, result: WireArray) -> WireArray:
        """Add the chunks' count to the request's result.

        A result of another shape is returned unchanged: it belongs to another write if the client reused the serial.
        """
        if [type(field) for field in result] != [int]:
            return result
        return RemovedResult(DeletePrefixOp.read_result(result).removed_count + self.deleted_keys)


def _count_deleted_keys(chunk_result: Result) -> int:
    """Return the number of keys that a chunk deleted.

    Returns 0 if the chunk was rejected, or if the result is not a chunk's because a client uses the same session ID.
    """
    match chunk_result:
        case (0, _, (True, tuple(steps))):
            # The result of a `delete` step starts with the same field.
            results = [DeletePrefixOp.read_result(step) for step in steps if type(step) is tuple and step]
            return sum([result.removed_count for result in results if type(result.removed_count) is int])
    return 0


@dataclass(eq=False)
class LargeDelete:
    """A queued request. `key_count` is the number of keys that it deletes, according to this node's state."""

    request: ClientRequest
    write: RequestHandler
    """Proposes the request as a single command."""
    key_count: int
    chunks: DeleteChunks | None
    """None if the request is proposed as a single command."""
    is_final_command_proposed: bool = False
    """Whether the request itself has been proposed, after its chunks."""
    is_finished: bool = False


class DeletePacer(Service):
    """A stage of the write path that queues requests that may delete many keys, and proposes them in turn."""

    def __init__(self, replica: Replica, write_service: WriteService, request_log: RequestLog) -> None:
        self._request_log = request_log
        self._replica = replica
        self._write_service = write_service
        self._max_unchunked_keys = replica.config.delete_max_keys
        self._max_keys_per_chunk = max(1, self._max_unchunked_keys // CHUNK_SIZE_DIVISOR)
        self._rejection = RejectOp(limit=self._max_unchunked_keys, is_size_limit=False)
        self._pending_deletes = PendingRequests[LargeDelete](QueueLimit(replica.config, "large deletes"))
        self._delete_queue: FairQueue[LargeDelete] = FairQueue()
        """The requests of `_pending_deletes`. May also contain completed requests."""
        self._request_count = 0
        self._proposal_pacer = ProposalPacer()

    # ---------------------------------------------------------------- requests

    def pace(self, write: RequestHandler) -> RequestHandler:
        """Return a handler that passes a request to `write` at once, or queues it if it deletes many keys."""
        return partial(self._write_or_queue, write)

    def _write_or_queue(self, write: RequestHandler, request: ClientRequest, now: int) -> None:
        op = parse_operation(request.fields)
        key_count = self._count_affected_keys(op)
        chunks = None
        request = self._request_log.track_if_large_delete(request, op, key_count)
        if isinstance(op, DeletePrefixOp):
            request = request._replace(fields=replace_operation(request.fields, op._replace(in_steps=False)))
            chunks = self._create_chunk_tracker(request, op.in_steps)
            # This node may lag, and not have seen yet that other nodes are running the same delete in chunks.
            request = request._replace(on_success=partial(self._respond_to_unchunked_delete, chunks))
            if key_count <= self._max_unchunked_keys and not chunks.deleted_keys:
                chunks = None
            elif chunks.must_be_atomic and not chunks.command[SERIAL]:
                # A request without a serial has no other attempts.
                limit = self._max_unchunked_keys
                raise TooManyOperations(error_message(TooManyOperations.code, limit, request.fields[OP]), limit)

        if key_count <= MAX_QUEUE_BYPASS_KEYS and chunks is None:
            write(request, now)
            return
        delete = LargeDelete(request, write, key_count, chunks)
        self._pending_deletes.add(delete, request)
        if chunks is not None and self._write_service.batches.has_own_batches(request.user):
            # The chunks would overtake the client's earlier writes. Other deletes need not wait for those.
            self._write_service.propose_command(_MARKER, partial(self._queue, delete), user=request.user)
            self.wake()
        else:
            self._queue(delete)

    def _queue(self, delete: LargeDelete) -> None:
        first_cost = min(delete.key_count, self._max_unchunked_keys)
        self._delete_queue.push(delete.request.user, delete.request.connection, delete, first_cost)
        self.wake()

    def _count_affected_keys(self, op: Operation[Any]) -> int:
        machine = self._replica.machine
        if isinstance(op, TxnOp):
            history = machine.history
            reserved = machine.reserved
            return max(max_deleted_keys(history, reserved, op.then), max_deleted_keys(history, reserved, op.else_))
        if isinstance(op, DeletePrefixOp):
            return machine.reserved.count_unreserved(machine.history, *prefix_range(op.prefix))
        assert isinstance(op, LeaseRevokeOp)
        lease = machine.leases.get(op.lease)
        return 0 if lease is None else len(lease.keys)

    def _create_chunk_tracker(self, request: ClientRequest, in_steps: bool) -> DeleteChunks:
        """Return the chunk tracker for a request, updated with the chunks that are already applied."""
        identity = self._replica.identity
        self._request_count += 1
        fallback_request_id = b"%d %d %d" % (identity.node_id, identity.boot_epoch, self._request_count)
        allows_steps = in_steps or self._replica.machine.feature_level < features.ATOMIC_PREFIX_DELETES
        chunks = DeleteChunks(self._write_service.build_command(request), fallback_request_id, allows_steps)
        chunks.count_applied_chunks(self._replica.machine)
        return chunks

    def fail_queued_deletes(self) -> None:
        """Fail all queued requests on shutdown, so that their clients continue on another node."""
        for delete, _ in self._pending_deletes.pop_matching(lambda _: True):
            self._fail(delete, "this node is shutting down", NoLeader("this node is shutting down; try another node"))

    # ---------------------------------------------------------------- scheduling

    def tick(self, now: int) -> None:
        """Expire overdue requests, and propose the next delete once the previous one is applied."""
        for delete, _ in self._pending_deletes.pop_overdue(now):
            error = Timeout("the delete timed out in the queue behind other large deletes; it was not started")
            self._fail(delete, "the deadline passed", error)
        self._proposal_pacer.update(now, self._replica.apply_ms)
        queue = self._delete_queue
        while queue.items_by_user and now >= self._proposal_pacer.ready_at:
            delete = queue.peek()
            if delete.is_finished:
                queue.pop()
                queue.charge(0)
            elif delete.chunks is None:
                self._propose_unchunked_deletes(now)
            else:
                self._advance_chunked_delete(queue.pop(), delete.chunks, now)
                queue.charge(self._max_keys_per_chunk)
        self.wake(self._pending_deletes.deadline)
        if queue.items_by_user:
            self.wake(self._proposal_pacer.ready_at)

    def _propose_unchunked_deletes(self, now: int) -> None:
        """Propose the next request together with the following requests that fit into the same entry."""
        queue = self._delete_queue
        batched_deletes: list[LargeDelete] = []
        key_count = 0
        while queue.items_by_user:
            delete = queue.peek()
            key_count += delete.key_count
            if batched_deletes and (delete.chunks is not None or key_count > self._max_keys_per_chunk):
                break
            batched_deletes.append(queue.pop())
            queue.charge(delete.key_count)

        pending_deletes = [delete for delete in batched_deletes if not delete.is_finished]
        self._remove_pending(*pending_deletes)
        for delete in pending_deletes:
            try:
                delete.write(delete.request, now)
            except DanubeRaftError as error:
                self._replica.reject(delete.request, error)

        # While writes are queued, the marker passes the deletes, or else one user could stop all large deletes.
        largest_delete = max(batched_deletes, key=attrgetter("key_count"))
        user = None if self._write_service.batches.queued else largest_delete.request.user
        self._propose(_MARKER, NO_SENDER, now, user)

    def _advance_chunked_delete(self, delete: LargeDelete, chunks: DeleteChunks, now: int) -> None:
        """Perform the next step of a chunked delete."""
        machine = self._replica.machine
        prefix = delete.request.parse(DeletePrefixOp).prefix
        sender = chunks.command[SESSION]
        serial = chunks.command[SERIAL]
        chunks.count_applied_chunks(machine)
        result = machine.sessions.cached_result(sender, serial) if serial else None
        is_applied = bool(serial) and machine.sessions.may_have_applied_request(sender, serial)
        if is_applied:
            remaining_key_count = 0
        else:
            remaining_key_count = machine.reserved.count_unreserved(machine.history, *prefix_range(prefix))

        # With a serial, the request itself deletes the last keys. Without one, the chunks delete all of them.
        max_final_key_count = self._max_keys_per_chunk if serial else 0
        needs_chunk = remaining_key_count > max_final_key_count
        can_add_chunk = not chunks.is_last_chunk_rejected and chunks.next_serial < SESSION_SERIAL_WINDOW

        if result is not None or (not serial and not remaining_key_count):
            self._respond(delete, chunks, result or (STATUS_OK, machine.revision, RemovedResult(0)))
        elif machine.is_behind_horizon(chunks.command):
            # The chunks have their own session, so apply would reject only the last command of a late duplicate.
            self._remove_pending(delete)
            error = Timeout(error_message(Timeout.code, BEHIND_HORIZON), BEHIND_HORIZON)
            reason = "its min_revision is too old to rule out a duplicate"
            self._fail(delete, reason, None if delete.is_final_command_proposed else error)
        elif delete.is_final_command_proposed or 1 < chunks.next_serial <= chunks.proposed_serial:
            # A snapshot replaced the state, or the client's session has discarded the result.
            self._remove_pending(delete)
            self._fail(delete, "this node lost track of its progress")
        elif chunks.next_serial <= chunks.proposed_serial:
            # The chunks' session could not be created because the session limit is reached.
            delete.chunks = None
            self._delete_queue.put_back(delete)
        elif needs_chunk and can_add_chunk:
            self._propose_chunk(delete, chunks, now)
        else:
            self._propose_final_command(delete, chunks, remaining_key_count, now)

    def _propose_final_command(self, delete: LargeDelete, chunks: DeleteChunks, key_count: int, now: int) -> None:
        """Propose the request itself, or its rejection. The result is final, even if the permissions have changed."""
        command = chunks.command
        if chunks.must_be_atomic and key_count > self._max_unchunked_keys:
            _, session, serial, low_water = command[:ARGUMENTS]
            command = build_command(self._rejection, session=session, serial=serial, low_water=low_water)
        delete.is_final_command_proposed = True
        self._delete_queue.put_back(delete)
        self._propose(command, delete.request.sender, now)

    def _propose_chunk(self, delete: LargeDelete, chunks: DeleteChunks, now: int) -> None:
        if chunks.must_be_atomic:
            self._delete_queue.put_back(delete)
            self._propose_as_chunk(self._rejection, delete, chunks, now)
            return

        history = self._replica.machine.history
        config = self._replica.config
        max_events = effective_max_events(config)
        is_history_overflowing = len(history.events) > HISTORY_BACKPRESSURE_FACTOR * max_events
        awaits_compaction = (
            is_history_overflowing
            and history.next_compaction_revision(max_events, config.history_max_bytes) is not None
        )
        if awaits_compaction:
            self._delete_queue.put_back(delete)
            self._proposal_pacer.ready_at = now + COMPACTION_CHECK_INTERVAL_MS
            return

        self._delete_queue.push(delete.request.user, delete.request.connection, delete)
        prefix = delete.request.parse(DeletePrefixOp).prefix
        condition, steps = next_delete_chunk(history, self._replica.machine.reserved, prefix, self._max_keys_per_chunk)
        self._propose_as_chunk(TxnOp(compare=(condition,), then=steps), delete, chunks, now)

    def _propose_as_chunk(self, op: Operation[Any], delete: LargeDelete, chunks: DeleteChunks, now: int) -> None:
        chunks.proposed_serial = chunks.next_serial
        command = build_command(op, session=chunks.owner, serial=chunks.next_serial, low_water=1)
        self._propose(command, delete.request.sender, now)

    def _propose(self, command: Command, sender: bytes, now: int, user: Hashable = None) -> None:
        self._write_service.propose_command(command, self._on_applied, sender, user)
        self._proposal_pacer.record_proposal(now)

    def _on_applied(self) -> None:
        self._proposal_pacer.record_applied()
        self.wake()

    # ---------------------------------------------------------------- responses

    def _respond_to_unchunked_delete(
        self, chunks: DeleteChunks, request: ClientRequest, revision: int, result: WireArray
    ) -> None:
        """Respond to a request that was proposed as a single command."""
        chunks.count_applied_chunks(self._replica.machine)
        request = chunks.date_request(request)
        fields = chunks.add_deleted_count_to_result(result)
        self._replica.replies.add(request.envelope, request.fields[REQUEST_ID], STATUS_OK, revision, fields, request)

    def _respond(self, delete: LargeDelete, chunks: DeleteChunks, result: Result) -> None:
        """Respond with the total count. `result` is the result of the request's own command."""
        self._remove_pending(delete)
        status, revision, fields = result
        if status == STATUS_OK:
            fields = chunks.add_deleted_count_to_result(fields)
        elif chunks.deleted_keys:
            self._fail(delete, "the user's permissions changed")
            return
        else:
            (details,) = fields
            fields = error_message(status, details, delete.request.fields[OP]), details
        request = chunks.date_request(delete.request)
        self._replica.replies.add(request.envelope, request.fields[REQUEST_ID], status, revision, fields, request)

    def _fail(self, delete: LargeDelete, reason: str, error: DanubeRaftError | None = None) -> None:
        """Fail the request with `error` if it is given and no chunk was proposed, and with Uncertain otherwise."""
        delete.is_finished = True
        chunks = delete.chunks
        has_proposed_chunk = chunks is not None and chunks.proposed_serial > 0
        if error is None or has_proposed_chunk:
            deleted_keys = 0 if chunks is None else chunks.deleted_keys
            message = (
                f"the delete was interrupted after at least {deleted_keys} keys because {reason}: "
                "retry it to delete the remaining keys"
            )
            error = Uncertain(message, deleted_keys)
        request = chunks.date_request(delete.request) if chunks else delete.request
        self._replica.reject(request, error)

    def _remove_pending(self, *deletes: LargeDelete) -> None:
        """Remove the requests from the pending set."""
        for delete in deletes:
            delete.is_finished = True
        self._pending_deletes.pop_matching(lambda pending: pending.is_finished)
