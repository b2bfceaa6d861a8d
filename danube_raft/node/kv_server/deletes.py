"""Serializes large deletes and splits very large ones into chunks, so that other writes stall only briefly.

Deleting a key takes a few microseconds on every replica, and no other write is applied during that time. A request
that deletes more than a few keys is therefore queued here until the earlier ones are applied. All other requests go
straight to `writes.py`.

A `delete_prefix` of more than `delete_max_keys` keys spans several revisions. This node deletes most of the keys in
chunks (`Pieces`), interleaved with other large deletes. It then proposes the request itself, which deletes the rest.

A client that waits for a long time retries on other nodes, and each of them continues the same delete. The response
still has the correct total, because the chunks are writes of a session that these nodes share:

- The session ID is derived from the request's client ID and serial, and a chunk's serial is its sequence number. Each
  chunk is therefore applied at most once, whichever node proposes it, and every node has the results of all chunks.
- No chunk deletes a key that was written after the request completed (`kv/deletion.py`).
- Once a chunk has been proposed, the request returns either the total or Uncertain, because a rejection would imply
  that nothing was deleted.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from hashlib import blake2b
from typing import Any

from danube_raft.errors import DanubeRaftError, NoLeader, Timeout, Uncertain
from danube_raft.kv.deletion import max_deleted_keys, next_delete_chunk
from danube_raft.kv.machine import Machine
from danube_raft.kv.results import Result, error_message
from danube_raft.kv.sessions import SessionId
from danube_raft.node.kv_server.housekeeping import EXPIRE
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Pace, Quota, Replica, Service, Waiting
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.wire.byte_key import prefix_range
from danube_raft.wire.client import ARGS, OP, REQUEST_ID, STATUS_OK
from danube_raft.wire.commands import NO_SESSION, SERIAL, SESSION, Command
from danube_raft.wire.limits import SESSION_SERIALS

DELETE_PREFIX = "delete_prefix"
FEW = 10
"""A request that deletes at most this many keys bypasses the queue."""
PIECES = 10
"""A chunk has at most `delete_max_keys / PIECES` keys. Smaller requests are batched up to the same size."""
HISTORY_FULL = 2
"""Chunks are held back, so that compaction can catch up, while the history exceeds this multiple of its event limit."""
LOOK_MS = 20
"""Interval between checks for that compaction."""


class Pieces:
    """Tracks the chunks of one `delete_prefix` that this node has applied."""

    def __init__(self, command: Command, number: bytes) -> None:
        """`command` is the request's command.

        `number` identifies a request that has no serial. Such a request is never retried on another node.
        """
        self.command = command
        sender, serial = command[SESSION], command[SERIAL]
        key, client_id = sender if type(sender) is tuple else ("", sender)
        name = b"%d %d" % (client_id, serial) if serial else number
        session = 1 + int.from_bytes(blake2b(name, digest_size=6).digest())
        self.owner: SessionId = (key, session) if key else session
        """Owner of the chunks' session. It includes the sender's access key, so its permissions apply to each chunk."""
        self.next = 1
        """Serial of the first chunk that is not applied yet."""
        self.proposed = 0
        """Serial of the last chunk that this node proposed."""
        self.removed = 0
        """Number of keys that the applied chunks deleted."""
        self.refused = False
        """Whether the last applied chunk was rejected."""

    def update(self, machine: Machine) -> None:
        """Count the chunks that were applied since the last call, whichever node proposed them."""
        while (kept := machine.sessions.cached_result(self.owner, self.next)) is not None:
            self.next += 1
            self.removed += _removed_by(kept)
            self.refused = kept[0] != STATUS_OK

    def total(self, result: tuple[Any, ...]) -> tuple[Any, ...]:
        """Add the chunks' count to the request's result.

        A result of another shape is returned unchanged: it belongs to another write if the client reused the serial.
        """
        return (result[0] + self.removed,) if [type(field) for field in result] == [int] else result


def _removed_by(piece: Result) -> int:
    """Return the number of keys that a chunk deleted.

    Returns 0 if the chunk was rejected, or if the result is not a chunk's because a client uses the same session ID.
    """
    match piece:
        case (0, _, (True, tuple(steps))):
            return sum([step[0] for step in steps if type(step) is tuple and step and type(step[0]) is int])
    return 0


class LargeDelete:
    """A queued request. `size` is the number of keys that it deletes, according to this node's state."""

    def __init__(self, request: ClientRequest, size: int, pieces: Pieces | None) -> None:
        self.request = request
        self.size = size
        self.pieces = pieces
        """None if the request is proposed as a single command."""
        self.is_closing = False
        """Whether the request itself has been proposed, after its chunks."""
        self.is_over = False


class DeleteService(Service):
    """Queues requests that may delete many keys, and proposes them in order."""

    def __init__(self, replica: Replica, writes: WriteService) -> None:
        self._replica = replica
        self._writes = writes
        self._pass_on = {
            DELETE_PREFIX: writes.write,
            "lease_revoke": writes.write,
            "txn": writes.reading_write,
        }
        self.operations = dict.fromkeys(self._pass_on, self._take)
        self._max_keys = replica.config.delete_max_keys
        self._piece_keys = max(1, self._max_keys // PIECES)
        self._waiting: Waiting[LargeDelete] = Waiting(
            Quota(replica.config, "{} large deletes are already pending; retry shortly")
        )
        self._queue: deque[LargeDelete] = deque()
        """The requests of `_waiting` in processing order. May also contain completed requests."""
        self._arrivals = 0
        self._pace = Pace()

    # ---------------------------------------------------------------- requests

    def _take(self, request: ClientRequest, now: int) -> None:
        size, pieces = self._size_of(request), None
        if request.fields[OP] == DELETE_PREFIX:
            pieces = self._pieces_of(request)
            # This node may lag, and not have seen yet that other nodes are running the same delete in chunks.
            request = request._replace(then=partial(self._answer_whole, pieces))
            if size <= self._max_keys and not pieces.removed:
                pieces = None
        if size <= FEW and pieces is None:
            self._pass_on[request.fields[OP]](request, now)
            return
        delete = LargeDelete(request, size, pieces)
        self._waiting.add(delete, request)
        self._queue.append(delete)
        self.wake()

    def _size_of(self, request: ClientRequest) -> int:
        machine, fields = self._replica.machine, request.fields
        if fields[OP] == DELETE_PREFIX:
            return machine.reserved.count_unreserved(machine.history, *prefix_range(fields[ARGS]))
        if fields[OP] == "lease_revoke":
            lease = machine.leases.get(fields[ARGS])
            return 0 if lease is None else len(lease.keys)
        return max([max_deleted_keys(machine.history, machine.reserved, branch) for branch in fields[ARGS + 1 :]])

    def _pieces_of(self, request: ClientRequest) -> Pieces:
        """Return the chunk tracker for a request, updated with the chunks that are already applied."""
        identity = self._replica.identity
        self._arrivals += 1
        number = b"%d %d %d" % (identity.node_id, identity.boot_epoch, self._arrivals)
        pieces = Pieces(self._writes.command(request), number)
        pieces.update(self._replica.machine)
        return pieces

    def leave(self) -> None:
        """Fail all queued requests on shutdown, so that their clients continue on another node."""
        for delete, _ in self._waiting.take(lambda _: True):
            self._refuse(delete, "this node is shutting down", NoLeader("this node is shutting down; try another node"))

    # ---------------------------------------------------------------- scheduling

    def tick(self, now: int) -> None:
        """Expire overdue requests, and propose the next delete once the previous one is applied."""
        for delete, _ in self._waiting.late(now):
            self._refuse(
                delete,
                "the deadline passed",
                Timeout("the delete timed out in the queue behind other large deletes; it was not started"),
            )
        self._pace.update(now)
        while self._queue and now >= self._pace.free_at:
            delete = self._queue.popleft()
            if delete.is_over:
                continue
            if delete.pieces is None:
                self._propose_whole(delete, now)
            else:
                self._go_on(delete, delete.pieces, now)
        self.wake(self._waiting.deadline)
        if self._queue:
            self.wake(self._pace.free_at)

    def _propose_whole(self, delete: LargeDelete, now: int) -> None:
        """Propose a request together with the following requests that fit into the same entry."""
        together, size = [delete], delete.size
        while self._queue and self._queue[0].pieces is None and size + self._queue[0].size <= self._piece_keys:
            together.append(self._queue.popleft())
            size += together[-1].size
        for each in together:
            if not each.is_over:
                self._end(each)
                try:
                    self._pass_on[each.request.fields[OP]](each.request, now)
                except DanubeRaftError as error:
                    self._replica.refuse(each.request, error)
        # An empty expiry is a no-op. Its callback signals that the requests are applied, whatever their outcome.
        self._propose((EXPIRE, NO_SESSION, 0, 0, ()), now)

    def _go_on(self, delete: LargeDelete, pieces: Pieces, now: int) -> None:
        """Perform the next step of a chunked delete."""
        machine, prefix = self._replica.machine, delete.request.fields[ARGS]
        sender, serial = pieces.command[SESSION], pieces.command[SERIAL]
        pieces.update(machine)
        result = machine.sessions.cached_result(sender, serial) if serial else None
        is_seen = bool(serial) and machine.sessions.has_seen(sender, serial)
        left = 0 if is_seen else machine.reserved.count_unreserved(machine.history, *prefix_range(prefix))
        if result is not None or (not serial and not left):
            self._answer(delete, pieces, result or (STATUS_OK, machine.revision, (0,)))
        elif delete.is_closing or 1 < pieces.next <= pieces.proposed:
            # A snapshot replaced the state, or the client's session has discarded the result.
            self._end(delete)
            self._refuse(delete, "this node lost track of its progress")
        elif pieces.next <= pieces.proposed:
            # The chunks' session could not be created because the session limit is reached.
            delete.pieces = None
            self._queue.appendleft(delete)
        elif left > (self._piece_keys if serial else 0) and not pieces.refused and pieces.next < SESSION_SERIALS:
            self._propose_piece(delete, pieces, now)
        else:
            # Propose the request itself. Its result is final, even if the sender's permissions have changed.
            delete.is_closing = True
            self._queue.appendleft(delete)
            self._propose(pieces.command, now)

    def _propose_piece(self, delete: LargeDelete, pieces: Pieces, now: int) -> None:
        history, config = self._replica.machine.history, self._replica.config
        limits = config.history_max_events, config.history_max_bytes
        if len(history.events) > HISTORY_FULL * limits[0] and history.next_compaction(*limits) is not None:
            self._queue.appendleft(delete)
            self._pace.free_at = now + LOOK_MS
            return
        self._queue.append(delete)
        condition, steps = next_delete_chunk(
            history, self._replica.machine.reserved, delete.request.fields[ARGS], self._piece_keys
        )
        pieces.proposed = pieces.next
        self._propose(("txn", pieces.owner, pieces.next, 1, (condition,), steps, ()), now)

    def _propose(self, command: Command, now: int) -> None:
        self._writes.propose_command(command, self._applied)
        self._pace.begin(now)

    def _applied(self) -> None:
        self._pace.applied()
        self.wake()

    # ---------------------------------------------------------------- responses

    def _answer_whole(self, pieces: Pieces, request: ClientRequest, revision: int, result: tuple[Any, ...]) -> None:
        """Respond to a request that was proposed as a single command."""
        pieces.update(self._replica.machine)
        fields = pieces.total(result)
        self._replica.replies.add(request.envelope, request.fields[REQUEST_ID], STATUS_OK, revision, fields, request)

    def _answer(self, delete: LargeDelete, pieces: Pieces, result: Result) -> None:
        """Respond with the total count. `result` is the result of the request's own command."""
        self._end(delete)
        status, revision, fields = result
        if status == STATUS_OK:
            fields = pieces.total(fields)
        elif pieces.removed:
            self._refuse(delete, "the user's permissions changed")
            return
        else:
            fields = error_message(status, *fields), *fields
        request = delete.request
        self._replica.replies.add(request.envelope, request.fields[REQUEST_ID], status, revision, fields, request)

    def _refuse(self, delete: LargeDelete, why: str, error: DanubeRaftError | None = None) -> None:
        """Fail the request with `error` if it is given and no chunk was proposed, and with Uncertain otherwise."""
        delete.is_over = True
        pieces = delete.pieces
        if error is None or (pieces is not None and pieces.proposed):
            removed = 0 if pieces is None else pieces.removed
            text = f"the delete was interrupted after at least {removed} keys because {why}: retry it to delete the remaining keys"
            error = Uncertain(text, removed)
        self._replica.refuse(delete.request, error)

    def _end(self, delete: LargeDelete) -> None:
        """Remove the request from the pending set."""
        delete.is_over = True
        self._waiting.take(lambda each: each is delete)
