"""Decides when a leader leaves because of a fault. Progress, not heartbeats, keeps a leader.

Promise: if a quorum of voters is healthy and connected among itself, writes at those voters resume within seconds.

Several times per second, a leader takes four steps. A *rival* is another voter, which might lead instead.

    1. observe    update the measurements; is anything slow?      observation.py, traffic.py
    2. rank       which rivals would serve clearly better?        leader_ranking.py, reported_links.py
    3. weigh      have they shown that for long enough?           backoff.py, evidence.py
    4. transfer   to which of them, and with which cause?         transfer.py

A leader whose disk is nearly full leaves too. Safety does not depend on this package, because a transfer is an ordinary
election. It needs only small messages to and from one voter, and without those, CheckQuorum removes the leader.
If a transfer times out, the leader steps down only if its disk is frozen, or its network delays every write too long.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import NamedTuple

from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.leadership.backoff import MIN_BACKOFF_MS, Backoff
from danube_raft.node.consensus.leadership.evidence import Evidence
from danube_raft.node.consensus.leadership.leader_ranking import LeaderRanking, is_outage, is_total_outage, rank_voters
from danube_raft.node.consensus.leadership.observation import Observation, Observer
from danube_raft.node.consensus.leadership.transfer import transfer_to_best_rival
from danube_raft.node.consensus.pings.pinger import Pinger
from danube_raft.raft.core import Core
from danube_raft.wire import local, peer

LOW_SPACE_TRANSFER_INTERVAL_MS = 60_000
"""Each attempt blocks the writes, so a transfer that has failed is not repeated at once."""

log = logging.getLogger("danube_raft.consensus")


class _Leadership(NamedTuple):
    """What this node keeps between two rankings. Each term in which it leads starts afresh."""

    observer: Observer
    backoff: Backoff
    evidence: Evidence


class Succession(Collaborator):
    """`on_planned_transfer` is called with the reason for a transfer that is not due to slowness."""

    def __init__(
        self,
        state: ConsensusState,
        pinger: Pinger,
        describe_node: Callable[[int], str],
        on_planned_transfer: Callable[[str, int], None],
    ) -> None:
        self.observed_raft_messages = {peer.TimeoutNow: self._on_timeout_now}
        self._state = state
        self._pinger = pinger
        self._describe_node = describe_node
        self._on_planned_transfer = on_planned_transfer
        self._leadership: _Leadership | None = None
        self._operator_chosen_term = 0
        """The last term for which an operator has chosen this node as the leader.

        In that term, its distance from a quorum does not count against it (`Observation.accepted_distance_ms`).
        An operator who names the current leader starts no transfer, and so does not change this value.
        """
        self._next_low_space_transfer_at = 0
        self._next_ranking_at = 0

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        if role.role != "leader":
            self._leadership = None
            return
        self._leadership = _Leadership(
            observer=Observer(self._state, self._pinger, now),
            backoff=Backoff(self._state, self._pinger.urgent_interval_ms, now),
            evidence=Evidence(self._pinger.urgent_interval_ms),
        )

    def _on_timeout_now(self, core: Core, header: peer.Header, message: peer.TimeoutNow, now: int) -> None:  # noqa: ARG002
        """Note why the leader transfers to this node, which is about to campaign in the next term."""
        if message.cause == peer.OPERATOR_REQUEST:
            self._operator_chosen_term = header.term + 1
        elif message.cause == peer.SLOW_CPU:
            # A starved leader may have left before any of its replies could carry the backoff.
            self._state.successor_backoff_ms = max(self._state.successor_backoff_ms, MIN_BACKOFF_MS)

    def before_output(self, core: Core, now: int) -> None:
        # The core may have changed its role since the last output.
        if self._leadership is None or core.role != "leader":
            return
        if core.leadership.transfer_target:
            return

        # This node still leads and no transfer is in progress, so a recent transfer has timed out.
        # A transfer fails if its target needs anything from a frozen disk. A starved leader's disk may be frozen too.
        has_transfer_failed = core.leadership.recent_transfer_cause in (peer.STALLED_DISK, peer.SLOW_CPU)
        if has_transfer_failed and core.disk.is_frozen(now):
            core.step_down(now)
            return

        if core.low_space and self._try_low_space_transfer(core, now):
            return

        # With fewer than two other members, every quorum includes this node.
        if now >= self._next_ranking_at and len(self._state.pings) > 1:
            self._next_ranking_at = now + self._pinger.urgent_interval_ms // 2
            self._transfer_if_outranked(core, self._leadership, now)

    def _try_low_space_transfer(self, core: Core, now: int) -> bool:
        """Start a transfer to a voter that has disk space, and return whether it has started."""
        if now < self._next_low_space_transfer_at:
            return False
        # Without a target, the core chooses among the voters that have reported free space.
        rejection = core.transfer_leadership(target_id=0, now=now)
        if rejection is not None:
            return False

        self._next_low_space_transfer_at = now + LOW_SPACE_TRANSFER_INTERVAL_MS
        log.info("transferring leadership: this node's disk is nearly full")
        self._on_planned_transfer("because its disk is nearly full", now)
        return True

    def _transfer_if_outranked(self, core: Core, leadership: _Leadership, now: int) -> None:
        """Take the four steps. A healthy leader stops after the first."""
        observer, backoff, evidence = leadership
        backoff.expire(now)

        observation = observer.observe(
            core,
            now,
            is_outranked=backoff.outranked_since is not None,
            is_chosen_by_operator=core.term == self._operator_chosen_term,
        )
        if observation is None:
            evidence.expire(now)
            return

        ranking = rank_voters(observation, self._state.config)

        # A lossy link may delay TimeoutNow for many seconds, while the heartbeats on another link prevent an election.
        has_transfer_timed_out = core.leadership.recent_transfer_cause == peer.SLOW_NETWORK
        if has_transfer_timed_out and is_total_outage(observation, ranking, self._state.config):
            core.step_down(now)
            return

        if not self._weigh_evidence(backoff, evidence, observation, ranking):
            return

        # If the transfer fails, the next attempt needs new evidence, after a longer backoff.
        backoff.restart(now)
        evidence.clear()
        transfer_to_best_rival(core, observation, ranking, self._pinger.urgent_interval_ms, self._describe_node)

    def _weigh_evidence(
        self, backoff: Backoff, evidence: Evidence, observation: Observation, ranking: LeaderRanking
    ) -> bool:
        """Add a ranking to the evidence against this leader, and return whether the leader has to leave."""
        now = observation.now
        evidence.expire(now, ranking.better_ids, ranking.unsteady_ids)
        if not ranking.better_ids:
            return False

        outranked_ms = backoff.record_outranking(now)
        has_outage = is_outage(observation, ranking, self._state.config)
        if outranked_ms < backoff.choose_wait_ms(observation, ranking, is_outage=has_outage):
            return False

        # Evidence grows with new replies. Urgent pings bring them sooner, and soon displace a single late reply.
        self._pinger.mark_urgent(now)
        evidence.add(observation, ranking, is_outage=has_outage)
        return evidence.is_conclusive(ranking.better_ids)
