"""Read-only views of the core's state, by subject. A view is created once and always shows the current state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from danube_raft.raft import follower, leader, transfer
from danube_raft.raft.membership import ConfigurationEntry
from danube_raft.raft.state import FOLLOWER, RaftState
from danube_raft.wire.entry import Configuration, Entry


class PeerView(Protocol):
    """The fields of `Progress` that the core's caller may read."""

    @property
    def match_index(self) -> int: ...

    @property
    def replied_at(self) -> int: ...

    @property
    def disk_latency_ms(self) -> int: ...

    @property
    def low_space(self) -> bool | None: ...


class _View:
    def __init__(self, state: RaftState) -> None:
        self._state = state


class LogView(_View):
    """The entries of the log, and how far they are durable, applied and purged."""

    @property
    def last_index(self) -> int:
        """Index of the last entry."""
        return self._state.log.last_index

    @property
    def durable_index(self) -> int:
        """Index of the last entry that is on disk here."""
        return self._state.writes.durable_index

    @property
    def applied_index(self) -> int:
        """Index of the last entry that the state machine has applied."""
        return self._state.delivery.applied_index

    @property
    def purged_index(self) -> int:
        """Index of the last purged entry. Entries up to here exist only in a snapshot."""
        return self._state.log.purged_index

    @property
    def is_installing_snapshot(self) -> bool:
        """Whether a snapshot is being installed."""
        return self._state.pending_snapshot is not None

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if that lies before the purged index or after the log."""
        log = self._state.log
        return log.term(index) if log.purged_index <= index <= log.last_index else None

    def has_durable_entry(self, index: int, term: int) -> bool:
        """Whether the log durably contains the entry (index, term), or is purged exactly up to it.

        Only a snapshot that ends at such an entry may be loaded. If a crash interrupted a snapshot installation, the
        snapshot file may cover entries that this log never contained.
        """
        state = self._state
        return index <= state.writes.durable_index and state.log.matches(index, term)

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """Return the last index up to `index` whose term is at most `term`, or else the purged index."""
        log = self._state.log
        return log.find_conflict_by_term(max(index, log.purged_index), term)

    def cached_entries(self, first_index: int, max_bytes: int) -> tuple[Entry, ...]:
        """The entries from `first_index` on, up to `max_bytes`. Empty if the first is not in memory."""
        return self._state.log.slice(first_index, max_bytes)

    def unsynced_entries(self) -> tuple[Entry, ...]:
        """The entries after the durable index, which are all in memory."""
        writes = self._state.writes
        return self._state.log.slice(writes.durable_index + 1, writes.unacked_bytes)

    @property
    def leader_commit_index(self) -> int:
        """The commit index that a leader has reported. It may lie beyond the end of this log."""
        return self._state.leader_commit

    @property
    def has_unissued_write(self) -> bool:
        """Whether the next output will have a write."""
        return self._state.writes.is_dirty and not self._state.passive

    @property
    def is_using_reserve(self) -> bool:
        """Whether this node is a follower that can run only a little further ahead of its disk."""
        return self._state.role == FOLLOWER and follower.is_using_reserve(self._state)


class MembershipView(_View):
    """The configurations in the log."""

    @property
    def committed(self) -> ConfigurationEntry:
        """The newest configuration that is known to be committed, with its index."""
        return self._state.membership.configuration_entry_at(self._state.commit_index)

    @property
    def voters(self) -> tuple[int, ...]:
        """The `voters` of the active configuration, without the cost of listing them."""
        return self._state.membership.voters

    @property
    def latest_index(self) -> int:
        """Index of the active configuration; 0 if there is none."""
        return self._state.membership.index

    @property
    def is_changing(self) -> bool:
        """Whether a membership change is in progress."""
        membership = self._state.membership
        return bool(membership.outgoing) or membership.index > self._state.commit_index

    @property
    def was_always_sole_voter(self) -> bool:
        """Whether this node is the only voter."""
        return self._state.membership.was_always_sole_voter(self._state.node_id)

    def has_member(self, node_id: int) -> bool:
        """Whether the active configuration has this node."""
        return self._state.membership.has_member(node_id)

    def configuration_at(self, index: int) -> Configuration:
        """The configuration in force after the entry at `index`, which must not be below the purged index."""
        return self._state.membership.configuration_at(index)


class LeadershipView(_View):
    """What a leader knows about its peers and its successor."""

    @property
    def match_indexes(self) -> dict[int, int]:
        """On a leader: the match index of each other member. Empty in other roles."""
        peers = {} if self._state.leader_state is None else self._state.leader_state.peers
        return {peer_id: progress.match_index for peer_id, progress in peers.items()}

    @property
    def progress_states(self) -> dict[int, str]:
        """On a leader: probe, replicate or snapshot for each other member. Empty in other roles.

        A member in `snapshot` receives no entries: the ones that it needs are purged.
        """
        peers = {} if self._state.leader_state is None else self._state.leader_state.peers
        return {peer_id: progress.state for peer_id, progress in peers.items()}

    @property
    def needs_snapshot(self) -> bool:
        """Whether this node leads, and a member needs entries that are purged, as of the last output."""
        leader_state = self._state.leader_state
        return leader_state is not None and leader_state.needs_snapshot

    @property
    def is_waiting_for_peers(self) -> bool:
        """Whether no progress is possible until a peer replies, so that the log-writer's replies can wait."""
        state = self._state
        leader_state = state.leader_state
        # Sending a snapshot to a peer also requires reads from the local disk.
        return (
            leader_state is not None
            and not leader_state.needs_snapshot
            and state.pending_snapshot is None
            and leader.is_waiting_for_peers(state)
        )

    def is_awaiting_first_acks(self, now: int) -> bool:
        """Whether this leader cannot yet distinguish a failed member from a member whose first ack is in flight."""
        state = self._state
        leader_state = self._state.leader_state
        if leader_state is None or now - leader_state.elected_at >= state.config.election_min_ms:
            return False
        return any(
            state.membership.has_member(peer_id) and not progress.match_index
            for peer_id, progress in leader_state.peers.items()
        )

    @property
    def transfer_target(self) -> int:
        """The target of this leader's leadership transfer, or 0."""
        leader_state = self._state.leader_state
        return 0 if leader_state is None or leader_state.transfer is None else leader_state.transfer.target

    @property
    def recent_transfer_cause(self) -> str:
        """Why this node has recently started a leadership transfer, as in TimeoutNow."""
        recent_transfer = self._state.recent_transfer()
        return "" if recent_transfer is None else recent_transfer.cause

    @property
    def peers(self) -> Mapping[int, PeerView]:
        """On a leader: the nodes that it replicates to. Empty in other roles."""
        leader_state = self._state.leader_state
        return {} if leader_state is None else leader_state.peers

    @property
    def may_have_successor(self) -> bool:
        """On a leader: whether an eligible voter has disk space, or has not reported in this term yet."""
        return transfer.pick_target(self._state, include_unreported=True) != 0
