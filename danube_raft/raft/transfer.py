"""Leadership transfer (§3.10 of the Raft dissertation).

- During a transfer the leader refuses proposals, so that its log stops growing, and goes on replicating. Once
  the target has the whole log on disk, the leader sends it TimeoutNow. The target then campaigns at once,
  without pre-votes. Its RequestVote is marked as `transfer`, so voters do not ignore it although they have
  contact with a leader.
- TimeoutNow may be lost, so the leader repeats it with every heartbeat. In a newer term a late TimeoutNow is
  stale and has no effect. In the same term it only starts an election that could have happened anyway.
- After the shortest election timeout the leader gives up and accepts proposals again. Reads are confirmed all
  the time: a quorum that replies to heartbeats of this term has elected no other leader.
- If the leader is low on disk space, it hands over only to a voter that has reported in this term that it has
  enough. Otherwise leadership would go round for ever among nodes that are all low.
- The target is never a learner, a passive peer (which must not campaign), a silent peer, or one
  that needs a snapshot.
- Only one transfer runs at a time. A second request for the same target joins it; one for another target is
  refused.
"""

from __future__ import annotations

from danube_raft.raft.output import Refusal
from danube_raft.raft.progress import REPLICATE, SNAPSHOT
from danube_raft.raft.state import LeaderState, RaftState, Transfer
from danube_raft.wire import peer

TRANSFERRING = "transferring"


def begin(state: RaftState, to: int) -> Refusal | None:
    """Begin a transfer to `to`. Refused as unfit, or as transferring if one to another node is under way."""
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
    fit = [
        to for to, progress in lead.peers.items() if progress.low_space in roomy and _is_fit(state, lead, to)
    ]
    # Prefer peers that replicate. A node that stopped less than an election timeout ago still counts as fit, but the leader only probes it.
    return max(
        fit, key=lambda to: (lead.peers[to].state == REPLICATE, lead.peers[to].counted_index, -to), default=0
    )


def advance(state: RaftState, lead: LeaderState) -> None:
    """Send TimeoutNow to the target if it has the whole log on disk."""
    transfer = lead.transfer
    if transfer is not None and lead.peers[transfer.to].counted_index == state.log.last_index:
        state.send(transfer.to, peer.TimeoutNow())


def acked(state: RaftState, lead: LeaderState, sender: int) -> None:
    """`sender` has acknowledged entries: it may be the target, and have the whole log now."""
    if lead.transfer is not None and lead.transfer.to == sender:
        advance(state, lead)


def tick(state: RaftState, lead: LeaderState) -> None:
    """With every heartbeat: repeat TimeoutNow, or give the transfer up."""
    if lead.transfer is not None and state.now >= lead.transfer.until:
        lead.transfer = None
        if state.node_id not in state.membership.voters and not state.membership.outgoing:
            # This leader was removed, and its target does not campaign: the voters elect one of themselves.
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
