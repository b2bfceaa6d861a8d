"""Commit offers: a follower commits an entry as soon as its own durable copy completes a quorum.

In plain Raft a follower learns of a commit one round trip after its ack. Instead, the leader calculates what it could
commit if a waiting follower had acknowledged everything sent to it, and sends that index as an *offer*. With three
voters, that is the leader's own durable index. A write at a follower then takes one round trip instead of two.

Invariant 1 (commit): if a node in term T commits index i by an offer, then entry i has term T, and a quorum of the
leader's configuration made it durable while in term T.

    Those are the premises of Raft's own commit rule. The proof of Leader Completeness (§5.4.3 of the Raft paper) uses
    only these premises, and not that the leader has received the acks. They hold because:
    - The offer counts the leader's durable copy, acks of term T, and the receiver. It is valid only for that node ID.
    - The receiver counts only entries that are durable and that match this leader's log.
    - It discards the offer when it leaves term T, so it has not voted in a later term without the entry.
    - It checks the term of the entry, because its durable log may end among older entries (Figure 8 of the paper).
    - There is no offer while a configuration is uncommitted, so the leader still commits each configuration first. An
      offer that is delayed past a later change is harmless, because the joint configuration follows entry i in the log
      and no leader is elected without the old voters until it is committed.

Invariant 2 (reads): a read index is at least every index that any node had committed when the read arrived.

    A follower may now commit before the leader, but only up to an offer that was already sent. The read index is
    therefore at least the highest offer of this term. What followers committed in earlier terms precedes the leader's
    no-op, by Invariant 1.

A read index may thus be uncommitted. If the leader fails, the log may never reach it, so a kv-server requests a new
read index from the next leader.

`tests/model/commit_offer.pml` checks both invariants exhaustively, within small bounds.
"""

from __future__ import annotations

from danube_raft.raft import quorum
from danube_raft.raft.state import RaftState


def offerable_index(state: RaftState, peer_id: int, sent_index: int, local_index: int) -> int:
    """On a leader: the last index that a quorum holds once `peer_id` has `sent_index` and this node has `local_index`.

    Returns 0 if nothing may be offered.
    """
    membership = state.membership
    if membership.index > state.commit_index:
        return 0
    match_indexes = {node_id: progress.quorum_match_index for node_id, progress in state.as_leader.peers.items()}
    match_indexes[peer_id] = sent_index
    match_indexes[state.node_id] = local_index
    return quorum.quorum_value(membership.voters, membership.outgoing, match_indexes)


def min_read_index(state: RaftState) -> int:
    """On a leader: the last index that this node or a follower may have committed in this term."""
    return max(state.commit_index, state.as_leader.highest_offer_index)


def commit_offered_entries(state: RaftState) -> None:
    """On a follower: commit the offered entries that are durable here."""
    index = min(state.offer_index, state.verified_index, state.writes.durable_index)
    if index > state.commit_index and state.log.term(index) == state.term:
        state.commit_to(index)
