"""Coordinates snapshots between the kv-server, the log-writer and the peers, and decides how far to purge the log.

- At startup the kv-server reports its snapshots, then loads the newest one whose last entry is in this log.
- If there is none and the log has been purged, the node is *without a state*. It votes and acknowledges entries,
  because its log is intact, but does not campaign or serve clients. It repeatedly requests a snapshot from the leader
  that reaches its purged index. A sole voter has no leader to request one from, and exits.
- A node whose state has diverged is also without a state, even if it has the whole log, because that log may be the
  cause. It requests a snapshot that reaches the index of the digest that found the divergence.
- Chunks are rejected until the kv-server has reported, because it first deletes the last boot's unfinished files.
- The log is purged only as far as `Retention` and `LaggingPeers` allow, and never beyond the applied index. A node
  whose disk was full at startup neither purges nor accepts snapshots.
- A snapshot that becomes corrupt while the node runs is deleted and replaced when sending it fails. Otherwise no peer
  could catch up from it.
- The kv-server needs the hash chain to write a snapshot, and gets it only once the snapshot's last entry is durable.
  A snapshot on disk is therefore never ahead of the log. A node that has lost its files takes snapshots only in memory,
  and gets the chain of entries that it could not store.
- While a snapshot is being installed, a request for the hash chain gets no reply, because the installation replaces
  that part of the log. The kv-server abandons the snapshot for which it needed the chain.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from danube_raft.config import NEVER, Config, scale_snapshot_limit
from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.history.log_hashes import extend_chain
from danube_raft.node.consensus.snapshots.lagging_peers import LaggingPeers
from danube_raft.node.consensus.snapshots.snapshot_receiver import SnapshotReceiver
from danube_raft.node.consensus.snapshots.snapshot_sender import SnapshotSender
from danube_raft.node.handler import KV, LOG
from danube_raft.raft.core import Core
from danube_raft.storage.snapshot_store import NEWER_SNAPSHOT_MESSAGE, NO_SNAPSHOT_MESSAGE, UNREADABLE_SNAPSHOT_MESSAGE
from danube_raft.wire import local, peer
from danube_raft.wire.entry import Entry, entry_bytes, pack_configuration
from danube_raft.wire.local import SnapshotDone
from danube_raft.wire.status import ConsensusStatus

SNAPSHOT_REQUEST_INTERVAL_MS = 1_000
PURGE_RETRY_INTERVAL_MS = 10_000
MAX_UNSTAGED_CHUNKS = 64
"""The largest `snapshot_window_chunks`. More are dropped, because the leader sends loss checks while the disk hangs."""
SOLE_VOTER_DIVERGED_MESSAGE = (
    "the state of this node diverged at or before entry {index}. This node is the only voter, so no other node has "
    "the correct state: restore a backup into a new cluster (`danube-raft node recover`)"
)

log = logging.getLogger("danube_raft.snapshots")


class SnapshotCoordinator(Collaborator):
    """Routes all snapshot messages within the consensus process. `describe_node` returns a peer's display name."""

    def __init__(self, state: ConsensusState, describe_node: Callable[[int], str]) -> None:
        kv_messages = (local.SnapshotsFound, local.SnapshotDone, local.SnapshotUnusable, local.GetChain)
        self.local_messages = {
            **dict.fromkeys(kv_messages, self._on_kv_message),
            **dict.fromkeys((local.Chain, local.Chunk, local.ChunkStaged), self._on_log_message),
            local.Durable: self._on_durable,
        }
        self.member_messages = dict.fromkeys(
            (peer.SnapshotChunk, peer.SnapshotChunkReply, peer.AskSnapshot), self._on_peer_message
        )

        self._state = state
        self._outbox = state.outbox
        self._log_retention = Retention(state.config)
        self.record_committed = self._log_retention.record_committed
        self.count_committed_bytes = self._log_retention.count_committed_bytes
        self._lagging_peers = LaggingPeers(state.config.snapshot_pin_ms)
        self._sender = SnapshotSender(state.config, state.outbox, state.send, describe_node)
        self.bytes_left_to_send = self._sender.bytes_left_to_send
        self.on_send_failed = self._sender.on_send_failed
        self._receiver = SnapshotReceiver(describe_node)
        self.on_leader_change = self._receiver.abandon

        self._has_kv_state = True
        """Whether the kv-server has a state, or a snapshot to load."""
        self._diverged_index = 0
        self._next_snapshot_request_at = 0
        self._has_received_snapshot_list = False
        self._local_snapshots: local.SnapshotsFound | None = None
        self._startup_snapshot_index = 0
        self._should_purge_log = False
        self._purge_retry_at = NEVER
        """When to purge the entries that are retained for a lagging peer, if it no longer needs them."""
        self._log_pin_index: int | None = None
        self._awaited_chain_indexes: set[int] = set()
        """The entries whose chain the kv-server has requested, and which are not durable yet."""
        self._unstaged_chunk_times: deque[int] = deque()
        """The arrival time of each chunk that is waiting for the log-writer."""

    @property
    def _newest_index(self) -> int:
        """Last index of this node's newest snapshot; 0: it has none."""
        newest_snapshot = self._log_retention.newest_snapshot
        return 0 if newest_snapshot is None else newest_snapshot.index

    def oldest_chunk_age_ms(self, now: int) -> int:
        """How long the oldest received chunk has been waiting for the log-writer; 0 if none is waiting."""
        return now - self._unstaged_chunk_times[0] if self._unstaged_chunk_times else 0

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        return {"snapshot_index": self._newest_index, "arriving_snapshot_index": self._receiver.arriving_index}

    def run_housekeeping(self, core: Core, now: int) -> None:
        """Act on the messages received."""
        self._choose_startup_snapshot(core)
        if self._awaited_chain_indexes:
            self._request_chains(core)
        if not self._has_kv_state:
            self._load_or_request_snapshot(core, now)

        can_install = self._state.is_kv_state_loaded or not self._has_kv_state
        request = self._receiver.install(core, now) if can_install else None
        if request is not None:
            self._outbox.append((LOG, request._replace(term_starts=self._state.leader_term_starts)))

        self._sender.tick(
            core.leadership.progress_states,
            core.leadership.match_indexes,
            self._log_retention.newest_snapshot,
            core.log.purged_index,
            now,
        )
        pinned_index = self._sender.pinned_index(now)
        if self._should_purge_log or pinned_index != self._log_pin_index or now >= self._purge_retry_at:
            self._log_pin_index = pinned_index
            self._purge_log(core, pinned_index, now)

    def is_idle(self, core: Core) -> bool:
        """Whether `run_housekeeping` has nothing to do."""
        return not (
            core.leadership.needs_snapshot
            or self._should_purge_log
            or self._log_pin_index is not None
            or self._local_snapshots is not None
            or not self._has_kv_state
            or self._receiver.is_complete
            or self._sender.is_busy
        )

    def next_timer(self, core: Core) -> int:
        is_requesting = not self._has_kv_state and _can_request_snapshot(core)
        return self._next_snapshot_request_at if is_requesting else self._sender.next_timer()

    # ---------------------------------------------------------------- kv-server

    def _on_kv_message(self, message: local.Message, now: int) -> None:  # noqa: ARG002
        core = self._state.core
        if isinstance(message, local.SnapshotsFound):
            self._has_received_snapshot_list = True
            self._local_snapshots = message
        elif isinstance(message, local.SnapshotDone):
            assert core is not None, "the kv-server must load a snapshot first"
            # A snapshot from before an installation is stale, because the log now starts after it.
            if message.index >= core.log.purged_index and self._log_retention.add_snapshot(message):
                if not message.is_early:
                    self._lagging_peers.record_regular_snapshot(message.index)
                self._should_purge_log = True
        elif isinstance(message, local.SnapshotUnusable):
            self._log_retention.discard_snapshot(message.index, message.term)
            self._sender.discard_snapshot(message.index, message.term)
        elif isinstance(message, local.GetChain):
            self._awaited_chain_indexes.add(message.index)

    def _request_chains(self, core: Core) -> None:
        for index in sorted(self._awaited_chain_indexes):
            if core.log.is_installing_snapshot or index < core.log.purged_index:
                self._awaited_chain_indexes.remove(index)
            elif index <= core.log.durable_index:
                self._awaited_chain_indexes.remove(index)
                self._outbox.append((LOG, local.GetChain(index)))
            elif core.passive:
                self._outbox.append((LOG, local.GetChain(core.log.durable_index)))

    def _on_chain(self, core: Core, message: local.Chain) -> None:
        self._outbox.append((KV, message))
        if core.passive and message.index == core.log.durable_index:
            for position in extend_chain(core, message.chain):
                if position.index in self._awaited_chain_indexes:
                    self._awaited_chain_indexes.remove(position.index)
                    self._outbox.append((KV, position))

    def _choose_startup_snapshot(self, core: Core) -> None:
        """Choose the snapshot for the kv-server to load, if it is waiting for that decision.

        If the log is purged and no snapshot matches it, raises DiskFailed if a snapshot was unreadable, NewerFormat if
        one was written by a later version, and Corrupt if there is no other voter.
        """
        local_snapshots = self._local_snapshots
        self._local_snapshots = None
        if local_snapshots is None:
            return

        if local_snapshots.diverged_index:
            if core.membership.was_always_sole_voter:
                raise Corrupt(SOLE_VOTER_DIVERGED_MESSAGE.format(index=local_snapshots.diverged_index))
            log.warning(
                "the state of this node diverged at or before entry %d: this node serves no clients until it has "
                "loaded a snapshot from the leader",
                local_snapshots.diverged_index,
            )
            self._has_kv_state = False
            self._diverged_index = local_snapshots.diverged_index
            return

        matching_snapshot = next((each for each in local_snapshots.points if core.log.has_durable_entry(*each)), None)
        if matching_snapshot is None and core.log.purged_index:
            if name := local_snapshots.unreadable_name:
                raise DiskFailed(UNREADABLE_SNAPSHOT_MESSAGE.format(index=core.log.purged_index, name=name))
            if name := local_snapshots.newer_format_name:
                raise NewerFormat(NEWER_SNAPSHOT_MESSAGE.format(index=core.log.purged_index, newer=name))
            if core.membership.was_always_sole_voter:
                raise Corrupt(NO_SNAPSHOT_MESSAGE.format(index=core.log.purged_index))
            log.warning(
                "the log is purged up to entry %d and no local snapshot matches it: "
                "this node serves no clients until it has loaded a snapshot from the leader",
                core.log.purged_index,
            )
            self._has_kv_state = False
            return

        index, term = matching_snapshot or (0, 0)
        if failed_index := self._startup_snapshot_index:
            fallback = f"the older snapshot at index {index}" if index else "the whole log"
            log.warning("the snapshot at index %d cannot be used: recovering from %s", failed_index, fallback)
        self._startup_snapshot_index = index
        self._lagging_peers.record_regular_snapshot(index)
        self._outbox.append((KV, local.LoadSnapshot(index, term)))

    def _load_or_request_snapshot(self, core: Core, now: int) -> None:
        """Load the leader's snapshot if it has arrived and ends with an entry of this log. If not, request it."""
        snapshot = self._receiver.take_snapshot_matching_log(core)
        if snapshot is not None:
            self._load_initial_snapshot(local.SnapshotInstalled(snapshot.index, snapshot.term))
        elif _can_request_snapshot(core) and now >= self._next_snapshot_request_at:
            self._next_snapshot_request_at = now + SNAPSHOT_REQUEST_INTERVAL_MS
            self._state.send(core.leader_id, peer.AskSnapshot(self._min_snapshot_index(core)))

    def _min_snapshot_index(self, core: Core) -> int:
        """The index that the leader's snapshot must reach, for a node without a state."""
        return max(core.log.purged_index, self._diverged_index)

    def _load_initial_snapshot(self, snapshot: local.SnapshotInstalled) -> None:
        self._has_kv_state = True
        self._outbox.append((KV, snapshot))

    # ---------------------------------------------------------------- log-writer

    def _on_log_message(self, message: local.Message, now: int) -> None:
        if isinstance(message, local.Chain):
            self._on_chain(self._state.require_core(), message)
        elif isinstance(message, local.Chunk):
            self._sender.on_chunk_read(message, now)
        elif isinstance(message, local.ChunkStaged):
            self._unstaged_chunk_times.popleft()
            self._reply_to_leader(self._state.require_core(), self._receiver.on_chunk_staged(message))

    def _on_durable(self, message: local.Durable, now: int) -> None:  # noqa: ARG002
        """If the durable write installed a snapshot, send the message that makes the kv-server load it.

        The kv-server must receive that message after the entries committed before it, and before all later entries. A
        kv-server without a state receives no entries yet, so the message is sent to it directly.
        """
        core = self._state.core
        assert core is not None, "the core has issued that write"
        reply = self._receiver.finish_install(core)
        if reply is None:
            return
        self._log_retention.record_install(reply.index)
        self._reply_to_leader(core, reply)
        installed_snapshot = local.SnapshotInstalled(reply.index, reply.last_term)
        if self._has_kv_state:
            self._state.kv_outbox.append(installed_snapshot)
        else:
            self._load_initial_snapshot(installed_snapshot)

    def _reply_to_leader(self, core: Core, reply: peer.SnapshotChunkReply | None) -> None:
        if reply is not None and core.leader_id and core.role == "follower":
            self._state.send(core.leader_id, reply)

    def _purge_log(self, core: Core, pinned_index: int | None, now: int) -> None:
        if core.passive:
            return
        unneeded_index = self._log_retention.purge_target_index(pinned_index)
        if core.role == "leader":
            match_indexes = core.leadership.match_indexes
            target_index = self._lagging_peers.limit_leader_purge_index(unneeded_index, match_indexes, core.term, now)
        else:
            leader_purged_index = self._state.heartbeats.leader_purged_index
            target_index = self._lagging_peers.limit_purge_index(unneeded_index, retained_after=leader_purged_index)
        self._purge_retry_at = now + PURGE_RETRY_INTERVAL_MS if target_index < unneeded_index else NEVER

        index = min(target_index, core.log.applied_index)
        # The kv-server may report a snapshot before it reports the matching applied index. Purge the rest later.
        self._should_purge_log = index < target_index
        if index <= core.log.purged_index:
            return

        configuration = pack_configuration(core.membership.configuration_at(index))
        self._outbox.append((LOG, local.Purge(index, self._log_retention.cluster_time_at(index), configuration)))
        core.purge(index, now)
        self._log_retention.record_purge(index)

    # ---------------------------------------------------------------- peers

    def _on_peer_message(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> bool:
        """Process a chunk, a chunk reply or a snapshot request. Returns False if the message was rejected."""
        self._state.housekeeping_due_at = now
        if header.term != core.term or not self._has_received_snapshot_list:
            return False
        if isinstance(message, peer.SnapshotChunkReply):
            self._sender.on_reply(header, message, now)
            return True
        if isinstance(message, peer.AskSnapshot):
            if core.role == "leader":
                self._sender.record_request(header.sender, message.index, now)
                if self._newest_index < message.index:
                    self._outbox.append((KV, local.RequestSnapshot(message.index)))
            return True

        assert isinstance(message, peer.SnapshotChunk)
        if len(self._unstaged_chunk_times) >= MAX_UNSTAGED_CHUNKS:
            return False
        required_index = None if self._has_kv_state else self._min_snapshot_index(core)
        stage_request_or_reply = self._receiver.on_chunk(core, header.sender, message, now, required_index)
        if isinstance(stage_request_or_reply, local.StageChunk):
            self._unstaged_chunk_times.append(now)
            self._outbox.append((LOG, stage_request_or_reply))
        else:
            self._reply_to_leader(core, stage_request_or_reply)
        return stage_request_or_reply is not None


def _can_request_snapshot(core: Core) -> bool:
    """Whether there is a leader, and disk space for its snapshot."""
    return core.leader_id != 0 and not core.passive


SIZE_SAMPLES_PER_LOG_TAIL = 64


class _LogSizeCheckpoint(NamedTuple):
    """The size of the entries committed in this boot, up to an index."""

    entry_index: int
    total_bytes: int


class Retention:
    """How far the log may be purged.

        purged ≤ older kept snapshot
        purged ≤ newest snapshot − tail
        purged ≤ a snapshot that is being sent (for a while)

    - Nothing is purged until this node has two snapshots, because it would need the whole log if its only snapshot
      turned out to be corrupt. An installed snapshot is the exception: it arrives without the preceding log.
    - The tail lets a slightly lagging follower catch up without a snapshot. It is `snapshot_tail_entries` long, or
      about `snapshot_tail_bytes` if that is less. Sizes are tracked only for entries committed in this boot, in steps
      of 1/64 of the tail. For older entries only the count applies.
    - A snapshot that is being sent pins the log after it, which the receiver needs next. A peer that never catches up
      must not fill this disk, so the pin expires after `snapshot_pin_ms` without progress, or at `snapshot_pin_bytes`.
      That peer then needs a newer snapshot.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self.newest_snapshot: SnapshotDone | None = None
        self.older_snapshot: SnapshotDone | None = None
        self._checkpoint_interval_bytes = max(config.snapshot_tail_bytes // SIZE_SAMPLES_PER_LOG_TAIL, 1)
        self._committed_bytes = 0
        self._size_checkpoints: deque[_LogSizeCheckpoint] = deque()

    def record_committed(self, entries: tuple[Entry, ...]) -> None:
        """Add the sizes of `entries`, which were committed in this order."""
        if not self._size_checkpoints:
            self._size_checkpoints.append(_LogSizeCheckpoint(entries[0].index - 1, 0))
        self._committed_bytes += sum(map(entry_bytes, entries))
        if self._committed_bytes - self._size_checkpoints[-1].total_bytes >= self._checkpoint_interval_bytes:
            self._size_checkpoints.append(_LogSizeCheckpoint(entries[-1].index, self._committed_bytes))

    def count_committed_bytes(self) -> int:
        """The size of all entries that were committed in this boot."""
        return self._committed_bytes

    def add_snapshot(self, snapshot: SnapshotDone) -> bool:
        """Add a durable snapshot. False: it is stale, because a newer one exists."""
        if self.newest_snapshot is not None and snapshot.index <= self.newest_snapshot.index:
            return False
        self.older_snapshot = self.newest_snapshot
        self.newest_snapshot = snapshot
        return True

    def discard_snapshot(self, index: int, term: int) -> None:
        """Forget a snapshot that is corrupt or unreadable."""
        remaining_snapshots = [
            snapshot
            for snapshot in (self.newest_snapshot, self.older_snapshot)
            if snapshot is not None and (snapshot.index, snapshot.term) != (index, term)
        ]
        self.newest_snapshot = remaining_snapshots[0] if remaining_snapshots else None
        self.older_snapshot = remaining_snapshots[1] if len(remaining_snapshots) > 1 else None

    def record_install(self, index: int) -> None:
        """An installed snapshot has replaced the log up to `index`, and all earlier snapshots.

        The kv-server will report the installed one.
        """
        self.newest_snapshot = None
        self.older_snapshot = None
        self.record_purge(index)

    def record_purge(self, index: int) -> None:
        """Record that the log was purged up to `index`."""
        while len(self._size_checkpoints) > 1 and self._size_checkpoints[1].entry_index <= index:
            self._size_checkpoints.popleft()

    def purge_target_index(self, pinned_index: int | None) -> int:
        """The index up to which the log is no longer needed; 0: all of it is needed.

        `pinned_index`: the last index of the oldest snapshot that is being sent.
        """
        if self.newest_snapshot is None or self.older_snapshot is None:
            return 0
        target_index = min(self.older_snapshot.index, self._retained_log_start_index(self.newest_snapshot.index))
        max_pinned_bytes = scale_snapshot_limit(self._config.snapshot_pin_bytes, self.newest_snapshot.size_bytes)
        if pinned_index is not None:
            pinned_bytes = self._committed_bytes - self._log_bytes_up_to(pinned_index)
            if pinned_bytes <= max_pinned_bytes:
                target_index = min(target_index, pinned_index)
        return max(target_index, 0)

    def cluster_time_at(self, index: int) -> int:
        """A cluster time that the log had reached at `index`, to which it is purged; 0: unknown.

        It may be too low, because later entries carry later stamps.
        """
        older_snapshot = self.older_snapshot
        return older_snapshot.stamp_ms if older_snapshot is not None and older_snapshot.index <= index else 0

    def _retained_log_start_index(self, index: int) -> int:
        log_bytes_up_to_index = self._log_bytes_up_to(index)
        start_indexes_by_size = [
            checkpoint_index
            for checkpoint_index, total_bytes in self._size_checkpoints
            if log_bytes_up_to_index - total_bytes >= self._config.snapshot_tail_bytes and checkpoint_index <= index
        ]
        return max([index - self._config.snapshot_tail_entries, *start_indexes_by_size])

    def _log_bytes_up_to(self, index: int) -> int:
        """Bytes of the log up to `index`, or up to the last mark before it."""
        return max((each.total_bytes for each in self._size_checkpoints if each.entry_index <= index), default=0)
