"""The consensus process, which drives the pure Raft core and executes its outputs.

It is the hub of the node. Batches from the kv-server become entries, entries go to the log-writer and the peers, and
committed entries go back to the kv-server. Payloads are opaque to consensus.

- Raft does not run until the log-writer has reported the recovered log. The node does not campaign until the kv-server
  has loaded its state, but it votes and acknowledges entries before that.
- A node that is not the leader forwards its own kv-server's requests to the leader (`forwarding.py`). Only kv-servers
  respond to clients.
- `snapshot_coordinator.py` handles snapshots. The kv-server is notified of an installed snapshot after all entries
  that were committed before it, and before all later entries.
- The log-writer receives a write before any commit index, purge or installation that describes the log after that
  write. Otherwise a crash could leave a durable commit index that covers entries which the write was to replace.
- A follower accepts nothing from a leader until it has compared their logs (`history_check.py`).
- Apart from discovery and join requests, a peer message is rejected and counted unless it is addressed to this node
  and cluster and comes from a known node (`known_nodes.py`). With a cluster key, the connection must also be
  authenticated with the sender's node key.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Any

from danube_raft.config import NEVER
from danube_raft.config.peer_urls import configured_etcd_member
from danube_raft.errors import RaftStateLost
from danube_raft.node.boot import Boot
from danube_raft.node.consensus.data_losses import DataLosses
from danube_raft.node.consensus.discovery import Discovery
from danube_raft.node.consensus.disk_space import DiskSpace
from danube_raft.node.consensus.elections import Elections, RoundTrips
from danube_raft.node.consensus.forwarding import Forwarding
from danube_raft.node.consensus.history_check import HistoryCheck, HistoryResponder
from danube_raft.node.consensus.known_nodes import KnownNodes, LeaderlessLogger
from danube_raft.node.consensus.member_changes import MemberChanges
from danube_raft.node.consensus.member_requests import MemberRequests
from danube_raft.node.consensus.memory_capacity import MemoryCapacities
from danube_raft.node.consensus.prober import NodeProber
from danube_raft.node.consensus.report_relay import ReportRelay
from danube_raft.node.consensus.snapshot_coordinator import SnapshotCoordinator
from danube_raft.node.handler import (
    CONSENSUS,
    KV,
    LINKS,
    LOG,
    PEER_RECEIVED_BYTES,
    PEER_SENT_BYTES,
    PEERS,
    PROBES,
    FromPeer,
    Handler,
    LinkDown,
    NotRaftPort,
    SendFailed,
    ToPeer,
)
from danube_raft.node.histogram import Samples
from danube_raft.raft.core import Core
from danube_raft.raft.dispatch import RAFT_MESSAGES
from danube_raft.raft.output import PeerMessage, RandomSource
from danube_raft.raft.read_index import NOT_LEADER
from danube_raft.wire import features, local, peer
from danube_raft.wire.codec import WireArray
from danube_raft.wire.entry import ORIGIN_NODE_ID, VOTER, Configuration, Entry, Member, unpack_configuration
from danube_raft.wire.status import ConsensusDiagnostics, ConsensusStatus

MAX_APPLY_DELAY_MS = 5
"""The maximum delay of committed entries to the kv-server, if no client or read on this node is waiting for them.

Each message wakes the kv-server, which costs several times as much as applying one more write."""
_DATA_PATH_MESSAGES = frozenset((local.Durable, local.Propose, local.ReadIndex, local.Applied, local.LogChunk))
"""Local messages that concern only ordinary writes and reads."""
_MESSAGE_TYPES_FOR_DIAGNOSTICS = frozenset((peer.HeartbeatReply, peer.RequestVote, peer.TimeoutNow))
"""Messages that reveal a round-trip time, a memory capacity or the cause of an election."""
_NON_MEMBER_MESSAGE_TYPES = frozenset((peer.GetNodeInfo, peer.PrepareInit, peer.Invite, peer.Join))
"""Messages accepted from a node that has authenticated with only the cluster key."""

log = logging.getLogger("danube_raft.consensus")


class Consensus(Handler):
    """Handler of the consensus process."""

    name = CONSENSUS

    def __init__(
        self, boot: Boot, random: RandomSource, wall_clock_ms: Callable[[], int], counters: Counter[str]
    ) -> None:
        super().__init__()
        self._boot = boot
        config, identity = boot.config, boot.identity
        self._config = config
        self._identity = identity
        self._random = random
        self._wall_clock_ms = wall_clock_ms
        self._counters = counters
        self._core: Core | None = None
        self._pids = {CONSENSUS: boot.pid}
        self._is_kv_state_loaded = False
        self._kv_startup_applied_index = 0
        """The index of the state that the state machine loaded at startup."""
        self._kv_outbox: list[local.Message] = []
        self._forwarding = Forwarding(identity, self._kv_outbox, self._send, wall_clock_ms, self._serve_member_request)
        nodes = self._known_nodes = KnownNodes(config, identity, boot.bootstrap_record, boot.keys)
        self.is_known_key = nodes.is_known_key
        """Whether a public key may connect to the Raft port."""
        self._snapshot_coordinator = SnapshotCoordinator(config, self.outbox, self._send, nodes.describe_node)
        self._prober = NodeProber(identity, self.outbox)
        self._discovery = Discovery(boot, nodes, self._prober, self.outbox)
        self._member_changes = MemberChanges(
            config, boot.keys is not None, nodes, self._prober, self._send, wall_clock_ms
        )
        self._member_requests = MemberRequests(
            config, identity, nodes, self._prober, self._member_changes, self._snapshot_coordinator
        )
        self._leaderless_logger = LeaderlessLogger(nodes)
        self._elections = Elections(config, identity.node_id, nodes)
        self._disk_space = DiskSpace(config, self._elections.record_leader_transfer)
        self._memory_capacities = MemoryCapacities(identity.node_id)
        self._round_trips = RoundTrips()
        self._fsync_samples = Samples()
        self._boot_nonce = random.randrange(1, 1 << 63)
        self._data_losses = DataLosses(nodes)
        self._history_check = HistoryCheck(
            config,
            self._boot_nonce,
            self.outbox,
            self._send,
            self._on_member_message,
            self._snapshot_coordinator.on_leader_change,
        )
        self._history_responder = HistoryResponder(self.outbox, self._send, self._data_losses)
        self._report_relay = ReportRelay(identity, self.outbox, self._send, self._read_report_part)
        self._local_message_handlers = self._build_local_handlers()
        self._deferrable_message_count = 0
        """Number of messages in `_kv_outbox` that may wait until `_kv_outbox_flush_deadline`."""
        self._kv_outbox_flush_deadline = NEVER
        self._commit_index_sent_to_log = 0
        """The last commit index that the log-writer has received."""
        self._housekeeping_due_at = 0
        """When housekeeping is next due: the work that ordinary writes and reads do not trigger."""
        self._housekeeping_deadline = NEVER
        """When housekeeping must run even if no message arrives."""
        self._committed_entry_count = 0

    def _build_local_handlers(self) -> dict[type, Callable[[Any, int], None]]:
        return {
            # From the log-writer.
            local.Recovered: self._on_log_recovered,
            local.Durable: self._on_log_write_durable,
            local.LogChunk: self._on_log_chunk,
            local.FreeSpace: self._on_free_space_report,
            local.Outline: self._on_log_outline,
            local.EntryCompared: self._on_entry_comparison_result,
            **dict.fromkeys((local.Chain, local.Chunk, local.ChunkStaged), self._on_log_snapshot_message),
            # From the kv-server.
            local.Applied: self._on_entries_applied,
            local.MemoryCapacity: self._on_memory_capacity,
            local.StatusRequest: self._on_status_request,
            **dict.fromkeys((local.FetchReport, local.PackedReport), self._on_report_message),
            local.TransferLeadership: self._on_leader_transfer_request,
            **dict.fromkeys((local.Propose, local.ReadIndex, local.LeaderRequest), self._route_to_leader),
            local.SnapshotDone: self._on_snapshot_done,
            **dict.fromkeys(
                (local.SnapshotsFound, local.SnapshotUnusable, local.GetChain), self._on_kv_snapshot_message
            ),
        }

    @property
    def ready(self) -> bool:
        """Whether the log-writer has reported what is on disk."""
        return self._core is not None

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Dispatch a message. Batches are held until the end of the event-loop iteration."""
        if edge == PEERS:
            self._on_peer_message(message, now)
        elif edge in (LOG, KV):
            message_type = type(message)
            if message_type not in _DATA_PATH_MESSAGES:
                self._housekeeping_due_at = now
            self._local_message_handlers[message_type](message, now)
        elif type(message) is LinkDown:
            self._elections.record_peer_disconnect(message.node_id, now)
            self._require_raft_core().report_disconnected(message.node_id, now)
        elif edge == LINKS:
            self._on_send_failed(message, now)
        elif edge == PROBES:
            self._housekeeping_due_at = now
            self._on_probe_reply(message, now)

    def resume(self, pause_ms: int, now: int) -> None:
        self._elections.record_process_pause(pause_ms, now)

    def tick(self, now: int) -> None:
        """Append the pending batches, run due timers, and send the core's output."""
        core = self._core
        if core is None:
            return
        if self._forwarding.batches:
            self._forwarding.flush(core, now)
        if now >= core.next_tick_at():
            core.tick(now)
        if now >= self._housekeeping_due_at:
            self._member_changes.tick(core, now)
            self._memory_capacities.tick(core, now)
            self._kv_outbox += self._disk_space.tick(core, now)
        peer_messages = self._dispatch_raft_output(core, now)
        if self._history_check.is_due:
            self._history_check.tick(core, now)
            # A check that has passed has given its deferred appends to the core.
            peer_messages += self._dispatch_raft_output(core, now)
        if now >= self._housekeeping_due_at or core.needs_snapshot:
            self._run_housekeeping(core, now)
        # Send to the kv-server before the peers, because clients are waiting for its responses.
        if (
            self._is_kv_state_loaded
            and self._kv_outbox
            and (len(self._kv_outbox) > self._deferrable_message_count or now >= self._kv_outbox_flush_deadline)
        ):
            self.outbox.extend([(KV, message) for message in self._kv_outbox])
            self._kv_outbox.clear()
            self._deferrable_message_count, self._kv_outbox_flush_deadline = 0, NEVER
        for receiver, term, message in peer_messages:
            self._send_with_term(receiver, term, message)
        # The leader's disk usually beats the followers' acks. Not waking for it saves one iteration per write.
        self.muted_edge = LOG if core.is_waiting_for_peers and not self._history_responder.has_pending_requests else ""

    def _run_housekeeping(self, core: Core, now: int) -> None:
        """Do the work that ordinary writes and reads do not trigger: snapshots, membership and logging.

        This runs when a timer is due, after any message that does not concern writes or reads, and with the first
        message after a heartbeat interval has passed.
        """
        assert not core.has_unissued_write, "a commit index, purge or installation must not overtake a write"
        if self._member_changes.feature_level >= features.COMMIT_OFFERS:
            core.enable_commit_offers()
        self._snapshot_coordinator.tick(core, self._is_kv_state_loaded, self._history_check.leader_term_starts, now)
        self._leaderless_logger.tick(core, now)
        if core.commit_index > self._commit_index_sent_to_log and not core.passive:
            self._commit_index_sent_to_log = core.commit_index
            self.outbox.append((LOG, local.CommitIndex(core.commit_index)))
        for receiver, join_message in self._discovery.tick(core, self._member_changes.feature_level, now):
            if receiver == self._identity.node_id:
                self._member_changes.on_join(core, receiver, self._identity.boot_epoch, join_message, now)
            else:
                self._send(receiver, join_message)
        peer_update = self._known_nodes.take_peer_update(core, now)
        if peer_update is not None:
            self.outbox.append((LINKS, peer_update))
        self._housekeeping_deadline = min(
            self._snapshot_coordinator.next_timer(core),
            self._leaderless_logger.next_warning_at,
            self._discovery.next_timer(),
            self._member_changes.next_timer(),
            self._known_nodes.next_timer(),
        )
        is_busy = self._boot.read_only or not self._snapshot_coordinator.is_idle(core)
        self._housekeeping_due_at = (
            now if is_busy else min(now + self._config.heartbeat_ms, self._housekeeping_deadline)
        )

    def next_timer(self) -> int:
        core_timer = NEVER if self._core is None else self._core.next_tick_at()
        return min(core_timer, self._housekeeping_deadline, self._kv_outbox_flush_deadline)

    # ---------------------------------------------------------------- log-writer

    def _on_log_write_durable(self, message: local.Durable, now: int) -> None:
        core = self._require_raft_core()
        core.on_durable(message.seq, now)
        installed_snapshot = self._snapshot_coordinator.on_durable(core)
        if installed_snapshot is not None:
            self._kv_outbox.append(installed_snapshot)

    def _on_log_chunk(self, message: local.LogChunk, now: int) -> None:
        self._require_raft_core().on_log_chunk(message.first, message.entries, now)

    def _on_free_space_report(self, message: local.FreeSpace, now: int) -> None:
        self._disk_space.record_free_space(message.free_bytes)
        self._fsync_samples.add(now, *message.syncs)

    def _on_log_outline(self, message: local.Outline, now: int) -> None:
        recipient = self._history_responder if message.follower_id else self._history_check
        recipient.on_outline(self._require_raft_core(), message, now)

    def _on_entry_comparison_result(self, message: local.EntryCompared, now: int) -> None:
        self._history_check.on_entry_compared(self._require_raft_core(), message, now)

    def _on_log_snapshot_message(self, message: local.Message, now: int) -> None:
        self._snapshot_coordinator.on_log_message(self._require_raft_core(), message, now)

    def _require_raft_core(self) -> Core:
        assert self._core is not None, "the log-writer has not reported the recovered log yet"
        return self._core

    def _on_log_recovered(self, recovered_log: local.Recovered, now: int) -> None:
        assert self._core is None, "a log is recovered once per boot"
        self._pids[LOG] = recovered_log.pid
        self._core = Core(
            self._identity.node_id,
            self._config,
            recovered_log,
            self._random,
            now,
            self._boot.read_only,
            self._boot_nonce,
        )
        if recovered_log.last_index == 0 and not self._boot.read_only:
            self._bootstrap(self._core, now)
        if self._is_kv_state_loaded:
            self._core.on_state_loaded(self._kv_startup_applied_index, now)

    def _bootstrap(self, core: Core, now: int) -> None:
        """Write the first entry to an empty log, if this node is responsible for that.

        A node without seeds is a single-node cluster. With seeds, only the initialiser writes the first entry.
        """
        bootstrap_record, node_id = self._boot.bootstrap_record, self._identity.node_id
        if bootstrap_record is None:
            own_member = Member(
                node_id, VOTER, self._config.raft_address, self._config.client_address, self._identity.key
            )
            own_row = configured_etcd_member(self._config, node_id)
            configuration = Configuration((own_member,), etcd_members=(own_row,) if own_row.has_attributes else ())
            core.bootstrap(configuration, self._wall_clock_ms(), now)
        elif bootstrap_record.initialiser == node_id:
            core.bootstrap(unpack_configuration(bootstrap_record.configuration), bootstrap_record.wall_ms, now)

    # ---------------------------------------------------------------- kv-server

    def _route_to_leader(self, message: local.Message, now: int) -> None:
        self._forwarding.on_kv_message(self._core, message, now)

    def _on_entries_applied(self, message: local.Applied, now: int) -> None:
        if self._member_changes.feature_level != message.feature_level:
            self._member_changes.feature_level, self._housekeeping_due_at = message.feature_level, now
        if self._is_kv_state_loaded:
            self._require_raft_core().on_applied(message.index)
            return
        # The first report means that the state machine is loaded, up to that index.
        self._is_kv_state_loaded = True
        self._kv_startup_applied_index = message.index
        if self._core is not None:
            self._core.on_state_loaded(message.index, now)

    def _on_memory_capacity(self, message: local.MemoryCapacity, now: int) -> None:  # noqa: ARG002
        self._memory_capacities.own_report = message

    def _on_status_request(self, message: local.StatusRequest, now: int) -> None:
        # Respond immediately: a status report needs neither the log nor the state.
        status = self._diagnostics(now) if message.diagnostics else self.report(now)
        self.outbox.append((KV, local.StatusReply(message.id, status)))

    def _on_report_message(self, message: local.FetchReport | local.PackedReport, now: int) -> None:
        if self._core is not None:
            self._report_relay.on_kv_message(message, now)

    def _read_report_part(self, report: str, now: int) -> ConsensusDiagnostics | ConsensusStatus:
        return self._diagnostics(now) if report == "diagnostics" else self.report(now)

    def _on_leader_transfer_request(self, message: local.TransferLeadership, now: int) -> None:  # noqa: ARG002
        has_transfer_started = self._core is not None and self._core.transfer_leadership(0, now) is None
        if has_transfer_started:
            self._elections.record_leader_transfer("because it is shutting down", now)
        self._kv_outbox.append(local.TransferLeadershipReply(has_transfer_started))

    def _on_snapshot_done(self, message: local.SnapshotDone, now: int) -> None:
        self._disk_space.last_snapshot_bytes = message.size_bytes
        self._on_kv_snapshot_message(message, now)

    def _on_kv_snapshot_message(self, message: local.Message, now: int) -> None:  # noqa: ARG002
        self._snapshot_coordinator.on_kv_message(self._core, message)

    def _serve_member_request(self, core: Core, request: WireArray, now: int) -> tuple[int, Any]:
        self._housekeeping_due_at = now
        previous_transfer_target = core.transfer_target
        response = self._member_requests.serve(core, request, now)
        if core.transfer_target != previous_transfer_target:
            self._elections.record_leader_transfer("at an operator's request", now)
        return response

    # ---------------------------------------------------------------- core

    def _dispatch_raft_output(self, core: Core, now: int) -> tuple[PeerMessage, ...]:
        """Take and execute the core's output, except for its messages to peers, which are returned."""
        output = core.take_output()
        if output.configuration is not None:
            self._known_nodes.update_configuration(output.configuration)
            self._round_trips.clear_recent_samples()
            peer_update = self._known_nodes.take_peer_update(core, now)
            if peer_update is not None:
                self.outbox.append((LINKS, peer_update))
        if (write := output.write) is not None:
            first_changed_index = write.truncate_from or (write.entries[0].index if write.entries else NEVER)
            assert first_changed_index > self._commit_index_sent_to_log, "a commit index has overtaken its entries"
            self.outbox.append((LOG, write))
        self.outbox.extend([(LOG, read_request) for read_request in output.log_reads])
        if output.role is not None:
            self._housekeeping_due_at = now
            self._on_role_change(output.role, now)
            self._kv_outbox.append(output.role)
        if output.committed:
            self._committed_entry_count += len(output.committed)
            self._snapshot_coordinator.record_committed(output.committed)
            self._deliver_committed_entries(output.committed, now)
        for read_request, index in output.read_results:
            self._forwarding.deliver_read_index(read_request, index)
        for node_id, index in output.lost_acks:
            self._data_losses.record_lost_ack(node_id, index, now)
        return output.messages

    def _deliver_committed_entries(self, entries: tuple[Entry, ...], now: int) -> None:
        """Queue committed entries for the kv-server, without delay if a client or read on this node awaits one."""
        self._kv_outbox.append(local.Committed(entries, now))
        node_id = self._identity.node_id
        if (
            self._is_kv_state_loaded
            and entries[0].index > self._forwarding.awaited_read_index
            and node_id not in [entry.origin[ORIGIN_NODE_ID] for entry in entries]
        ):
            self._deferrable_message_count += 1
            self._kv_outbox_flush_deadline = min(self._kv_outbox_flush_deadline, now + MAX_APPLY_DELAY_MS)

    def _send(self, receiver: int, message: peer.Message) -> None:
        self._send_with_term(receiver, self._require_raft_core().term, message)

    def _send_with_term(self, receiver: int, term: int, message: peer.Message) -> None:
        identity = self._identity
        header = peer.Header(identity.cluster_id, identity.node_id, receiver, term, identity.boot_epoch)
        self.outbox.append((LINKS, ToPeer(header, message)))

    def _on_role_change(self, role: local.Role, now: int) -> None:
        log_fields = {"role": role.role, "term": role.term, "leader": role.leader_id}
        log.info("role=%s term=%d leader=%d", *log_fields.values(), extra={"fields": log_fields})
        self._elections.on_role_change(self._require_raft_core(), role, now)
        self._round_trips.clear_recent_samples()

    def _diagnostics(self, now: int) -> ConsensusDiagnostics:
        return {
            "elections": self._elections.report(now),
            "round_trips": self._round_trips.report(),
            "syncs": self._fsync_samples.report(now),
            "sync_waits_ms": 0 if self._core is None else self._core.oldest_write_age_ms(now),
            **self._data_losses.report(now),
        }

    def report(self, now: int) -> ConsensusStatus:
        core = self._core
        if core is None:
            return {"role": "starting", "pids": dict(self._pids)}
        counters = dict(self._counters)
        sent_bytes, received_bytes = counters.pop(PEER_SENT_BYTES, 0), counters.pop(PEER_RECEIVED_BYTES, 0)
        # Followers exchange no messages, so only a leader or a leaderless node can detect unresponsive members.
        is_following_leader = core.leader_id not in (0, self._identity.node_id)
        return {
            "role": core.role,
            "leader_id": core.leader_id,
            "leader_changes": self._elections.leader_change_count,
            "peer_round_trip_seconds": self._round_trips.histogram.report(),
            "term": core.term,
            "last_index": core.last_index,
            "durable_index": core.durable_index,
            "commit_index": core.commit_index,
            "snapshot_index": self._snapshot_coordinator.newest_index,
            "arriving_snapshot_index": self._snapshot_coordinator.arriving_index,
            "purged_index": core.purged_index,
            "proposals_committed": self._committed_entry_count,
            "low_space": self._disk_space.is_low,
            "read_only": self._boot.read_only,
            "disk_free_bytes": self._disk_space.free_bytes,
            "cluster_time_ms": core.cluster_time(now),
            "missing": "" if is_following_leader else self._known_nodes.describe_silent_members(now),
            "lost": "" if is_following_leader else self._known_nodes.describe_data_loss(),
            "members": self._known_nodes.member_statuses(core, now),
            **self._discovery.report_etcd_members(core, self._member_changes.feature_level),
            "other_cluster": self._discovery.other_cluster,
            "pids": dict(self._pids),
            "counters": counters,
            "peer_sent_bytes": sent_bytes,
            "peer_received_bytes": received_bytes,
        }

    # ---------------------------------------------------------------- peers

    def _on_peer_message(self, incoming: FromPeer, now: int) -> None:
        header, message = incoming.header, incoming.message
        if type(message) in _NON_MEMBER_MESSAGE_TYPES:
            self._on_non_member_message(incoming, now)
        elif self._core is None or not self._known_nodes.admit_message(self._core, incoming, now):
            self._reject_message(header)
        elif self._passes_history_check(self._core, header, message, now):
            self._on_member_message(self._core, header, message, now)

    def _passes_history_check(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> bool:
        """Return True if the history check allows this message to be processed now."""
        if type(message) is peer.AppendEntries or type(message) is peer.Heartbeat:
            return self._history_check.admit_message(core, header, message, now)
        if type(message) is peer.ForwardReadReply and message.index != NOT_LEADER:
            return self._history_check.admit_read_index(header, message, now)
        if type(message) is peer.SnapshotChunk and not self._history_check.admit_snapshot(header, now):
            self._counters["peer_messages_refused"] += 1
            return False
        return True

    def _on_member_message(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> None:
        if type(message) in RAFT_MESSAGES:
            if type(message) in _MESSAGE_TYPES_FOR_DIAGNOSTICS:
                self._record_diagnostics(core, header, message, now)
            core.step(header, message, now)
        elif isinstance(message, peer.SnapshotChunk | peer.SnapshotChunkReply | peer.AskSnapshot):
            self._housekeeping_due_at = now
            if not self._snapshot_coordinator.on_peer_message(core, header, message, now):
                self._counters["peer_messages_refused"] += 1
        elif isinstance(message, peer.CompareLog):
            self._history_responder.on_request(core, header, message)
        elif isinstance(message, peer.CompareLogReply):
            self._history_check.on_reply(core, header, message, now)
        elif isinstance(message, peer.LaterBoot) and message.boot_epoch > self._identity.boot_epoch:
            raise RaftStateLost(
                "this data directory is an old copy, or another node runs on a copy of it: "
                f"{self._known_nodes.describe_node(header.sender)} rejected its boot epoch {self._identity.boot_epoch}"
            )
        elif not (
            self._forwarding.on_peer_message(core, header, message, now)
            or (self._is_kv_state_loaded and self._report_relay.on_peer_message(header, message, now))
        ):
            self._counters["peer_messages_refused"] += 1

    def _record_diagnostics(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> None:
        if not isinstance(message, peer.HeartbeatReply):
            self._elections.record_election_message(header.term, message, now)
        elif header.term == core.term and core.role == "leader":
            self._elections.record_heartbeat_reply(now)
            self._memory_capacities.record_peer_capacity(header.sender, message.memory_capacity_bytes, now)
            if message.time_ms:
                self._round_trips.observe(header.sender, max(0, core.cluster_time(now) - message.time_ms))

    def _on_non_member_message(self, incoming: FromPeer, now: int) -> None:
        """Process a message that a node may send before it is a member."""
        header, message = incoming.header, incoming.message
        if not self._known_nodes.is_known_key(incoming.public_key):
            self._counters["peer_messages_refused"] += 1
        elif isinstance(message, peer.Join):
            self._on_join(incoming, message, now)
        elif isinstance(message, peer.GetNodeInfo | peer.PrepareInit | peer.Invite):
            self._discovery.reply_to_request(self._core, incoming.envelope, header, message)

    def _reject_message(self, header: peer.Header) -> None:
        """Count a rejected message. If its boot epoch is outdated, notify the sender that it runs on a copy."""
        self._counters["peer_messages_refused"] += 1
        newer_boot_epoch = self._known_nodes.newer_boot_epoch(header)
        if newer_boot_epoch and self._core is not None:
            self._send(header.sender, peer.LaterBoot(newer_boot_epoch))

    def _on_join(self, incoming: FromPeer, message: peer.Join, now: int) -> None:
        identity, header, core = self._identity, incoming.header, self._core
        is_for_this_node = (header.cluster_id, header.receiver) == (identity.cluster_id, identity.node_id)
        # Node ID 0 means "no node", so a vote for it would be indistinguishable from not having voted.
        if (
            core is None
            or not (is_for_this_node and header.sender)
            or not (core.configuration.member(header.sender) is None or self._known_nodes.is_authenticated(incoming))
        ):
            self._counters["peer_messages_refused"] += 1
            return
        self._housekeeping_due_at = now
        self._member_changes.on_join(core, header.sender, header.boot_epoch, message, now)

    def _on_probe_reply(self, reply: FromPeer | NotRaftPort, now: int) -> None:
        """Process the reply to a probe."""
        core = self._core
        if core is None:
            return  # the probe predates the last start
        if isinstance(reply, NotRaftPort):
            self._prober.record_reply(reply.address, reply, now)
        elif isinstance(reply.message, peer.NodeInfo):
            address = reply.envelope[0].decode()
            self._prober.record_reply(address, reply.message, now)
            self._discovery.receive(core, address, reply.message, now)

    def _on_send_failed(self, failure: SendFailed, now: int) -> None:
        """Handle a message that the link could not send.

        If a message is lost later in transit, Raft or the kv-server retries after a timeout.
        """
        if not (self._forwarding.on_send_failed(failure.message) or type(failure.message) is peer.ReportRequest):
            if isinstance(failure.message, peer.SnapshotChunk):
                self._snapshot_coordinator.on_send_failed(failure.header.receiver)
            self._require_raft_core().report_unreachable(failure.header.receiver, now)
