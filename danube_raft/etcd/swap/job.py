"""A child process that reads etcd's database.

It is a process of its own, so that the node keeps responding to its peers, survives a lack of memory, and does not hold
the state twice afterwards.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeAlias

from danube_raft import errors
from danube_raft.errors import Fatal, OutOfMemory
from danube_raft.node.system import child_process
from danube_raft.node.system.child_process import ERROR, PROGRESS, RESULT, WARNING
from danube_raft.wire import codec

PROGRESS_STEP_PERCENT = 10

ReportEvent: TypeAlias = Callable[[str, str], None]
"""Receives PROGRESS or WARNING, and a text."""

log = logging.getLogger("danube_raft.conversion")


class DatabaseJob:
    """Runs a module that calls `serve_job`. After `poll`, at most one of its result and `error` is set."""

    def __init__(self, module_name: str, task: tuple[object, ...]) -> None:
        self.progress = "starting"
        self.error: Fatal | None = None
        self._result: Any = None
        self._process = child_process.start_child(module_name, str(os.getpid()), responds=True)
        self._reader = child_process.MessageReader(self._process)
        child_process.send_request(self._process, codec.pack(task).hex())

    def poll(self) -> None:
        """Process the child's new messages without blocking."""
        exit_code = self._process.poll()
        try:
            with suppress(EOFError):
                for kind, value in self._reader.read():
                    if kind == PROGRESS:
                        self.progress = value
                    elif kind == WARNING:
                        log.warning("%s", value)
                    else:
                        self._result = value
        except Fatal as error:
            self.error = error
        if exit_code is not None and self._result is None and self.error is None:
            self.error = _describe_exit(exit_code)

    def close(self) -> None:
        """End the child, if it still runs."""
        with self._process:
            self._process.kill()


def fatal_error(code: int, message: str) -> Fatal:
    """Rebuild an error that another node has reported."""
    error = errors.from_wire(code, message)
    return error if isinstance(error, Fatal) else Fatal(message)


def _describe_exit(exit_code: int) -> Fatal:
    if exit_code in (OutOfMemory.exit_code, -signal.SIGKILL, -signal.SIGABRT):
        cause = "ran out of memory" if exit_code > 0 else "was killed, probably for lack of memory"
        return OutOfMemory(
            f"the process that reads etcd's database {cause}. Give the node more memory, or compact etcd's history"
        )
    return Fatal(f"the process that reads etcd's database exited with code {exit_code}. See its output in the log")


def report_percent_read(report: ReportEvent, percent: int) -> None:
    """Report how much of the database the child has read."""
    report(PROGRESS, f"{percent - percent % PROGRESS_STEP_PERCENT}% of the database read")


def serve_job(process_name: str, run_task: Callable[[Any, ReportEvent], int | str]) -> None:
    """The main function of the child. `run_task` receives the fields of the task, and may raise Fatal."""
    last_event = ("", "")

    def report(kind: str, text: str) -> None:
        nonlocal last_event
        if (kind, text) != last_event:
            last_event = kind, text
            child_process.send_message(kind, text)

    child_process.prepare_child(process_name, int(sys.argv[1]), is_expendable=True)
    try:
        task = codec.unpack(bytes.fromhex(child_process.read_request()))
        child_process.send_message(RESULT, run_task(task, report))
    except Fatal as error:
        child_process.send_message(ERROR, (error.code, error.message))
    except MemoryError:
        os._exit(OutOfMemory.exit_code)
