"""Step 3 of `succession.py`, second half: adds up for how long each rival has outranked the leader.

One ranking proves little: a link may stall once, and TCP restores the links of a follower at different times. The
leader therefore leaves only when the evidence for one rival reaches the *confirmation time*, which is 3 s by default.
Evidence grows with each reply of the rival, not with the clock, so a single stall of a link cannot complete it.

    the rival                    its evidence grows    and outlasts a recovery for
    serves more voters           with its replies      no time
    commits faster               three times as fast   the confirmation time
    would end an outage          as above              `MEMORY_MS`

A leader that is starved of CPU reads the replies seconds late, so its own pauses count as evidence too. A lasting
series of pauses completes the evidence at once. A *round* is the interval between two urgent pings.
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
"""A shorter series of pauses is a single disturbance. If rivals pause too, their reports may not have arrived yet."""
MEMORY_MS = 10_000
"""Outages within this time add up, so that a flapping link counts too. A leader that serves this long has helped."""


@dataclass
class _RivalEvidence:
    """The evidence that one rival would be the better leader."""

    counted_until: int
    """The arrival of the rival's last reply, or the end of the leader's last pause, that `total_ms` includes."""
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

    def add(self, observation: Observation, ranking: LeaderRanking, *, is_outage: bool) -> None:
        """Count the new replies of the rivals that outrank the leader, or the pause that the leader has just had."""
        # A shorter pause leaves time to read a reply in each round.
        has_missed_round = observation.running_ms == 0 and observation.pause_ms > self._round_ms
        for rival_id in ranking.better_ids:
            replied_at = observation.replied_at[rival_id]
            commits_faster = ranking.commits_faster(rival_id)
            is_new = rival_id not in self._by_rival
            # New evidence starts at this reply, because the time before a fault must not count against the leader.
            evidence = self._by_rival.setdefault(rival_id, _RivalEvidence(counted_until=replied_at))

            if has_missed_round:
                added_ms = self._count_pause(evidence, observation, is_new=is_new)
            else:
                added_ms = self._count_reply(evidence, replied_at)
            if commits_faster:
                added_ms *= QUORUM_SPEED_UP
            evidence.total_ms += added_ms
            if commits_faster and self._is_starved(observation, ranking, rival_id):
                evidence.total_ms = self._confirmation_ms

            # The expiry never moves back, or a link that is slow while it recovers would erase its outage.
            if is_outage:
                # A flapping link looks healthy between its outages, so they must add up.
                evidence.expires_at = max(evidence.expires_at, observation.now + MEMORY_MS)
            if commits_faster:
                # A leader that loses packets looks healthy whenever a few pings in a row pass.
                evidence.expires_at = max(evidence.expires_at, replied_at + self._confirmation_ms)

    def _count_reply(self, evidence: _RivalEvidence, replied_at: int) -> int:
        """Mark the time until a rival's newest reply as counted, and return how much of it is evidence."""
        uncounted_ms = max(0, replied_at - evidence.counted_until)
        evidence.counted_until += uncounted_ms
        return min(uncounted_ms, self._max_ms_per_reply)

    def _count_pause(self, evidence: _RivalEvidence, observation: Observation, *, is_new: bool) -> int:
        """Mark the time until the end of the leader's pause as counted, and return how much of it is evidence."""
        uncounted_ms = observation.now - evidence.counted_until
        evidence.counted_until = observation.now
        # The pause may have started a round before the timer that it has delayed.
        pause_ms = observation.pause_ms + self._round_ms
        if is_new:
            # However long it is, a first pause counts like one reply, so that it alone does not cost a term.
            return min(pause_ms, self._max_ms_per_reply)
        return min(pause_ms, uncounted_ms)

    def _is_starved(self, observation: Observation, ranking: LeaderRanking, rival_id: int) -> bool:
        """Whether the leader's process keeps pausing, as under a small CPU quota, and the rival's does not."""
        has_just_resumed = observation.running_ms == 0
        # If all nodes are starved, the rival's pauses are about as long.
        is_clearly_longer = ranking.is_pause_clearly_longer(observation.pause_ms, rival_id)
        # On a busy host, short pauses are common, and their series may never end.
        has_long_pause_recurred = observation.earlier_long_pause_age_ms <= self._confirmation_ms
        # A series starts before the evidence does, because a ranking shows a starvation only after several pauses.
        is_series_lasting = observation.pause_series_ms >= self._disturbance_ms
        return has_just_resumed and is_clearly_longer and has_long_pause_recurred and is_series_lasting

    def is_conclusive(self, better_ids: Collection[int]) -> bool:
        """Whether one of the rivals that were just added has outranked the leader for the confirmation time."""
        return any(self._by_rival[rival_id].total_ms >= self._confirmation_ms for rival_id in better_ids)

    def clear(self) -> None:
        self._by_rival.clear()
