"""The supervisor's handle on the child process that accesses `backup_dir`. `backup_tasks.py` has the requests.

The process starts with the first request, and runs until `close`. The kernel kills it if the thread that started it
exits.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

from danube_raft.config import Config
from danube_raft.config.values import is_url
from danube_raft.errors import ConfigInvalid, DanubeRaftError, InvalidArgument
from danube_raft.node.system.child_process import RESULT, MessageReader, send_request, start_child
from danube_raft.node.system.interpreter import describe_replaced_python
from danube_raft.node.system.output import child_stderr_fd

WORKER_MODULE = "danube_raft.node.supervisor.backup_tasks"
STALL_TIMEOUT_S = 600.0
"""A worker that reports no progress for this long is killed."""
POLL_INTERVAL_S = 0.2
EXIT_WAIT_S = 0.5
"""How long a worker may take to delete its unfinished file before it is killed."""


class PythonReplaced(DanubeRaftError):
    """The worker cannot run, because the node's Python is no longer installed."""


class _WorkerFailed(DanubeRaftError):
    """The worker did not start, or has terminated."""


class BackupWorker:
    """Sends requests to the worker process. Not thread-safe."""

    def __init__(self, config: Config) -> None:
        self._settings = [config.backup_dir, config.backup_recipients_file, config.data_dir, config.low_space_bytes]
        self._process: subprocess.Popen[bytes] | None = None

    def call(self, *request: object, on_poll: Callable[[bool], None] = lambda _: None) -> Any:
        """Call a method of `BackupTasks`, and return its result. Raises DanubeRaftError.

        `on_poll` is called regularly, with whether the worker has made progress. After any error, call `close`.
        """
        try:
            return self._call(request, on_poll)
        except (_WorkerFailed, InvalidArgument) as error:
            # Another Python fails when it imports a compiled module. For an extra, that raises InvalidArgument.
            if change := describe_replaced_python():
                raise PythonReplaced(f"{change}; {error.message}") from None
            raise

    def _call(self, request: object, on_poll: Callable[[bool], None]) -> Any:
        if self._process is None:
            try:
                self._process = start_child(WORKER_MODULE, responds=True, stderr=child_stderr_fd())
            except OSError as error:
                raise _WorkerFailed(f"cannot start the backup process: {error.strerror or error}") from None
            send_request(self._process, self._settings)
        send_request(self._process, request)
        return _await_result(self._process, on_poll)

    def close(self) -> None:
        """Stop the process, if it is running. The next request starts another process."""
        process = self._process
        self._process = None
        if process is None:
            return

        for pipe in filter(None, (process.stdin, process.stdout)):
            # Closing flushes a request that a terminated process has not read.
            with suppress(OSError):
                pipe.close()

        with suppress(subprocess.TimeoutExpired):
            process.wait(EXIT_WAIT_S)
        process.kill()
        # A process that is blocked on a hung mount may not exit even now.
        with suppress(subprocess.TimeoutExpired):
            process.wait(EXIT_WAIT_S)


def _await_result(process: subprocess.Popen[bytes], on_poll: Callable[[bool], None]) -> Any:
    reader = MessageReader(process)
    progress_at = time.monotonic()
    while True:
        try:
            messages = dict(reader.read(POLL_INTERVAL_S))
        except EOFError:
            code = process.wait()
            cause = f"killed by signal {-code}" if code < 0 else f"exit code {code}"
            raise _WorkerFailed(f"the backup process terminated: {cause}") from None

        if messages:
            progress_at = time.monotonic()
        elif time.monotonic() - progress_at > STALL_TIMEOUT_S:
            raise DanubeRaftError(f"backup_dir has not responded for {STALL_TIMEOUT_S:.0f} s")
        on_poll(bool(messages))
        if RESULT in messages:
            return messages[RESULT]


def check_backup_settings(config: Config) -> None:
    """Raise ConfigInvalid if an extra is missing, or if the URL, its variables or the recipients are invalid."""
    if config.backup_dir and (is_url(config.backup_dir) or config.backup_recipients_file):
        with closing(BackupWorker(config)) as worker:
            try:
                worker.call("check_settings")
            except DanubeRaftError as error:
                raise ConfigInvalid(f"cannot schedule backups to backup_dir: {error.message}") from None
