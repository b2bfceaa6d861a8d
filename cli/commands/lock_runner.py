"""Runs a command while this process holds a lock, whose lease the client renews (`client/aio/lease.py`).

The command must exit before the lease expires, or two commands could run at once. A lost lock leaves time for that:

    last renewal          2/3 TTL: SIGTERM       TTL: SIGKILL
    ├─────────────────────┼──────────────────────┤

If the lock is broken, the next holder can start immediately. The only protection against the old command is then the
fencing token, which its transactions must compare. `job.py` tracks and stops the processes of the command.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import ExitStack

from danube_raft.client.aio.lease import AsyncLock
from danube_raft.client.aio.store import AsyncMetadataStore

from ..options import key_to_env_value
from .job import DAEMONIZE_S, STOP_GRACE_S, Job, blocking_stop_signals
from .job_guard import POLL_INTERVAL_S
from .job_tree import STOP_SIGNALS, omit_ignored

LOCK_KEY_VARIABLE = "DANUBE_RAFT_LOCK_KEY"
FENCING_TOKEN_VARIABLE = "DANUBE_RAFT_LOCK_TOKEN"  # noqa: S105 -- a fencing token, not a secret
DEADLINE_UPDATES_PER_TTL = 30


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
    """Runs the job, and handles the signals that arrive before it starts."""

    def __init__(self) -> None:
        self.stop_signal = 0
        """The signal that stopped this process before the command started."""
        self._job: Job | None = None
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        assert task is not None
        for signal_number in omit_ignored(STOP_SIGNALS):
            loop.add_signal_handler(signal_number, self._on_signal, signal_number, task)

    def _on_signal(self, signal_number: int, task: asyncio.Task[int]) -> None:
        """Cancel the task, unless the job has started."""
        if self._job is None:
            self.stop_signal = signal_number
            task.cancel()
        elif not self._job.stop_signal and self._job.exit_code is None:
            # Another thread has received the signal before the job's handler was installed.
            self._job.forward_signal(signal_number)
            self._job.forward_early_signal()

    async def run(self, command: Sequence[str], lock: AsyncLock) -> int:
        """Run the job to completion. Losing the lock cancels this coroutine, which stops the job."""
        env = {**os.environ, LOCK_KEY_VARIABLE: key_to_env_value(lock.key), FENCING_TOKEN_VARIABLE: str(lock.token)}
        grace_period_s = lock.ttl_ms / 3_000
        with ExitStack() as stack:
            with blocking_stop_signals() as signal_mask:
                job = Job(command, env, signal_mask, deadline=time.monotonic() + lock.left_ms / 1_000)
                self._job = job
                job.forward_signals(stack)
                stack.enter_context(job)
            job.forward_early_signal()

            extender = asyncio.create_task(_extend_deadline(job, lock))
            try:
                exit_code = await _await_exit_code(job)
                job.stop_if_signaled(max(grace_period_s, STOP_GRACE_S))
                await _await_stop(job)
                job.warn_about_stopped_processes(exit_code)
            except asyncio.CancelledError:
                extender.cancel()
                job.release_daemons()
                job.stop(grace_period_s)
                await _await_exit_code(job, is_stopping=True)
                await _await_stop(job)
                raise
            finally:
                extender.cancel()
        return exit_code if exit_code >= 0 else 128 - exit_code


async def _extend_deadline(job: Job, lock: AsyncLock) -> None:
    """Keep the job's deadline at the expiry of the lease, because this process cannot stop the job while suspended."""
    interval_s = POLL_INTERVAL_S
    while True:
        now = time.monotonic()
        if left_ms := lock.left_ms:
            job.set_deadline(now + left_ms / 1_000)
        # The poll for daemons shares these wake-ups. They start frequent, because most jobs are short.
        interval_s = min(1.2 * interval_s, lock.ttl_ms / 1_000 / DEADLINE_UPDATES_PER_TTL)
        await asyncio.sleep(interval_s)
        job.release_daemons()


async def _await_exit_code(job: Job, *, is_stopping: bool = False) -> int:
    """Wait for the command to exit, and release the daemons that it starts until then."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    while (exit_code := job.exit_code) is None:
        if is_stopping:
            await asyncio.sleep(POLL_INTERVAL_S)
            job.continue_stopping()
        else:
            loop.add_reader(job.guard_socket, readable.set)
            try:
                await readable.wait()
            finally:
                loop.remove_reader(job.guard_socket)

        if job.read_exit_code() == 0 and (job.stop_signal or is_stopping):
            await asyncio.sleep(DAEMONIZE_S)
        job.release_daemons(has_exited=job.exit_code is not None and job.exit_code >= 0)
    return exit_code


async def _await_stop(job: Job) -> None:
    while job.continue_stopping():  # noqa: ASYNC110 -- the exit of a grandchild cannot be awaited
        await asyncio.sleep(POLL_INTERVAL_S)
