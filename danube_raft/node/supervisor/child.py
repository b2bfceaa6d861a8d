"""One of a node's three processes as their parent sees it, and which of them made the others end.

When one process ends, the others lose their connection to it. They report that as their error and end as well, perhaps
before the first one, which may have files to close. The supervisor needs the cause, since it decides about the restart: a
disk that failed must not pass for a lost connection.

The end of a process closes its standard input, and the supervisor polls the other end of that pipe. This works on every
kernel and in every sandbox.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
from collections.abc import Sequence

from danube_raft.errors import DanubeRaftError, Fatal
from danube_raft.node.supervisor.view import ProcessView
from danube_raft.node.transport.local_edge import LocalEdge

ENDING_S = 0.5
"""A process closes its standard input a moment before the system knows its exit code. The supervisor waits this long for it."""
CAUSE_MS = 500
"""How long to wait for the error report that explains why a process exited."""


class Child:
    """One child process, with its connection to the parent."""

    def __init__(self, process: subprocess.Popen[bytes], edge: LocalEdge, view: ProcessView) -> None:
        self.name = view.name
        self.process = process
        self.edge = edge
        self.view = view
        self.error: DanubeRaftError | None = None
        """What the process reported before it ended."""
        assert process.stdin is not None, "the setup goes through standard input"
        self.stdin = process.stdin
        """The parent's end of the pipe: POLLERR reports that the process has closed the other one."""

    def await_exit_code(self) -> None:
        """Wait until the system knows how the process ended, which has closed its standard input."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(ENDING_S)

    def ended(self) -> str | None:
        """How the process ended, in words; None while it runs."""
        code = self.process.poll()
        if code is None:
            return None
        how = f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
        why = "" if self.error is None else f": {self.error.message}"
        return f"{self.name} (pid {self.process.pid}) ended: {how}{why}"

    def failure(self) -> str:
        """The cause for `Restart`, of a process that has exited or makes no progress."""
        code = self.process.returncode
        if code is None:
            return "stuck"
        if self.error is not None:
            return type(self.error).__name__
        return signal.Signals(-code).name if code < 0 else "crash" if code else "exit"

    def stop(self) -> None:
        """Let the process end in order."""
        # If the process ended before it read its setup, `close` tries to write the rest of it once more.
        with contextlib.suppress(BrokenPipeError):
            self.stdin.close()
        # The signal ends an interpreter that is still starting. After that, the process ignores it.
        self.process.terminate()

    def close(self) -> None:
        """Close the connection to a process that has ended."""
        self.stop()
        self.edge.close()


def is_cause(error: DanubeRaftError | None) -> bool:
    """Whether a process ended with this error for a reason of its own. A lost connection is a plain Fatal."""
    return error is not None and type(error) is not Fatal


def cause(children: Sequence[Child]) -> Child | None:
    """The process that made the others end: it reported an error of its own, was killed, or was told to end.

    None if no such process has ended yet, or its error has not arrived.
    """
    ended = [child for child in children if child.ended()]
    failed = (child for child in ended if is_cause(child.error))
    return next(failed, next((child for child in ended if child.process.returncode <= 0), None))


def crashed(children: Sequence[Child]) -> Child | None:
    """A process that ended without an error report: a bug does that."""
    return next((child for child in children if child.ended() and child.error is None), None)
