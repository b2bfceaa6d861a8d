"""An embedded node that runs in child processes of the application.

The supervisor's standard output has its progress, its readiness and, just before it exits, its error or what it was
still waiting for.

As with `Popen`, only a call such as `wait` or `stop` reaps the supervisor. A thread that reaped it at once would take
the exit status from an application that watches its children with `os.wait`.
"""

from __future__ import annotations

import selectors
import signal
import sys
import threading
from contextlib import suppress

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.launch.embed.launcher import SupervisorProcess
from danube_raft.node.system.child_process import RESULT, WARNING, describe_missing_interpreter


class ProcessBackend:
    """The `Backend` of a node in child processes."""

    def __init__(self, config: Config) -> None:
        if reason := describe_missing_interpreter():
            raise errors.Fatal(f"cannot run the node in child processes, because {reason}: use threads=True")
        self._supervisor = SupervisorProcess(config)
        self._output_lock = threading.RLock()
        """Reentrant, because a signal handler may stop the node while its thread is reading."""
        self._is_starting = True
        """While true, `await_ready` needs the output to stay open."""
        self._was_ready = False
        self._error: errors.DanubeRaftError | None = None
        self._wait_reason = ""

    def await_ready(self, timeout_s: float) -> bool:
        try:
            with self._output_lock:
                return self._read_until_ready(timeout_s)
        finally:
            self._is_starting = False

    def await_exit(self, timeout_s: float | None) -> bool:
        return self._supervisor.await_exit(timeout_s)

    def stop(self) -> None:
        self._supervisor.stop()
        self._supervisor.await_stop()

        with self._output_lock:
            if self._supervisor.stdout.closed:
                return
            with suppress(TimeoutError):
                while self._read_until_ready(0):
                    pass
            if not self._is_starting:
                self._supervisor.stdout.close()

    def read_exit_error(self) -> errors.DanubeRaftError:
        if self._error is not None:
            return self._error
        exit_code = self._supervisor.exit_code
        message = f"the node {_describe_exit(exit_code)}"
        if exit_code >= 0 and not self._was_ready:
            # Under uWSGI, for example, it is the server.
            message += f". If {sys.executable} cannot run Python modules, use threads=True"
        return errors.Fatal(message)

    def read_wait_reason(self) -> str:
        return self._wait_reason

    def _read_until_ready(self, timeout_s: float) -> bool:
        """Record the supervisor's messages. False at the end of its output; TimeoutError if it stays silent."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._supervisor.stdout, selectors.EVENT_READ)
            while selector.select(timeout_s):
                try:
                    kind, text = self._supervisor.read_message()
                except EOFError:
                    return False
                except errors.DanubeRaftError as error:
                    self._error = error
                    return False
                if kind == RESULT:
                    self._was_ready = True
                    return True
                if kind == WARNING:
                    self._wait_reason = text
        raise TimeoutError


def _describe_exit(exit_code: int) -> str:
    if exit_code >= 0:
        return f"exited with code {exit_code}: see its log for the cause"
    try:
        return f"was killed by {signal.Signals(-exit_code).name}"
    except ValueError:
        return f"was killed by signal {-exit_code}"
