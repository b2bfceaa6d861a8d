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
from danube_raft.raft.output import Refusal
from danube_raft.raft.progress import PeerProgress
from danube_raft.raft.state import LeaderState, RaftState
from danube_raft.wire import peer
from danube_raft.wire.entry import KIND_CONFIGURATION, LEAVING, VOTER, Configuration, pack_configuration

NOT_READY = Refusal("not-ready", 0)
"""No entry of this term is committed yet. Retry shortly."""
CHANGING = Refusal("changing", 0)
"""Another membership change is in progress."""
NO_VOTERS = Refusal("no-voters", 0)


def begin(state: RaftState, lead: LeaderState, wanted: Configuration, wall_ms: int) -> Refusal | None:
    """Change the membership to `wanted`. Returns None if the change has started or there is nothing to change."""
    membership = state.membership
    if lead.transfer is not None:
        return Refusal(transfer.TRANSFERRING, lead.transfer.to)
    if state.commit_index < lead.first_of_term:
        return NOT_READY
    if membership.outgoing or membership.index > state.commit_index:
        return CHANGING
    if wanted.members == membership.configuration.members:
        return None
    if not wanted.voters:
        return NO_VOTERS
    if set(wanted.voters) != set(membership.voters):
        known = {member.node_id for member in wanted.members}
        leaving = [
            member._replace(kind=LEAVING)
            for member in membership.configuration.members
            if member.kind == VOTER and member.node_id not in known
        ]
        wanted = wanted._replace(members=(*wanted.members, *leaving), outgoing=membership.voters)
    _append(state, lead, wanted, wall_ms)
    return None


def bring_up(state: RaftState, lead: LeaderState, node_id: int, *, wanted: bool) -> None:
    """Start or stop replicating to a node that is not yet a member, so that it can catch up."""
    if wanted:
        lead.joining.add(node_id)
        _track(state, lead, node_id)
    else:
        lead.joining.discard(node_id)
        lead.changing = True


def advance(state: RaftState, lead: LeaderState) -> None:
    """Take the next step of a membership change if it is due. Called for every output until the change is complete."""
    membership = state.membership
    if state.commit_index < max(lead.first_of_term, membership.index):
        return
    if membership.outgoing:
        joint = membership.configuration
        members = tuple([member for member in joint.members if member.kind != LEAVING])
        _append(state, lead, Configuration(members, (), joint.history), 0)
        return
    lead.joining -= set(membership.others(state.node_id))
    for gone in sorted(lead.peers.keys() - set(membership.others(state.node_id)) - lead.joining):
        # This heartbeat lets the member learn that its removal is committed.
        heartbeat = peer.Heartbeat(
            lead.reads.number, state.commit_index, state.clock.time_ms, boot_nonce=state.boot_nonce
        )
        state.send(gone, heartbeat)
        del lead.peers[gone]
    if state.node_id in membership.voters:
        lead.changing = False
    elif lead.transfer is None:
        transfer.begin(state, transfer.successor(state, unreported=True))


def _append(state: RaftState, lead: LeaderState, configuration: Configuration, wall_ms: int) -> None:
    lead.changing = True
    state.append_own(KIND_CONFIGURATION, pack_configuration(configuration), wall_ms)
    for node_id in state.membership.others(state.node_id):
        _track(state, lead, node_id)


def _track(state: RaftState, lead: LeaderState, node_id: int) -> None:
    if node_id not in lead.peers:
        lead.peers[node_id] = PeerProgress(state.log.last_index, state.now)
