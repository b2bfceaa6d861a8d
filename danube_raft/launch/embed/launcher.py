"""Starts a node's supervisor as a child process, for an embedded node or a local cluster.

The application writes the settings to the supervisor's standard input and keeps the pipe open. The node exits when the
pipe closes, because the application has stopped the node or has died. The supervisor reports the result of the startup
on standard output, preceded by progress messages if there is a large data set to load.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from typing import IO

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.greenlets import find_hub, is_patched
from danube_raft.node.system.child_process import PROGRESS, RESULT, parse_message, send_request, start_child
from danube_raft.node.system.unused_signals import blocking_unused_signals

LONG_WAIT_S = 3_600
STOP_GRACE_MS = 1_000
"""Time for the supervisor itself to exit, in addition to the `stop_timeout_ms` of its processes."""


class SupervisorProcess:
    """One running supervisor. It logs to `stderr`, or to this process's standard error if that is None."""

    def __init__(self, config: Config, stderr: IO[bytes] | None = None) -> None:
        # gevent defers `os.close` to its hub, so the standard `Popen` would wait forever for its own pipe to close.
        if find_hub() is not None and os.close.__module__ == "gevent.os" and not is_patched("subprocess"):
            raise errors.Fatal("cannot start the node, because gevent has patched os but not subprocess: patch both")
        self._config = config
        # gevent's `Popen` switches to other greenlets, whose children would inherit the blocked signals too.
        with contextlib.nullcontext() if is_patched("subprocess") else blocking_unused_signals():
            self._process = start_child("danube_raft.launch.start", responds=True, stderr=stderr)
        assert self._process.stdin is not None, "the settings go through standard input"
        assert self._process.stdout is not None, "the node reports on standard output"
        self._stdin: IO[bytes] = self._process.stdin
        self.stdout: IO[bytes] = self._process.stdout
        """Unbuffered, so that it polls as readable whenever a message is pending."""
        send_request(self._process, json.dumps(config.to_arguments()))

    @property
    def pid(self) -> int | None:
        """The process ID, or None once the supervisor has exited."""
        return self._process.pid if self._process.poll() is None else None

    @property
    def exit_code(self) -> int:
        """The exit code, or the negated number of the fatal signal."""
        assert self._process.returncode is not None, "the supervisor has exited"
        return self._process.returncode

    def read_message(self) -> tuple[str, str]:
        """Wait for the next message, and return its kind and text. Raises the node's error, or EOFError."""
        if not (line := self.stdout.readline()):
            raise EOFError
        try:
            kind, text = parse_message(line)
        except (ValueError, TypeError):
            # A debugger or a site hook may print to the standard output of every interpreter.
            return PROGRESS, line.decode(errors="replace").strip() or "starting"
        return kind, str(text)

    def read_status(self) -> str:
        """Wait for the next status line. Returns a progress message, or an empty string when the node is ready.

        Raises the error that prevented the node from starting.
        """
        try:
            kind, text = self.read_message()
        except EOFError:
            raise errors.Fatal("the node exited before it was ready: see its log for the cause") from None
        return "" if kind == RESULT else text

    def stop(self) -> None:
        """Request the node to stop, without waiting."""
        self._stdin.close()
        # A forked child of this process may hold the pipe open, so send a signal as well.
        self._process.terminate()

    def kill(self) -> None:
        """Kill all processes of the node, and wait until the supervisor has exited."""
        # The supervisor leads a process group of its own.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._stdin.close()
        self.stdout.close()

    def await_exit(self, timeout_s: float | None) -> bool:
        """Wait until the supervisor has exited. False if it is still running after `timeout_s`."""
        if timeout_s is None:
            # Without a timeout, `Popen.wait` holds a lock, which a signal handler that stops the node would need.
            while not self.await_exit(LONG_WAIT_S):
                pass
        elif timeout_s > 0:  # gevent's hub runs signal handlers, and cannot wait at all
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout_s)
        return self._process.poll() is not None

    def await_stop(self) -> None:
        """Wait until the node has stopped, and kill it if it takes too long."""
        if not self.await_exit((self._config.stop_timeout_ms + STOP_GRACE_MS) / 1000):
            self._process.kill()
            self._process.wait()
