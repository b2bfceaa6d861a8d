"""Step 3 of `succession.py`, first half: how long an outranked leader waits before any evidence against it counts.

Some slowness follows the leadership, and every transfer blocks the writes. So that leadership does not circulate, an
outranked leader announces a backoff in its replies to pings, and its successor inherits it:

    leader              first   second   third   ...
    its own backoff     0 s     2 s      4 s     at most 60 s
    it announces        2 s     4 s      8 s

A leader that is not outranked for `MEMORY_MS` has helped, and both values return to 0.
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.node.consensus.collaborator import ConsensusState
from danube_raft.node.consensus.leadership.evidence import CONFIRMATION_ROUNDS, MEMORY_MS
from danube_raft.node.consensus.leadership.leader_ranking import LeaderRanking
from danube_raft.node.consensus.leadership.observation import Observation

MIN_BACKOFF_MS = 2_000
MAX_BACKOFF_MS = 60_000
OVERLOAD_BACKOFF_FACTOR = 10


class Backoff:
    """The backoff of one term. The one that this leader announces is `ConsensusState.successor_backoff_ms`."""

    def __init__(self, state: ConsensusState, ping_interval_ms: int, now: int) -> None:
        self._state = state
        self._confirmation_ms = CONFIRMATION_ROUNDS * ping_interval_ms
        # The limit guards against a wrong value from the previous leader.
        self._own_backoff_ms = min(state.successor_backoff_ms, MAX_BACKOFF_MS)
        self._calm_since = now
        """When this leader was last outranked, or else elected."""
        self.outranked_since: int | None = None
        """When the wait started. None if no rival has outranked this leader recently."""

    def expire(self, now: int) -> None:
        """Forget a slowness that is over."""
        calm_ms = now - self._calm_since
        if calm_ms <= self._confirmation_ms:
            return
        # The time between two bursts of load must not count as waiting.
        self.outranked_since = None

        # The backoff outlasts a short recovery, or an intermittent fault would keep moving the leadership. It ends
        # after a long one, or it would delay the reaction to a new fault.
        if calm_ms > MEMORY_MS:
            self._own_backoff_ms = 0
            self._state.successor_backoff_ms = 0

    def record_outranking(self, now: int) -> int:
        """Record that a rival outranks this leader, announce the next backoff, and return how long it has waited."""
        self._calm_since = now
        if self.outranked_since is None:
            self.outranked_since = now
        doubled_ms = max(MIN_BACKOFF_MS, 2 * self._own_backoff_ms)
        self._state.successor_backoff_ms = min(doubled_ms, MAX_BACKOFF_MS)
        return now - self.outranked_since

    def choose_wait_ms(self, observation: Observation, ranking: LeaderRanking, *, is_outage: bool) -> int:
        """How long this leader has to be outranked before evidence counts. The less a transfer may help, the longer."""
        if ranking.may_be_overload:
            return self._choose_overload_wait_ms(observation)
        if observation.log_stall_ms:
            # A frozen disk does not follow the leadership.
            return 0
        if is_outage:
            # Some voter is not served at all, and a long backoff would prolong that.
            return min(self._own_backoff_ms, MIN_BACKOFF_MS)
        return self._own_backoff_ms

    def _choose_overload_wait_ms(self, observation: Observation) -> int:
        """The wait if load may be the cause. It starts from the announced backoff, so even the first leader waits."""
        if observation.is_traffic_fast:
            # The link is not narrow, and the load would follow the leadership.
            return NEVER
        if observation.has_traffic_dropped:
            # An overloaded leader would send at least as much as before, so the link has probably narrowed.
            return self._state.successor_backoff_ms
        return OVERLOAD_BACKOFF_FACTOR * self._state.successor_backoff_ms

    def restart(self, now: int) -> None:
        """Wait as the successor would, in case a transfer fails. Repeated attempts would keep blocking the writes."""
        self.outranked_since = now
        self._own_backoff_ms = self._state.successor_backoff_ms
