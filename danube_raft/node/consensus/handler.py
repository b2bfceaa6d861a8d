"""The consensus process, which drives the pure Raft core and executes its outputs.

It is the hub of the node. Batches from the kv-server become entries, entries go to the log-writer and the peers, and
committed entries go back to the kv-server. Payloads are opaque to consensus. That path is in this file. Every other
feature is a collaborator (`collaborator.py`).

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
from danube_raft.node.boot import Boot
from danube_raft.node.consensus.collaborator import (
    Collaborator,
    ConsensusState,
    LocalHandler,
    MemberHandler,
    NonMemberHandler,
    RaftObserver,
)
from danube_raft.node.consensus.faults.disk_space import DiskSpace
from danube_raft.node.consensus.faults.disk_stall import DiskStall
from danube_raft.node.consensus.faults.lost_files import LostFiles
from danube_raft.node.consensus.faults.memory_capacity import MemoryCapacities
from danube_raft.node.consensus.faults.spare_voters import SpareVoters
from danube_raft.node.consensus.forwarding import Forwarding
from danube_raft.node.consensus.history.data_losses import DataLosses
from danube_raft.node.consensus.history.history_check import HistoryCheck, HistoryResponder
from danube_raft.node.consensus.history.log_hashes import LogHashes
from danube_raft.node.consensus.leadership.leader_changes import LeaderChanges
from danube_raft.node.consensus.leadership.succession import Succession
from danube_raft.node.consensus.member_share import MemberShare
from danube_raft.node.consensus.membership.discovery import Discovery
from danube_raft.node.consensus.membership.member_changes import MemberChanges
from danube_raft.node.consensus.membership.member_requests import MemberRequests
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.copy_check import CopyCheck
from danube_raft.node.consensus.peers.known_nodes import KnownNodes, LeaderlessLogger
from danube_raft.node.consensus.peers.peer_boots import PeerBoots
from danube_raft.node.consensus.peers.replacement_check import ReplacementCheck
from danube_raft.node.consensus.pings.pinger import Pinger
from danube_raft.node.consensus.report_relay import ReportRelay
from danube_raft.node.consensus.snapshots.snapshot_coordinator import SnapshotCoordinator
from danube_raft.node.handler import (
    CONSENSUS,
    KV,
    LINKS,
    LOG,
    PEER_RECEIVED_BYTES,
    PEER_SENT_BYTES,
    PEERS,
    QUERIES,
    FromPeer,
    Handler,
    LinkDown,
    SendFailed,
)
from danube_raft.raft.core import Core
from danube_raft.raft.dispatch import RAFT_MESSAGES
from danube_raft.raft.output import PeerMessage, RandomSource
from danube_raft.raft.read_index import NOT_LEADER
from danube_raft.wire import local, peer
from danube_raft.wire.entry import ORIGIN_NODE_ID, VOTER, Configuration, Entry, Member, unpack_configuration
from danube_raft.wire.status import ConsensusDiagnostics, ConsensusStatus

MAX_APPLY_DELAY_MS = 5
"""The maximum delay of committed entries to the kv-server, if no client or read on this node is waiting for them.

Each message wakes the kv-server, which costs several times as much as applying one more write. If it has watches,
the delay counts from the previous message, so that the events of infrequent writes do not wait."""
_DATA_PATH_MESSAGES = frozenset(
    (local.Durable, local.Propose, local.ReadIndex, local.Applied, local.LogChunk, local.StatusRequest)
)
"""Local messages that concern only ordinary writes and reads, including reads of the status."""
_DISPENSABLE_MESSAGES = (peer.ReportRequest, peer.Ping, peer.VoterState)
"""Peer messages whose loss does not concern replication."""

log = logging.getLogger("danube_raft.consensus")


class CommitIndexSender(Collaborator):
    """Sends the commit index to the log-writer, at most once per run of housekeeping."""

    def __init__(self, state: ConsensusState) -> None:
        self._outbox = state.outbox
        self.sent_index = 0

    def run_housekeeping(self, core: Core, now: int) -> None:  # noqa: ARG002
        if core.commit_index > self.sent_index and not core.passive:
            self.sent_index = core.commit_index
            self._outbox.append((LOG, local.CommitIndex(core.commit_index)))


class Consensus(Handler):
    """Handler of the consensus process."""

    name = CONSENSUS

    def __init__(
        self, boot: Boot, random: RandomSource, wall_clock_ms: Callable[[], int], counters: Counter[str]
    ) -> None:
        self._boot_nonce = random.randrange(1, 1 << 63)
        self._state = ConsensusState(boot, wall_clock_ms, counters, self._boot_nonce)
        self.outbox = self._state.outbox
        self._random = random
        self._pids = {CONSENSUS: boot.pid}

        self._kv_startup_applied_index = 0
        """The index of the state that the state machine loaded at startup."""
        self._deferrable_message_count = 0
        """Number of messages in `kv_outbox` that may wait until `_kv_outbox_flush_deadline`."""
        self._kv_outbox_flush_deadline = NEVER
        self._kv_outbox_flushed_at = 0
        self._has_watches = False
        self._member_share = MemberShare()
        self._housekeeping_deadline = NEVER
        """When housekeeping must run even if no message arrives."""
        self._committed_entry_count = 0
        self._sent_faults = local.Faults()

        self._create_collaborators()
        self._build_dispatch_tables()

    def _create_collaborators(self) -> None:
        state = self._state
        nodes = KnownNodes(state)
        self._known_nodes = nodes
        self.is_known_key = nodes.is_known_key
        """Whether a public key may connect to the Raft port."""
        queries = AddressQueries(state, nodes.routes)
        boots = PeerBoots(state, nodes, queries, self._on_peer_message)
        self._peer_boots = boots
        self._admit_boot = boots.admit_boot
        copy_check = CopyCheck(state, nodes, queries)
        replacement_check = ReplacementCheck(state, nodes, queries)

        elections = LeaderChanges(state.config, state.identity.node_id, nodes)
        self._leader_changes = elections
        snapshots = SnapshotCoordinator(state, nodes.describe_node)
        self._snapshot_coordinator = snapshots

        member_changes = MemberChanges(state, nodes, queries, boots)
        member_requests = MemberRequests(
            state, nodes, queries, member_changes, snapshots, elections.record_leader_transfer
        )
        self._forwarding = Forwarding(state, member_requests.serve)
        self._discovery = Discovery(state, nodes, queries, member_changes, boots, copy_check, replacement_check)

        self._commit_index_sender = CommitIndexSender(state)
        self._data_losses = DataLosses(nodes)
        self._history_check = HistoryCheck(state, self._on_member_message, snapshots.on_leader_change)
        self._history_responder = HistoryResponder(state, self._data_losses)

        spare_voters = SpareVoters(state)
        self._pinger = Pinger(state, spare_voters, self._forwarding.forwarded_batches, nodes.describe_node)

        self._collaborators: tuple[Collaborator, ...] = (
            self._forwarding,
            member_requests,
            member_changes,
            elections,
            Succession(state, self._pinger, nodes.describe_node, elections.record_leader_transfer),
            self._pinger,
            MemoryCapacities(state.identity.node_id, state.heartbeats),
            DiskSpace(state),
            LostFiles(state),
            snapshots,
            LeaderlessLogger(nodes),
            self._commit_index_sender,
            self._discovery,
            copy_check,
            replacement_check,
            nodes,
            boots,
            self._history_check,
            self._history_responder,
            self._data_losses,
            ReportRelay(state, self.report, self._report_briefly, self._diagnostics),
            DiskStall(state, snapshots.oldest_chunk_age_ms),
            spare_voters,
        )

    def _build_dispatch_tables(self) -> None:
        """Build the tables that route messages to the collaborators. The core receives a local message before them."""
        self._local_handlers: dict[type, list[LocalHandler]] = {
            local.Recovered: [self._on_log_recovered],
            local.Durable: [self._on_log_write_durable],
            local.LogChunk: [self._on_log_chunk],
            local.Applied: [self._on_entries_applied],
        }
        self._raft_observers: dict[type, list[RaftObserver]] = {message_type: [] for message_type in RAFT_MESSAGES}
        self._member_handlers: dict[type, MemberHandler] = {}
        self._non_member_handlers: dict[type, NonMemberHandler] = {}

        for collaborator in self._collaborators:
            for message_type, handler in collaborator.local_messages.items():
                self._local_handlers.setdefault(message_type, []).append(handler)
            for message_type, observer in collaborator.observed_raft_messages.items():
                self._raft_observers[message_type].append(observer)
            self._member_handlers.update(collaborator.member_messages)
            self._non_member_handlers.update(collaborator.non_member_messages)

        self._before_output_hooks = self._list_hooks(Collaborator.before_output)
        self._housekeeping_hooks = self._list_hooks(Collaborator.run_housekeeping)
        self._timer_hooks = self._list_hooks(Collaborator.next_timer)

    def _list_hooks(self, default: Callable[..., Any]) -> list[Callable[..., Any]]:
        """Return the collaborators' overrides of a method. An idle node would otherwise mostly call empty defaults."""
        hooks = [getattr(collaborator, default.__name__) for collaborator in self._collaborators]
        return [hook for hook in hooks if hook.__func__ is not default]

    @property
    def ready(self) -> bool:
        """Whether the log-writer has reported what is on disk."""
        return self._state.core is not None

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Dispatch a message. Batches are held until the end of the event-loop iteration."""
        state = self._state
        if edge == PEERS:
            self._on_peer_message(message, now)
        elif edge in (LOG, KV):
            message_type = type(message)
            if message_type not in _DATA_PATH_MESSAGES:
                state.housekeeping_due_at = now
            for handler in self._local_handlers[message_type]:
                handler(message, now)
        elif type(message) is LinkDown:
            self._leader_changes.record_peer_disconnect(message.node_id, now)
            self._pinger.record_disconnect(message.node_id, now)
            state.require_core().report_disconnected(message.node_id, now)
        elif edge == LINKS:
            self._on_send_failed(message, now)
        elif edge == QUERIES:
            state.housekeeping_due_at = now
            # Without a core, the query predates the last start.
            if state.core is not None:
                self._discovery.on_query_reply(state.core, message, now)

    def resume(self, pause_ms: int, now: int) -> None:
        self._leader_changes.record_process_pause(pause_ms, now)

    def tick(self, now: int) -> None:
        """Append the pending batches, run due timers, and send the core's output."""
        state = self._state
        core = state.core
        if core is None:
            return
        if self._forwarding.batches:
            self._forwarding.flush(core, now)

        # A timer that fires late shows a pause of this process. A follower's election timer is rarely due, so it has
        # the pinger's deadline for that purpose.
        tick_at = core.next_tick_at()
        if now >= tick_at:
            core.tick(now)
            late_ms = now - tick_at
        else:
            late_ms = now - self._pinger.wake_deadline
        if late_ms > self._pinger.urgent_interval_ms // 3:
            state.pauses.record(late_ms, now)

        if now >= state.housekeeping_due_at:
            for before_output in self._before_output_hooks:
                before_output(core, now)
        peer_messages = self._dispatch_raft_output(core, now)
        if self._history_check.is_due:
            self._history_check.tick(core, now)

        if now >= state.housekeeping_due_at or core.leadership.needs_snapshot:
            self._run_housekeeping(core, now)

        # Send to the kv-server before the peers, because clients are waiting for its responses.
        if state.is_kv_state_loaded and state.kv_outbox:
            has_urgent_message = len(state.kv_outbox) > self._deferrable_message_count
            if has_urgent_message or now >= self._kv_outbox_flush_deadline:
                for kv_message in state.kv_outbox:
                    self.outbox.append((KV, kv_message))
                state.kv_outbox.clear()
                self._deferrable_message_count = 0
                self._kv_outbox_flush_deadline = NEVER
                self._kv_outbox_flushed_at = now
        for receiver, term, message in peer_messages:
            state.send_with_term(receiver, term, message)

        self._pinger.wake_deadline = now + self._pinger.max_sleep_ms
        # The leader's disk usually beats the followers' acks. Not waking for it saves one iteration per write.
        can_log_writer_wait = core.leadership.is_waiting_for_peers and not self._history_responder.has_pending_requests
        self.muted_edge = LOG if can_log_writer_wait else ""

    def _run_housekeeping(self, core: Core, now: int) -> None:
        """Do the work that ordinary writes and reads do not trigger: snapshots, membership and logging."""
        state = self._state
        assert not core.log.has_unissued_write, "a commit index, purge or installation must not overtake a write"
        for run_housekeeping in self._housekeeping_hooks:
            run_housekeeping(core, now)
        self._known_nodes.update_links(core, now)

        faults = state.faults
        if faults != self._sent_faults:
            self._sent_faults = faults
            state.kv_outbox.append(faults)

        self._housekeeping_deadline = min([next_timer(core) for next_timer in self._timer_hooks])
        is_busy = state.boot.read_only or not self._snapshot_coordinator.is_idle(core)
        if is_busy:
            state.housekeeping_due_at = now
        else:
            state.housekeeping_due_at = min(now + state.config.heartbeat_ms, self._housekeeping_deadline)

    def next_timer(self) -> int:
        core = self._state.core
        core_timer = NEVER if core is None else core.next_tick_at()
        return min(core_timer, self._housekeeping_deadline, self._kv_outbox_flush_deadline, self._pinger.wake_deadline)

    # ---------------------------------------------------------------- log-writer

    def _on_log_write_durable(self, message: local.Durable, now: int) -> None:
        self._state.log_hashes.record_ack(message)
        self._state.require_core().on_durable(message.seq, now)

    def _on_log_chunk(self, message: local.LogChunk, now: int) -> None:
        self._state.require_core().on_log_chunk(message.first, message.entries, now)

    def _on_log_recovered(self, recovered_log: local.Recovered, now: int) -> None:
        state = self._state
        read_only = self._state.boot.read_only
        assert state.core is None, "a log is recovered once per boot"

        self._pids[LOG] = recovered_log.pid
        state.log_hashes = LogHashes(recovered_log.last_index, recovered_log.chain, recovered_log.term_starts)
        core = Core(
            state.identity.node_id,
            state.config,
            recovered_log,
            self._random,
            now,
            read_only,
            self._boot_nonce,
            piggyback=state.heartbeats,
        )
        state.core = core

        if recovered_log.last_index == 0 and not read_only:
            self._bootstrap(core, now)
        if state.is_kv_state_loaded:
            core.on_state_loaded(self._kv_startup_applied_index, now)

    def _bootstrap(self, core: Core, now: int) -> None:
        """Write the first entry to an empty log, if this node is responsible for that.

        A node without seeds is a single-node cluster. With seeds, every member with a complete plan writes the same
        entry. Any other record names the only node that may, because the cluster may start with that node's data.
        """
        boot = self._state.boot
        bootstrap_record = boot.bootstrap_record
        config = boot.config
        node_id = boot.identity.node_id
        if bootstrap_record is None:
            own_member = Member(node_id, VOTER, config.raft_address, config.client_address, boot.identity.key)
            own_row = configured_etcd_member(config, node_id)
            rows = (own_row,) if own_row.has_attributes else ()
            configuration = Configuration((own_member,), etcd_members=rows)
            core.bootstrap(configuration, self._state.wall_clock_ms(), now)
        elif bootstrap_record.is_complete or bootstrap_record.initialiser == node_id:
            configuration = unpack_configuration(bootstrap_record.configuration)
            # An interrupted change of the node ID leaves the record of the previous ID.
            if configuration.member(node_id) is not None:
                core.bootstrap(configuration, bootstrap_record.wall_ms, now)

    # ---------------------------------------------------------------- kv-server

    def _on_entries_applied(self, message: local.Applied, now: int) -> None:
        state = self._state
        state.feature_level = message.feature_level
        self._has_watches = message.has_watches
        if state.is_kv_state_loaded:
            state.require_core().on_applied(message.index)
            return

        # The first report means that the state machine is loaded, up to that index.
        state.is_kv_state_loaded = True
        self._kv_startup_applied_index = message.index
        if state.core is not None:
            state.core.on_state_loaded(message.index, now)

    # ---------------------------------------------------------------- core

    def _dispatch_raft_output(self, core: Core, now: int) -> tuple[PeerMessage, ...]:
        """Take and execute the core's output, except for its messages to peers, which are returned."""
        state = self._state
        output = core.take_output()
        if output.configuration is not None:
            for collaborator in self._collaborators:
                collaborator.configuration_changed(core, output.configuration, now)

        write = output.write
        if write is not None:
            first_appended_index = write.entries[0].index if write.entries else NEVER
            first_changed_index = write.truncate_from or first_appended_index
            assert first_changed_index > self._commit_index_sender.sent_index, (
                "a commit index has overtaken its entries"
            )
            self.outbox.append((LOG, write))
        for log_read in output.log_reads:
            self.outbox.append((LOG, log_read))

        if output.role is not None:
            state.housekeeping_due_at = now
            self._on_role_change(core, output.role, now)
        if output.committed:
            self._committed_entry_count += len(output.committed)
            self._snapshot_coordinator.record_committed(output.committed)
            self._deliver_committed_entries(core, output.committed, now)
        if output.read_results:
            self._forwarding.deliver_read_results(core, output.read_results, now)
        for node_id, index in output.lost_acks:
            self._data_losses.record_lost_ack(node_id, index, now)
        return output.messages

    def _deliver_committed_entries(self, core: Core, entries: tuple[Entry, ...], now: int) -> None:
        """Queue committed entries for the kv-server, without delay if a client or read on this node awaits one."""
        state = self._state
        disk_latency_ms = max(core.disk.last_latency_ms, core.disk.quorum_latency_ms)
        lag = self._forwarding.lag
        if lag.is_lagging:
            lag.record_late_entries(entries, now)
        share = self._member_share
        if now >= share.next_sample_at:
            share.sample(self._snapshot_coordinator.count_committed_bytes(), len(core.configuration.members), now)
        round_trip_ms = self._pinger.round_trip_ms
        state.kv_outbox.append(
            local.Committed(entries, now, disk_latency_ms, lag.foreign_lag_ms, round_trip_ms, share.bytes_per_s)
        )

        node_id = state.identity.node_id
        own_origins = [entry.origin for entry in entries if entry.origin[ORIGIN_NODE_ID] == node_id]
        is_awaited_by_read = entries[0].index <= self._forwarding.awaited_read_index
        if own_origins:
            _, boot_epoch, seq = own_origins[-1]
            if boot_epoch == state.identity.boot_epoch:
                self._forwarding.forwarded_batches.complete(seq, now)
        elif state.is_kv_state_loaded and not is_awaited_by_read:
            self._deferrable_message_count += 1
            due_at = MAX_APPLY_DELAY_MS + (self._kv_outbox_flushed_at if self._has_watches else now)
            self._kv_outbox_flush_deadline = min(self._kv_outbox_flush_deadline, due_at)

    def _on_role_change(self, core: Core, role: local.Role, now: int) -> None:
        log_fields = {"role": role.role, "term": role.term, "leader": role.leader_id}
        log.info("role=%s term=%d leader=%d", *log_fields.values(), extra={"fields": log_fields})
        for collaborator in self._collaborators:
            collaborator.role_changed(core, role, now)
        self._state.kv_outbox.append(role)

    # ---------------------------------------------------------------- reports

    def faults(self) -> local.Faults:
        return self._state.faults

    def report(self, now: int) -> ConsensusStatus:
        core = self._state.core
        if core is None:
            return {"role": "starting", "pids": dict(self._pids)}

        counters = dict(self._state.counters)
        sent_bytes = counters.pop(PEER_SENT_BYTES, 0)
        received_bytes = counters.pop(PEER_RECEIVED_BYTES, 0)
        status: ConsensusStatus = {
            "role": core.role,
            "leader_id": core.leader_id,
            "term": core.term,
            "last_index": core.log.last_index,
            "durable_index": core.log.durable_index,
            "commit_index": core.commit_index,
            "purged_index": core.log.purged_index,
            "proposals_committed": self._committed_entry_count,
            "cluster_time_ms": core.cluster_time(now),
            "pids": dict(self._pids),
            "counters": counters,
            "peer_sent_bytes": sent_bytes,
            "peer_received_bytes": received_bytes,
            "read_only": core.passive,
            "low_space": False,
            "other_cluster": "",
        }

        for collaborator in self._collaborators:
            status.update(collaborator.report(core, now))
        status.update(self._state.condition.status_fields())
        return status

    def _report_briefly(self, now: int) -> ConsensusStatus:
        """Return the leader, the members and the causes of alarms (`node/alarms.py`)."""
        core = self._state.core
        if core is None:
            return self.report(now)
        status: ConsensusStatus = {
            "leader_id": core.leader_id,
            "commit_index": core.commit_index,
            "members": self._known_nodes.member_statuses(core, now),
            "low_space_node_ids": self._state.heartbeats.low_space_node_ids,
            **self._discovery.report(core, now),
        }
        status.update(self._state.condition.status_fields())
        return status

    def _diagnostics(self, now: int) -> ConsensusDiagnostics:
        diagnostics: ConsensusDiagnostics = {}
        for collaborator in self._collaborators:
            diagnostics.update(collaborator.diagnostics(now))
        return diagnostics

    # ---------------------------------------------------------------- peers

    def _on_peer_message(self, incoming: FromPeer, now: int) -> None:
        core = self._state.core
        header = incoming.header
        message = incoming.message
        if type(message) in self._non_member_handlers:
            handler = self._non_member_handlers[type(message)]
            is_accepted = self._known_nodes.is_known_key(incoming.public_key) and handler(incoming, message, now)
            if not is_accepted:
                self._state.counters["peer_messages_refused"] += 1
        elif core is None:
            self._state.counters["peer_messages_refused"] += 1
        elif not self._known_nodes.admit_message(core, incoming, now, self._admit_boot):
            return
        elif self._passes_history_check(core, header, message, now):
            self._on_member_message(core, header, message, now)

    def _passes_history_check(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> bool:
        """Return True if the history check allows this message to be processed now."""
        if type(message) is peer.AppendEntries or type(message) is peer.Heartbeat:
            return self._history_check.admit_message(core, header, message, now)
        if type(message) is peer.ForwardReadReply and message.index != NOT_LEADER:
            return self._history_check.admit_read_index(header, message, now)
        if type(message) is peer.SnapshotChunk and not self._history_check.admit_snapshot(header, now):
            self._state.counters["peer_messages_refused"] += 1
            return False
        return True

    def _on_member_message(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> None:
        if type(message) in RAFT_MESSAGES:
            # Only the leader of its term observes a HeartbeatReply.
            if type(message) is not peer.HeartbeatReply or (header.term == core.term and core.role == "leader"):
                for observer in self._raft_observers[type(message)]:
                    observer(core, header, message, now)
            core.step(header, message, now)
            return

        handler = self._member_handlers.get(type(message))
        if handler is None or not handler(core, header, message, now):
            self._state.counters["peer_messages_refused"] += 1

    def _on_send_failed(self, failure: SendFailed, now: int) -> None:
        """Handle a message that the link could not send.

        If a message is lost later in transit, a probe of Raft or an empty batch of the kv-server reveals that.
        """
        was_forwarded_request = self._forwarding.on_send_failed(failure.message)
        if was_forwarded_request or type(failure.message) in _DISPENSABLE_MESSAGES:
            return
        if isinstance(failure.message, peer.SnapshotChunk):
            self._snapshot_coordinator.on_send_failed(failure.header.receiver)
        self._state.require_core().report_unreachable(failure.header.receiver, now)
