"""Membership changes by joint consensus (§6 of the Raft paper).

- A change to the set of voters takes two entries. The first (C_old,new) lists the new members and, as `outgoing`, the
  old voters; from then on, elections and commitment require a majority of each set. Once it is committed, the leader
  appends the second (C_new), which ends joint consensus and drops the leaving members. Each configuration takes effect
  as soon as it is appended. A new leader completes a change that an earlier leader started.
- Only one change is in progress at a time, and none starts before the leader has committed an entry of its own term.
  Otherwise two leaders could act on majorities that do not overlap.
- A leader that is no longer a voter keeps leading, without counting itself, until the change is committed. It then
  transfers leadership.
- A new member catches up before it is added to the configuration. Otherwise the next majority could depend on a node
  with an empty log.
- A removed member still receives the entry that removes it, and is notified that the entry is committed.
"""

from __future__ import annotations

from danube_raft.raft import transfer
from danube_raft.raft.output import Rejection
from danube_raft.raft.progress import PeerProgress
from danube_raft.raft.state import LeaderState, RaftState
from danube_raft.wire import peer
from danube_raft.wire.entry import KIND_CONFIGURATION, LEAVING, VOTER, Configuration, pack_configuration

NOT_READY = Rejection("not-ready", 0)
"""No entry of this term is committed yet. Retry shortly."""
CHANGE_IN_PROGRESS = Rejection("changing", 0)
"""Another membership change is in progress."""
NO_VOTERS = Rejection("no-voters", 0)


def start(state: RaftState, leader_state: LeaderState, target: Configuration, wall_ms: int) -> Rejection | None:
    """Change the membership to `target`. Returns None if the change has started or there is nothing to change."""
    membership = state.membership
    if leader_state.transfer is not None:
        return Rejection(transfer.TRANSFERRING, leader_state.transfer.target)
    if state.commit_index < leader_state.term_start_index:
        return NOT_READY
    if membership.outgoing or membership.index > state.commit_index:
        return CHANGE_IN_PROGRESS

    current = membership.configuration
    has_same_members = (target.members, target.etcd_members) == (current.members, current.etcd_members)
    if has_same_members and target.history == current.history:
        return None
    if not target.voters:
        return NO_VOTERS

    if set(target.voters) != set(membership.voters):
        target_ids = {member.node_id for member in target.members}
        leaving_members = [
            member._replace(kind=LEAVING)
            for member in current.members
            if member.kind == VOTER and member.node_id not in target_ids
        ]
        target = target._replace(members=(*target.members, *leaving_members), outgoing=membership.voters)
    _append_configuration(state, leader_state, target, wall_ms)
    return None


def set_joining(state: RaftState, leader_state: LeaderState, node_id: int, *, is_joining: bool) -> None:
    """Start or stop replicating to a node that is not yet a member, so that it can catch up."""
    if is_joining:
        leader_state.joining_nodes.add(node_id)
        _ensure_peer_progress(state, leader_state, node_id)
    else:
        leader_state.joining_nodes.discard(node_id)
        leader_state.has_pending_change = True


def advance(state: RaftState, leader_state: LeaderState) -> None:
    """Take the next step of a membership change if it is due. Called for every output until the change is complete."""
    membership = state.membership
    if state.commit_index < max(leader_state.term_start_index, membership.index):
        return

    if membership.outgoing:
        joint_configuration = membership.configuration
        members = tuple([member for member in joint_configuration.members if member.kind != LEAVING])
        new_configuration = joint_configuration._replace(members=members, outgoing=())
        _append_configuration(state, leader_state, new_configuration, wall_ms=0)
        return

    peer_ids = set(membership.peer_ids(state.node_id))
    leader_state.joining_nodes -= peer_ids
    for removed_id in sorted(leader_state.peers.keys() - peer_ids - leader_state.joining_nodes):
        # This heartbeat lets the member learn that its removal is committed.
        heartbeat = peer.Heartbeat(
            leader_state.reads.current_round,
            state.commit_index,
            state.clock.time_ms,
            boot_nonce=state.boot_nonce,
        )
        state.send(removed_id, heartbeat)
        del leader_state.peers[removed_id]

    if state.node_id in membership.voters:
        leader_state.has_pending_change = False
    elif leader_state.transfer is None:
        transfer.start(state, transfer.pick_target(state, include_unreported=True))


def _append_configuration(
    state: RaftState, leader_state: LeaderState, configuration: Configuration, wall_ms: int
) -> None:
    leader_state.has_pending_change = True
    state.append_as_leader(KIND_CONFIGURATION, pack_configuration(configuration), wall_ms)
    for node_id in state.membership.peer_ids(state.node_id):
        _ensure_peer_progress(state, leader_state, node_id)


def _ensure_peer_progress(state: RaftState, leader_state: LeaderState, node_id: int) -> None:
    if node_id not in leader_state.peers:
        leader_state.peers[node_id] = PeerProgress(state.log.last_index, state.now)
