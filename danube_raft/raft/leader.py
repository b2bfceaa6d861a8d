"""The leader role: appends proposals, replicates the log, commits entries and confirms reads.

See §5.3 and §5.4 of the Raft paper, and §6.4 of the Raft dissertation.

- The leader only appends to its log and never truncates it. It counts its own copy of an entry only once that is
  durable.
- It commits only entries of its own term by counting replicas. Entries of earlier terms are committed indirectly with
  them (Figure 8 of the Raft paper).
- It sends once per output, in `flush`, so proposals that arrive together share one message per peer. The commit index
  is piggybacked on them. Without new entries it is sent separately: immediately to peers whose clients or reads are
  waiting for it, and a few ms later to the others.
- New entries are sent immediately to the most up-to-date quorum, and to peers whose clients are waiting for them. The
  other peers receive them a few ms later, batched with any newer entries. If a member of that quorum is slow, another
  peer overtakes it in that time and replaces it.
- A ReadIndex round is sent only to the quorum that replied first to an earlier round. If it is still unconfirmed a few
  ms later, it is also sent to the other peers. This affects only which peers receive the heartbeat; a round still
  requires replies from a quorum.
- The leader steps down if it has not heard from a quorum of voters for an election timeout (CheckQuorum), or if its own
  disk has stalled for as long. Otherwise a partitioned or stalled leader could prevent the other nodes from electing a
  new leader.
- It counts only replies of its own term (`Core.step` checks that) that come from members.
"""

from __future__ import annotations

from collections.abc import Container

from danube_raft.config import NEVER
from danube_raft.raft import change, quorum, transfer
from danube_raft.raft.output import ReadId, Refusal
from danube_raft.raft.progress import PROBE, REPLICATE, SNAPSHOT, PeerProgress
from danube_raft.raft.read_index import NOT_LEADER
from danube_raft.raft.state import LEADER, LeaderState, RaftState
from danube_raft.wire import peer
from danube_raft.wire.entry import ENTRY_OVERHEAD_BYTES, KIND_BATCH, KIND_NOOP, Entry

OVERLOADED = Refusal("overloaded", 0)
LATER_MS = 5
"""The longest deferral of entries and of the commit index for a peer on which nothing is waiting for them."""
LATER_ENTRIES = 64
"""A peer that lags by more entries than this receives them immediately."""


def take_over(state: RaftState) -> None:
    """Become the leader of this term after winning its election, and append a no-op entry."""
    state.role = LEADER
    state.leader_id = state.node_id
    state.election_at = NEVER
    state.silent_elections = 0
    first = state.log.last_index + 1
    others = state.membership.others(state.node_id)
    # The AppendEntries with the no-op announces this leader, so the first heartbeat can wait.
    heartbeat_at = state.now + state.config.heartbeat_ms
    state.lead = LeaderState(others, first, state.config.waiting_max_commands, state.now, heartbeat_at)
    state.clock.lead(state.term, state.last_stamp_ms, state.now)
    # The nonce makes the entry unique, even if a reverted disk has caused a second election in this term.
    state.append_own(KIND_NOOP, state.boot_nonce.to_bytes(8) if state.boot_nonce else b"", 0)


# ---------------------------------------------------------------- inputs


def propose(state: RaftState, origin: tuple[int, int, int], payload: bytes, wall_ms: int) -> Refusal | None:
    """Append one batch. Rejected if a flow-control window is full or a leadership transfer is in progress."""
    config = state.config
    handing_over = state.leading.transfer
    if handing_over is not None:
        return Refusal(transfer.TRANSFERRING, handing_over.to)
    size = len(payload) + ENTRY_OVERHEAD_BYTES
    uncommitted = state.uncommitted.size_bytes
    if uncommitted and uncommitted + size > config.uncommitted_max_bytes:
        return OVERLOADED
    unacked = state.writes.unacked_bytes
    if unacked and unacked + size > config.unacked_write_max_bytes:
        return OVERLOADED
    state.append_own(KIND_BATCH, payload, wall_ms, origin)
    _let_wait(state.leading, origin[0], state.log.last_index)
    return None


def read_index(state: RaftState, read: ReadId, witness: int) -> None:
    """Confirm leadership for `read`: immediately if this node and `witness` form a quorum, or else by a heartbeat
    round.

    `witness` is a node that was in this term after the read arrived, or 0.
    """
    lead, membership = state.leading, state.membership
    if (
        witness
        and state.commit_index >= lead.first_of_term
        and quorum.agreed(membership.voters, membership.outgoing, {state.node_id: 1, witness: 1})
    ):
        _answer_read(state, lead, read, state.commit_index)
    elif not lead.reads.add(read):
        state.read_answers.append((read, NOT_LEADER))


def _answer_read(state: RaftState, lead: LeaderState, read: ReadId, index: int) -> None:
    state.read_answers.append((read, index))
    _let_wait(lead, read[0], index)


def timer(state: RaftState) -> None:
    """Send heartbeats. Step down if the local disk has stalled or a quorum has stopped replying."""
    lead = state.leading
    if state.now < lead.heartbeat_at:
        return
    limit = state.config.election_max_ms
    if state.writes.is_stuck(state.now, limit) or state.now - quorum_replied_at(state) > limit:
        state.follow(state.term, 0)
        return
    # ReadIndex rounds do not postpone this timer. Otherwise a partitioned leader would never step down under a steady
    # read load.
    lead.heartbeat_at = state.now + state.config.heartbeat_ms
    lead.confirmers = None
    _heartbeat(state, lead, lead.peers)
    transfer.tick(state, lead)


def advance_commit(state: RaftState) -> None:
    """Commit the entries that a quorum has on disk, if the last of them is of this term."""
    index = _agreed(state, state.writes.durable_index)
    # The no-op is the first entry of this term, so exactly the entries from its index on are of this term.
    if index > state.commit_index and index >= state.leading.first_of_term:
        state.commit_to(index)


def _agreed(state: RaftState, own_index: int) -> int:
    """The last index that a quorum has on disk, if this node has `own_index`."""
    held = {to: progress.counted_index for to, progress in state.leading.peers.items()}
    held[state.node_id] = own_index
    return quorum.agreed(state.membership.voters, state.membership.outgoing, held)


def waits_for_peers(state: RaftState) -> bool:
    """Whether the leader can make no progress until a peer replies, even if its own pending writes complete.

    False while a log read is pending, because a peer may be waiting for those entries.
    """
    writes = state.writes
    return (
        bool(writes.issued)
        and not writes.held
        and not state.log.asked
        and writes.durable_index >= state.commit_index
        and _agreed(state, state.log.last_index) <= state.commit_index
    )


def unreachable(state: RaftState, to: int) -> None:
    """Probe `to` again, because a send failed and entries in flight may have been lost too."""
    progress = state.leading.peers.get(to)
    if progress is not None and progress.state == REPLICATE:
        progress.probe(max(progress.match_index, state.log.purged_index) + 1)
        progress.paused = True  # until it replies to a heartbeat
        progress.asked_at = state.now


def chunk_read(state: RaftState, entries: tuple[Entry, ...]) -> None:
    """Send entries that were read back from disk to each peer that needs them next."""
    for to, progress in state.leading.peers.items():
        if entries and entries[0].index == progress.next_index and _is_open(state, progress):
            _send_entries(state, to, progress, _prefix(entries, state.config.append_max_bytes))


# ---------------------------------------------------------------- replies of peers


def on_append_reply(state: RaftState, header: peer.Header, message: peer.AppendReply) -> None:
    """An ack advances the peer's match index and possibly the commit index. A rejection moves the probe back."""
    progress = state.leading.peers.get(header.sender)
    if progress is None:
        return
    _replied(state, progress, message.counted)
    if message.success:
        _acked(state, progress, message.match_index, message.counted)
        transfer.acked(state, state.leading, header.sender)
    else:
        _refused(state, header.sender, progress, message)


def on_heartbeat_reply(state: RaftState, header: peer.Header, message: peer.HeartbeatReply) -> None:
    """Confirm a ReadIndex round, and detect a peer that lags even though all entries were sent to it."""
    progress = state.leading.peers.get(header.sender)
    if progress is None:
        return
    _replied(state, progress, message.counted)
    if message.counted:
        progress.round = max(progress.round, message.round)
    progress.low_space = message.low_space
    if message.match_index < state.log.purged_index or state.log.matches(message.match_index, message.match_term):
        _acked(state, progress, message.match_index, message.counted)
    else:
        # The peer has verified an entry that this leader does not have. It will detect the conflict in the
        # next entries that it receives, and stop.
        progress.not_counted()
    if state.now - progress.asked_at < state.config.heartbeat_ms // 2:
        return
    progress.paused = False
    if message.match_index < progress.next_index - 1 and progress.state == REPLICATE:
        # Entries or acks were lost, the peer has restarted, or acks are still in flight. An empty AppendEntries after
        # the last sent entry distinguishes these cases, because the peer either acks or rejects it. This costs one
        # small message per heartbeat.
        progress.asked_at = state.now
        _send_entries(state, header.sender, progress, ())


def on_second_leader(state: RaftState, header: peer.Header, message: peer.Message) -> None:
    """Fail, because a second leader in this term violates Election Safety."""
    raise AssertionError(f"node {header.sender} also leads term {state.term}: {type(message).__name__}")


def _replied(state: RaftState, progress: PeerProgress, counted: bool) -> None:
    if counted:
        progress.replied_at = state.now
    else:
        progress.not_counted()


def _acked(state: RaftState, progress: PeerProgress, match_index: int, counted: bool) -> None:
    assert match_index <= state.log.last_index, "a peer cannot match entries that this leader does not have"
    if counted and match_index > progress.counted_index:
        progress.counted_at = state.now
    progress.acked(match_index, counted)
    if progress.state == SNAPSHOT and match_index >= state.log.purged_index:
        progress.probe(match_index + 1)
    if counted and match_index > state.commit_index:
        advance_commit(state)


def _refused(state: RaftState, sender: int, progress: PeerProgress, message: peer.AppendReply) -> None:
    refused = message.match_index
    if progress.state == REPLICATE:
        stale = refused <= progress.match_index
    else:
        stale = progress.state != PROBE or refused != progress.next_index - 1
    if progress.state != SNAPSHOT and refused == progress.match_index == progress.next_index - 1:
        # The peer rejects an entry that it had acknowledged, so its disk has lost the entry. The peer may not have
        # detected this, because its durable mark trails the log by a few ms. If the rejection is merely stale, the next
        # ack restores the match index. Entries that were committed with the lost acks stay committed.
        state.lost_acks.append((sender, refused))
        progress.not_counted()
    elif stale:
        return
    log = state.log
    index = log.last_at_most(max(message.hint_index, log.purged_index), message.hint_term)
    if message.hint_index < log.purged_index or log.term(index) > message.hint_term:
        progress.need_snapshot()
    else:
        progress.probe(index + 1)


# ---------------------------------------------------------------- sending


def flush(state: RaftState) -> None:
    """Send the entries, commit index and ReadIndex rounds that are pending since the last output."""
    lead = state.leading
    if lead.changing:
        change.advance(state, lead)
    last, commit = state.log.last_index, state.commit_index
    due, lead.later_at = lead.later_at, NEVER
    is_due = state.now >= due
    if lead.reads.waiting:
        _send_round(state, lead, is_due)
        _confirm_reads(state, lead)
        if lead.reads.waiting and lead.confirmers is not None:
            lead.later_at = state.now + LATER_MS if is_due else min(due, state.now + LATER_MS)
    if is_due:
        lead.late = None
    lead.needs_snapshot = False
    for to, progress in lead.peers.items():
        if progress.next_index <= last and not is_due and _may_wait(state, lead, to, progress):
            lead.later_at = min(due, state.now + LATER_MS)
        elif progress.next_index <= last or progress.state == PROBE:
            _replicate(state, to, progress)
        if progress.state == SNAPSHOT:
            lead.needs_snapshot = True
        elif progress.commit_sent != commit and progress.next_index > last and progress.state == REPLICATE:
            # The commit index did not travel with entries.
            if progress.waits_for > progress.commit_sent or is_due:
                _send_entries(state, to, progress, ())
            else:
                lead.later_at = min(due, state.now + LATER_MS)


def _may_wait(state: RaftState, lead: LeaderState, to: int, progress: PeerProgress) -> bool:
    """Whether this peer's new entries may be deferred and batched with later entries."""
    if (
        progress.state != REPLICATE
        or progress.waits_for >= progress.next_index
        or progress.commit_sent < min(progress.waits_for, state.commit_index)
        or progress.next_index + LATER_ENTRIES <= state.log.last_index
        or not _is_open(state, progress)
    ):
        return False
    if lead.late is None:
        lead.late = _not_needed(state, lead)
    return to in lead.late


def _not_needed(state: RaftState, lead: LeaderState) -> set[int]:
    """All nodes except the most up-to-date quorum.

    Ties favor this node, then peers whose clients are waiting for the next entry, then the peer that acknowledged
    first. A slow peer therefore drops out of the quorum even if writes are so rare that it catches up between them.
    """
    held = {state.node_id: state.writes.durable_index}
    ranks = [(each.waits_for < each.next_index, each.counted_at, to) for to, each in lead.peers.items()]
    for _, _, to in sorted(ranks):
        held[to] = lead.peers[to].counted_index
    order = sorted(held, key=held.__getitem__, reverse=True)
    return held.keys() - quorum.first(state.membership.voters, state.membership.outgoing, order)


def _send_round(state: RaftState, lead: LeaderState, is_due: bool) -> None:
    """Start a round if reads wait for one.

    With `is_due`, `LATER_MS` has passed, so every peer gets the newest round.
    """
    asked = lead.confirmers
    if is_due:
        lead.confirmers = None
    if lead.reads.start(state.commit_index):
        _heartbeat(state, lead, lead.peers if lead.confirmers is None else lead.confirmers)
    elif is_due and asked is not None:
        _heartbeat(state, lead, lead.peers.keys() - asked)


def _confirm_reads(state: RaftState, lead: LeaderState) -> None:
    rounds = {state.node_id: lead.reads.number}
    for to, progress in lead.peers.items():
        rounds[to] = progress.round
    number = quorum.agreed(state.membership.voters, state.membership.outgoing, rounds)
    answers = lead.reads.confirmed(number, state.commit_index)
    for read, index in answers:
        _answer_read(state, lead, read, index)
    if answers and lead.confirmers is None:
        order = sorted(rounds, key=rounds.__getitem__, reverse=True)
        lead.confirmers = quorum.first(state.membership.voters, state.membership.outgoing, order)


def _replicate(state: RaftState, to: int, progress: PeerProgress) -> None:
    log = state.log
    while progress.next_index <= log.last_index and _is_open(state, progress):
        if progress.next_index <= log.purged_index:
            progress.need_snapshot()
            return
        entries = log.slice(progress.next_index, state.config.append_max_bytes)
        if not entries:
            log.request(progress.next_index, state.config.append_max_bytes)
            return
        _send_entries(state, to, progress, entries)
    if progress.next_index > log.last_index and progress.state == PROBE and not progress.paused:
        _send_entries(state, to, progress, ())


def _let_wait(lead: LeaderState, node_id: int, index: int) -> None:
    """Record that a client or a read on node `node_id` is waiting for `index` to be committed."""
    progress = lead.peers.get(node_id)
    if progress is not None:
        progress.waits_for = max(progress.waits_for, index)


def _is_open(state: RaftState, progress: PeerProgress) -> bool:
    return progress.is_open(state.config.inflight_max_messages, state.config.inflight_max_bytes)


def _send_entries(state: RaftState, to: int, progress: PeerProgress, entries: tuple[Entry, ...]) -> None:
    prev = progress.next_index - 1
    if prev < state.log.purged_index:
        progress.need_snapshot()
        return
    prev_term = state.log.term(prev)
    time_ms = state.clock.time_ms
    state.send(to, peer.AppendEntries(prev, prev_term, state.commit_index, time_ms, entries, state.boot_nonce))
    progress.commit_sent = state.commit_index
    if progress.state == PROBE:
        progress.asked_at = state.now
    if entries or progress.state == PROBE:
        size = sum([len(entry.payload) + ENTRY_OVERHEAD_BYTES for entry in entries])
        progress.sent(prev + len(entries), size)


def _heartbeat(state: RaftState, lead: LeaderState, receivers: Container[int]) -> None:
    time_ms = state.clock.time_ms
    # Report low space only if no voter can take over. A voter that has not reported its disk space yet might, so wait
    # for its reply.
    low_space = state.low_space and not transfer.successor(state, unreported=True)
    heartbeat = peer.Heartbeat(lead.reads.number, state.commit_index, time_ms, low_space, state.boot_nonce)
    for to, progress in lead.peers.items():
        if to in receivers:
            state.send(to, heartbeat)
            if progress.match_index >= state.commit_index:
                progress.commit_sent = state.commit_index


def _prefix(entries: tuple[Entry, ...], max_bytes: int) -> tuple[Entry, ...]:
    size = 0
    for place, entry in enumerate(entries):
        size += len(entry.payload) + ENTRY_OVERHEAD_BYTES
        if place and size > max_bytes:
            return entries[:place]
    return entries


# ---------------------------------------------------------------- CheckQuorum


def quorum_replied_at(state: RaftState) -> int:
    """The latest time such that a quorum of voters has replied at or after it in this term."""
    lead = state.leading
    replied = {to: progress.replied_at for to, progress in lead.peers.items()}
    replied[state.node_id] = state.now
    return quorum.agreed(state.membership.voters, state.membership.outgoing, replied)
