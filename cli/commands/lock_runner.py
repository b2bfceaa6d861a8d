"""Runs a command while this process holds a lock, whose lease the client renews (`client/aio/lease.py`).

The command must exit before the lease expires, or two commands could run at once. A lost lock leaves time for that:

    last renewal          2/3 TTL: SIGTERM       TTL: SIGKILL
    ├─────────────────────┼──────────────────────┤

If the lock is broken, the next holder can start immediately. The only protection against the old command is then the
fencing token, which its transactions must compare. If this process is killed, the command is killed too, but only on
Linux.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import psutil

from danube_raft.client.aio.lease import AsyncLock
from danube_raft.client.aio.store import AsyncMetadataStore
from danube_raft.node.system.prctl import die_with_parent

from ..options import key_to_env_value

LOCK_KEY_VARIABLE = "DANUBE_RAFT_LOCK_KEY"
FENCING_TOKEN_VARIABLE = "DANUBE_RAFT_LOCK_TOKEN"  # noqa: S105 -- a fencing token, not a secret

POLL_INTERVAL_S = 0.02
"""Interval at which terminating processes are polled."""
_FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


async def run_command_under_lock(
    store: AsyncMetadataStore,
    command: Sequence[str],
    name: str,
    value: bytes,
    ttl_ms: int,
    wait_ms: int | None,
) -> int:
    """Run the command while the lock is held. Returns its exit code, as a shell would.

    Raises LeaseNotFound if the lock was lost, Timeout if it was not acquired in time, and the errors of the client.
    """
    async with store:
        runner = _CommandRunner()
        try:
            async with store.lock(name, ttl_ms=ttl_ms, wait_ms=wait_ms, value=value) as lock:
                return await runner.run(command, lock)
        except asyncio.CancelledError:
            return 128 + runner.stop_signal


class _CommandRunner:
    """Runs the command and forwards signals to it."""

    def __init__(self) -> None:
        self.stop_signal = 0
        """The signal that stopped this process before the command started."""
        self._process: asyncio.subprocess.Process | None = None
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        for signal_number in _FORWARDED_SIGNALS:
            # `nohup` and background jobs ignore some signals. The command inherits that disposition.
            if signal.getsignal(signal_number) is not signal.SIG_IGN:
                loop.add_signal_handler(signal_number, self._on_signal, signal_number, task)

    def _on_signal(self, signal_number: int, task: asyncio.Task[int]) -> None:
        """Forward a signal to the command, or stop waiting for the lock if the command has not started."""
        if self._process is None:
            self.stop_signal = signal_number
            task.cancel()
        elif signal_number != signal.SIGINT or not _is_in_foreground():
            _send_signal(self._process_tree(), signal_number)

    async def run(self, command: Sequence[str], lock: AsyncLock) -> int:
        """Run the command to completion. Losing the lock cancels this coroutine, which terminates the command."""
        self._process = await asyncio.create_subprocess_exec(
            *command,
            env={**os.environ, LOCK_KEY_VARIABLE: key_to_env_value(lock.key), FENCING_TOKEN_VARIABLE: str(lock.token)},
            preexec_fn=partial(die_with_parent, os.getpid()),
        )
        try:
            exit_code = await self._process.wait()
        except asyncio.CancelledError:
            await self._terminate(lock.ttl_ms / 3_000)
            raise
        return exit_code if exit_code >= 0 else 128 - exit_code

    async def _terminate(self, grace_period_s: float) -> None:
        """Send SIGTERM to all processes of the command, and SIGKILL to any that remain after `grace_period_s`."""
        processes = self._process_tree()
        _send_signal(processes, signal.SIGTERM)
        # Before Python 3.11.4, `asyncio.timeout` does not expire correctly in a task that is being cancelled.
        deadline = time.monotonic() + grace_period_s
        # The exit of a grandchild cannot be awaited, so the processes are polled.
        while any(map(_is_running, processes)) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        _send_signal(processes, signal.SIGKILL)

    def _process_tree(self) -> list[psutil.Process]:
        """Return the process of the command and all its descendants."""
        assert self._process is not None
        try:
            parent = psutil.Process(self._process.pid)
            return [parent, *parent.children(recursive=True)]
        except psutil.NoSuchProcess:
            return []


def _send_signal(processes: Sequence[psutil.Process], signal_number: int) -> None:
    for process in processes:
        # The process may have exited, or belong to another user.
        with contextlib.suppress(psutil.Error):
            process.send_signal(signal_number)


def _is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _is_in_foreground() -> bool:
    """Whether a terminal sends Ctrl-C to this process, and so to its command as well."""
    try:
        with Path("/dev/tty").open() as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
