"""Decides how far the history is compacted automatically.

Two *limits* cap the history: `history_max_bytes`, and by default `history_max_events`. Two optional *retentions*
promise history: `history_retention_ms` and `history_retention_revisions`. A retention replaces the limit on events.

- A revision that a retention covers is compacted only because of `history_max_bytes`. The history is then *cut short*,
  which the node logs and reports until the retentions cover no compacted revision.
- Other revisions are compacted at a periodic check. As with etcd's compactor, a listing or a watch that is between two
  checks is therefore not overtaken, however small the retention.
- Watches need seconds to deliver a large revision, so it gets a `Grace`. The grace of a large put holds back only the
  limits, which it alone may exceed. The grace of a large delete holds back every automatic compaction, because a full
  store would compact that delete at once.
- The oldest retained revision keeps its events, because etcd's clients can read and watch it.

Age is measured without a wall clock and without comparing two nodes' clocks. At each check, every node samples its own
monotonic time and its revision. Everything up to a sample's revision was applied before the sample's time, so a node
can only underestimate an age. Followers sample too, so a failover loses nothing. A restart discards the samples, and
the node counts all history as new.
"""

from __future__ import annotations

import logging
from collections import deque
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from danube_raft.config import NEVER, Config
from danube_raft.kv.history import History, total_state_bytes
from danube_raft.kv.record import RECORD_OVERHEAD_BYTES
from danube_raft.wire.records import MOD_REVISION, VALUE

MIN_CHECKS_PER_RETENTION = 10
"""As in etcd's periodic mode."""
MAX_SAMPLES = 1_000
CATCH_UP_POLL_MS = 1_000
LARGE_REVISION_BYTES = 8 << 20
"""A revision is large if its puts add this much to the history."""
LARGE_REVISION_GRACE_MS = 15_000
DELETED_BYTES_PER_GRACE_MS = 32 << 10
"""About 45 small keys per millisecond."""
GRACE_PER_APPLY_MS = 8
"""A watch of the etcd port needs about five times as long for a delete as the node needs to apply it."""
MAX_DELETE_GRACE_MS = 60_000

log = logging.getLogger("danube_raft.kv_server")


class RevisionSample(NamedTuple):
    """The node's revision at a monotonic time."""

    at: int
    revision: int


def effective_max_events(config: Config) -> int:
    """The limit on the number of events. If none applies, this is a number that `history_max_bytes` already implies."""
    if config.history_max_events and not config.has_history_retention:
        return config.history_max_events
    return config.history_max_bytes // RECORD_OVERHEAD_BYTES + 1


def check_interval_ms(config: Config) -> int:
    """The time between two checks of the retentions."""
    interval_ms = config.history_check_ms
    age_ms = config.history_retention_ms
    if not age_ms:
        return interval_ms
    return max(min(interval_ms, age_ms // MIN_CHECKS_PER_RETENTION), age_ms // MAX_SAMPLES)


def _has_large_revision(history: History, last_revision: int) -> bool:
    """Whether a retained revision up to `last_revision` is large."""
    puts = [event for event in history.events[: history.event_position(last_revision + 1)] if event[VALUE] is not None]
    if total_state_bytes(puts) < LARGE_REVISION_BYTES:
        return False
    puts_by_revision = groupby(puts, itemgetter(MOD_REVISION))
    return any(total_state_bytes(list(events)) >= LARGE_REVISION_BYTES for _, events in puts_by_revision)


class Grace:
    """Holds compactions back at a revision for a while, so that watches can deliver the revisions after it."""

    def __init__(self) -> None:
        self._graces: deque[RevisionSample] = deque()
        """When each grace ends, and the last revision that may be compacted until then."""

    @property
    def ends_at(self) -> int:
        """When the oldest grace ends."""
        return self._graces[0].at if self._graces else NEVER

    def start(self, ends_at: int, revision: int) -> None:
        """Allow no compaction beyond `revision` until `ends_at`."""
        self._graces.append(RevisionSample(ends_at, revision))

    def expire(self, now: int) -> None:
        while now >= self.ends_at:
            self._graces.popleft()

    def limit_compaction(self, history: History, revision: int | None) -> int | None:
        """Return how far to compact now, if a compaction to `revision` is due."""
        if revision is None or not self._graces:
            return revision
        return history.next_compaction_step(min(revision, self._graces[0].revision))


class DeleteGrace(Grace):
    """Keeps a large delete from every automatic compaction, until the watches of all nodes have had time to send it.

    The grace grows with the size of the delete, up to `LARGE_REVISION_GRACE_MS`, and on a slow host with the time that
    it took to apply. It does not depend on the watches, because the leader knows only its own.
    """

    def __init__(self, history: History) -> None:
        self._revision = history.revision
        self._reclaimable_bytes = history.reclaimable_bytes
        super().__init__()

    def is_due(self, history: History) -> bool:
        """Whether much has been deleted or overwritten since the last call of `observe`."""
        return history.reclaimable_bytes - self._reclaimable_bytes >= LARGE_REVISION_BYTES

    def observe(self, history: History, now: int, apply_ms: int) -> None:
        """Start a grace if it is due. The iteration that started at `now` has applied entries for `apply_ms`."""
        self.expire(now)
        if self.is_due(history):
            deleted_bytes = history.reclaimable_bytes - self._reclaimable_bytes
            grace_ms = min(1 + deleted_bytes // DELETED_BYTES_PER_GRACE_MS, LARGE_REVISION_GRACE_MS)
            grace_ms = min(max(grace_ms, GRACE_PER_APPLY_MS * apply_ms), MAX_DELETE_GRACE_MS)
            self.start(now + apply_ms + grace_ms, self._revision)
        self._revision = history.revision
        self._reclaimable_bytes = history.reclaimable_bytes


class HistoryRetention:
    """One node's view of which revisions may be compacted. Create a new one when the state is replaced."""

    def __init__(self, config: Config) -> None:
        self.next_check_at = 0 if config.has_history_retention else NEVER
        self._config = config
        self._max_events = effective_max_events(config)
        self._young_samples: deque[RevisionSample] = deque()
        """The samples that are younger than `history_retention_ms`, oldest first."""
        self._aged_revision = 0
        """The revision of the newest sample that has reached that age."""
        self._expired_revision = 0
        """At the last check, no retention covered this revision or an earlier one."""
        self._cut_revision = 0
        """While the history is cut short, the last compaction that a limit has forced; otherwise 0."""
        self.grace = Grace()
        self._grace_revision = 0
        """After the grace, watches have had the time to deliver every revision up to this one."""

    @property
    def is_cut_short(self) -> bool:
        """Whether this node, as leader, has compacted a revision that a retention still covers."""
        return self._cut_revision > 0

    def maybe_check(self, revision: int, is_caught_up: bool, now: int) -> None:
        """Run the periodic check if it is due. `revision` is the current revision."""
        if now < self.next_check_at:
            return
        config = self._config
        if not is_caught_up:
            # Old entries that are applied after a sample would look new to `_is_certainly_covered`.
            self.next_check_at = now + min(CATCH_UP_POLL_MS, check_interval_ms(config))
            return

        self.next_check_at = now + check_interval_ms(config)
        self._young_samples.append(RevisionSample(now, revision))
        self._age_samples(now)
        self._expired_revision = min(self._aged_revision, revision - config.history_retention_revisions) - 1
        if self.is_cut_short and not self._is_certainly_covered(self._cut_revision, revision):
            self._cut_revision = 0
            log.info("the history covers its configured retention again")

    def next_compaction_revision(self, history: History, now: int) -> int | None:
        """Return the revision that the leader must compact to now, or None."""
        self.grace.expire(now)
        revision = history.next_compaction_step(self._expired_revision)
        if revision is not None:
            return revision

        revision = history.next_compaction_revision(self._max_events, self._config.history_max_bytes)
        revision = self.grace.limit_compaction(history, revision)
        if revision:
            revision = self._wait_for_watches(history, revision, now)

        self._age_samples(now)
        if revision is not None and self._is_certainly_covered(revision, history.revision):
            if not self.is_cut_short:
                log.warning(
                    "the history exceeds history_max_bytes = %d, so it is compacted before its configured retention "
                    "has passed: shorten the retention, or raise that limit and the memory limit that caps it",
                    self._config.history_max_bytes,
                )
            self._cut_revision = revision
        return revision

    def _wait_for_watches(self, history: History, revision: int, now: int) -> int | None:
        """Return how far to compact now, if the limits demand `revision`."""
        if history.compaction_revision < self._grace_revision:
            return min(revision, self._grace_revision)
        if not _has_large_revision(history, revision):
            return revision
        self.grace.start(now + LARGE_REVISION_GRACE_MS, revision=0)
        self._grace_revision = history.revision
        return None

    def _age_samples(self, now: int) -> None:
        samples = self._young_samples
        while samples and now - samples[0].at >= self._config.history_retention_ms:
            self._aged_revision = samples.popleft().revision

    def _is_certainly_covered(self, revision: int, current_revision: int) -> bool:
        """Whether a retention covers `revision`.

        History from before a restart has an unknown age, and does not count.
        """
        revision_count = self._config.history_retention_revisions
        samples = self._young_samples
        if revision_count and revision >= current_revision - revision_count:
            return True
        return bool(samples) and revision > samples[0].revision
