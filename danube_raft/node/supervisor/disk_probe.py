"""Distinguishes a stuck log-writer from a log-writer that waits for a hung disk.

A restart cures only the first. On a hung disk it would end a node that still serves its clients from memory, and the
next start would wait for the same disk. When the log-writer has been silent for half of `log_stuck_ms`, a thread
therefore fsyncs a temporary file in the data directory. While that hangs too, the timeout starts over.
"""

from __future__ import annotations

import logging
import os
import tempfile
import threading
from contextlib import suppress
from pathlib import Path

from danube_raft.node.supervisor.view import ProcessView
from danube_raft.wire.status import CoreStatus

log = logging.getLogger("danube_raft.supervisor")


class DiskProbe:
    """Probes the disk of `directory`, with at most one thread at a time."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.thread: threading.Thread | None = None
        self._probed_progress_at = -1
        """The start of the silence that was probed last."""

    def extend_timeout(self, log_writer: ProcessView, status: CoreStatus, now: int) -> None:
        """Restart the log-writer's timeout if the disk hangs and the node keeps up with a leader regardless."""
        silence_ms, timeout_ms = now - log_writer.last_progress_at, log_writer.watchdog_timeout_ms
        is_following = status.get("role") == "follower" and status.get("leader_id")
        if silence_ms < timeout_ms // 2 or not is_following or status.get("blocked_by_disk"):
            return
        if self.thread is not None and self.thread.is_alive():
            if silence_ms >= timeout_ms * 3 // 4:
                log.warning(
                    "fsync hangs in %s: this node serves clients, but does not count toward the quorum of writes; "
                    "check the disk",
                    self._directory,
                )
                log_writer.last_progress_at = now
        elif self._probed_progress_at != log_writer.last_progress_at:
            self._probed_progress_at = log_writer.last_progress_at
            self.thread = threading.Thread(target=self._sync_temporary_file, name="disk-probe", daemon=True)
            # If no thread can be started, the timeout applies.
            with suppress(RuntimeError):
                self.thread.start()

    def _sync_temporary_file(self) -> None:
        with suppress(OSError), tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
            file.write(b"\0")
            os.fsync(file.fileno())
