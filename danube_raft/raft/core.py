"""The Raft core of one node: a state machine that turns inputs into one batched output.

- It is deterministic and synchronous, and does no I/O. `now` is monotonic time in ms, and the source of randomness is
  an argument.
- After any number of inputs, the caller takes one `Output` and executes it (see output.py). It then sleeps until
  `next_tick_at()`.
- dispatch.py dispatches each message by its term, its type and the node's role.
- `Invariants` is checked before any output leaves the core.

Each role's behavior is in its own module. The node's state is in state.py, and the caller reads it through views.py.
"""

from __future__ import annotations

from danube_raft.config import MIB, Config
from danube_raft.raft import candidate, commit_offer, follower, leader, membership_change, transfer
from danube_raft.raft.dispatch import (
    COUNTED_REPLIES,
    MESSAGE_HANDLERS,
    RAFT_MESSAGES,
    TICK_HANDLERS,
    adopt_term,
    reject_stale_term,
)
from danube_raft.raft.output import Output, RandomSource, ReadId, Rejection
from danube_raft.raft.piggyback import Piggyback
from danube_raft.raft.read_index import NOT_LEADER
from danube_raft.raft.state import CANDIDATE, FOLLOWER, LEADER, PendingSnapshot, RaftState, Role
from danube_raft.raft.views import LeadershipView, LogView, MembershipView
from danube_raft.wire import local, peer
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    NO_ORIGIN,
    ORIGIN_NODE_ID,
    Configuration,
    Entry,
    pack_configuration,
)

READ_BYTES_PER_FSYNC_MS = 64 << 10
"""The log is read only between two fsyncs, so the reads must grow with their duration to keep a follower supplied.
They do not if the operator has lowered their limit."""


class Core:
    """Raft on one node. Each input is a method; `take_output` returns what the caller must do."""

    def __init__(
        self,
        node_id: int,
        config: Config,
        recovered: local.Recovered,
        random: RandomSource,
        now: int,
        passive: bool = False,
        boot_nonce: int = 0,
        *,
        piggyback: Piggyback | None = None,
    ) -> None:
        assert node_id > 0
        self._state = RaftState(node_id, config, recovered, random, now, passive, boot_nonce)
        if piggyback is not None:
            self._state.piggyback = piggyback
        self.log = LogView(self._state)
        self.disk = self._state.disk
        self.membership = MembershipView(self._state)
        self.leadership = LeadershipView(self._state)
        self._reported_role: tuple[str, int, int, bool] | None = None
        self._reported_configuration: Configuration | None = None
        """The configuration in the last output."""
        self._invariants = Invariants()

    # ---------------------------------------------------------------- inputs

    def on_state_loaded(self, index: int, now: int) -> None:
        """Report that the state machine is loaded and includes all entries up to `index`.

        Either it has loaded a snapshot that passes `log.has_durable_entry`, or it is empty and nothing is purged. The
        node may campaign from now on; voting and acknowledging do not wait for this call. Committed entries up to
        `index` may already have been delivered, and the state machine does not need them.
        """
        state = self._state
        state.advance_time(now)
        assert state.log.purged_index <= index <= state.writes.durable_index, "gap between the snapshot and the log"
        state.advance_to_snapshot(index)
        state.is_state_loaded = True
        state.resume_election_timer()
        candidate.campaign_if_sole_voter(state)

    def bootstrap(self, configuration: Configuration, wall_ms: int, now: int) -> None:
        """Initialize an empty log with `configuration` as entry 1 of term 1. A leader commits it later."""
        state = self._state
        state.advance_time(now)
        assert state.log.last_index == 0, "only an empty log is bootstrapped"
        state.set_hard_state(max(state.term, 1), state.vote)
        payload = pack_configuration(configuration)
        state.append(
            Entry(
                index=1, term=1, kind=KIND_CONFIGURATION, stamp_ms=0, wall_ms=wall_ms, origin=NO_ORIGIN, payload=payload
            )
        )
        # This cluster has never had a leader, so there is none to wait for.
        state.election_at = state.now + state.random_election_backoff_ms()
        candidate.campaign_if_sole_voter(state)

    def step(self, header: peer.Header, message: peer.Message, now: int) -> None:
        """Process a Raft message from a peer (`RAFT_MESSAGES`). A message addressed to another node is ignored."""
        state = self._state
        state.advance_time(now)
        message_type = type(message)
        if message_type not in RAFT_MESSAGES or header.receiver != state.node_id or header.sender == state.node_id:
            return

        if header.term > state.term:
            adopt_term(state, header, message)
        if message_type in COUNTED_REPLIES:
            receiver_nonce = message.receiver_nonce  # type: ignore[union-attr]  # faster than `isinstance`
            is_for_another_boot = receiver_nonce != state.boot_nonce and 0 not in (receiver_nonce, state.boot_nonce)
            if is_for_another_boot:
                return

        # The two pre-vote messages are about the next term, which no node has entered yet.
        if header.term == state.term or message_type in (peer.RequestPreVote, peer.PreVoteReply):
            MESSAGE_HANDLERS[state.role][message_type](state, header, message)
        elif header.term < state.term:
            reject_stale_term(state, header, message)

    def follow_unverified(self, header: peer.Header, message: peer.AppendEntries | peer.Heartbeat, now: int) -> None:
        """Like `step`, for a leader whose log may belong to another history. Its term must not be older."""
        state = self._state
        state.advance_time(now)
        assert header.term >= state.term
        if header.term > state.term:
            adopt_term(state, header, message)
        follower.follow_unverified(state, header, message)

    def propose(self, origin: tuple[int, int, int], payload: bytes, wall_ms: int, now: int) -> Rejection | None:
        """Append one batch of `origin`, stamped with cluster time. Returns None if it was appended."""
        state = self._state
        state.advance_time(now)
        if state.role != LEADER:
            return Rejection("not-leader" if state.leader_id else "no-leader", state.leader_id)
        return leader.propose(state, origin, payload, wall_ms)

    def change_membership(self, target: Configuration, wall_ms: int, now: int) -> Rejection | None:
        """Change the membership to `target`. Returns None if the change has started or there is nothing to change."""
        state = self._state
        state.advance_time(now)
        if state.leader_state is None:
            return Rejection("not-leader" if state.leader_id else "no-leader", state.leader_id)
        return membership_change.start(state, state.leader_state, target, wall_ms)

    def set_joining(self, node_id: int, now: int, *, is_joining: bool = True) -> None:
        """On a leader, start or stop replicating to a node that is not yet a member.

        `leadership.peers` shows its progress.
        """
        state = self._state
        state.advance_time(now)
        if state.leader_state is not None:
            membership_change.set_joining(state, state.leader_state, node_id, is_joining=is_joining)

    def transfer_leadership(self, target_id: int, now: int, cause: str = "") -> Rejection | None:
        """Transfer leadership to voter `target_id`. Returns None if the transfer has started or is already in progress.

        If `target_id` is 0, the most up-to-date voter that is not low on space is chosen. The leader rejects
        proposals during the transfer, and aborts it after the minimum election timeout. `cause` is as in TimeoutNow.
        """
        state = self._state
        state.advance_time(now)
        if state.role != LEADER:
            return Rejection("not-leader" if state.leader_id else "no-leader", state.leader_id)
        # A leader that is low on space transfers only to a voter that has reported that it is not.
        target_id = target_id or transfer.pick_target(state, include_unreported=not state.low_space)
        return transfer.start(state, target_id, cause)

    def step_down(self, now: int) -> None:
        """On a leader: become a follower, so that the other voters elect a leader."""
        state = self._state
        state.advance_time(now)
        if state.role == LEADER:
            state.become_follower(state.term, 0)

    def read_index(self, read_id: ReadId, now: int, requester_term: int = 0) -> None:
        """Request the index that a linearizable read must wait for. The reply is in `Output.read_results`.

        `requester_term` is the term in which the requesting node forwarded the read, or 0 if it must not be counted.
        """
        state = self._state
        state.advance_time(now)
        if state.role == LEADER:
            same_term_requester_id = read_id[ORIGIN_NODE_ID] if requester_term == state.term else 0
            leader.read_index(state, read_id, same_term_requester_id)
        elif state.passive and self.membership.was_always_sole_voter:
            # No other node can lead, and this one commits nothing more.
            state.read_results.append((read_id, state.commit_index))
        else:
            state.read_results.append((read_id, NOT_LEADER))

    def on_durable(self, write_seq: int, now: int) -> None:
        """Report that all writes up to `write_seq` are on disk."""
        state = self._state
        state.advance_time(now)
        state.messages += state.writes.ack(write_seq, now)
        if state.pending_snapshot is not None:
            state.finish_install(write_seq)
        state.log.evict(state.writes.durable_index, state.delivery.delivered_index)

        if 0 < state.pending_vote_seq <= write_seq:
            candidate.on_vote_durable(state)
        if state.role == LEADER:
            leader.advance_commit(state)
        elif state.role != CANDIDATE:
            if state.offer_index > state.commit_index:
                commit_offer.commit_offered_entries(state)
            candidate.campaign_if_sole_voter(state)

    def become_passive(self, now: int) -> None:
        """Report that no further write will become durable, including the writes in flight."""
        state = self._state
        state.advance_time(now)
        state.passive = True
        if state.role != FOLLOWER:
            state.become_follower(state.term, 0)
        if self.membership.was_always_sole_voter:
            state.commit_to(state.writes.durable_index)

    @property
    def low_space(self) -> bool:
        """Set by the caller. A node that is low on space votes and campaigns, but is never picked as a successor."""
        return self._state.low_space

    @low_space.setter
    def low_space(self, is_low: bool) -> None:
        self._state.low_space = is_low

    def on_applied(self, index: int) -> None:
        """Report that the state machine has applied everything up to `index`."""
        self._state.delivery.advance_applied_index(index)

    def purge(self, index: int, now: int) -> None:
        """Drop the log up to `index`, which a durable snapshot replaces. The caller purges the disk."""
        state = self._state
        state.advance_time(now)
        assert index <= state.delivery.applied_index, "only applied entries may be purged"
        assert index <= state.writes.durable_index, "only durable entries may be purged"
        if index > state.log.purged_index:
            state.membership.install_snapshot(index, state.membership.configuration_at(index))
            state.log.purge(index)

    def install_snapshot(
        self, index: int, term: int, configuration: Configuration, stamp_ms: int, now: int
    ) -> int | None:
        """Install a snapshot from the leader that is already on disk and whose last entry is (index, term).

        `configuration` and the cluster time `stamp_ms` are as of that entry. Returns the seq of the write with which
        the log-writer must make the log start after the snapshot; the core updates its own log once that write is
        durable. Returns None if this node cannot use the snapshot.

        The caller must take the pending output first, so that the installation does not overtake an earlier write.
        """
        state = self._state
        state.advance_time(now)
        if state.role != FOLLOWER or state.passive or state.pending_snapshot is not None or index <= state.commit_index:
            return None
        write_seq = state.writes.issue_snapshot_install(state.now, state.log.last_index)
        state.pending_snapshot = PendingSnapshot(write_seq, index, term, configuration, stamp_ms)
        return write_seq

    def on_log_chunk(self, first_index: int, entries: tuple[Entry, ...], now: int) -> None:
        """Process the entries that a ReadLog from `first_index` on has returned."""
        state = self._state
        state.advance_time(now)
        entries = state.log.complete_read(first_index, entries)
        state.delivery.add_prefetched(entries, state.commit_index)
        if state.role == LEADER:
            leader.on_log_chunk(state, entries)

    def report_unreachable(self, peer_id: int, now: int) -> None:
        """Report that the link could not send a message to `peer_id`."""
        state = self._state
        state.advance_time(now)
        if state.role == LEADER:
            leader.report_unreachable(state, peer_id)

    def report_disconnected(self, peer_id: int, now: int) -> None:
        """Report that the connection to `peer_id` was closed, or an attempt to connect was refused."""
        state = self._state
        state.advance_time(now)
        if state.role == FOLLOWER and state.leader_id == peer_id:
            state.lose_leader_contact()

    def tick(self, now: int) -> None:
        """Run the timer that is due at `now`: a heartbeat or an election."""
        state = self._state
        state.advance_time(now)
        TICK_HANDLERS[state.role](state)

    def next_tick_at(self) -> int:
        """When to call `tick` next, or NEVER if no timer is pending."""
        leader_state = self._state.leader_state
        if leader_state is None:
            return self._state.election_at
        return min(leader_state.heartbeat_at, leader_state.flush_deferred_at)

    # ---------------------------------------------------------------- output

    def take_output(self) -> Output:
        """Return the accumulated effects of all inputs since the last call."""
        state = self._state
        if state.leader_state is not None:
            leader.flush(state)

        log = state.log
        write = None
        if state.writes.is_dirty and not state.passive:
            write = state.writes.issue_write(state.now, log.last_index)

        committed_entries: tuple[Entry, ...] = ()
        # While a snapshot is being installed, deliver no more entries of the log that it replaces.
        if state.delivery.delivered_index < state.commit_index and state.pending_snapshot is None:
            committed_entries = state.delivery.next_entries(state.commit_index, log)

        messages = state.messages
        state.messages = []
        read_results = state.read_results
        state.read_results = []
        lost_acks = tuple(state.lost_acks)
        state.lost_acks = []

        log_reads = log.read_requests
        log.read_requests = []
        if log_reads and state.config.read_log_max_bytes >= MIB:
            min_bytes = min(READ_BYTES_PER_FSYNC_MS * state.disk.latency_ms(state.now), state.config.inflight_max_bytes)
            log_reads = [read._replace(max_bytes=max(read.max_bytes, min_bytes)) for read in log_reads]

        role_update = None
        is_member = state.membership.has_member(state.node_id)
        current_role = (state.role, state.term, state.leader_id, is_member)
        if self._reported_role != current_role:
            self._reported_role = current_role
            role_update = local.Role(
                state.role, state.term, state.leader_id, state.clock.time_ms, state.now, state.commit_index, is_member
            )

        new_configuration = None
        if self._reported_configuration is not state.membership.configuration:
            new_configuration = state.membership.configuration
            self._reported_configuration = new_configuration

        # Check before anything leaves this node.
        self._invariants.check(state)
        return Output(
            write,
            tuple(messages),
            committed_entries,
            tuple(log_reads),
            tuple(read_results),
            role_update,
            new_configuration,
            lost_acks,
        )

    # ---------------------------------------------------------------- state, read-only

    @property
    def role(self) -> Role:
        """follower, pre-candidate, candidate or leader."""
        return self._state.role

    @property
    def term(self) -> int:
        """The current term."""
        return self._state.term

    @property
    def leader_id(self) -> int:
        """The leader of the current term, 0 if none is known."""
        return self._state.leader_id

    @property
    def commit_index(self) -> int:
        """Index of the last entry that is known to be committed."""
        return self._state.commit_index

    @property
    def configuration(self) -> Configuration:
        """The active configuration: the newest in the log."""
        return self._state.membership.configuration

    @property
    def can_campaign(self) -> bool:
        """Whether this node may start an election."""
        return self._state.can_campaign()

    @property
    def passive(self) -> bool:
        """Whether the disk of this node accepts no writes. It then neither votes nor acknowledges entries."""
        return self._state.passive

    def cluster_time(self, now: int) -> int:
        """Cluster time in ms at monotonic `now`."""
        return self._state.clock.read(now)


class Invariants:
    """The invariants that are asserted before each output, in production too.

        purged ≤ applied ≤ delivered ≤ commit ≤ last
        purged ≤ first cached − 1 ≤ durable ≤ last

    Term, commit index and applied index never decrease. The durable index decreases only when the log is truncated or
    is reset by a snapshot.
    """

    def __init__(self) -> None:
        self._term = 0
        self._commit_index = 0
        self._applied_index = 0
        self._previous_durable_position = (0, 0)
        """The number of truncations and the durable index, as of the last check."""

    def check(self, state: RaftState) -> None:
        """Raise AssertionError if an invariant is violated, because continuing could spread the corruption."""
        log = state.log
        delivery = state.delivery
        commit_index = state.commit_index
        durable_index = state.writes.durable_index
        applied_index = delivery.applied_index
        assert log.purged_index <= applied_index <= delivery.delivered_index <= commit_index <= log.last_index
        assert log.purged_index <= log.first_cached_index - 1 <= durable_index <= log.last_index

        assert self._term <= state.term, "the term never decreases"
        assert self._commit_index <= commit_index, "the commit index never decreases"
        assert self._applied_index <= applied_index, "the applied index never decreases"
        self._term = state.term
        self._commit_index = commit_index
        self._applied_index = applied_index

        durable_position = (log.truncation_count, durable_index)
        assert self._previous_durable_position <= durable_position, "the durable index decreases only by truncation"
        self._previous_durable_position = durable_position
