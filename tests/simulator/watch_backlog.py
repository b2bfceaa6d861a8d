"""Distinguishes watches that a short send queue slows down from watches that are stuck.

Some seeds limit a connection's send queue to three messages and a frame to 200 bytes, which is less than a real node
accepts, and these limits outlast the faults. A watch that lags then overflows the queue after a few revisions, is
closed, and resumes at the next endpoint, where a removed node costs it a connect timeout and a backoff. Its time to
catch up is proportional to its backlog, so no fixed timeout suits every seed.

A timeout is therefore extended if, since it started, a queue has overflowed and the backlog has shrunk. The backlog is
measured against a fixed revision, so the number of extensions is finite even if clients keep writing.
"""


class WatchBacklog:
    """The number of revisions up to `target_revision` that some watches have yet to deliver."""

    def __init__(self, target_revision, read_watch_revisions, count_overflows):
        self._target_revision = target_revision
        self._read_watch_revisions = read_watch_revisions
        self._count_overflows = count_overflows
        self._last_sample = self._sample()

    def has_shrunk_despite_overflows(self):
        """Whether the backlog has shrunk and a send queue has overflowed since the last call, or since the start."""
        old_backlog, old_overflow_count = self._last_sample
        backlog, overflow_count = self._last_sample = self._sample()
        return backlog < old_backlog and overflow_count > old_overflow_count

    def _sample(self):
        backlog = sum(max(0, self._target_revision - revision) for revision in self._read_watch_revisions())
        return backlog, self._count_overflows()
