"""Step 3 of `succession.py`, second half: adds up for how long each rival has outranked the leader.

One ranking proves little: a link may stall once, and TCP restores the links of a follower at different times. The
leader therefore leaves only when the evidence for one rival reaches the *confirmation time*, which is 3 s by default.
Evidence grows with each reply of the rival, not with the clock, so a single stall cannot complete it.

    the rival                    its evidence grows    and outlasts a recovery for
    serves more voters           with its replies      no time
    commits faster               three times as fast   the confirmation time
    would end an outage          as above              `MEMORY_MS`

A leader that is starved of CPU does not wait for replies. A *round* is the interval between two urgent pings.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from danube_raft.node.consensus.leadership.leader_ranking import LeaderRanking
from danube_raft.node.consensus.leadership.observation import Observation

CONFIRMATION_ROUNDS = 20
MAX_ROUNDS_PER_REPLY = 3
"""One reply counts for at most this long, however late it is."""
QUORUM_SPEED_UP = 3
"""A leader that delays every write leaves this many times sooner than a leader that misses one voter."""
DISTURBANCE_ROUNDS = 5
"""Pauses within this time are a single disturbance. A rival that pauses too needs this long to notice that."""
MEMORY_MS = 10_000
"""Outages within this time add up, so that a flapping link counts too. A leader that serves this long has helped."""


@dataclass
class _RivalEvidence:
    """The evidence that one rival would be the better leader."""

    counted_until: int
    """The arrival of the rival's last reply that `total_ms` includes."""
    total_ms: int = 0
    expires_at: int = 0
    """Until then, the evidence is kept even while the rival does not outrank the leader."""


class Evidence:
    """The evidence against the leader of one term."""

    def __init__(self, ping_interval_ms: int) -> None:
        self._round_ms = ping_interval_ms
        self._confirmation_ms = CONFIRMATION_ROUNDS * ping_interval_ms
        self._max_ms_per_reply = MAX_ROUNDS_PER_REPLY * ping_interval_ms
        self._disturbance_ms = DISTURBANCE_ROUNDS * ping_interval_ms
        self._by_rival: dict[int, _RivalEvidence] = {}

    def expire(self, now: int, better_ids: Collection[int] = (), unsteady_ids: Collection[int] = ()) -> None:
        """Drop outdated evidence for the rivals that no longer outrank the leader. The IDs are from the ranking."""
        for rival_id in self._by_rival.keys() - better_ids:
            # Stalls that are far apart must not add up.
            has_expired = now >= self._by_rival[rival_id].expires_at
            # If the rival loses packets to a follower too, that follower may have caused the leader's outages.
            is_discredited = rival_id in unsteady_ids
            if has_expired or is_discredited:
                del self._by_rival[rival_id]

    def add(self, observation: Observation, ranking: LeaderRanking, outranked_ms: int, *, is_outage: bool) -> None:
        """Count the new replies of the rivals that outrank the leader. It has been outranked for `outranked_ms`."""
        keeps_pausing = self._keeps_pausing(observation, outranked_ms)
        for rival_id in ranking.better_ids:
            replied_at = observation.replied_at[rival_id]
            commits_faster = ranking.commits_faster(rival_id)
            # On a busy host, short pauses are common. If all nodes are starved, the rival's pauses are about as long.
            is_starved = keeps_pausing and ranking.is_long_pause(observation.pause_ms, rival_id)
            # New evidence starts at this reply, because the time before a fault must not count against the leader.
            evidence = self._by_rival.setdefault(rival_id, _RivalEvidence(counted_until=replied_at))

            uncounted_ms = max(0, replied_at - evidence.counted_until)
            evidence.counted_until += uncounted_ms
            evidence.total_ms += self._weigh_ms(uncounted_ms, commits_faster=commits_faster, is_starved=is_starved)

            # The expiry never moves back, or a link that is slow while it recovers would erase its outage.
            if is_outage:
                # A flapping link looks healthy between its outages, so they must add up.
                evidence.expires_at = max(evidence.expires_at, observation.now + MEMORY_MS)
            if commits_faster:
                # A leader that loses packets looks healthy whenever a few pings in a row pass.
                evidence.expires_at = max(evidence.expires_at, replied_at + self._confirmation_ms)

    def _weigh_ms(self, uncounted_ms: int, *, commits_faster: bool, is_starved: bool) -> int:
        """How much the evidence grows if a rival's newest reply arrived `uncounted_ms` after the last counted reply."""
        weight_ms = min(uncounted_ms, self._max_ms_per_reply)
        if not commits_faster:
            return weight_ms
        if is_starved:
            # A starved leader reads the replies to its pings seconds late, so it cannot wait for them.
            return self._confirmation_ms
        return QUORUM_SPEED_UP * weight_ms

    def _keeps_pausing(self, observation: Observation, outranked_ms: int) -> bool:
        """Whether the leader's process has just paused again, as under a small CPU quota."""
        has_just_resumed = observation.running_ms == 0
        # One pause must not cost a term, however long it is.
        has_paused_before = observation.pausing_ms > observation.pause_ms
        # This time starts at the first pause, because the rankings show a starvation only after several pauses.
        is_new_disturbance = observation.pausing_ms >= self._disturbance_ms
        # The earlier pauses may have been harmless, as on a busy host.
        was_outranked_before = outranked_ms >= self._round_ms
        return has_just_resumed and has_paused_before and is_new_disturbance and was_outranked_before

    def is_conclusive(self, better_ids: Collection[int]) -> bool:
        """Whether one of the rivals that were just added has outranked the leader for the confirmation time."""
        return any(self._by_rival[rival_id].total_ms >= self._confirmation_ms for rival_id in better_ids)

    def clear(self) -> None:
        self._by_rival.clear()
