"""Large deletes: one at a time, and a very large one in pieces, so that other writes wait for a fraction of a second only.

To delete a key takes some microseconds on every replica, and no other write is applied meanwhile. So a request that deletes more than a few
keys waits here until the earlier ones are applied. All others go on to `writes.py` at once.

A `delete_prefix` of more than `delete_max_keys` keys takes several revisions. This node deletes most of the keys in pieces, and lets other
large deletes pass in between. Then it proposes the request itself, which deletes the rest.

A client that waits for long repeats its request at other nodes, and each of them goes on with the same delete. The answer is the total all
the same, for the pieces are the writes of a session that these nodes share:

- Its id follows from the client and the serial of the request, and the serial of a piece is its number. So a piece happens once, whichever
  node proposes it, and every node knows the results of all pieces.
- No piece deletes what was put after the request was answered (`kv/deletion.py`).
- Once a piece was proposed, the request ends with the total or with Uncertain: a refusal would say that nothing is deleted.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from hashlib import blake2b
from typing import Any

from danube_raft.errors import DanubeRaftError, NoLeader, Timeout, Uncertain
from danube_raft.kv.deletion import deleted_count, next_piece
from danube_raft.kv.machine import Machine
from danube_raft.kv.results import Result, explain
from danube_raft.kv.sessions import Owner
from danube_raft.node.kv_server.housekeeping import EXPIRE
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Pace, Quota, Replica, Service, Waiting
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.wire.byte_key import below
from danube_raft.wire.client import ARGS, OP, REQUEST_ID, STATUS_OK
from danube_raft.wire.commands import NO_SESSION, SERIAL, SESSION, Command
from danube_raft.wire.limits import SESSION_SERIALS

DELETE_PREFIX = "delete_prefix"
FEW = 10
"""A request that deletes no more keys than this waits for no other."""
PIECES = 10
"""A piece has at most this fraction (1/n) of `delete_max_keys` keys. Smaller requests are proposed together up to as many."""
HISTORY_FULL = 2
"""While the history has this many times its limit of events, no piece is proposed: compaction comes first."""
LOOK_MS = 20
"""How often to check whether it is compacted."""


class Pieces:
    """The pieces of one `delete_prefix`, as far as they are applied here."""

    def __init__(self, command: Command, number: bytes) -> None:
        """`command` is that of the request. `number` stands for its serial if it has none: no other node ever gets such a request."""
        self.command = command
        sender, serial = command[SESSION], command[SERIAL]
        key, client_id = sender if type(sender) is tuple else ("", sender)
        name = b"%d %d" % (client_id, serial) if serial else number
        session = 1 + int.from_bytes(blake2b(name, digest_size=6).digest())
        self.owner: Owner = (key, session) if key else session
        """The owner of their session. It names the key of the sender, so that its rights count for each piece."""
        self.next = 1
        """Serial of the first piece that is not applied yet."""
        self.proposed = 0
        """Serial of the last piece that this node has proposed."""
        self.removed = 0
        """How many keys they have deleted."""
        self.refused = False
        """Whether the last one was refused."""

    def update(self, machine: Machine) -> None:
        """Count the pieces that were applied since the last call, whichever node proposed them."""
        while (kept := machine.sessions.kept(self.owner, self.next)) is not None:
            self.next += 1
            self.removed += _removed_by(kept)
            self.refused = kept[0] != STATUS_OK

    def total(self, result: tuple[Any, ...]) -> tuple[Any, ...]:
        """The result of the request, with the pieces. If its client has used the serial twice, it may be that of another write."""
        return (result[0] + self.removed,) if [type(field) for field in result] == [int] else result


def _removed_by(piece: Result) -> int:
    """How many keys a piece has deleted; 0 if it was refused, or if this is no piece: a client could use the same session."""
    match piece:
        case (0, _, (True, tuple(steps))):
            return sum([step[0] for step in steps if type(step) is tuple and step and type(step[0]) is int])
    return 0


class LargeDelete:
    """A request that waits. `size`: how many keys it deletes, as far as this node knows."""

    def __init__(self, request: ClientRequest, size: int, pieces: Pieces | None) -> None:
        self.request = request
        self.size = size
        self.pieces = pieces
        """None: it is proposed as a whole."""
        self.is_closing = False
        """Whether the request itself was proposed, after its pieces."""
        self.is_over = False


class DeleteService(Service):
    """Takes every request that may delete many keys, and proposes it when it is its turn."""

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
            Quota(replica.config, "{} large deletes wait already; try again shortly")
        )
        self._queue: deque[LargeDelete] = deque()
        """The same requests, the next one first, and some that are over."""
        self._arrivals = 0
        self._pace = Pace()

    # ---------------------------------------------------------------- requests

    def _take(self, request: ClientRequest, now: int) -> None:
        size, pieces = self._size_of(request), None
        if request.fields[OP] == DELETE_PREFIX:
            pieces = self._pieces_of(request)
            # This node may lag, and not know yet that others delete the same in pieces.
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
            return machine.reserved.other_count(machine.history, *below(fields[ARGS]))
        if fields[OP] == "lease_revoke":
            lease = machine.leases.get(fields[ARGS])
            return 0 if lease is None else len(lease.keys)
        return max(
            [deleted_count(machine.history, machine.reserved, branch) for branch in fields[ARGS + 1 :]]
        )

    def _pieces_of(self, request: ClientRequest) -> Pieces:
        """Those that are applied here already."""
        identity = self._replica.identity
        self._arrivals += 1
        number = b"%d %d %d" % (identity.node_id, identity.boot_epoch, self._arrivals)
        pieces = Pieces(self._writes.command(request), number)
        pieces.update(self._replica.machine)
        return pieces

    def leave(self) -> None:
        """The node stops: answer all that wait, so that their clients go on elsewhere."""
        for delete, _ in self._waiting.take(lambda _: True):
            self._refuse(
                delete, "this node is about to stop", NoLeader("this node is about to stop; try another node")
            )

    # ---------------------------------------------------------------- the turn

    def turn(self, now: int) -> None:
        """See Service: propose what comes next, if everything before it is applied."""
        for delete, _ in self._waiting.late(now):
            self._refuse(
                delete,
                "the deadline has passed",
                Timeout("other large deletes came first; this one was not begun"),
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
        """Propose a request, and as many of the next ones as may share its entry."""
        together, size = [delete], delete.size
        while (
            self._queue and self._queue[0].pieces is None and size + self._queue[0].size <= self._piece_keys
        ):
            together.append(self._queue.popleft())
            size += together[-1].size
        for each in together:
            if not each.is_over:
                self._end(each)
                try:
                    self._pass_on[each.request.fields[OP]](each.request, now)
                except DanubeRaftError as error:
                    self._replica.refuse(each.request, error)
        # An expiry of nothing has no effect. It is applied right after the requests, whatever becomes of them.
        self._propose((EXPIRE, NO_SESSION, 0, 0, ()), now)

    def _go_on(self, delete: LargeDelete, pieces: Pieces, now: int) -> None:
        """Take the next step of a very large delete."""
        machine, prefix = self._replica.machine, delete.request.fields[ARGS]
        sender, serial = pieces.command[SESSION], pieces.command[SERIAL]
        pieces.update(machine)
        result = machine.sessions.kept(sender, serial) if serial else None
        is_seen = bool(serial) and machine.sessions.has_seen(sender, serial)
        left = 0 if is_seen else machine.reserved.other_count(machine.history, *below(prefix))
        if result is not None or (not serial and not left):
            self._answer(delete, pieces, result or (STATUS_OK, machine.revision, (0,)))
        elif delete.is_closing or 1 < pieces.next <= pieces.proposed:
            # A snapshot has replaced the state, or the client has forgotten the request.
            self._end(delete)
            self._refuse(delete, "this node has lost track of the rest")
        elif pieces.next <= pieces.proposed:
            # There is no room for the session of the pieces.
            delete.pieces = None
            self._queue.appendleft(delete)
        elif (
            left > (self._piece_keys if serial else 0)
            and not pieces.refused
            and pieces.next < SESSION_SERIALS
        ):
            self._propose_piece(delete, pieces, now)
        else:
            # The request itself: its result is final, also if the rights of the sender have changed.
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
        condition, steps = next_piece(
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

    # ---------------------------------------------------------------- answers

    def _answer_whole(
        self, pieces: Pieces, request: ClientRequest, revision: int, result: tuple[Any, ...]
    ) -> None:
        """Answer a request that was proposed as a whole."""
        pieces.update(self._replica.machine)
        fields = pieces.total(result)
        self._replica.replies.add(
            request.envelope, request.fields[REQUEST_ID], STATUS_OK, revision, fields, request
        )

    def _answer(self, delete: LargeDelete, pieces: Pieces, result: Result) -> None:
        """Answer with the total. `result` is that of the request itself."""
        self._end(delete)
        status, revision, fields = result
        if status == STATUS_OK:
            fields = pieces.total(fields)
        elif pieces.removed:
            self._refuse(delete, "the rights of the sender have changed")
            return
        else:
            fields = explain(status, *fields), *fields
        request = delete.request
        self._replica.replies.add(
            request.envelope, request.fields[REQUEST_ID], status, revision, fields, request
        )

    def _refuse(self, delete: LargeDelete, why: str, error: DanubeRaftError | None = None) -> None:
        """Answer with an error: this one, if nothing is deleted."""
        delete.is_over = True
        pieces = delete.pieces
        if error is None or (pieces is not None and pieces.proposed):
            removed = 0 if pieces is None else pieces.removed
            text = f"{removed} keys or more are deleted, and {why}: send the request again to delete what is left"
            error = Uncertain(text, removed)
        self._replica.refuse(delete.request, error)

    def _end(self, delete: LargeDelete) -> None:
        """The request does not wait here any more."""
        delete.is_over = True
        self._waiting.take(lambda each: each is delete)
