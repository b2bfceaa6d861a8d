"""A child process that reads etcd's database.

It is a process of its own, so that the node keeps responding to its peers, survives a lack of memory, and does not hold
the state twice afterwards. It receives its task on standard input, and writes one JSON line per event:

    ["progress", text]   ["warning", text]   ["done", result]   ["error", code, message]
"""

from __future__ import annotations

import gc
import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeAlias

from danube_raft import errors
from danube_raft.errors import Fatal, OutOfMemory
from danube_raft.node.system.prctl import die_with_parent, set_process_name
from danube_raft.wire import codec

PROGRESS_STEP_PERCENT = 10

ReportEvent: TypeAlias = Callable[[str, str], None]
"""Receives "progress" or "warning", and a text."""

log = logging.getLogger("danube_raft.conversion")


class DatabaseJob:
    """Runs a module that calls `serve_job`. After `poll`, at most one of its result and `error` is set."""

    def __init__(self, module_name: str, task: tuple[object, ...]) -> None:
        self.progress = "starting"
        self.error: Fatal | None = None
        self._result: Any = None
        self._unread_output = b""
        self._process = subprocess.Popen(  # noqa: S603 -- this interpreter, our own module
            [sys.executable, "-P", "-m", module_name, str(os.getpid())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._output = self._process.stdout
        os.set_blocking(self._output.fileno(), False)
        # If the child has already exited, `poll` reports that.
        with suppress(BrokenPipeError), self._process.stdin as task_pipe:
            task_pipe.write(codec.pack(task))

    def poll(self) -> None:
        """Process the child's new events without blocking."""
        exit_code = self._process.poll()
        *lines, self._unread_output = (self._unread_output + (self._output.read() or b"")).split(b"\n")
        for kind, *fields in map(json.loads, lines):
            if kind == "progress":
                (self.progress,) = fields
            elif kind == "warning":
                log.warning("%s", *fields)
            elif kind == "done":
                (self._result,) = fields
            else:
                self.error = fatal_error(*fields)
        if exit_code is not None and self._result is None and self.error is None:
            self.error = _describe_exit(exit_code)

    def close(self) -> None:
        """End the child, if it still runs."""
        self._process.kill()
        self._process.wait()
        self._output.close()


def fatal_error(code: int, message: str) -> Fatal:
    """Rebuild an error that another process or node has reported."""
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
    report("progress", f"{percent - percent % PROGRESS_STEP_PERCENT}% of the database read")


def serve_job(process_name: bytes, run_task: Callable[[Any, ReportEvent], int | str]) -> None:
    """The main function of the child. `run_task` receives the fields of the task, and may raise Fatal."""
    last_event: tuple[object, ...] = ()

    def write_event(*event: object) -> None:
        nonlocal last_event
        if event != last_event:
            last_event = event
            print(json.dumps(event), flush=True)  # noqa: T201 -- read by the parent

    die_with_parent(int(sys.argv[1]))
    set_process_name(process_name)
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    gc.disable()
    try:
        write_event("done", run_task(codec.unpack(sys.stdin.buffer.read()), write_event))
    except Fatal as error:
        write_event("error", error.code, error.message)
    except MemoryError:
        os._exit(OutOfMemory.exit_code)
