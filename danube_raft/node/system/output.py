"""Standard output and standard error of a node, on which no process blocks.

A write to a pipe, socket or terminal blocks while its reader stalls. O_NONBLOCK cannot prevent that, because the flag
would also apply to every other program that shares the stream. The node therefore writes to a non-blocking pipe of its
own, and only one thread of the supervisor waits for the reader:

    supervisor, child processes  -->  private pipe  -->  relay thread  -->  inherited stream

- The pipe is the only queue. A line that does not fit is dropped and counted.
- The pipe is descriptor 2 of the child processes. Native code such as `faulthandler` therefore cannot block either, and
  the last lines of a crashed child are still delivered.
- The supervisor's own descriptor 2 is unchanged, because a message of native code that aborts the supervisor would be
  lost with the relay thread.
- A regular file has no reader to wait for, and is written directly.
"""

from __future__ import annotations

import atexit
import fcntl
import io
import os
import select
import signal
import stat
import sys
import termios
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TextIO

from danube_raft.node.system.clocks import Instant
from danube_raft.node.system.terminal import escape_for_terminal
from danube_raft.wire.status import DroppedLogLines

PIPE_BYTES = 1 << 20
"""The largest pipe that an unprivileged process gets by default."""
READ_BYTES = 1 << 16
EXIT_STALL_TIMEOUT_S = 1.0
"""An exiting node stops waiting for a reader that has accepted no line for this long."""
EXIT_TIMEOUT_S = 10.0
"""The longest time that an exiting node waits for a slow reader."""


class _DroppingWriter(io.RawIOBase):
    """Writes to a relay's pipe or to a file. Adds the lines that it cannot write to the eventfd `drop_counter_fd`."""

    def __init__(self, fd: int, drop_counter_fd: int) -> None:
        self._fd = fd
        self._drop_counter_fd = drop_counter_fd
        self._is_pipe = stat.S_ISFIFO(os.fstat(fd).st_mode)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._fd

    def write(self, data: Any) -> int:
        written_bytes = 0
        with suppress(OSError):
            if not self._is_pipe or self._has_capacity(len(data)):
                written_bytes = os.write(self._fd, data)
        if line_count := bytes(data).count(b"\n", written_bytes):
            os.eventfd_write(self._drop_counter_fd, line_count)
        return len(data)

    def _has_capacity(self, size_bytes: int) -> bool:
        """Use only half of the pipe, so that a long line is not cut off and a stack dump still fits."""
        queued_bytes = int.from_bytes(fcntl.ioctl(self._fd, termios.FIONREAD, bytes(4)), sys.byteorder)
        return queued_bytes + size_bytes <= fcntl.fcntl(self._fd, fcntl.F_GETPIPE_SZ) // 2


def open_dropping_stream(fd: int, drop_counter_fd: int, encoding: str, errors: str | None) -> TextIO:
    """Return a text stream on a relay's `fd` that never blocks and never raises."""
    raw_stream: Any = _DroppingWriter(fd, drop_counter_fd)
    return io.TextIOWrapper(raw_stream, encoding, errors, line_buffering=True)


class OutputRelay:
    """Copies the lines written to `stream` or `fd` to the stream `target`, until this process exits.

    `describe_drops` returns the line that reports a number of dropped lines.
    """

    def __init__(self, target: TextIO, describe_drops: Callable[[int], str] = lambda _: "") -> None:
        self._target_fd = target.fileno()
        self._terminal_encoding = target.encoding if os.isatty(self._target_fd) else None
        self.fd = self._target_fd
        self.drop_counter_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._describe_drops = describe_drops
        self._drop_count = 0
        self._dropped_at: Instant | None = None
        self._drops_lock = threading.Lock()
        self._reported_drop_count = 0
        self._copied_line_count = 0

        if not stat.S_ISREG(os.fstat(self._target_fd).st_mode):
            self._read_fd, self.fd = os.pipe()
            os.set_blocking(self.fd, False)
            # A user who has exceeded the kernel's limit on pipe memory keeps the default size.
            with suppress(OSError):
                fcntl.fcntl(self.fd, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
            self._thread = threading.Thread(target=self._copy_lines, name="danube-raft-output", daemon=True)
            self._thread.start()
            # Exit handlers run after the interpreter has printed the traceback of an uncaught error.
            atexit.register(self._flush_at_exit)

        self.stream = open_dropping_stream(self.fd, self.drop_counter_fd, target.encoding, target.errors)

    def read_drops(self) -> DroppedLogLines:
        """Return how many lines all processes have dropped, and when this method last saw an increase. Thread-safe."""
        with self._drops_lock:
            with suppress(BlockingIOError):
                self._drop_count += os.eventfd_read(self.drop_counter_fd)
                self._dropped_at = Instant.now()
            dropped_at_ms = self._dropped_at.to_unix_ms() if self._dropped_at else 0
            return {"log_lines_dropped": self._drop_count, "log_dropped_at_ms": dropped_at_ms}

    def _copy_lines(self) -> None:
        # With `stty tostop`, a write from a background job would otherwise stop the whole process.
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTTOU,))
        partial_line = b""
        while chunk := os.read(self._read_fd, READ_BYTES):
            *lines, partial_line = (partial_line + chunk).split(b"\n")
            # One write per line, so that the lines of programs that share the stream do not mix.
            for line in lines:
                if not self._write(line + b"\n"):
                    os.eventfd_write(self.drop_counter_fd, 1)
                self._copied_line_count += 1
            self._report_drops()
        self._write(partial_line)

    def _report_drops(self) -> None:
        drop_count = self.read_drops()["log_lines_dropped"]
        unreported_count = drop_count - self._reported_drop_count
        if unreported_count and self._write(self._describe_drops(unreported_count).encode()):
            self._reported_drop_count = drop_count

    def _write(self, data: bytes) -> bool:
        """Write to the target, however long that takes. Returns False if it fails, as after its reader has exited."""
        if encoding := self._terminal_encoding:
            data = escape_for_terminal(data.decode(encoding, "backslashreplace")).encode(encoding)
        while data:
            try:
                data = data[os.write(self._target_fd, data) :]
            except BlockingIOError:
                # Another program has made the shared stream non-blocking.
                poller = select.poll()
                poller.register(self._target_fd, select.POLLOUT)
                poller.poll()
            except OSError:
                return False
        return True

    def _flush_at_exit(self) -> None:
        """Wait for the queued lines while the reader makes progress."""
        self.stream.flush()
        # This closes the write end without freeing its number, which other threads may still write to.
        os.dup2(self._read_fd, self.fd, inheritable=False)
        deadline = time.monotonic() + EXIT_TIMEOUT_S
        previous_line_count = -1
        while self._thread.is_alive() and self._copied_line_count > previous_line_count and time.monotonic() < deadline:
            previous_line_count = self._copied_line_count
            self._thread.join(EXIT_STALL_TIMEOUT_S)


def relay_standard_streams(describe_drops: Callable[[int], str]) -> OutputRelay:
    """Replace `sys.stdout` and `sys.stderr` with streams that never block. Returns the relay of standard error."""
    sys.stdout = OutputRelay(sys.stdout).stream
    # Python has no `sys.stderr` if the stream was closed at startup. Descriptor 2 is /dev/null then (`inherited.py`).
    relay = OutputRelay(sys.stderr or os.fdopen(2, "w", closefd=False), describe_drops)
    sys.stderr = relay.stream
    return relay


def child_stderr_fd() -> int | None:
    """Return the `stderr` argument for starting a child process: the relay's descriptor, or None without a relay."""
    raw_stream = getattr(sys.stderr, "buffer", None)
    return raw_stream.fileno() if isinstance(raw_stream, _DroppingWriter) else None
