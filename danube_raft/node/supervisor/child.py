"""The supervisor's handle on a child process, and the search for the process whose failure stopped the others.

When one process exits, the others lose their connection to it, report that error and exit too. They may exit before
the first process, which may still have files to close. The supervisor needs the root cause because the restart policy
depends on it: a disk failure must not be mistaken for a lost connection.

To detect an exit, the supervisor polls its end of the child's stdin pipe, which closes when the child exits. This works
on every kernel and in every sandbox.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence

from danube_raft.errors import DanubeRaftError, EdgeLost, Fatal, OutOfMemory, code_name, from_wire
from danube_raft.node.supervisor.view import ProcessView
from danube_raft.node.system.fork_server import ChildProcess
from danube_raft.node.system.signals import STALL_DUMP_SIGNAL
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.node.transport.loop import drain
from danube_raft.wire.local import FailureReport, Message, ProgressReport
from danube_raft.wire.status import KILLED, OTHER_CAUSE, OUT_OF_MEMORY

EXIT_CODE_WAIT_S = 0.5
"""How long to wait for the exit code, which becomes available shortly after the child's stdin closes."""
ERROR_REPORT_WAIT_MS = 500
"""How long to wait for the error report that explains why a process exited."""
STACK_DUMP_WAIT_S = 0.2
"""Time for a stuck process to print its stacks before it is killed."""
KILL_WAIT_S = 2.0
"""How long a killed process may take to exit before that is logged."""

log = logging.getLogger("danube_raft.supervisor")


class Child:
    """One child process and its connection to the supervisor."""

    def __init__(
        self,
        process: ChildProcess,
        edge: LocalEdge,
        view: ProcessView,
        diagnose_exit: Callable[[int], DanubeRaftError | None] = lambda _: None,
    ) -> None:
        """`diagnose_exit` derives an error from the exit code, for a process that could not report one."""
        self._diagnose_exit = diagnose_exit
        self.name = view.name
        self.process = process
        self.edge = edge
        self.view = view
        self.error: DanubeRaftError | None = None
        """The error that the process reported before it exited."""
        assert process.stdin is not None, "the boot parameters are sent through stdin"
        self.stdin = process.stdin
        """The supervisor's end of the pipe. POLLERR indicates that the child has closed its end."""

    def drain_messages(self, now: int) -> Iterator[Message]:
        """Yield the pending messages, after recording progress and errors.

        Kills the process if a frame was lost, because its edge is then unusable.
        """
        try:
            for message in drain(self.edge):
                if isinstance(message, ProgressReport):
                    self.view.record_progress(now, message.activity)
                elif isinstance(message, FailureReport):
                    self.error = from_wire(message.code, message.message)
                    self.error.remedy = message.remedy
                yield message
        except Fatal as error:
            self.error = self.error or error
            self.process.kill()

    def await_exit_code(self) -> None:
        """Wait briefly for the exit code of a process whose stdin has closed."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(EXIT_CODE_WAIT_S)

    def await_exit_after_kill(self) -> None:
        """Wait without a limit, because a successor must not use the files while this process can still write them."""
        try:
            self.process.wait(KILL_WAIT_S)
        except subprocess.TimeoutExpired:
            log.warning(
                "%s (pid %d) was killed but has not exited: a process that waits for a hung disk exits only when the "
                "disk responds; if this lasts, check the disk, and reboot the host or replace the node",
                self.name,
                self.process.pid,
            )
            self.process.wait()

    def describe_exit(self) -> str | None:
        """Describe how the process exited, or return None if it is still running."""
        exit_code = self.process.poll()
        if exit_code is None:
            return None
        self.error = self.error or self._diagnose_exit(exit_code)
        exit_status = f"killed by {signal.Signals(-exit_code).name}" if exit_code < 0 else f"exit code {exit_code}"
        error_suffix = "" if self.error is None else f": {self.error.message}"
        return f"{self.name} (pid {self.process.pid}) terminated: {exit_status}{error_suffix}"

    def dump_stacks(self, now: int) -> str:
        """Have a stuck process print its stack traces. Returns the reason for its restart."""
        log.warning("%s (pid %d) is not making progress; dumping its stack traces", self.name, self.process.pid)
        self.process.send_signal(STALL_DUMP_SIGNAL)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(STACK_DUMP_WAIT_S)
        return f"{self.name} (pid {self.process.pid}) made no progress for {now - self.view.last_progress_at} ms"

    def failure_cause(self) -> str:
        """Return `Restart.cause` for a process that has exited or is stuck."""
        exit_code = self.process.returncode
        if exit_code is None:
            return "stuck"
        if self.error is not None:
            return code_name(type(self.error))
        if exit_code < 0:
            return signal.Signals(-exit_code).name
        return "crash" if exit_code else "exit"

    def restart_code(self) -> str:
        """Return `Restart.code` for a process that has exited or is stuck."""
        if isinstance(self.error, OutOfMemory):
            return OUT_OF_MEMORY
        # The supervisor itself kills a process that has an error.
        is_killed_by_other = self.process.returncode == -signal.SIGKILL and self.error is None
        return KILLED if is_killed_by_other else OTHER_CAUSE

    def stop(self) -> None:
        """Request a graceful shutdown."""
        self.stdin.close()
        # SIGTERM stops an interpreter that is still starting. A started process ignores the signal.
        self.process.terminate()

    def close(self) -> None:
        """Close the connection to a process that has exited."""
        self.stop()
        self.edge.close()


def is_root_cause(error: DanubeRaftError | None) -> bool:
    """Whether the error is a root cause. A lost connection is only a consequence, and a plain Fatal may be."""
    return error is not None and type(error) not in (Fatal, EdgeLost)


def find_root_cause(children: Sequence[Child]) -> Child | None:
    """Return the process that caused the others to exit: it reported a root cause, was killed, or exited on request.

    Returns None if no such process has exited yet, or its error report has not arrived.
    """
    exited_children = [child for child in children if child.describe_exit()]
    causes = [child for child in exited_children if is_root_cause(child.error)]
    causes += [child for child in exited_children if (child.process.returncode or 0) <= 0]
    return causes[0] if causes else None


def kill_failed_child(children: Sequence[Child]) -> Child | None:
    """Kill and return a process that has reported a root cause. With a large state, its exit would take seconds."""
    failed_child = next((child for child in children if is_root_cause(child.error)), None)
    if failed_child is not None:
        failed_child.process.kill()
        failed_child.process.wait()
    return failed_child


def find_crashed_child(children: Sequence[Child]) -> Child | None:
    """Return a process that exited without an error report, which indicates a bug."""
    return next((child for child in children if child.describe_exit() and child.error is None), None)


def is_lost_connection_the_only_failure(children: Sequence[Child]) -> bool:
    """Whether every process that has failed or exited reported a lost connection, so that no exit explains the loss."""
    errors = [child.error for child in children if child.describe_exit() or child.error]
    return all(isinstance(error, EdgeLost) for error in errors)
