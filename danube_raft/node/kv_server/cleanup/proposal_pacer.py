"""Spaces out the expensive commands that the kv-server proposes: compactions and the steps of large deletes."""

from __future__ import annotations

from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS


class ProposalPacer:
    """Rate-limits expensive commands: after each one, pause for twice the time that it took to be applied locally.

    The pause lets slower nodes finish too, because their clients are blocked until they have applied the command.
    """

    PAUSE_TO_LATENCY_RATIO = 2
    MAX_PAUSE_MS = 400

    def __init__(self) -> None:
        self.ready_at = 0
        """Earliest time at which the next command may be proposed."""
        self._proposed_at = 0
        self._is_last_proposal_applied = False

    def record_proposal(self, now: int) -> None:
        """Record a proposal. It is considered lost if it is not applied within `MAX_REQUEST_DURATION_MS`."""
        self._proposed_at = now
        self.ready_at = now + MAX_REQUEST_DURATION_MS

    def record_applied(self) -> None:
        """Record that the command was applied."""
        self._is_last_proposal_applied = True

    def update(self, now: int, apply_ms: int) -> None:
        """Call this in each iteration before reading `ready_at`. The iteration has applied entries for `apply_ms`."""
        if self._is_last_proposal_applied:
            self._is_last_proposal_applied = False
            # `now` is the start of the iteration, so a short pause would be over before other requests are served.
            duration_ms = max(now - self._proposed_at, apply_ms)
            self.ready_at = now + min(self.PAUSE_TO_LATENCY_RATIO * duration_ms, self.MAX_PAUSE_MS)
