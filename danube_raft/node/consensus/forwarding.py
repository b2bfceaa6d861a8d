"""Routes the kv-servers' requests to the leader: command batches, ReadIndex requests and membership requests.

- A node that is not the leader forwards its own kv-server's requests and rejects those of other nodes. Otherwise two
  nodes that each consider the other the leader would forward a request back and forth forever.
- The leader ignores a node that it has removed, so that node serves the membership requests of its own clients.
- The leader drops a batch that it has already appended in this term: either the entry commits, or the leadership ends
  and every kv-server is notified.
- A check for lost batches is appended only if its predecessor is missing, so a slow disk gets no additional write.
- Clients repeat a slow write, at the same node or at another. If this node has already forwarded or appended all
  writes of a batch in this term, it passes on an empty batch instead, so that a payload crosses each link once.
  Safety does not depend on that, because the kv-server checks the sessions (`kv_server/data/writes.py`).
- The leader rejects batches from a node that is no longer a member. No such batch can therefore follow the change that
  removed the node, and the state machine may forget the node's last seq once it has applied that change.
- The leader also drops a batch whose seq is lower than the last one from the same kv-server. It could never be
  applied, and its kv-server detects that.
- While slow disks delay a commit, the kv-server is told what a quorum has received, so that its window can grow.

Batches are held until the end of the event-loop iteration, so that those that arrive together become one write.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from danube_raft.config import NEVER
from danube_raft.errors import NoLeader
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.follower_lag import FollowerLag
from danube_raft.node.consensus.wait_tracker import WaitTracker
from danube_raft.raft.core import Core
from danube_raft.raft.output import ReadId
from danube_raft.raft.quorum import quorum_value
from danube_raft.raft.read_index import NOT_LEADER
from danube_raft.wire import codec, local, peer
from danube_raft.wire.codec import WireArray
from danube_raft.wire.commands import EMPTY_BATCH
from danube_raft.wire.entry import ORIGIN_NODE_ID, ORIGIN_SEQ

Origin = tuple[int, int, int]
"""(node ID, boot epoch, batch seq). A `ReadId` has the same layout. Both stay plain tuples, as on the wire."""

MAX_REMEMBERED_WRITES = 8_192
MIN_SLOW_WRITE_MS = 50
"""A faster disk commits a batch about as soon as the next heartbeat could report its receipt."""
MEMBER_CHANGE_REPEAT_MS = 3_000
"""A client repeats an unfinished membership change within this time, even if its last request was lost."""


class Forwarding(Collaborator):
    """Carries the kv-servers' requests to the leader, and its replies back.

    `serve_member_request` serves a membership request and returns a code and a result.
    """

    def __init__(
        self, state: ConsensusState, serve_member_request: Callable[[Core, WireArray, int], tuple[int, Any]]
    ) -> None:
        self.local_messages = dict.fromkeys((local.Propose, local.ReadIndex, local.LeaderRequest), self._on_kv_message)
        requests = (peer.ForwardBatch, peer.ForwardReadIndex, peer.AskLeader)
        replies = (peer.ForwardRejected, peer.ForwardReadReply, peer.LeaderReply)
        self.member_messages = dict.fromkeys((*requests, *replies), self._on_peer_message)
        self.observed_raft_messages = {
            peer.Heartbeat: self._on_heartbeat,
            peer.HeartbeatReply: self._on_heartbeat_reply,
        }

        self._state = state
        self._node_id = state.identity.node_id
        self._own_id_and_epoch = (state.identity.node_id, state.identity.boot_epoch)
        self._kv_outbox = state.kv_outbox
        self._send = state.send
        self._serve_member_request = serve_member_request

        self.batches: list[tuple[Origin, bytes, tuple[str, ...]]] = []
        """The batches held until the end of the event-loop iteration."""
        self.forwarded_batches = WaitTracker()
        """This node's batches that the leader has yet to commit, by seq."""
        self.awaited_read_index = 0
        """The last index that a read of this node waits for."""
        self.lag = FollowerLag(self._node_id)

        self._term = 0
        self._last_epoch_and_seq_by_node: dict[int, tuple[int, int]] = {}
        """By node: the last (boot epoch, seq) that this leadership has appended."""
        self._write_ids: OrderedDict[str, None] = OrderedDict()
        """The newest writes that this node has forwarded or appended in this term."""
        self._received_indexes: dict[int, int] = {}
        """By node: how far it has received the log of this term."""
        self._reported_index = 0
        """The last index whose receipt the kv-server needs no further report of."""

    def _on_kv_message(self, message: local.Message, now: int) -> None:
        """Process a batch, a read or a membership request from the local kv-server."""
        core = self._state.core
        remote_leader_id = 0 if core is None or core.role == "leader" else core.leader_id

        if isinstance(message, local.Propose):
            origin = (*self._own_id_and_epoch, message.seq)
            self.batches.append((origin, message.payload, message.write_ids))
        elif isinstance(message, local.ReadIndex):
            read_id = (*self._own_id_and_epoch, message.id)
            if core is None:
                self.deliver_read_index(read_id, NOT_LEADER)
            elif remote_leader_id:
                is_counted = not core.passive
                self._send(remote_leader_id, peer.ForwardReadIndex(read_id, is_counted))
            else:
                core.read_index(read_id, now)
        elif isinstance(message, local.LeaderRequest):
            is_change = message.request[0] == "change_members"
            if is_change:
                self._state.awaits_member_change_until = now + MEMBER_CHANGE_REPEAT_MS

            if core is None:
                error = (NoLeader.code, "no leader is known; try again shortly")
                self._kv_outbox.append(local.LeaderResult(message.id, error))
            elif remote_leader_id and (core.membership.has_member(self._node_id) or not is_change):
                request_id = (*self._own_id_and_epoch, message.id)
                self._send(remote_leader_id, peer.AskLeader(request_id, codec.pack(message.request)))
            else:
                response = self._serve_member_request(core, message.request, now)
                self._kv_outbox.append(local.LeaderResult(message.id, response))

    # ---------------------------------------------------------------- peers

    def _on_peer_message(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> bool:
        """Process a request from a remote kv-server, or a reply for the local one. Returns False if it was rejected."""
        sender_id_and_epoch = (header.sender, header.boot_epoch)

        # A request must come from the sender's own kv-server.
        if isinstance(message, peer.ForwardBatch) and message.origin[:ORIGIN_SEQ] == sender_id_and_epoch:
            self.batches.append(message)
        elif isinstance(message, peer.ForwardReadIndex) and message.id[:ORIGIN_SEQ] == sender_id_and_epoch:
            requester_term = header.term if message.counted else 0
            core.read_index(message.id, now, requester_term)
        elif isinstance(message, peer.AskLeader) and message.id[:ORIGIN_SEQ] == sender_id_and_epoch:
            response = self._serve_member_request(core, codec.unpack(message.question), now)
            self._send(header.sender, peer.LeaderReply(message.id, codec.pack(response)))

        # A reply must be for this boot, because an earlier boot has used the same numbers.
        elif isinstance(message, peer.ForwardRejected) and message.origin[:ORIGIN_SEQ] == self._own_id_and_epoch:
            self._write_ids.clear()
            self.forwarded_batches.clear()
            self._kv_outbox.append(
                local.ProposeRejected(message.origin[ORIGIN_SEQ], message.reason, message.hint, by_other_node=True)
            )
        elif isinstance(message, peer.ForwardReadReply) and message.id[:ORIGIN_SEQ] == self._own_id_and_epoch:
            self.deliver_read_index(message.id, message.index, message.time_ms, message.commit_index)
        elif isinstance(message, peer.LeaderReply) and message.id[:ORIGIN_SEQ] == self._own_id_and_epoch:
            self._kv_outbox.append(local.LeaderResult(message.id[ORIGIN_SEQ], codec.unpack_with_maps(message.answer)))
        else:
            return False
        return True

    def on_send_failed(self, message: peer.Message) -> bool:
        """Fail a batch or read that the link could not forward. Returns False for any other message."""
        if isinstance(message, peer.ForwardBatch):
            self._write_ids.clear()
            self.forwarded_batches.clear()
            self._kv_outbox.append(local.ProposeRejected(message.origin[ORIGIN_SEQ], "no-leader", leader_hint=0))
        elif isinstance(message, peer.ForwardReadIndex):
            self._kv_outbox.append(local.ReadReady(message.id[ORIGIN_SEQ], NOT_LEADER))
        else:
            return False
        return True

    # ---------------------------------------------------------------- receipts

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        self._received_indexes.clear()
        self._reported_index = 0
        self._state.heartbeats.received_index = 0
        self.lag.clear()

    def _on_heartbeat(self, core: Core, header: peer.Header, heartbeat: peer.Heartbeat, now: int) -> None:
        if header.term != core.term:
            return
        if self.lag.is_lagging or heartbeat.commit_index > core.log.last_index:
            self.lag.record_heartbeat(heartbeat.commit_index, core.log.last_index, now)
        if self.forwarded_batches.stall_ms(now) >= MIN_SLOW_WRITE_MS:
            self._state.heartbeats.received_index = heartbeat.received_index
            self._record_receipt(core, header.sender, core.log.last_index)

    def _on_heartbeat_reply(self, core: Core, header: peer.Header, reply: peer.HeartbeatReply, now: int) -> None:  # noqa: ARG002
        if reply.received_index and reply.disk_latency_ms >= MIN_SLOW_WRITE_MS:
            self._record_receipt(core, header.sender, reply.received_index)

    def _record_receipt(self, core: Core, node_id: int, index: int) -> None:
        """Report this node's newest batch that a quorum has received, once."""
        configuration = core.configuration
        heartbeats = self._state.heartbeats
        self._received_indexes |= {self._node_id: core.log.last_index, node_id: index}
        quorum_index = quorum_value(configuration.voters, configuration.outgoing, self._received_indexes)
        heartbeats.received_index = max(heartbeats.received_index, quorum_index)

        previous_index = max(core.commit_index, self._reported_index)
        self._reported_index = max(previous_index, min(heartbeats.received_index, core.log.last_index))
        new_entry_count = self._reported_index - previous_index
        if new_entry_count == 0:
            return

        entries = core.log.cached_entries(previous_index + 1, NEVER)[:new_entry_count]
        own_origins = [each.origin for each in entries if each.origin[:ORIGIN_SEQ] == self._own_id_and_epoch]
        if own_origins:
            self._kv_outbox.append(local.Received(own_origins[-1][ORIGIN_SEQ]))

    # ---------------------------------------------------------------- core

    def deliver_read_results(self, core: Core, results: tuple[tuple[ReadId, int], ...], now: int) -> None:
        """Deliver the core's read indexes. Only a leader's cluster time is current."""
        time_ms = core.cluster_time(now) if core.role == "leader" else peer.UNKNOWN_TIME
        for read_id, index in results:
            self.deliver_read_index(read_id, index, time_ms, core.commit_index)

    def deliver_read_index(
        self, read_id: ReadId, index: int, time_ms: int = peer.UNKNOWN_TIME, commit_index: int = 0
    ) -> None:
        """Send the index that `read_id` must wait for to the kv-server that requested it."""
        if read_id[ORIGIN_NODE_ID] == self._node_id:
            self.awaited_read_index = max(self.awaited_read_index, index)
            self._kv_outbox.append(local.ReadReady(read_id[ORIGIN_SEQ], index, time_ms, commit_index))
        else:
            self._send(read_id[ORIGIN_NODE_ID], peer.ForwardReadReply(read_id, index, time_ms, commit_index))

    def flush(self, core: Core, now: int) -> None:
        """Append, forward or reject each pending batch."""
        if self._term != core.term:
            self._term = core.term
            self._last_epoch_and_seq_by_node.clear()
            self._write_ids.clear()
        for origin, payload, write_ids in self.batches:
            is_duplicate = write_ids and all(write_id in self._write_ids for write_id in write_ids)
            self._propose(core, origin, EMPTY_BATCH if is_duplicate else payload, write_ids, now)
        self.batches.clear()

    def _propose(self, core: Core, origin: Origin, payload: bytes, write_ids: tuple[str, ...], now: int) -> None:
        node_id, boot_epoch, seq = origin
        if core.role != "leader":
            if node_id == self._node_id and core.leader_id:
                self._send(core.leader_id, peer.ForwardBatch(origin, payload, write_ids))
                self._remember_writes(write_ids)
                if payload != EMPTY_BATCH:
                    self.forwarded_batches.add(seq, now)
            else:
                self._reject_batch(origin, "not-leader" if core.leader_id else "no-leader", core.leader_id)
            return

        if not core.membership.has_member(node_id):
            self._reject_batch(origin, "not-leader", leader_hint=0)
            return

        last_appended = self._last_epoch_and_seq_by_node.get(node_id, (0, 0))
        is_loss_check = payload == EMPTY_BATCH and not write_ids
        # A check for lost batches is needed only if the batch before it is missing.
        needed_seq = seq - 1 if is_loss_check else seq
        if (boot_epoch, needed_seq) <= last_appended:
            return

        rejection = core.propose(origin, payload, self._state.wall_clock_ms(), now)
        if rejection is None:
            self._last_epoch_and_seq_by_node[node_id] = (boot_epoch, seq)
            if payload != EMPTY_BATCH:
                self._remember_writes(write_ids)
        else:
            self._reject_batch(origin, *rejection)

    def _remember_writes(self, write_ids: tuple[str, ...]) -> None:
        for write_id in write_ids:
            self._write_ids[write_id] = None
            if len(self._write_ids) > MAX_REMEMBERED_WRITES:
                self._write_ids.popitem(last=False)

    def _reject_batch(self, origin: Origin, reason: str, leader_hint: int) -> None:
        node_id, _, seq = origin
        if node_id == self._node_id:
            self._kv_outbox.append(local.ProposeRejected(seq, reason, leader_hint))
        else:
            self._send(node_id, peer.ForwardRejected(origin, reason, leader_hint))
