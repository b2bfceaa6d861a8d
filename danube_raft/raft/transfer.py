"""Leadership transfer (§3.10 of the Raft dissertation).

- During a transfer, the leader rejects proposals so that its log stops growing, and continues to replicate. Once the
  target has the whole log on disk, the leader sends it TimeoutNow. The target then campaigns immediately, without
  Pre-Vote. Its RequestVote is marked `transfer`, so voters process it even though they are in contact with a leader.
- TimeoutNow may be lost, so the leader resends it with every heartbeat. A delayed TimeoutNow is ignored in a newer
  term. In the same term, it only starts an election that could have happened anyway.
- After the minimum election timeout, the leader aborts the transfer and accepts proposals again. It confirms reads
  throughout, because a quorum that replies to a heartbeat in this term had not elected a newer leader when it was sent.
- A leader that is low on disk space transfers only to a voter that has reported enough space in this term. Otherwise
  leadership would circulate forever among nodes that are all low on space.
- The target is never a learner, a passive peer (which must not campaign), an unresponsive peer, or a peer that needs a
  snapshot.
- Only one transfer runs at a time. A second request for the same target joins it, and a request for another target is
  rejected.
"""

from __future__ import annotations

from danube_raft.raft.output import Refusal
from danube_raft.raft.progress import REPLICATE, SNAPSHOT
from danube_raft.raft.state import LeaderState, RaftState, Transfer
from danube_raft.wire import peer

TRANSFERRING = "transferring"


def begin(state: RaftState, to: int) -> Refusal | None:
    """Start a transfer to `to`. Rejected as unfit, or as transferring if a transfer to another node is in progress."""
    lead = state.leading
    if lead.transfer is not None:
        return None if lead.transfer.to == to else Refusal(TRANSFERRING, lead.transfer.to)
    if not _is_fit(state, lead, to):
        return Refusal("unfit", 0)
    lead.transfer = Transfer(to, state.now + state.config.election_min_ms)
    advance(state, lead)
    return None


def successor(state: RaftState, *, unreported: bool) -> int:
    """The most up-to-date voter that can take over and has disk space; 0: there is none.

    `unreported`: include voters that have not reported their disk space in this term.
    """
    lead = state.leading
    roomy = (False, None) if unreported else (False,)
    fit = [to for to, progress in lead.peers.items() if progress.low_space in roomy and _is_fit(state, lead, to)]
    # Prefer peers in the replicate state. A node that stopped less than an election timeout ago still counts as fit,
    # but is only being probed.
    return max(fit, key=lambda to: (lead.peers[to].state == REPLICATE, lead.peers[to].counted_index, -to), default=0)


def advance(state: RaftState, lead: LeaderState) -> None:
    """Send TimeoutNow to the target if it has the whole log on disk."""
    transfer = lead.transfer
    if transfer is not None and lead.peers[transfer.to].counted_index == state.log.last_index:
        state.send(transfer.to, peer.TimeoutNow())


def acked(state: RaftState, lead: LeaderState, sender: int) -> None:
    """Handle an ack from `sender`, which may be the target and may now have the whole log."""
    if lead.transfer is not None and lead.transfer.to == sender:
        advance(state, lead)


def tick(state: RaftState, lead: LeaderState) -> None:
    """Called with every heartbeat: resend TimeoutNow, or abort the transfer after its deadline."""
    if lead.transfer is not None and state.now >= lead.transfer.until:
        lead.transfer = None
        if state.node_id not in state.membership.voters and not state.membership.outgoing:
            # This leader was removed and its target has not campaigned. Step down so that the voters elect a leader.
            state.follow(state.term, 0)
            return
    advance(state, lead)


def _is_fit(state: RaftState, lead: LeaderState, to: int) -> bool:
    progress = lead.peers.get(to)
    return (
        progress is not None
        and to in state.membership.voters
        and progress.counted_index > 0
        and progress.state != SNAPSHOT
        and state.now - progress.replied_at < state.config.election_min_ms
    )
