"""Routes the kv-servers' requests to the leader: command batches, ReadIndex requests and membership requests.

- A node that is not the leader forwards its own kv-server's requests and rejects those of other nodes. Otherwise two
  nodes that each consider the other the leader would forward a request back and forth forever.
- A kv-server may resend a batch. If the leader has already appended it in this term, it drops the duplicate: either
  the entry commits, or the leadership ends and every kv-server is notified.
- The leader rejects batches from a node that is no longer a member. No such batch can therefore follow the change that
  removed the node, and the state machine may forget the node's last seq once it has applied that change.
- The leader also drops a batch whose seq is lower than the last one from the same kv-server. It could never be
  applied, and its kv-server detects that.

Batches are held until the end of the event-loop iteration, so that those that arrive together become one write.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from danube_raft.errors import NoLeader
from danube_raft.node.boot import Identity
from danube_raft.raft.core import Core
from danube_raft.raft.output import ReadId
from danube_raft.raft.read_index import NOT_LEADER
from danube_raft.wire import codec, local, peer

Origin = tuple[int, int, int]
"""(node id, boot epoch, batch seq)."""


class Forwarding:
    """Carries the kv-servers' requests to the leader, and its replies back.

    Messages for the local kv-server are appended to `for_kv`. `send` sends a message to a peer. `answer` serves a
    membership request and returns a code and a result.
    """

    def __init__(
        self,
        identity: Identity,
        for_kv: list[local.Message],
        send: Callable[[int, peer.Message], None],
        wall_clock_ms: Callable[[], int],
        answer: Callable[[Core, tuple[Any, ...], int], tuple[int, Any]],
    ) -> None:
        self._me = (identity.node_id, identity.boot_epoch)
        self._for_kv = for_kv
        self._send = send
        self._wall_clock_ms = wall_clock_ms
        self._answer = answer
        self.batches: list[tuple[Origin, bytes]] = []
        """The batches held until the end of the event-loop iteration."""
        self.awaited_index = 0
        """The last index that a read of this node waits for."""
        self._appended_term = 0
        self._appended: dict[int, tuple[int, int]] = {}
        """By node: the last (boot epoch, seq) that this leadership has appended."""

    def from_kv(self, core: Core | None, message: local.Message, now: int) -> None:
        """Process a batch, a read or a membership request from the local kv-server."""
        leader_id = 0 if core is None or core.role == "leader" else core.leader_id
        if isinstance(message, local.Propose):
            self.batches.append(((*self._me, message.seq), message.payload))
        elif isinstance(message, local.ReadIndex):
            read = (*self._me, message.id)
            if core is None:
                self.read_confirmed(read, NOT_LEADER)
            elif leader_id:
                self._send(leader_id, peer.ForwardReadIndex(read, not core.passive))
            else:
                core.read_index(read, now)
        elif isinstance(message, local.LeaderRequest):
            if leader_id:
                self._send(leader_id, peer.AskLeader((*self._me, message.id), codec.pack(message.request)))
                return
            answer: tuple[int, Any] = (NoLeader.code, "no leader is known; try again shortly")
            if core is not None:
                answer = self._answer(core, message.request, now)
            self._for_kv.append(local.LeaderResult(message.id, answer))

    # ---------------------------------------------------------------- peers

    def from_peer(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> bool:
        """Process a request from a remote kv-server, or a reply for the local one. Returns False if it was rejected."""
        theirs = (header.sender, header.boot_epoch)
        if isinstance(message, peer.ForwardBatch) and message.origin[:2] == theirs:
            self.batches.append((message.origin, message.payload))
        elif isinstance(message, peer.ForwardReadIndex) and message.id[:2] == theirs:
            core.read_index(message.id, now, header.term if message.counted else 0)
        elif isinstance(message, peer.AskLeader) and message.id[:2] == theirs:
            answer = self._answer(core, codec.unpack(message.question), now)
            self._send(header.sender, peer.LeaderReply(message.id, codec.pack(answer)))
        elif isinstance(message, peer.ForwardRejected) and message.origin[:2] == self._me:
            self._for_kv.append(
                local.ProposeRejected(message.origin[2], message.reason, message.hint, by_other_node=True)
            )
        elif isinstance(message, peer.ForwardReadReply) and message.id[:2] == self._me:
            self.read_confirmed(message.id, message.index)
        elif isinstance(message, peer.LeaderReply) and message.id[:2] == self._me:
            self._for_kv.append(local.LeaderResult(message.id[2], codec.unpack_with_maps(message.answer)))
        else:
            return False
        return True

    def unsent(self, message: peer.Message) -> bool:
        """Fail a batch or read that the link could not forward. Returns False for any other message."""
        if isinstance(message, peer.ForwardBatch):
            self._for_kv.append(local.ProposeRejected(message.origin[2], "no-leader", 0))
        elif isinstance(message, peer.ForwardReadIndex):
            self._for_kv.append(local.ReadReady(message.id[2], NOT_LEADER))
        else:
            return False
        return True

    # ---------------------------------------------------------------- core

    def read_confirmed(self, read: ReadId, index: int) -> None:
        """Send the index that `read` must wait for to the kv-server that requested it."""
        if read[0] == self._me[0]:
            self.awaited_index = max(self.awaited_index, index)
            self._for_kv.append(local.ReadReady(read[2], index))
        else:
            self._send(read[0], peer.ForwardReadReply(read, index))

    def flush(self, core: Core, now: int) -> None:
        """Append, forward or reject each pending batch."""
        for origin, payload in self.batches:
            self._propose(core, origin, payload, now)
        self.batches.clear()

    def _propose(self, core: Core, origin: Origin, payload: bytes, now: int) -> None:
        node_id, *place = origin
        if core.role != "leader":
            if node_id == self._me[0] and core.leader_id:
                self._send(core.leader_id, peer.ForwardBatch(origin, payload))
            else:
                self._refuse(origin, "not-leader" if core.leader_id else "no-leader", core.leader_id)
            return
        if not core.has_member(node_id):
            self._refuse(origin, "not-leader", 0)
            return
        if self._appended_term != core.term:
            self._appended_term = core.term
            self._appended.clear()
        if tuple(place) <= self._appended.get(node_id, (0, 0)):
            return
        refusal = core.propose(origin, payload, self._wall_clock_ms(), now)
        if refusal is None:
            self._appended[node_id] = (place[0], place[1])
        else:
            self._refuse(origin, *refusal)

    def _refuse(self, origin: Origin, reason: str, hint: int) -> None:
        node_id, _, seq = origin
        if node_id == self._me[0]:
            self._for_kv.append(local.ProposeRejected(seq, reason, hint))
        else:
            self._send(node_id, peer.ForwardRejected(origin, reason, hint))
