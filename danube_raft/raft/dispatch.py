"""Message dispatch: first by term, then by the tables role × message and role × timer.

- A message with a newer term makes this node a follower in that term, whatever its role (§5.1 of the Raft paper). There
  are two exceptions. A RequestPreVote changes nothing. A RequestVote is ignored while this node is in contact with a
  leader, so that a previously partitioned node cannot disrupt the cluster, unless it is marked `transfer`.
- A request with an older term has no effect. The reply carries the newer term, which makes the sender step down.
- Messages of the current term go through `MESSAGE_HANDLERS`. So do the two Pre-Vote messages, which concern the next
  term, even if their sender's term is older: without the newer term in the reply, a lagging node could never win an
  election.
- A reply counts toward a quorum only in the boot that sent its request. The term does not ensure that, because a node
  whose disk was reverted can campaign in the same term again, with another log. An earlier vote would then vouch for a
  log that the voter has not seen, an ack for entries that the follower does not have, and a heartbeat reply for a read
  that arrived later. Each of these replies therefore echoes the boot nonce of its request (`COUNTED_REPLIES`).
- Every role has a row for every Raft message. `_ignore` marks a message that has no effect in that role.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from danube_raft.raft import candidate, follower, leader
from danube_raft.raft.state import CANDIDATE, FOLLOWER, LEADER, PRE_CANDIDATE, RaftState
from danube_raft.wire import peer

Handler = Callable[[RaftState, peer.Header, Any], None]


def _ignore(state: RaftState, header: peer.Header, message: peer.Message) -> None:
    """Ignore a message that is stale, or meant for a role that this node has left."""


MESSAGE_HANDLERS: dict[str, dict[type[peer.Message], Handler]] = {
    FOLLOWER: {
        peer.RequestPreVote: follower.on_request_pre_vote,
        peer.PreVoteReply: _ignore,
        peer.RequestVote: follower.on_request_vote,
        peer.VoteReply: _ignore,
        peer.AppendEntries: follower.on_append_entries,
        peer.AppendReply: _ignore,
        peer.Heartbeat: follower.on_heartbeat,
        peer.HeartbeatReply: _ignore,
        peer.TimeoutNow: candidate.on_timeout_now,
    },
    PRE_CANDIDATE: {
        peer.RequestPreVote: candidate.on_crossing_pre_vote,
        peer.PreVoteReply: candidate.on_pre_vote_reply,
        peer.RequestVote: follower.on_request_vote,
        peer.VoteReply: candidate.on_late_vote_reply,
        peer.AppendEntries: candidate.on_append_entries,
        peer.AppendReply: _ignore,
        peer.Heartbeat: candidate.on_heartbeat,
        peer.HeartbeatReply: _ignore,
        peer.TimeoutNow: candidate.on_timeout_now,
    },
    CANDIDATE: {
        peer.RequestPreVote: candidate.on_request_pre_vote,
        peer.PreVoteReply: _ignore,
        peer.RequestVote: follower.reject_vote,
        peer.VoteReply: candidate.on_vote_reply,
        peer.AppendEntries: candidate.on_append_entries,
        peer.AppendReply: _ignore,
        peer.Heartbeat: candidate.on_heartbeat,
        peer.HeartbeatReply: _ignore,
        peer.TimeoutNow: _ignore,
    },
    LEADER: {
        peer.RequestPreVote: follower.on_request_pre_vote,
        peer.PreVoteReply: _ignore,
        peer.RequestVote: follower.reject_vote,
        peer.VoteReply: _ignore,
        peer.AppendEntries: leader.fail_on_duplicate_leader,
        peer.AppendReply: leader.on_append_reply,
        peer.Heartbeat: leader.fail_on_duplicate_leader,
        peer.HeartbeatReply: leader.on_heartbeat_reply,
        peer.TimeoutNow: leader.fail_on_duplicate_leader,
    },
}

TICK_HANDLERS: dict[str, Callable[[RaftState], None]] = {
    FOLLOWER: candidate.tick_follower,
    PRE_CANDIDATE: candidate.tick_candidate,
    CANDIDATE: candidate.tick_candidate,
    LEADER: leader.tick,
}

RAFT_MESSAGES = frozenset(MESSAGE_HANDLERS[FOLLOWER])
"""The messages that `Core.step` processes. The caller of the core handles all other peer messages."""

COUNTED_REPLIES = frozenset((peer.VoteReply, peer.AppendReply, peer.HeartbeatReply))
"""The replies on which safety depends. A pre-vote only starts an election, and a snapshot's replies only pace it."""

_LEADER_MESSAGES = (peer.AppendEntries, peer.Heartbeat)


def adopt_term(state: RaftState, header: peer.Header, message: peer.Message) -> None:
    """Adopt the newer term of a message, unless it is one of the exceptions above."""
    if isinstance(message, peer.RequestPreVote):
        return
    if isinstance(message, peer.RequestVote) and not message.transfer and state.has_active_leader():
        return
    leader_id = header.sender if isinstance(message, _LEADER_MESSAGES) else 0
    state.become_follower(header.term, leader_id)


def reject_stale_term(state: RaftState, header: peer.Header, message: peer.Message) -> None:
    """Reply to a request with an older term. Only the term in the reply's header matters."""
    if isinstance(message, peer.RequestVote):
        state.send(header.sender, peer.VoteReply(False))
    elif isinstance(message, peer.AppendEntries):
        rejection = peer.AppendReply(
            success=False, match_index=message.prev_index, hint_index=0, hint_term=0, counted=False
        )
        state.send(header.sender, rejection)
    elif isinstance(message, peer.Heartbeat):
        reply = peer.HeartbeatReply(round=message.round, match_index=0, match_term=0, counted=False)
        state.send(header.sender, reply)
