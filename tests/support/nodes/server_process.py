"""A server of any kind that logs to a file, and the guard that keeps processes from outliving a killed test run."""

import atexit
import os
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path

from tests.support.nodes.real_node import START_S, until
from tests.support.nodes.warm_cli import WarmProcess

GUARD = """
import _signal as signal, posix as os, sys

signal.signal(signal.SIGINT, signal.SIG_IGN)
started = {}
for line in sys.stdin:
    pid, at = line.split()
    started[int(pid)] = at
for pid, at in started.items():
    try:
        with open(f"/proc/{pid}/stat") as stat:
            if stat.read().rsplit(")", 1)[1].split()[19] == at:
                os.kill(pid, signal.SIGKILL)
    except (FileNotFoundError, ProcessLookupError):
        pass
"""
"""Kills the registered processes when its standard input closes. A process is identified by PID and start time, so a
reused PID is left alone.
"""


@cache
def _start_guard(owner_pid):
    """Each process has one guard, which outlives it just long enough. A fork starts its own."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "bufsize": 0}
    guard = subprocess.Popen([sys.executable, "-ISc", GUARD], cwd="/", start_new_session=True, **pipes)
    atexit.register(guard.communicate, timeout=START_S)
    return guard


def kill_at_exit(pid):
    """Kill a process when this one exits, even by SIGKILL."""
    started = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[19]
    _start_guard(os.getpid()).stdin.write(f"{pid} {started}\n".encode())


class ServerProcess:
    """A server across its restarts, by default in the directory of its log. Leaving the `with` block kills it."""

    def __init__(self, log_path):
        self.log_path, self.directory = log_path, log_path.parent
        self.process = None
        self._log_offset = 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop(signal.SIGKILL)

    @property
    def log(self):
        """The output of the current or last process. The file also has that of earlier processes."""
        return self.log_path.read_bytes()[self._log_offset :].decode()

    def spawn(self, command, environment=None):
        """Start the server without waiting for it, and return its process."""
        with self.log_path.open("ab") as log:
            self._log_offset = log.tell()
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = WarmProcess(command, cwd=self.directory, env=environment, **streams)
        kill_at_exit(self.process.pid)
        return self.process

    def stop(self, signal_number=signal.SIGTERM, wait_s=START_S):
        """Signal the process, and return its exit code, or None if it has never started."""
        if self.process is None:
            return None
        self.process.send_signal(signal_number)
        return self.process.wait(wait_s)

    def await_condition(self, condition, description, wait_s=START_S):
        """Like `until`, but fails with the log as soon as the process has exited."""

        def check():
            assert self.process.poll() is None, self.log
            return condition()

        return until(check, f"{description} (see {self.log_path})", wait_s)

    def await_log(self, text):
        until(lambda: text in self.log or self.process.poll() is not None, f"{text!r} in {self.log_path}", START_S)
        assert text in self.log, self.log
