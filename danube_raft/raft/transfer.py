"""Leadership transfer (§3.10 of the Raft dissertation).

- During a transfer, the leader rejects proposals so that its log stops growing, and continues to replicate. Once the
  target has the whole log on disk, the leader sends it TimeoutNow. The target then campaigns immediately, without
  Pre-Vote. Its RequestVote is marked `transfer`, so voters process it even though they are in contact with a leader.
- A leader with a slow network or CPU sends TimeoutNow at once, because each round trip prolongs the fault, and the
  others have a quorum without it. If the target lacks entries, a voter that has them rejects it and campaigns instead.
- TimeoutNow may be lost, so the leader resends it with every heartbeat. A delayed TimeoutNow is ignored in a newer
  term. In the same term, it only starts an election that could have happened anyway.
- After the minimum election timeout, the leader aborts the transfer and accepts proposals again. It confirms reads
  throughout, because a quorum that replies to a heartbeat in this term had not elected a newer leader when it was sent.
- A leader that is low on space transfers only to a voter that has reported free space in this term. Otherwise
  leadership would circulate forever among nodes that are all low on space.
- The target is never a learner, a passive peer (which must not campaign), an unresponsive peer, or a peer that needs a
  snapshot.
- Only one transfer runs at a time. A second request for the same target joins it, and a request for another target is
  rejected.
"""

from __future__ import annotations

from danube_raft.raft.output import Rejection
from danube_raft.raft.progress import REPLICATE, SNAPSHOT
from danube_raft.raft.state import LeadershipTransfer, LeaderState, RaftState
from danube_raft.wire import peer

TRANSFERRING = "transferring"
_SLOW_LEADER_CAUSES = (peer.SLOW_NETWORK, peer.SLOW_CPU)


def start(state: RaftState, target_id: int, cause: str = "") -> Rejection | None:
    """Start a transfer to `target_id`. `cause` is as in `peer.TimeoutNow`.

    Rejected as unfit, or as transferring if a transfer to another node is in progress.
    """
    leader_state = state.as_leader
    if pending := leader_state.transfer:
        return None if pending.target == target_id else Rejection(TRANSFERRING, pending.target)
    if not _is_eligible_transfer_target(state, leader_state, target_id, cause):
        return Rejection("unfit", 0)

    deadline = state.now + state.config.election_min_ms
    leader_state.transfer = LeadershipTransfer(target_id, deadline, cause)
    state.last_transfer = leader_state.transfer
    maybe_send_timeout_now(state, leader_state)
    return None


def pick_target(state: RaftState, *, include_unreported: bool) -> int:
    """The most up-to-date eligible voter that is not low on space; 0: there is none.

    `include_unreported`: include voters that have not reported their disk space in this term.
    """
    leader_state = state.as_leader
    accepted_reports = (False, None) if include_unreported else (False,)
    # Prefer peers in the replicate state. A node that stopped less than an election timeout ago still counts as
    # eligible, but is only being probed.
    ranks = {
        peer_id: (progress.state == REPLICATE, progress.quorum_match_index, -peer_id)
        for peer_id, progress in leader_state.peers.items()
        if progress.low_space in accepted_reports and _is_eligible_transfer_target(state, leader_state, peer_id)
    }
    return max(ranks, key=ranks.__getitem__, default=0)


def maybe_send_timeout_now(state: RaftState, leader_state: LeaderState) -> None:
    """Send TimeoutNow to the target if it has the whole log on disk, or if this leader is too slow to wait for that."""
    transfer = leader_state.transfer
    if transfer is None:
        return
    is_leader_slow = transfer.cause in _SLOW_LEADER_CAUSES
    if is_leader_slow or leader_state.peers[transfer.target].quorum_match_index == state.log.last_index:
        state.send(transfer.target, peer.TimeoutNow(transfer.cause))


def on_ack(state: RaftState, leader_state: LeaderState, sender: int) -> None:
    """Handle an ack from `sender`, which may be the target and may now have the whole log."""
    if leader_state.transfer is not None and leader_state.transfer.target == sender:
        maybe_send_timeout_now(state, leader_state)


def tick(state: RaftState, leader_state: LeaderState) -> None:
    """Called with every heartbeat: resend TimeoutNow, or abort the transfer after its deadline."""
    if leader_state.transfer is not None and state.now >= leader_state.transfer.deadline:
        leader_state.transfer = None
        if state.node_id not in state.membership.voters and not state.membership.outgoing:
            # This leader was removed and its target has not campaigned. Step down so that the voters elect a leader.
            state.become_follower(state.term, 0)
            return
    maybe_send_timeout_now(state, leader_state)


def _is_eligible_transfer_target(state: RaftState, leader_state: LeaderState, peer_id: int, cause: str = "") -> bool:
    progress = leader_state.peers.get(peer_id)
    return (
        progress is not None
        and peer_id in state.membership.voters
        and progress.quorum_match_index > 0
        and progress.state != SNAPSHOT
        # A slow leader is itself the reason for late replies.
        and (state.now - progress.replied_at < state.config.election_min_ms or cause in _SLOW_LEADER_CAUSES)
    )
