"""How long a leader waits before it transfers leadership for the sake of a minority of the voters.

A quorum is served in the meantime, so there is time to tell a bad link of the leader from a fault of the follower:

- The evidence for a rival is the time for which it has served one voter clearly faster. A small gain counts less, and
  the evidence fades slowly, so that a link that fails again and again adds up.
- The evidence is void whenever the rival's link to that voter is unsteady. A follower that loses packets on all links
  therefore never moves the leadership, although one of its links is often better than another by chance.
- The evidence must reach two election timeouts, because after a partition, TCP's backoff restores the links of a
  follower at different times.

Each attempt doubles the required evidence for a while, because a transfer may fail or not last: the rival may be in a
crash loop, and five voters with certain latencies outrank one another in a circle. That never delays the repair of a
new fault, which is one that cuts a voter of a healthy quorum off from a leader that had served all voters.
"""

from __future__ import annotations

from danube_raft.config import Config
from danube_raft.node.consensus.leadership.leader_ranking import LeaderRanking

FADING_DIVISOR = 8
"""Evidence fades this many times slower than it grows."""
BACKOFF_MEMORY_FACTOR = 20
"""The backoff is forgotten if there is no attempt for this multiple of its length."""


class Patience:
    """The evidence of this leadership, and the backoff, which outlasts it."""

    def __init__(self, config: Config) -> None:
        self._round_ms = config.heartbeat_ms
        self._full_gain_ms = config.election_min_ms // 2
        self._min_evidence_ms = config.election_min_ms + config.election_max_ms
        self._evidence_ms: dict[tuple[int, int], int] = {}
        """By rival and voter."""
        self._started_at = self._backoff_ms = self._attempted_at = 0
        self._is_fault_new = False
        """Whether the evidence began to grow well after `start_over`."""

    @property
    def has_evidence(self) -> bool:
        return bool(self._evidence_ms)

    def start_over(self, now: int) -> None:
        """Discard the evidence, because the leader or the voters have changed."""
        self._evidence_ms.clear()
        self._started_at = now

    def choose_successors(self, ranking: LeaderRanking, rival_ids: list[int], now: int) -> list[int]:
        """Count one round of reports. Returns the rivals that have served more voters for long enough."""
        if not self._evidence_ms:
            self._is_fault_new = now - self._started_at > self._min_evidence_ms
        better_ids = list(filter(ranking.serves_more_voters, rival_ids))
        self._count_round(ranking, rival_ids, better_ids)
        if now - self._attempted_at > BACKOFF_MEMORY_FACTOR * self._backoff_ms:
            self._backoff_ms = self._min_evidence_ms
        urgent_ids = [rival for rival in better_ids if self._is_fault_new and ranking.count_gain(rival).healthy > 0]
        successor_ids = self._filter_by_evidence(urgent_ids, self._min_evidence_ms)
        if not successor_ids and (successor_ids := self._filter_by_evidence(better_ids, self._backoff_ms)):
            self._backoff_ms, self._attempted_at = 2 * self._backoff_ms, now
        if successor_ids:
            self.start_over(now)
        return successor_ids

    def _count_round(self, ranking: LeaderRanking, rival_ids: list[int], better_ids: list[int]) -> None:
        evidence_ms = {
            (rival, voter): each - max(1, self._round_ms // FADING_DIVISOR)
            for (rival, voter), each in self._evidence_ms.items()
            if rival in rival_ids and ranking.is_link_steady(rival, voter)
        }
        for rival in better_ids:
            for voter, gain_ms in ranking.list_gains_ms(rival).items():
                if gain_ms > 0 and ranking.is_link_steady(rival, voter):
                    step_ms = self._round_ms * min(gain_ms, self._full_gain_ms) // self._full_gain_ms
                    evidence_ms[rival, voter] = self._evidence_ms.get((rival, voter), 0) + step_ms
        self._evidence_ms = {pair: each for pair, each in evidence_ms.items() if each > 0}

    def _filter_by_evidence(self, rival_ids: list[int], required_ms: int) -> list[int]:
        sufficient_ids = {rival for (rival, _), each in self._evidence_ms.items() if each >= required_ms}
        return [rival for rival in rival_ids if rival in sufficient_ids]
