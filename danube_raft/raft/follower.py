"""The follower role: appends the leader's entries and grants votes (§5.2 to §5.4 of the Raft paper).

- The log is truncated only from the first conflicting entry, never because a message ends before the log does.
  Otherwise a delayed message could erase acknowledged entries.
- Committed entries must match the leader's, so entries up to the commit index are compared and skipped, even if they
  are purged. A conflict means that other nodes have lost committed entries and continued without them. This node then
  stops, because an ack must never cover two different histories. Terms reveal only some conflicts, so the caller
  first compares the logs (`log_comparison.py`). Until then the follower only keeps contact (`follow_unverified`).
- An ack asserts that the entries are durable, so it is held until they are. A rejection asserts nothing about the disk
  and is sent immediately. Its `match_index` is the rejected index, which lets the leader detect a stale rejection, and
  its hint is the entry to probe next (see `Log.find_conflict_by_term`).
- An empty AppendEntries that establishes no new match and starts no new attempt only carries the commit index or a
  commit offer (`commit_offer.py`). The follower does not reply to it, which halves the number of messages per commit.
  If an ack is lost, the next heartbeat reply reports the same match.
- A node votes for at most one candidate per term, whose log must be at least as up-to-date as its own, and holds the
  reply until the vote is durable. Its own membership is irrelevant: a learner that has not yet received its promotion
  must vote, because the candidate may need it for a majority.
- A follower ignores entries while its pending disk writes exceed their limit or a snapshot is being installed. The
  leader resends them.
- A passive node (one whose disk is full) appends nothing, grants no votes and acknowledges no entries, but still learns
  which of its entries are committed. It rejects a mismatching AppendEntries, so that the leader finds the last common
  entry.
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.errors import HistoryConflict
from danube_raft.raft import commit_offer
from danube_raft.raft.progress import RESERVE_FACTOR
from danube_raft.raft.state import RaftState
from danube_raft.wire import peer
from danube_raft.wire.entry import Entry

MAX_PENDING_WRITES = 24_576
"""No receipts are sent beyond this, because a small write takes much more memory than the size of its entries."""


def is_using_reserve(state: RaftState) -> bool:
    """Whether this node is so far ahead of its disk that it will soon receive no more entries (`progress.py`)."""
    writes = state.writes
    config = state.config
    return (
        writes.unacked_bytes >= min(config.inflight_max_bytes, config.unacked_write_max_bytes / RESERVE_FACTOR)
        or len(writes.inflight) >= MAX_PENDING_WRITES / RESERVE_FACTOR
    )


# ---------------------------------------------------------------- the leader's messages


def on_append_entries(state: RaftState, header: peer.Header, message: peer.AppendEntries) -> None:
    """Append the leader's entries, replacing any that conflict. The ack is held until the entries are durable."""
    state.record_leader_contact(header.sender, message.commit_index, message.time_ms)
    if state.pending_snapshot is not None or state.writes.unacked_bytes >= state.config.unacked_write_max_bytes:
        return

    prev_index = message.prev_index
    entries = message.entries
    if prev_index <= state.commit_index:
        already_committed_count = state.commit_index - prev_index
        _check_committed_term(state, header.sender, prev_index, message.prev_term)
        for entry in entries[:already_committed_count]:
            _check_committed_term(state, header.sender, entry.index, entry.term)
        prev_index = state.commit_index
        entries = entries[already_committed_count:]
    elif not state.log.matches(prev_index, message.prev_term):
        _reject_append(state, header, message)
        return

    if state.passive:
        _match_entries_without_append(state, prev_index, entries)
        state.commit_to(min(message.commit_index, state.verified_index))
        return

    # Acknowledge only what this message covers. Committed entries after it are not yet compared with the
    # leader's log.
    last_index = message.prev_index + len(message.entries)
    is_new_match = last_index > state.verified_index
    is_new_attempt = message.attempt > state.accepted_attempt
    should_ack = bool(message.entries) or is_new_match or is_new_attempt

    state.accepted_attempt = message.attempt
    _append_entries(state, entries)
    state.verified_index = max(state.verified_index, last_index)
    state.commit_to(min(message.commit_index, state.verified_index))
    if message.offer_index > state.offer_index:
        state.offer_index = message.offer_index
        commit_offer.commit_offered_entries(state)

    if should_ack:
        # A successful and counted reply, without a hint. Keywords would slow down every write.
        state.send_when_durable(header.sender, peer.AppendReply(True, last_index, 0, 0, True, header.boot_nonce))


def on_heartbeat(state: RaftState, header: peer.Header, message: peer.Heartbeat) -> None:
    """Confirm the leader of this term, and report how far this log is known to match."""
    state.record_leader_contact(header.sender, message.commit_index, message.time_ms)
    state.commit_to(min(message.commit_index, state.verified_index))

    match_index = min(state.verified_index, state.writes.durable_index)
    has_receipt = state.verified_index > match_index and len(state.writes.inflight) < MAX_PENDING_WRITES
    reply = peer.HeartbeatReply(
        message.round,
        match_index,
        state.log.term(match_index),
        not state.passive,
        state.low_space,
        message.time_ms,
        received_index=state.verified_index if has_receipt else 0,
        disk_latency_ms=state.disk.latency_ms(state.now),
        receiver_nonce=header.boot_nonce,
    )
    state.send(header.sender, state.piggyback.exchange(message, reply))


def follow_unverified(state: RaftState, header: peer.Header, message: peer.AppendEntries | peer.Heartbeat) -> None:
    """Follow a leader whose log is not compared with this log yet. Nothing is appended, committed or acknowledged."""
    leader_id = header.sender
    state.become_follower(state.term, leader_id)
    state.forget_leader_log()
    state.record_leader_contact(leader_id, 0, message.time_ms)
    if isinstance(message, peer.Heartbeat):
        reply = peer.HeartbeatReply(
            round=message.round,
            match_index=0,
            match_term=0,
            counted=not state.passive,
            low_space=state.low_space,
            time_ms=message.time_ms,
            disk_latency_ms=state.disk.latency_ms(state.now),
            receiver_nonce=header.boot_nonce,
        )
        state.send(leader_id, reply)


def _append_entries(state: RaftState, entries: tuple[Entry, ...]) -> None:
    log = state.log
    for position, entry in enumerate(entries):
        if entry.index > log.last_index:
            for new_entry in entries[position:]:
                state.append(new_entry)
            return
        if log.term(entry.index) != entry.term:
            state.truncate(entry.index)
            state.append(entry)


def _match_entries_without_append(state: RaftState, prev_index: int, entries: tuple[Entry, ...]) -> None:
    """Find out how far the log of a passive node matches the leader's, without changing it."""
    match_index = prev_index
    for entry in entries:
        if entry.index > state.log.last_index or state.log.term(entry.index) != entry.term:
            break
        match_index = entry.index
    state.verified_index = max(state.verified_index, match_index)


def _reject_append(state: RaftState, header: peer.Header, message: peer.AppendEntries) -> None:
    log = state.log
    hint_index = log.find_conflict_by_term(message.prev_index, message.prev_term)
    hint_index = max(hint_index, state.commit_index)
    reply = peer.AppendReply(
        success=False,
        match_index=message.prev_index,
        hint_index=hint_index,
        hint_term=log.term(hint_index),
        counted=not state.passive,
        receiver_nonce=header.boot_nonce,
        attempt=message.attempt,
    )
    state.send(header.sender, reply)


def _check_committed_term(state: RaftState, leader_id: int, index: int, term: int) -> None:
    """Raise HistoryConflict if the leader's term at a committed index differs from the local term.

    For purged entries, only the last term is known. It is an upper bound for the terms of the earlier entries.
    """
    purged_index = state.log.purged_index
    local_term = state.log.term(max(index, purged_index))
    if term > local_term or (term < local_term and index >= purged_index):
        raise HistoryConflict.at(index, leader_id)


# ---------------------------------------------------------------- votes


def on_request_vote(state: RaftState, header: peer.Header, message: peer.RequestVote) -> None:
    """Grant this term's single vote to a candidate whose log is at least as up-to-date as this node's."""
    can_vote = state.vote == header.sender or (state.vote == 0 and state.leader_id == 0)
    is_up_to_date = state.log.is_up_to_date(message.last_index, message.last_term)
    if not (can_vote and is_up_to_date and not state.passive):
        state.send(header.sender, peer.VoteReply(False))
        if message.transfer and can_vote and state.recent_transfer() is None:
            # The leader has left, and its target may be unable to win, so do not wait for an election timeout.
            state.election_at = min(state.election_at, state.now + state.random_election_backoff_ms())
        return

    if state.vote == 0:
        # A pre-vote that is still in flight must not make this node abandon the term in which it votes.
        state.become_follower(state.term, 0)
        state.set_hard_state(state.term, header.sender)
    if state.election_at != NEVER:
        state.election_at = state.now + state.election_timeout_ms
    state.send_when_durable(header.sender, peer.VoteReply(True, header.boot_nonce))


def on_request_pre_vote(state: RaftState, header: peer.Header, message: peer.RequestPreVote) -> None:
    """Reply whether this node would vote for the sender. Every role replies, and no state changes."""
    granted = (
        message.next_term > state.term
        and not state.passive
        and not state.is_voting
        and not state.has_active_leader()
        and state.log.is_up_to_date(message.last_index, message.last_term)
    )
    state.send(header.sender, peer.PreVoteReply(message.next_term, granted))


def reject_vote(state: RaftState, header: peer.Header, _message: peer.RequestVote) -> None:
    """Reject the request, because this node has voted for itself in this term."""
    state.send(header.sender, peer.VoteReply(False))
