"""Lets the views read without a quorum, and tells the browser how old their data may then be.

A view reads at the level `session`, after a linearizable read. If that read succeeds, the view is current. If it fails,
the view's age counts from the last time at which the cluster was seen with a leader.
"""

from __future__ import annotations

import time
from typing import Any

from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import DanubeRaftError, NoLeader, Timeout

FAILURE_VALIDITY_S = 1.0
"""A failed read is not repeated for this long, because each takes the whole timeout, and a view needs several pages."""
CAUSE = "no node can reach a quorum"


class StalenessProbe:
    """Shared by the threads of the server. A lost update only makes an age greater, or repeats a read."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self._confirmed_at: float | None = None
        self._retry_at = 0.0

    def note_leader(self, seen_at: float) -> None:
        """Record that the cluster had a leader at this monotonic time."""
        self._confirmed_at = max(seen_at, self._confirmed_at or seen_at)

    def can_read(self) -> bool:
        """Whether a linearizable read succeeds now."""
        try:
            return self.measure() is None
        except DanubeRaftError:
            return False

    def measure(self) -> dict[str, Any] | None:
        """Return None if later session reads are current, or else the cause and their age, if it is known."""
        started_at = time.monotonic()
        if started_at >= self._retry_at:
            try:
                self._store.revision(consistency="linearizable")
            except (NoLeader, Timeout):
                self._retry_at = time.monotonic() + FAILURE_VALIDITY_S
            else:
                self.note_leader(started_at)
                return None

        age_ms = None if self._confirmed_at is None else round(1_000 * (time.monotonic() - self._confirmed_at))
        return {"cause": CAUSE, "age_ms": age_ms}
