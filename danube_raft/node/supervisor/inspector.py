"""The watchdog's observations of the host: what a process is doing, and whether the disk responds.

/proc is readable even if the disk hangs. The disk is tested in a thread, which may never return.
"""

from __future__ import annotations

import os
import tempfile
import threading
from contextlib import suppress
from pathlib import Path

from danube_raft.process_stat import read_main_thread_cpu_ms, read_thread_states


class HostInspector:
    """The `watchdog.Inspector` of a real node. It tests the disk of `directory` with at most one thread at a time."""

    read_cpu_ms = staticmethod(read_main_thread_cpu_ms)
    read_thread_states = staticmethod(read_thread_states)

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._disk_test_thread: threading.Thread | None = None
        self._disk_test_started_at = 0

    def run_disk_test(self, now: int) -> int:
        """Start to write, fsync and read a temporary file, unless a test is pending. Returns its age in ms."""
        if self._disk_test_thread is None or not self._disk_test_thread.is_alive():
            self._disk_test_started_at = now
            self._disk_test_thread = threading.Thread(target=self._use_temporary_file, name="disk-test", daemon=True)
            # If no thread can be started, the disk counts as responsive.
            with suppress(RuntimeError):
                self._disk_test_thread.start()
        return now - self._disk_test_started_at

    def _use_temporary_file(self) -> None:
        with suppress(OSError), tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
            file.write(b"\0")
            os.fsync(file.fileno())
            os.pread(file.fileno(), 1, 0)
