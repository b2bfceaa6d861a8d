"""The state of one node, and the operations on it that all roles share.

- Term and vote change only in `set_hard_state`, which adds them to the next write. A message that depends on them is
  held until that write is durable (`send_when_durable`).
- `verified_index` is the last index known to match the log of the current term's leader. A follower never commits
  beyond it, regardless of the leader's commit index, because its later entries may differ from the leader's.
- `commit_index` never decreases, and committed entries are never truncated.
- A passive node (one whose disk accepts no writes) persists nothing, not even a new term, so none of its messages may
  depend on a write. It grants no votes, appends nothing, never campaigns, and marks its replies as not counted.
- While a snapshot is being installed, the log does not change and the node does not campaign.

The logic of each role is in follower.py, candidate.py and leader.py.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias

from danube_raft.config import NEVER, Config
from danube_raft.raft.cluster_clock import ClusterClock
from danube_raft.raft.delivery import Delivery
from danube_raft.raft.disk import Disk
from danube_raft.raft.log import Log
from danube_raft.raft.membership import Membership
from danube_raft.raft.output import PeerMessage, RandomSource, ReadId
from danube_raft.raft.piggyback import Piggyback
from danube_raft.raft.progress import PeerProgress
from danube_raft.raft.read_index import ReadRounds
from danube_raft.raft.uncommitted import UncommittedSize
from danube_raft.raft.writes import LogWrites
from danube_raft.wire import local, peer
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    NO_ORIGIN,
    Configuration,
    Entry,
    HardState,
    entry_bytes,
    unpack_configuration,
)

Role: TypeAlias = Literal["follower", "pre-candidate", "candidate", "leader"]
FOLLOWER: Final = "follower"
PRE_CANDIDATE: Final = "pre-candidate"
CANDIDATE: Final = "candidate"
LEADER: Final = "leader"


class PendingSnapshot(NamedTuple):
    """A snapshot whose last entry is (index, term), and which is being installed by write `seq`.

    `configuration` and the cluster time `stamp_ms` are as of that entry.
    """

    seq: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    configuration: Configuration
    stamp_ms: int


class LeadershipTransfer(NamedTuple):
    """The target of a leadership transfer, and the deadline at which the leader aborts it (monotonic ms)."""

    target: int
    deadline: int
    cause: str
    """As in `peer.TimeoutNow`."""


class LeaderState:
    """The volatile state of a leader, which lasts for one term."""

    def __init__(
        self, peers: tuple[int, ...], term_start_index: int, max_reads: int, now: int, heartbeat_at: int
    ) -> None:
        self.peers = {peer: PeerProgress(term_start_index, now) for peer in peers}
        """The progress of each peer; initially the other members at the time of the election."""
        self.term_start_index = term_start_index
        """Index of the no-op that opened the term.

        The leader never commits an earlier index by counting replicas (Figure 8 of the Raft paper), and confirms no
        read until this entry is committed.
        """
        self.highest_offer_index = 0
        """The highest commit offer that any peer was sent (`commit_offer.py`)."""
        self.elected_at = now
        self.reads = ReadRounds(term_start_index, max_reads)
        self.read_quorum: set[int] | None = None
        """The peers that get a ReadIndex round immediately. None: all do, and the first quorum to reply is kept."""
        self.heartbeat_at = heartbeat_at
        """When the next periodic heartbeat is due.

        Only that heartbeat advances it, because the leader runs CheckQuorum at the same time, and client requests must
        not postpone the check.
        """
        self.transfer: LeadershipTransfer | None = None
        self.blocked_commit_index = -1
        """The commit index at the last heartbeat, or -1 if no entry was waiting then."""
        self.commit_blocked_at = now
        """The first heartbeat at which entries were waiting behind that index."""
        self.joining_nodes: set[int] = set()
        """Nodes outside the configuration that are catching up before they become members."""
        self.has_pending_change = True
        """Whether a membership change, including a change started by an earlier leader, may have a step left."""
        self.needs_snapshot = False
        """Whether a peer needs entries that are purged, as of the last output."""
        self.deferred_peers: set[int] | None = None
        """The peers whose new entries are deferred. None: choose again at the next entry, to replace a slow peer."""
        self.flush_deferred_at = NEVER
        """When deferred messages are sent: deferred entries, an unconfirmed ReadIndex round, and the commit index.

        Under a steady write load, the commit index is piggybacked on the next entries instead.
        """


class RaftState:
    """The state of one node's core."""

    def __init__(  # noqa: PLR0915 -- one statement per field, and one per description
        self,
        node_id: int,
        config: Config,
        recovered: local.Recovered,
        random: RandomSource,
        now: int,
        passive: bool = False,
        boot_nonce: int = 0,
    ) -> None:
        self.node_id = node_id
        self.boot_nonce = boot_nonce
        """A random number that distinguishes this boot from all others, even after the disk was reverted; 0: none."""
        self.passive = passive
        self.config = config
        self.random = random
        self.now = now

        self.role: Role = FOLLOWER
        self.term, self.vote = recovered.hard_state
        self.leader_id = 0

        self.log = Log(recovered, config.log_cache_bytes)
        self.membership = Membership(recovered.configurations)
        self.writes = LogWrites(recovered.last_index)
        self.disk = Disk(config, self.writes)
        self.uncommitted = UncommittedSize()
        self.delivery = Delivery(recovered.purged_index, config.unapplied_max_bytes, config.read_log_max_bytes)
        self.clock = ClusterClock(recovered.last_stamp_ms, config.election_min_ms)
        self.last_stamp_ms = recovered.last_stamp_ms
        """Stamp of the last entry; 0 if a truncation left an entry at the end that is not in memory."""

        self.commit_index = max(recovered.purged_index, recovered.commit_index)
        """Restored after a restart, so that the node can serve stale reads without a leader."""
        self.verified_index = self.commit_index
        self.accepted_attempt = 0
        """The `attempt` of the last AppendEntries that matched this log."""
        self.offer_index = 0
        """The highest commit offer from the leader of this term (`commit_offer.py`)."""

        self.messages: list[PeerMessage] = []
        self.read_results: list[tuple[ReadId, int]] = []
        self.leader_state: LeaderState | None = None
        self.last_transfer: LeadershipTransfer | None = None
        """The last transfer of this node's last leadership, even if either has ended."""
        self.lost_acks: list[tuple[int, int]] = []
        """(node, index) for each member that has lost acknowledged entries. Reported in the next output."""
        self.pending_snapshot: PendingSnapshot | None = None
        self.low_space = False
        self.piggyback = Piggyback()

        # Elections. `election_at` is NEVER while no timer runs: a candidate awaits its disk, or a learner a leader.
        self.is_state_loaded = False
        self.leader_contact_at = now
        self.leader_commit = 0
        self.election_at = NEVER
        self.pre_votes: dict[int, bool] = {}
        self.yielded_term = 0
        """The last term for which this node has ended a Pre-Vote round in favor of another pre-candidate."""
        self.votes: dict[int, bool] = {}
        """The votes for this node in this term. They outlast the start of the next Pre-Vote round."""
        self.pending_vote_seq = 0
        """The write that makes this node's last vote durable, or 0 if it is."""
        self.vote_settles_at = 0
        """Until when the election in which this node last voted may still be waiting for slow disks."""
        self.timed_out_elections = 0
        self.election_timeout_ms = 0
        self.restart_election_timer()
        self.election_at = now + self._first_election_timeout_ms()

        if passive and self.membership.was_always_sole_voter(node_id):
            # This node alone is a quorum, and no other node can ever overwrite its log: all of it is committed.
            self.verified_index = recovered.last_index
            self.commit_to(recovered.last_index)

    @property
    def as_leader(self) -> LeaderState:
        """The `leader_state` of a node that is known to be the leader."""
        assert self.leader_state is not None, "this node is not the leader"
        return self.leader_state

    # ---------------------------------------------------------------- time

    def advance_time(self, now: int) -> None:
        """Set the time of this input. Every input calls this first."""
        if now != self.now:
            assert now > self.now, "monotonic time never goes back"
            self.now = now
            self.clock.read(now)

    def restart_election_timer(self) -> None:
        """Start a full election timeout, randomized so that nodes that start together do not time out together."""
        config = self.config
        self.election_timeout_ms = self.random.randrange(config.election_min_ms, config.election_max_ms + 1)
        self.election_at = self.now + self.election_timeout_ms

    def _first_election_timeout_ms(self) -> int:
        """The first election timeout after startup, which is shorter than later timeouts.

        A running leader will have connected and sent a message by then. Even if it has not, this node's Pre-Vote does
        not disrupt nodes that are in contact with that leader. The shorter timeout lets a cluster elect a leader sooner
        after a full outage. It is derived from the randomized election timeout.
        """
        config = self.config
        min_timeout_ms = max(3 * config.heartbeat_ms, config.election_min_ms * 3 // 5)
        jitter_ms = self.election_timeout_ms - config.election_min_ms
        usual_range_ms = config.election_max_ms - config.election_min_ms
        first_range_ms = config.election_min_ms - min_timeout_ms
        return min_timeout_ms + jitter_ms * first_range_ms // usual_range_ms

    def resume_election_timer(self) -> None:
        """Restart the timer if it expired while this node was unable to campaign."""
        if self.election_at == NEVER and self.role == FOLLOWER:
            self.election_at = self.now + self.random_election_backoff_ms()

    def random_election_backoff_ms(self) -> int:
        """A random pause after a lost or split election."""
        return self.random.randrange(self.config.retry_min_ms, self.config.retry_max_ms + 1)

    def record_leader_contact(self, leader_id: int, commit_index: int, time_ms: int) -> None:
        """Restart the election timeout, because the leader of this term has sent a message."""
        assert self.role == FOLLOWER
        assert self.leader_id in (0, leader_id), "one leader per term"
        self.leader_id = leader_id
        self.leader_contact_at = self.now
        self.leader_commit = max(self.leader_commit, commit_index)
        self.election_at = self.now + self.election_timeout_ms
        self.timed_out_elections = 0
        self.vote_settles_at = 0
        self.clock.observe(self.term, time_ms)

    def lose_leader_contact(self) -> None:
        """Treat the leader as unresponsive, and campaign after a random delay.

        The delay is random because the other followers lose their connections at the same time. It exceeds the
        heartbeat interval, so if the leader is still alive, its next message restores contact first.
        """
        if self.has_active_leader():
            self.leader_contact_at = self.now - self.config.election_min_ms
            delay_ms = self.config.heartbeat_ms + self.random_election_backoff_ms()
            self.election_at = min(self.election_at, self.now + delay_ms)

    @property
    def is_voting(self) -> bool:
        """Whether this node is persisting a vote, or the other voters may be."""
        return self.pending_vote_seq > 0 or self.now < self.vote_settles_at

    def has_active_leader(self) -> bool:
        """Whether this node is the leader, or heard from one so recently that an election would be disruptive."""
        if self.role == LEADER:
            return True  # otherwise check-quorum would have made it step down
        return self.leader_id != 0 and self.now - self.leader_contact_at < self.config.election_min_ms

    # ---------------------------------------------------------------- messages

    def send(self, receiver: int, message: peer.Message) -> None:
        """Send `message` immediately. It must not depend on a write that is not yet durable."""
        self.messages.append(PeerMessage(receiver, self.term, message))

    def send_when_durable(self, receiver: int, message: peer.Message) -> None:
        """Send `message` once everything that this node has accepted so far is durable."""
        peer_message = PeerMessage(receiver, self.term, message)
        if not self.writes.hold_until_durable(peer_message):
            self.messages.append(peer_message)

    # ---------------------------------------------------------------- term and role

    def become_follower(self, term: int, leader_id: int) -> None:
        """Become a follower in `term`. A follower's election timer keeps running; other roles start a new timer."""
        self._clear_leader_state()
        if term > self.term:
            self.set_hard_state(term, 0)
            self.forget_leader_log()
        if self.role in (PRE_CANDIDATE, CANDIDATE):
            self.election_at = self.now + self.random_election_backoff_ms()
        elif self.role == LEADER:
            self.restart_election_timer()
        self.role = FOLLOWER
        self.votes = {}
        self.leader_id = leader_id
        self.piggyback.forget_leader()

    def forget_leader_log(self) -> None:
        """Discard the verified index and the offer, because another leader may replace uncommitted entries."""
        self.verified_index = self.commit_index
        self.accepted_attempt = 0
        self.offer_index = 0

    def set_hard_state(self, term: int, vote: int) -> None:
        """Enter `term`, or vote in it."""
        assert term > self.term or (term == self.term and self.vote in (0, vote)), "one vote per term"
        if term > self.term:
            self.writes.drop_held_messages()
        self.term = term
        self.vote = vote
        self.writes.set_hard_state(HardState(term, vote))
        if vote:
            self.pending_vote_seq = self.writes.durability_barrier_seq

    def can_campaign(self) -> bool:
        """Whether this node may start an election."""
        return (
            self.is_state_loaded
            and not self.passive
            and self.pending_snapshot is None
            and self.membership.can_campaign(self.node_id, self.commit_index)
        )

    def recent_transfer(self) -> LeadershipTransfer | None:
        """The transfer of this node's leadership, if it may be the reason for a new term now."""
        transfer = self.last_transfer
        if transfer is None or self.now >= transfer.deadline + self.config.election_max_ms:
            return None
        return transfer

    def _clear_leader_state(self) -> None:
        if self.leader_state is not None:
            self.read_results += self.leader_state.reads.fail_all()
            self.leader_state = None
            self.clock.stop()

    # ---------------------------------------------------------------- log

    def append(self, entry: Entry) -> None:
        """Add `entry` to the log and to the next write. A configuration takes effect immediately."""
        self.log.append(entry)
        self.last_stamp_ms = entry.stamp_ms
        self.writes.append(entry)
        self.uncommitted.add(entry.index, entry_bytes(entry))
        if entry.kind == KIND_CONFIGURATION:
            self.membership.append(entry.index, unpack_configuration(entry.payload))

    def append_as_leader(
        self, kind: int, payload: bytes, wall_ms: int, origin: tuple[int, int, int] = NO_ORIGIN
    ) -> None:
        """Add a new entry of this leader, stamped with cluster time."""
        self.append(Entry(self.log.last_index + 1, self.term, kind, self.clock.time_ms, wall_ms, origin, payload))

    def truncate(self, first_index: int) -> None:
        """Drop the log from `first_index` on."""
        assert max(self.commit_index, self.verified_index) < first_index, "verified entries are never truncated"
        self.log.truncate(first_index)
        last_entry = self.log.get(first_index - 1)
        # If the entry is not in memory, 0 is sufficient, because the leader whose entries replace the suffix has
        # reported a later cluster time.
        self.last_stamp_ms = 0 if last_entry is None else last_entry.stamp_ms
        self.writes.truncate(first_index)
        self.uncommitted.truncate(first_index)
        self.membership.truncate(first_index)

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`. A lower one has no effect."""
        if index > self.commit_index:
            assert index <= self.log.last_index
            self.commit_index = index
            self.uncommitted.commit_to(index)

    def advance_to_snapshot(self, index: int) -> None:
        """Record that the state machine has a snapshot up to `index`, which is committed and durable here."""
        self.verified_index = max(self.verified_index, index)
        self.commit_to(index)
        self.delivery.skip_to(index)

    def finish_install(self, durable_seq: int) -> None:
        """Writes up to `durable_seq` are durable.

        If one installed a snapshot, make the log start after the snapshot.
        """
        snapshot = self.pending_snapshot
        if snapshot is None or snapshot.seq > durable_seq:
            return
        self.pending_snapshot = None
        self.resume_election_timer()

        if self.log.matches(snapshot.index, snapshot.term):
            self.log.purge(snapshot.index)
        else:
            self.log.reset(snapshot.index, snapshot.term)
            # Drop the configurations of the discarded entries too, or their voters could decide elections.
            self.membership.truncate(snapshot.index)
            self.writes.reset(snapshot.index)
            self.uncommitted.reset()
            self.verified_index = min(self.verified_index, snapshot.index)
            # The stamps of the discarded entries may be ahead of the cluster.
            self.last_stamp_ms = snapshot.stamp_ms

        self.membership.install_snapshot(snapshot.index, snapshot.configuration)
        self.clock.observe(self.term, snapshot.stamp_ms)
        self.last_stamp_ms = max(self.last_stamp_ms, snapshot.stamp_ms)
        self.advance_to_snapshot(snapshot.index)
