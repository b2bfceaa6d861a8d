"""The leader role: appends proposals, replicates the log, commits entries and confirms reads.

See §5.3 and §5.4 of the Raft paper, and §6.4 of the Raft dissertation.

- The leader only appends to its log and never truncates it. It counts its own copy of an entry only once that is
  durable.
- It commits only entries of its own term by counting replicas. Entries of earlier terms are committed indirectly with
  them (Figure 8 of the Raft paper).
- It sends once per output, in `flush`, so proposals that arrive together share one message per peer. The commit index
  is piggybacked on them. Without new entries it is sent separately: immediately to peers whose clients or reads are
  waiting for it, and a few ms later to the others. A waiting peer also gets commit offers (`commit_offer.py`).
- New entries are sent immediately to the most up-to-date quorum, and to peers whose clients are waiting for them. The
  other peers receive them a few ms later, batched with any newer entries. If a member of that quorum is slow, another
  peer overtakes it in that time and replaces it.
- A ReadIndex round is sent only to the quorum that replied first to an earlier round. If it is still unconfirmed a few
  ms later, it is also sent to the other peers. This affects only which peers receive the heartbeat; a round still
  requires replies from a quorum.
- The leader steps down if it has not heard from a quorum of voters for an election timeout (CheckQuorum). Otherwise a
  partitioned leader would keep its clients waiting. The core does not judge a leader that is heard but does too little
  work: its caller does, and then transfers leadership.
- It counts only replies of its own term (`Core.step` checks that) that come from members.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container

from danube_raft.config import NEVER
from danube_raft.raft import commit_offer, membership_change, quorum, transfer
from danube_raft.raft.output import ReadId, Rejection
from danube_raft.raft.progress import PROBE, REPLICATE, SNAPSHOT, PeerProgress
from danube_raft.raft.read_index import NOT_LEADER
from danube_raft.raft.state import LEADER, LeaderState, RaftState
from danube_raft.wire import peer
from danube_raft.wire.entry import ENTRY_OVERHEAD_BYTES, KIND_BATCH, KIND_NOOP, LARGE_ENTRY_BYTES, ORIGIN_NODE_ID, Entry

OVERLOADED = Rejection("overloaded", 0)
MAX_SEND_DELAY_MS = 5
"""The longest deferral of entries and of the commit index for a peer on which nothing is waiting for them."""
MAX_DEFERRED_ENTRIES = 64
"""A peer that lags by more entries than this receives them immediately."""
MAX_PROBE_BYTES = 1 << 10
"""A probe carries entries only up to this size, because it is repeated with every heartbeat."""


def become_leader(state: RaftState) -> None:
    """Become the leader of this term after winning its election, and append a no-op entry."""
    state.role = LEADER
    state.leader_id = state.node_id
    state.election_at = NEVER
    state.timed_out_elections = 0
    state.vote_settles_at = 0
    state.last_transfer = None

    term_start_index = state.log.last_index + 1
    peer_ids = state.membership.peer_ids(state.node_id)
    # The AppendEntries with the no-op announces this leader, so the first heartbeat can wait.
    heartbeat_at = state.now + state.config.heartbeat_ms
    state.leader_state = LeaderState(
        peer_ids, term_start_index, state.config.waiting_max_commands, state.now, heartbeat_at
    )

    state.clock.start(state.term, state.last_stamp_ms, state.now)
    # The nonce makes the entry unique, even if a reverted disk has caused a second election in this term.
    payload = state.boot_nonce.to_bytes(8) if state.boot_nonce else b""
    state.append_as_leader(KIND_NOOP, payload, wall_ms=0)


# ---------------------------------------------------------------- inputs


def propose(state: RaftState, origin: tuple[int, int, int], payload: bytes, wall_ms: int) -> Rejection | None:
    """Append one batch. Rejected if a flow-control window is full or a leadership transfer is in progress."""
    config = state.config
    pending_transfer = state.as_leader.transfer
    if pending_transfer is not None:
        return Rejection(transfer.TRANSFERRING, pending_transfer.target)

    # A large entry may overshoot a window. Under a steady load it would otherwise never fit.
    size = min(len(payload) + ENTRY_OVERHEAD_BYTES, LARGE_ENTRY_BYTES)
    uncommitted_bytes = state.uncommitted.size_bytes
    if uncommitted_bytes and uncommitted_bytes + size > config.uncommitted_max_bytes:
        return OVERLOADED
    unacked_bytes = state.writes.unacked_bytes
    if unacked_bytes and unacked_bytes + size > config.unacked_write_max_bytes:
        return OVERLOADED

    state.append_as_leader(KIND_BATCH, payload, wall_ms, origin)
    _record_awaited_index(state.as_leader, origin[ORIGIN_NODE_ID], state.log.last_index)
    return None


def read_index(state: RaftState, read_id: ReadId, same_term_requester_id: int) -> None:
    """Confirm leadership for a read: at once if this node and `same_term_requester_id` are a quorum, else by a round.

    `same_term_requester_id` is a node that was in this term after the read arrived, or 0.
    """
    leader_state = state.as_leader
    membership = state.membership
    is_confirmed = (
        same_term_requester_id
        and state.commit_index >= leader_state.term_start_index
        and quorum.quorum_value(membership.voters, membership.outgoing, {state.node_id: 1, same_term_requester_id: 1})
    )
    if is_confirmed:
        _complete_read(state, leader_state, read_id, commit_offer.min_read_index(state))
    elif not leader_state.reads.add(read_id):
        state.read_results.append((read_id, NOT_LEADER))


def _complete_read(state: RaftState, leader_state: LeaderState, read_id: ReadId, index: int) -> None:
    state.read_results.append((read_id, index))
    _record_awaited_index(leader_state, read_id[ORIGIN_NODE_ID], index)


def tick(state: RaftState) -> None:
    """Send heartbeats, or step down if a quorum has stopped replying."""
    leader_state = state.as_leader
    if state.now < leader_state.heartbeat_at:
        return
    if state.now - last_quorum_contact_at(state) > state.config.election_max_ms:
        state.become_follower(state.term, 0)
        return

    _pause_clock_while_nothing_commits(state, leader_state)
    # ReadIndex rounds do not postpone this timer. Otherwise a partitioned leader would never step down under a steady
    # read load.
    leader_state.heartbeat_at = state.now + state.config.heartbeat_ms
    leader_state.read_quorum = None
    _send_heartbeats(state, leader_state, leader_state.peers)
    transfer.tick(state, leader_state)


def _pause_clock_while_nothing_commits(state: RaftState, leader_state: LeaderState) -> None:
    """No client can renew its lease then, whether the cause is the disks or the network."""
    if state.commit_index != leader_state.blocked_commit_index:
        are_entries_waiting = state.commit_index < state.log.last_index
        leader_state.blocked_commit_index = state.commit_index if are_entries_waiting else -1
        leader_state.commit_blocked_at = state.now
    blocked_ms = state.now - leader_state.commit_blocked_at
    state.clock.is_paused = blocked_ms > state.config.election_min_ms // 2


def advance_commit(state: RaftState) -> None:
    """Commit the entries that a quorum has on disk, if the last of them is of this term."""
    index = _quorum_index(state, state.writes.durable_index)
    # The no-op is the first entry of this term, so exactly the entries from its index on are of this term.
    if index > state.commit_index and index >= state.as_leader.term_start_index:
        state.commit_to(index)


def _quorum_index(state: RaftState, local_index: int) -> int:
    """The last index that a quorum has on disk, if this node has `local_index`."""
    match_indexes = {peer_id: progress.quorum_match_index for peer_id, progress in state.as_leader.peers.items()}
    match_indexes[state.node_id] = local_index
    return quorum.quorum_value(state.membership.voters, state.membership.outgoing, match_indexes)


def is_waiting_for_peers(state: RaftState) -> bool:
    """Whether the leader can make no progress until a peer replies, even if its own pending writes complete.

    False while a log read is pending, because a peer may be waiting for those entries, and while a pending write would
    allow a commit offer.
    """
    writes = state.writes
    last_index = state.log.last_index
    if not writes.inflight or writes.held_messages or state.log.inflight_reads:
        return False

    for peer_id, progress in state.as_leader.peers.items():
        if progress.awaited_index > writes.durable_index:
            offer_after_write = commit_offer.offerable_index(state, peer_id, progress.next_index - 1, last_index)
            if offer_after_write > writes.durable_index:
                return False

    return writes.durable_index >= state.commit_index and _quorum_index(state, last_index) <= state.commit_index


def report_unreachable(state: RaftState, peer_id: int) -> None:
    """Probe behind the entries in flight after a failed send. They may be lost, or merely fill the link's queue."""
    progress = state.as_leader.peers.get(peer_id)
    if progress is not None and progress.state == REPLICATE:
        progress.become_probe(max(progress.next_index, state.log.purged_index + 1))
        progress.paused = True  # until it replies to a heartbeat
        progress.probed_at = state.now


def on_log_chunk(state: RaftState, entries: tuple[Entry, ...]) -> None:
    """Keep entries that were read back from disk for each peer that needs them next."""
    for progress in state.as_leader.peers.values():
        if entries and entries[0].index == progress.next_index and progress.state == REPLICATE:
            progress.prefetched = deque(entries)


# ---------------------------------------------------------------- replies of peers


def on_append_reply(state: RaftState, header: peer.Header, message: peer.AppendReply) -> None:
    """An ack advances the peer's match index and possibly the commit index. A rejection moves the probe back."""
    progress = state.as_leader.peers.get(header.sender)
    if progress is None:
        return
    _record_peer_liveness(state, progress, message.counted)
    if message.success and message.match_index > state.log.last_index:
        # The ack is for a log that this node has lost, but the boot nonce did not reveal that, because this node was
        # reverted with its memory. The peer will detect the conflict, and stop.
        progress.discard_acks()
    elif message.success:
        _handle_ack(state, progress, message.match_index, message.counted)
        transfer.on_ack(state, state.as_leader, header.sender)
    elif message.attempt in (0, progress.attempt):
        _handle_rejection(state, header.sender, progress, message)


def on_heartbeat_reply(state: RaftState, header: peer.Header, message: peer.HeartbeatReply) -> None:
    """Confirm a ReadIndex round, and detect a peer that lags even though all entries were sent to it."""
    progress = state.as_leader.peers.get(header.sender)
    if progress is None:
        return
    _record_peer_liveness(state, progress, message.counted)
    if message.counted:
        progress.read_round = max(progress.read_round, message.round)
    progress.low_space = message.low_space
    progress.disk_latency_ms = message.disk_latency_ms

    if message.match_index < state.log.purged_index or state.log.matches(message.match_index, message.match_term):
        _handle_ack(state, progress, message.match_index, message.counted)
        if message.counted and 0 < message.received_index <= state.log.last_index:
            progress.on_receipt(message.received_index)
    else:
        # The peer has verified an entry that this leader does not have. It will detect the conflict in the
        # next entries that it receives, and stop.
        progress.discard_acks()

    if state.now - progress.probed_at < state.config.heartbeat_ms // 2:
        return
    progress.paused = False
    if message.match_index < progress.next_index - 1 and progress.state == REPLICATE:
        # Entries or acks were lost, the peer has restarted, or acks are still in flight. An empty AppendEntries after
        # the last sent entry distinguishes these cases, because the peer either acks or rejects it. This costs one
        # small message per heartbeat.
        progress.probed_at = state.now
        _send_append(state, header.sender, progress, ())


def fail_on_duplicate_leader(state: RaftState, header: peer.Header, message: peer.Message) -> None:
    """Fail, because a second leader in this term violates Election Safety."""
    raise AssertionError(f"node {header.sender} also leads term {state.term}: {type(message).__name__}")


def _record_peer_liveness(state: RaftState, progress: PeerProgress, counts_for_quorum: bool) -> None:
    if counts_for_quorum:
        progress.replied_at = state.now
    else:
        progress.discard_acks()


def _handle_ack(state: RaftState, progress: PeerProgress, match_index: int, counts_for_quorum: bool) -> None:
    assert match_index <= state.log.last_index, "a peer cannot match entries that this leader does not have"
    if counts_for_quorum and match_index > progress.quorum_match_index:
        progress.quorum_match_at = state.now
    progress.on_ack(match_index, counts_for_quorum)
    if progress.state == SNAPSHOT and match_index >= state.log.purged_index:
        progress.become_probe(match_index + 1)
    if counts_for_quorum and match_index > state.commit_index:
        advance_commit(state)


def _handle_rejection(state: RaftState, sender: int, progress: PeerProgress, message: peer.AppendReply) -> None:
    rejected_index = message.match_index
    if progress.state == REPLICATE:
        is_stale = rejected_index <= progress.match_index
    else:
        is_stale = progress.state != PROBE or rejected_index != progress.next_index - 1

    rejects_acked_entry = rejected_index == progress.match_index == progress.next_index - 1
    if progress.state != SNAPSHOT and rejects_acked_entry:
        # The peer rejects an entry that it had acknowledged, so its disk has lost the entry. The peer may not have
        # detected this, because its durable mark trails the log by a few ms. If the rejection is merely stale, the next
        # ack restores the match index. Entries that were committed with the lost acks stay committed.
        state.lost_acks.append((sender, rejected_index))
        progress.discard_acks()
    elif is_stale:
        return

    log = state.log
    index = log.find_conflict_by_term(max(message.hint_index, log.purged_index), message.hint_term)
    is_shared_entry_purged = message.hint_index < log.purged_index or log.term(index) > message.hint_term
    if is_shared_entry_purged:
        progress.become_snapshot()
    else:
        progress.become_probe(index + 1)


# ---------------------------------------------------------------- sending


def flush(state: RaftState) -> None:
    """Send the entries, commit index and ReadIndex rounds that are pending since the last output."""
    leader_state = state.as_leader
    if leader_state.has_pending_change:
        membership_change.advance(state, leader_state)
    last_index = state.log.last_index
    commit_index = state.commit_index

    # Each step below that defers a message sets the timer again. A deadline that is still ahead is not postponed.
    is_deferred_send_due = state.now >= leader_state.flush_deferred_at
    defer_until = state.now + MAX_SEND_DELAY_MS
    if state.now < leader_state.flush_deferred_at < defer_until:
        defer_until = leader_state.flush_deferred_at
    leader_state.flush_deferred_at = NEVER

    if leader_state.reads.pending_count:
        _send_read_round(state, leader_state, is_deferred_send_due)
        _confirm_reads(state, leader_state)
        if leader_state.reads.pending_count and leader_state.read_quorum is not None:
            leader_state.flush_deferred_at = defer_until

    if is_deferred_send_due:
        leader_state.deferred_peers = None
    leader_state.needs_snapshot = False
    for peer_id, progress in leader_state.peers.items():
        # After an offer, the commit index is deferred but still sent, because the peer may have discarded the offer.
        announced_index = max(progress.sent_commit_index, progress.sent_offer_index)
        is_peer_waiting = announced_index < progress.awaited_index
        is_commit_awaited = is_peer_waiting and announced_index < commit_index
        if is_peer_waiting and commit_index <= announced_index < state.writes.durable_index:
            # No newer commit index exists, but a newer offer may.
            is_commit_awaited = announced_index < _offer_index(state, peer_id, progress, progress.next_index - 1)
        must_send_now = is_deferred_send_due or is_commit_awaited
        has_unsent_entries = progress.next_index <= last_index

        if has_unsent_entries and not must_send_now and _can_defer_append(state, leader_state, peer_id, progress):
            leader_state.flush_deferred_at = defer_until
        elif has_unsent_entries or progress.state == PROBE:
            _maybe_send_append(state, peer_id, progress)
        elif progress.state == REPLICATE and (is_commit_awaited or progress.sent_commit_index < commit_index):
            # There are no entries with which the commit index or the offer could travel.
            if must_send_now:
                _send_append(state, peer_id, progress, ())
            else:
                leader_state.flush_deferred_at = defer_until

        if progress.state == SNAPSHOT:
            leader_state.needs_snapshot = True


def _offer_index(state: RaftState, peer_id: int, progress: PeerProgress, sent_index: int) -> int:
    """The commit offer for a peer that has been sent the log up to `sent_index`, or 0.

    Only a waiting peer gets an offer, because reads must wait for every offered entry.
    """
    commit_index = state.commit_index
    durable_index = state.writes.durable_index
    if min(progress.awaited_index, durable_index) <= commit_index or progress.state != REPLICATE:
        return 0
    index = commit_offer.offerable_index(state, peer_id, sent_index, durable_index)
    return index if index > commit_index else 0


def _can_defer_append(state: RaftState, leader_state: LeaderState, peer_id: int, progress: PeerProgress) -> bool:
    """Whether this peer's new entries may be deferred and batched with later entries."""
    are_entries_awaited = progress.awaited_index >= progress.next_index
    is_far_behind = progress.next_index + MAX_DEFERRED_ENTRIES <= state.log.last_index
    if progress.state != REPLICATE or are_entries_awaited or is_far_behind or not _can_send(state, progress):
        return False

    if leader_state.deferred_peers is None:
        leader_state.deferred_peers = _deferrable_peers(state, leader_state)
    return peer_id in leader_state.deferred_peers


def _deferrable_peers(state: RaftState, leader_state: LeaderState) -> set[int]:
    """All nodes except the most up-to-date quorum.

    Ties favor this node, then peers whose clients are waiting for the next entry, then the peer that acknowledged
    first. A slow peer therefore drops out of the quorum even if writes are so rare that it catches up between them.
    """
    match_indexes = {state.node_id: state.writes.durable_index}
    tie_breakers = [
        (progress.awaited_index < progress.next_index, progress.quorum_match_at, peer_id)
        for peer_id, progress in leader_state.peers.items()
    ]
    for _, _, peer_id in sorted(tie_breakers):
        match_indexes[peer_id] = leader_state.peers[peer_id].quorum_match_index

    ranked_nodes = sorted(match_indexes, key=match_indexes.__getitem__, reverse=True)
    quorum_ids = quorum.highest_ranked_quorum(state.membership.voters, state.membership.outgoing, ranked_nodes)
    return match_indexes.keys() - quorum_ids


def _send_read_round(state: RaftState, leader_state: LeaderState, is_deferred_send_due: bool) -> None:
    """Start a round if reads wait for one.

    With `is_deferred_send_due`, `MAX_SEND_DELAY_MS` has passed, so every peer gets the newest round.
    """
    previous_read_quorum = leader_state.read_quorum
    if is_deferred_send_due:
        leader_state.read_quorum = None
    if leader_state.reads.start_round(commit_offer.min_read_index(state)):
        receivers = leader_state.peers if leader_state.read_quorum is None else leader_state.read_quorum
        _send_heartbeats(state, leader_state, receivers)
    elif is_deferred_send_due and previous_read_quorum is not None:
        _send_heartbeats(state, leader_state, leader_state.peers.keys() - previous_read_quorum)


def _confirm_reads(state: RaftState, leader_state: LeaderState) -> None:
    acked_rounds = {state.node_id: leader_state.reads.current_round}
    for peer_id, progress in leader_state.peers.items():
        acked_rounds[peer_id] = progress.read_round
    confirmed_round = quorum.quorum_value(state.membership.voters, state.membership.outgoing, acked_rounds)

    read_results = leader_state.reads.confirm_up_to(confirmed_round, state.commit_index)
    for read_id, index in read_results:
        _complete_read(state, leader_state, read_id, index)

    if read_results and leader_state.read_quorum is None:
        ranked_nodes = sorted(acked_rounds, key=acked_rounds.__getitem__, reverse=True)
        leader_state.read_quorum = quorum.highest_ranked_quorum(
            state.membership.voters, state.membership.outgoing, ranked_nodes
        )


def _maybe_send_append(state: RaftState, peer_id: int, progress: PeerProgress) -> None:
    log = state.log
    if progress.state == PROBE and not progress.paused:
        entries = log.slice(progress.next_index, min(MAX_PROBE_BYTES, state.config.append_max_bytes))
        is_small = not entries or len(entries[0].payload) <= MAX_PROBE_BYTES
        _send_append(state, peer_id, progress, entries if is_small else ())

    while progress.state == REPLICATE and progress.next_index <= log.last_index:
        is_only_on_disk = log.purged_index < progress.next_index < log.first_cached_index
        if is_only_on_disk and not progress.prefetched:
            # The read starts even if the window is full, so that the disk and the link work at the same time.
            log.request_read(progress.next_index, state.config.append_max_bytes)
            return
        if not _can_send(state, progress):
            return
        if progress.prefetched:
            entries = progress.take_prefetched(state.config.append_max_bytes)
        else:
            entries = log.slice(progress.next_index, state.config.append_max_bytes)
        _send_append(state, peer_id, progress, entries)


def _record_awaited_index(leader_state: LeaderState, node_id: int, index: int) -> None:
    """Record that a client or a read on node `node_id` is waiting for `index` to be committed."""
    progress = leader_state.peers.get(node_id)
    if progress is not None:
        progress.awaited_index = max(progress.awaited_index, index)


def _can_send(state: RaftState, progress: PeerProgress) -> bool:
    return progress.can_send(state.config.inflight_max_messages, state.config.inflight_max_bytes)


def _send_append(state: RaftState, peer_id: int, progress: PeerProgress, entries: tuple[Entry, ...]) -> None:
    prev_index = progress.next_index - 1
    if prev_index < state.log.purged_index:
        progress.become_snapshot()
        return

    prev_term = state.log.term(prev_index)
    commit_index = state.commit_index
    time_ms = state.clock.time_ms
    offer_index = _offer_index(state, peer_id, progress, prev_index + len(entries))
    state.send(
        peer_id,
        peer.AppendEntries(
            prev_index, prev_term, commit_index, time_ms, entries, state.boot_nonce, offer_index, progress.attempt
        ),
    )

    progress.sent_commit_index = commit_index
    progress.sent_offer_index = offer_index
    if offer_index:
        state.as_leader.highest_offer_index = max(state.as_leader.highest_offer_index, offer_index)
    if progress.state == PROBE:
        progress.probed_at = state.now
    if entries or progress.state == PROBE:
        size = sum([len(entry.payload) + ENTRY_OVERHEAD_BYTES for entry in entries])
        progress.on_sent(prev_index + len(entries), size)


def _send_heartbeats(state: RaftState, leader_state: LeaderState, receivers: Container[int]) -> None:
    heartbeat = peer.Heartbeat(
        leader_state.reads.current_round, state.commit_index, state.clock.time_ms, boot_nonce=state.boot_nonce
    )
    heartbeat = state.piggyback.fill_heartbeat(heartbeat, state.now)
    for peer_id, progress in leader_state.peers.items():
        if peer_id in receivers:
            state.send(peer_id, heartbeat)
            if progress.match_index >= state.commit_index:
                progress.sent_commit_index = state.commit_index


# ---------------------------------------------------------------- CheckQuorum


def last_quorum_contact_at(state: RaftState) -> int:
    """The latest time such that a quorum of voters has replied at or after it in this term."""
    leader_state = state.as_leader
    reply_times = {peer_id: progress.replied_at for peer_id, progress in leader_state.peers.items()}
    reply_times[state.node_id] = state.now
    return quorum.quorum_value(state.membership.voters, state.membership.outgoing, reply_times)
