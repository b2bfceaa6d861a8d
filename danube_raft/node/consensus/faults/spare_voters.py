"""Determines how many more voters the cluster can lose, and which nodes may stop.

Invariant: if a node reports `spare_voters` = n ≥ 0, then without any n voters, a quorum remains whose members persist
entries, have caught up, and all reach each other. The same holds without any one node of `stoppable_node_ids`. A report
may be too low at any time. It is too high only until a new fault is detected:

    a closed connection    at once
    a silent voter         election_max_ms; twice that for a link between two other nodes
    a stalled disk         the time of `raft/disk.py`, plus at most election_max_ms
    lost large packets     the time until the next padded ping, plus that for a silent voter

- A voter counts only by its own reply to a ping (`pings/`), and only if it has the same voters.
- During a membership change, the result holds for each set of voters that may still be needed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import permutations

from danube_raft.config import NEVER
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.raft.core import Core
from danube_raft.raft.quorum import count_spare_voters
from danube_raft.wire import local, peer
from danube_raft.wire.status import ConsensusStatus


class SpareVoters(Collaborator):
    """Judges this node's health, and counts the healthy voters."""

    def __init__(self, state: ConsensusState) -> None:
        self.local_messages = {local.TransferLeadership: self._on_shutdown}
        self._state = state
        self._node_id = state.identity.node_id
        self._target_index = 0
        """A commit index of the leader that this node has yet to persist."""
        self._target_set_at = -NEVER
        """When `_target_index` was current."""
        self._caught_up_at = -NEVER
        """This node has persisted everything that it knew to be committed at that time."""
        self._is_stopping = False

    # ---------------------------------------------------------------- this node

    def _on_shutdown(self, message: local.TransferLeadership, now: int) -> None:  # noqa: ARG002
        self._is_stopping = True

    def run_housekeeping(self, core: Core, now: int) -> None:
        if not core.leader_id:
            return
        persisted_index = min(core.commit_index, core.log.durable_index)
        if persisted_index < self._target_index:
            return

        # The core has no commit index of a leader until the history check has passed.
        knows_leader_commit = core.role == "leader" or core.log.leader_commit_index
        if knows_leader_commit:
            self._target_index = max(core.commit_index, core.log.leader_commit_index)
            self._caught_up_at = now if persisted_index >= self._target_index else self._target_set_at
            self._target_set_at = now

    def _is_healthy(self, core: Core, now: int) -> bool:
        # A target is set when the previous one is reached, so `_caught_up_at` can be two writes old.
        has_caught_up = core.role == "leader" or now - self._caught_up_at <= 2 * core.disk.limit_ms
        return (
            bool(core.leader_id)
            and has_caught_up
            and self._state.is_kv_state_loaded
            and not (core.passive or self._is_stopping or core.disk.is_stalled(now))
        )

    def build_reply(self, core: Core, ping_time_ms: int, now: int) -> peer.VoterState:
        """Return this node's state, without the latencies."""
        group = self._best_group(core, self._healthy_groups(core, now)) if core.role == "leader" else ()
        is_quorum = group and count_spare_voters(_voter_sets(core), group) >= 0
        return peer.VoterState(
            time_ms=ping_time_ms,
            is_healthy=self._is_healthy(core, now),
            disk_latency_ms=-1 if core.passive else core.disk.last_latency_ms,
            voter_ids=_voter_ids(core),
            reached_ids=tuple(self.recent_replies(now)),
            counted_ids=group if is_quorum else (),
        )

    def recent_replies(self, now: int) -> dict[int, peer.VoterState]:
        pings = self._state.pings.items()
        return {key: each.reply for key, each in pings if each.reply and each.is_reached(now)}

    # ---------------------------------------------------------------- the result

    def _healthy_groups(self, core: Core, now: int) -> set[tuple[int, ...]]:
        """Groups of healthy voters that all reach each other. Every such group is part of one of them."""
        replies = self.recent_replies(now)
        voter_ids = _voter_ids(core)
        links = {
            node_id: reply.reached_ids
            for node_id, reply in replies.items()
            if reply.is_healthy and reply.voter_ids == voter_ids and core.leader_id
        }
        if self._is_healthy(core, now):
            links[self._node_id] = tuple(replies)
        return set(_find_cliques(tuple(node_id for node_id in voter_ids if node_id in links), links))

    @staticmethod
    def _best_group(core: Core, groups: Collection[tuple[int, ...]]) -> tuple[int, ...]:
        return max(groups, key=lambda ids: (count_spare_voters(_voter_sets(core), ids), core.leader_id in ids, ids))

    def _is_counted_by_leader(self, core: Core, now: int) -> bool:
        """Both ends of a cut link regard the other as missing, so the leader decides which of them does not count."""
        if core.role == "leader" or not {self._node_id, core.leader_id} <= set(_voter_ids(core)):
            return True
        reply = self.recent_replies(now).get(core.leader_id)
        return reply is not None and (self._node_id in reply.counted_ids or not reply.counted_ids)

    def report(self, core: Core, now: int) -> ConsensusStatus:
        voter_sets = _voter_sets(core)
        status: ConsensusStatus = {
            "voters": len(core.configuration.voters),
            "is_replicating": self._is_healthy(core, now) and self._is_counted_by_leader(core, now),
        }
        groups = self._healthy_groups(core, now)
        best_group = self._best_group(core, groups)
        status["spare_voters"] = count_spare_voters(voter_sets, best_group)
        status["healthy_voter_ids"] = list(best_group)
        status["stoppable_node_ids"] = [
            member.node_id
            for member in core.configuration.members
            if any(count_spare_voters(voter_sets, {*group} - {member.node_id}) >= 0 for group in groups)
        ]
        return status


def _voter_ids(core: Core) -> tuple[int, ...]:
    return tuple(sorted({*core.configuration.voters, *core.configuration.outgoing}))


def _voter_sets(core: Core) -> tuple[tuple[int, ...], ...]:
    """The committed configuration is included, because a new leader may revert to it."""
    _, committed = core.membership.committed
    return core.configuration.voters, core.configuration.outgoing, committed.voters, committed.outgoing


def _find_cliques(node_ids: tuple[int, ...], links: Mapping[int, Collection[int]]) -> Iterator[tuple[int, ...]]:
    """Yield subsets in which each node has a link to every other, including all maximal subsets."""
    cut_link = next((pair for pair in permutations(node_ids, 2) if pair[1] not in links[pair[0]]), None)
    if cut_link is None:
        yield node_ids
        return
    for dropped_id in cut_link:
        yield from _find_cliques(tuple(node_id for node_id in node_ids if node_id != dropped_id), links)
