"""The pipe through which one thread ends the poll of another thread."""

from __future__ import annotations

import _thread
import os


class WakePipe:
    """A pipe whose methods are idempotent and thread-safe.

    Call them through `run_shielded`, because they take a lock.
    """

    def __init__(self) -> None:
        self.read_end: int | None = None
        """The descriptor to poll, while the pipe is open."""
        self._write_end = -1
        self._is_closed = False
        self._lock = _thread.RLock()
        """gevent does not patch this lock, so greenlets can share it with the background thread."""

    def open(self) -> None:
        """Create the descriptors, unless the pipe is open or has been closed."""
        with self._lock:
            if self.read_end is None and not self._is_closed:
                read_end, write_end = os.pipe()
                # `read_end` comes last, because `wake_without_lock` writes as soon as it is set.
                self._write_end = write_end
                self.read_end = read_end

    def wake(self) -> None:
        """Make the pipe readable, if it is open."""
        with self._lock:
            self.wake_without_lock()

    def wake_without_lock(self) -> None:
        """Like `wake`, but needs no shield. The caller must ensure that no thread closes the pipe concurrently."""
        if self.read_end is not None:
            os.write(self._write_end, b"x")

    def close(self) -> None:
        """Close the descriptors. No thread may be polling the pipe."""
        with self._lock:
            self._is_closed = True
            read_end = self.read_end
            self.read_end = None
        if read_end is not None:
            os.close(read_end)
            os.close(self._write_end)
