"""The supervisor's handle on the child process that accesses `backup_dir`. `backup_tasks.py` has the protocol.

The process starts with the first request, and runs until `close`. The kernel kills it if the thread that started it
exits.
"""

from __future__ import annotations

import json
import os
import selectors
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

from danube_raft.config import Config
from danube_raft.config.values import is_url
from danube_raft.errors import ConfigInvalid, DanubeRaftError
from danube_raft.node.system.output import child_stderr_fd

STALL_TIMEOUT_S = 600.0
"""A worker that reports no progress for this long is killed."""
POLL_INTERVAL_S = 0.2
EXIT_WAIT_S = 0.5
"""How long a worker may take to delete its unfinished file before it is killed."""


class BackupWorker:
    """Sends requests to the worker process. Not thread-safe."""

    def __init__(self, config: Config) -> None:
        self._settings = [config.backup_dir, config.backup_recipients_file]
        self._process: subprocess.Popen[bytes] | None = None

    def call(self, *request: object, on_poll: Callable[[bool], None] = lambda _: None) -> Any:
        """Call a method of `BackupTasks`, and return its result. Raises DanubeRaftError.

        `on_poll` is called regularly, with whether the worker has made progress. After any error, call `close`.
        """
        messages = [request] if self._process else [self._settings, request]
        try:
            process = self._process = self._process or subprocess.Popen(
                [sys.executable, "-P", "-m", "danube_raft.node.supervisor.backup_tasks"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=child_stderr_fd(),
                bufsize=0,
                process_group=0,
            )
        except OSError as error:
            raise DanubeRaftError(f"cannot start the backup process: {error.strerror or error}") from None
        assert process.stdin is not None
        # If the worker has exited, reading its response reports that.
        with suppress(BrokenPipeError):
            process.stdin.write("".join(f"{json.dumps(message)}\n" for message in messages).encode())
        response = json.loads(_read_response(process, on_poll))
        if "error" in response:
            raise DanubeRaftError(response["error"])
        return response["result"]

    def close(self) -> None:
        """Stop the process, if it is running. The next request starts another process."""
        process, self._process = self._process, None
        if process is None:
            return
        for pipe in filter(None, (process.stdin, process.stdout)):
            pipe.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(EXIT_WAIT_S)
        process.kill()
        # A process that is blocked on a hung mount may not exit even now.
        with suppress(subprocess.TimeoutExpired):
            process.wait(EXIT_WAIT_S)


def _read_response(process: subprocess.Popen[bytes], on_poll: Callable[[bool], None]) -> bytes:
    assert process.stdout is not None
    response, progress_at = b"", time.monotonic()
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        while not response.endswith(b"\n"):
            if has_progress := bool(selector.select(POLL_INTERVAL_S)):
                if not (output := os.read(process.stdout.fileno(), 1 << 16)):
                    code = process.wait()
                    cause = f"killed by signal {-code}" if code < 0 else f"exit code {code}"
                    raise DanubeRaftError(f"the backup process terminated: {cause}")
                response, progress_at = (response + output).lstrip(), time.monotonic()
            elif time.monotonic() - progress_at > STALL_TIMEOUT_S:
                raise DanubeRaftError(f"backup_dir has not responded for {STALL_TIMEOUT_S:.0f} s")
            on_poll(has_progress)
    return response


def check_backup_settings(config: Config) -> None:
    """Raise ConfigInvalid if an extra is missing, or if the URL, its variables or the recipients are invalid."""
    if config.backup_dir and (is_url(config.backup_dir) or config.backup_recipients_file):
        with closing(BackupWorker(config)) as worker:
            try:
                worker.call("check_settings")
            except DanubeRaftError as error:
                raise ConfigInvalid(f"cannot schedule backups to backup_dir: {error.message}") from None
