"""Elections: the pre-candidate and candidate roles (§5.2 of the Raft paper; Pre-Vote: §9.6 of the Raft dissertation).

- A pre-candidate polls the voters on whether they would vote for it in the next term, which changes no voter's state.
  Only with a quorum of granted pre-votes does it become a candidate and increment its term. A partitioned node
  therefore does not drive up the cluster's term.
- A process that exits closes its connections, so a follower treats its leader as unresponsive as soon as the connection
  closes or is refused (`RaftState.lose_leader_contact`). If only that link has failed, Pre-Vote makes this harmless,
  because the other nodes are still in contact with the leader and reject the request.
- If two pre-candidates' requests cross, both would win and split the vote. The higher ID ends its round, but only once
  per term, because the other node may be unable to win.
- The target of a leadership transfer skips Pre-Vote. If that election fails, the next round starts with Pre-Vote again.
- A candidate holds its RequestVote messages until its own vote is durable, and counts that vote only then.
- After a lost election or a split vote, the node retries in `retry_min_ms` to `retry_max_ms`. If no voter rejected it,
  the voters may merely be slow, so the delay doubles each time, up to an election timeout.
- A sole voter campaigns immediately. A node with a frozen disk (`disk.py`) does not campaign.

No timeout has to cover an fsync:

- While a node persists a vote, it neither campaigns nor grants pre-votes. Its timer starts when the vote is durable.
  A candidate that waits for slow voters therefore cannot start another term, and neither can they.
- Afterwards, it waits twice as long again for the other voters, whose disks may be as slow (`vote_settles_at`).
  Otherwise three candidates of five voters could start the next term among themselves before the first has won.
- A candidate does not reply to RequestPreVote until it has requested the votes. The reply would reveal its term, and
  the others would campaign for the next.
- A candidate that has timed out still counts the votes of its term during the following Pre-Vote rounds.
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.raft import follower, leader, quorum
from danube_raft.raft.state import CANDIDATE, FOLLOWER, PRE_CANDIDATE, RaftState
from danube_raft.wire import peer

# ---------------------------------------------------------------- time and disk


def tick_follower(state: RaftState) -> None:
    """Start an election if the leader has been silent for an election timeout."""
    if state.now < state.election_at:
        return
    state.leader_id = 0
    if not state.can_campaign():
        state.election_at = NEVER  # restarted by a leader's message, or when this node may campaign
    elif state.is_voting or state.disk.is_frozen(state.now):
        state.election_at = state.now + state.random_election_backoff_ms()
    else:
        become_pre_candidate(state)


def tick_candidate(state: RaftState) -> None:
    """Start a new round with Pre-Vote, because the previous round was lost or split."""
    if state.now < state.election_at:
        return
    if state.disk.is_frozen(state.now):
        state.election_at = state.now + state.random_election_backoff_ms()
        return

    was_rejected = False in state.votes.values()
    if state.role == CANDIDATE and not was_rejected:
        state.timed_out_elections += 1
    become_pre_candidate(state)


def on_vote_durable(state: RaftState) -> None:
    """Start the timer, because the vote or the requests for votes are sent now. A candidate counts its own vote."""
    state.pending_vote_seq = 0
    if state.leader_id:
        return
    # One long stall says little about the next fsync, so the limit grows with the terms that have had no leader.
    leaderless_term_count = max(state.term - state.log.last_term - 1, 0)
    max_wait_ms = state.config.election_max_ms << min(leaderless_term_count, 8)
    state.vote_settles_at = state.now + min(2 * state.disk.latency_ms(state.now), max_wait_ms)

    if state.role == CANDIDATE:
        state.votes[state.node_id] = True
        backoff_ms = state.random_election_backoff_ms() << min(state.timed_out_elections, 8)
        state.election_at = state.vote_settles_at + min(backoff_ms, state.config.election_max_ms)
        _count_votes(state)
    else:
        state.election_at = max(state.election_at, state.now + state.election_timeout_ms)


def campaign_if_sole_voter(state: RaftState) -> None:
    """Start an election immediately if this node is the sole voter."""
    if (
        state.role == FOLLOWER
        and state.membership.is_sole_voter(state.node_id)
        and state.can_campaign()
        and not state.disk.is_frozen(state.now)
    ):
        become_pre_candidate(state)


def on_timeout_now(state: RaftState, _header: peer.Header, _message: peer.TimeoutNow) -> None:
    """Campaign immediately and skip Pre-Vote, because the leader is transferring leadership to this node."""
    if state.can_campaign() and not state.disk.is_frozen(state.now):
        become_candidate(state, is_transfer=True)


# ---------------------------------------------------------------- requests


def become_pre_candidate(state: RaftState) -> None:
    """Start a Pre-Vote round to find out whether this node could win an election."""
    assert state.can_campaign()
    state.role = PRE_CANDIDATE
    state.leader_id = 0
    state.pre_votes = {state.node_id: True}
    state.election_at = state.now + state.random_election_backoff_ms()
    request = peer.RequestPreVote(state.term + 1, state.log.last_index, state.log.last_term)
    for voter in state.membership.other_voters(state.node_id):
        state.send(voter, request)
    _count_pre_votes(state)


def become_candidate(state: RaftState, is_transfer: bool = False) -> None:
    """Enter the next term, vote for this node, and request the other votes once that vote is durable."""
    state.role = CANDIDATE
    state.leader_id = 0
    state.votes = {}
    state.election_at = NEVER
    state.forget_leader_log()
    state.set_hard_state(state.term + 1, state.node_id)
    request = peer.RequestVote(state.log.last_index, state.log.last_term, is_transfer)
    for voter in state.membership.other_voters(state.node_id):
        state.send_when_durable(voter, request)


def on_crossing_pre_vote(state: RaftState, header: peer.Header, message: peer.RequestPreVote) -> None:
    """Reply to another pre-candidate, and let it go first if it has the lower ID."""
    follower.on_request_pre_vote(state, header, message)
    if (
        header.sender < state.node_id
        and state.yielded_term < message.next_term == state.term + 1
        and state.log.is_up_to_date(message.last_index, message.last_term)
    ):
        state.yielded_term = message.next_term
        # It stays a pre-candidate, because late votes may still elect it in this term.
        state.pre_votes = {}
        state.election_at = state.now + state.random_election_backoff_ms()


def on_request_pre_vote(state: RaftState, header: peer.Header, message: peer.RequestPreVote) -> None:
    """Reply as a follower does, once this candidate has sent its own requests."""
    if not state.pending_vote_seq:
        follower.on_request_pre_vote(state, header, message)


# ---------------------------------------------------------------- replies


def on_pre_vote_reply(state: RaftState, header: peer.Header, message: peer.PreVoteReply) -> None:
    """Count a pre-vote for the next term, unless the round has ended. A reply about any other term is stale."""
    if state.pre_votes and message.next_term == state.term + 1:
        state.pre_votes[header.sender] = message.granted
        _count_pre_votes(state)


def on_vote_reply(state: RaftState, header: peer.Header, message: peer.VoteReply) -> None:
    """Count a granted or rejected vote of this term. A rejection may bring the next round forward."""
    state.votes[header.sender] = message.granted
    if not message.granted and state.election_at != NEVER:
        next_round_at = max(state.now, state.vote_settles_at) + state.random_election_backoff_ms()
        state.election_at = min(state.election_at, next_round_at)
    _count_votes(state)


def on_late_vote_reply(state: RaftState, header: peer.Header, message: peer.VoteReply) -> None:
    """Count a vote at a pre-candidate, unless it has restarted or been a follower since it requested the vote."""
    if state.node_id in state.votes:
        state.votes[header.sender] = message.granted
        _count_votes(state)


def _count_pre_votes(state: RaftState) -> None:
    if quorum.tally(state.membership.voters, state.membership.outgoing, state.pre_votes) == quorum.WON:
        become_candidate(state)


def _count_votes(state: RaftState) -> None:
    if quorum.tally(state.membership.voters, state.membership.outgoing, state.votes) == quorum.WON:
        leader.become_leader(state)


# ---------------------------------------------------------------- another node has won


def on_append_entries(state: RaftState, header: peer.Header, message: peer.AppendEntries) -> None:
    """Follow the leader of this term, and append its entries."""
    state.become_follower(state.term, header.sender)
    follower.on_append_entries(state, header, message)


def on_heartbeat(state: RaftState, header: peer.Header, message: peer.Heartbeat) -> None:
    """Follow the leader of this term, and reply to its heartbeat."""
    state.become_follower(state.term, header.sender)
    follower.on_heartbeat(state, header, message)
