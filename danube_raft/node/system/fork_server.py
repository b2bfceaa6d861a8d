"""Starts a node's processes from one interpreter that has imported their modules, so that they share those modules.

Imports take most of a node's start time and of its idle memory. The supervisor cannot fork its children itself, because
it has threads. It therefore forks this server before its first thread:

    supervisor --fork, once--> fork server --fork--> intermediate --fork--> child

The intermediate process exits at once, and the kernel hands the child to the supervisor. The child is then an ordinary
child: the supervisor reaps it, it dies with the supervisor, and it does not depend on the server.

The server only saves time. If it is unavailable, `child_process.start_child` starts the same module in a new
interpreter. The standard library's fork server needs a temporary directory, a further process and a second import of
the main module, and its children are not the caller's.
"""

from __future__ import annotations

import fcntl
import gc
import importlib
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import IO, TypeAlias

from danube_raft.node.system import prctl
from danube_raft.node.system.child_process import fork_child, owned_children, start_child
from danube_raft.process_stat import read_main_thread_cpu_ms

RESPONSE_TIMEOUT_S = 15.0
"""How long the server may be idle, or may compute, without responding. Shorter than the systemd unit's watchdog."""
MAX_REQUEST_BYTES = 1 << 16
MAX_PASSED_FDS = 253
"""The limit of Linux. Consensus may inherit a socket for each address of `raft_listen`."""
MAX_WAIT_STEP_S = 0.02
_END_OF_RESPONSE = b"."

log = logging.getLogger("danube_raft.supervisor")


class ForkedProcess:
    """The part of `subprocess.Popen` that the supervisor uses, for a child that the fork server has started."""

    def __init__(self, pid: int, stdin: IO[bytes]) -> None:
        self.pid = pid
        self.stdin = stdin
        self.returncode: int | None = None
        owned_children[pid] = self

    def poll(self) -> int | None:
        if self.returncode is None:
            exited_pid, status = os.waitpid(self.pid, os.WNOHANG)
            if exited_pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float = float("inf")) -> int:
        started_at = time.monotonic()
        while (exit_code := self.poll()) is None:
            waited_s = time.monotonic() - started_at
            if waited_s >= timeout:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            time.sleep(min(max(waited_s / 4, 0.001), MAX_WAIT_STEP_S))
        return exit_code

    def send_signal(self, signum: int) -> None:
        # The ID of a child is not reused before `poll` has reaped the child.
        if self.poll() is None:
            os.kill(self.pid, signum)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


ChildProcess: TypeAlias = "subprocess.Popen[bytes] | ForkedProcess"


class ForkServer:
    """The supervisor's handle on the server. Use it in the main thread only."""

    def __init__(self) -> None:
        self._pid = 0
        self._socket: socket.socket | None = None

    def start(self, modules: Sequence[str]) -> None:
        """Fork the server, which imports `modules`. Does nothing if this process cannot fork safely."""
        if threading.active_count() > 1:
            return
        parent_pid = os.getpid()
        with suppress(OSError):
            self._socket, server_socket = socket.socketpair(type=socket.SOCK_SEQPACKET)
            self._socket.settimeout(RESPONSE_TIMEOUT_S)
            with server_socket:
                self._pid = fork_child(lambda: _serve(server_socket, parent_pid, modules))
                owned_children[self._pid] = self

    def start_child(
        self, module: str, *arguments: str, stderr: int | None, cwd: str, pass_fds: Sequence[int]
    ) -> ChildProcess:
        """Like `child_process.start_child`, for a module whose `main()` returns the exit code. Raises OSError."""
        stdin_reader, stdin_writer = os.pipe()
        stdin = os.fdopen(stdin_writer, "wb", buffering=0)
        stderr_fd = 2 if stderr is None else stderr
        fd_by_number = {0: stdin_reader, 2: stderr_fd} | {fd: fd for fd in pass_fds}

        try:
            pid = self._request_child([module, *arguments], cwd, fd_by_number)
        except OSError as error:
            log.warning("the fork server is unavailable, so processes start more slowly: %s", error)
            self.close()
            pid = 0
        finally:
            os.close(stdin_reader)

        if pid:
            return ForkedProcess(pid, stdin)
        stdin.close()
        return start_child(module, *arguments, stderr=stderr, cwd=cwd, pass_fds=pass_fds)

    def _request_child(self, argv: list[str], cwd: str, fd_by_number: dict[int, int]) -> int:
        """Return the ID of the new child, or 0 if the server could not fork. Raises OSError if it is unusable."""
        if self._socket is None:
            return 0
        request = json.dumps([argv, cwd, list(fd_by_number)]).encode()
        with prctl.adopting_orphans():
            socket.send_fds(self._socket, [request], list(fd_by_number.values()))
            pid = 0
            while (response := self._receive(self._socket)) != _END_OF_RESPONSE:
                if not response:
                    raise BrokenPipeError("it has exited")
                pid = int(response)
        return pid

    def _receive(self, server_socket: socket.socket) -> bytes:
        """Wait while the server uses CPU time, because its imports can take minutes under a CPU limit."""
        first_cpu_ms = read_main_thread_cpu_ms(self._pid)
        cpu_ms = first_cpu_ms
        while True:
            try:
                return server_socket.recv(MAX_REQUEST_BYTES)
            except TimeoutError:
                previous_cpu_ms = cpu_ms
                cpu_ms = read_main_thread_cpu_ms(self._pid)
                if not previous_cpu_ms < cpu_ms <= first_cpu_ms + 1_000 * RESPONSE_TIMEOUT_S:
                    raise

    def close(self) -> None:
        """Stop the server. Its children keep running. Idempotent."""
        if self._socket is not None:
            self._socket.close()
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
        self._socket = None
        self._pid = 0


def _keep_only_descriptors(fd_by_number: dict[int, int]) -> None:
    """Give each descriptor its number, and close all others. Standard streams that are not listed become /dev/null."""
    fd_by_number = dict.fromkeys(range(3), os.open(os.devnull, os.O_RDWR)) | fd_by_number
    first_unused = max(fd_by_number) + 1
    copy_by_number = {number: fcntl.fcntl(fd, fcntl.F_DUPFD, first_unused) for number, fd in fd_by_number.items()}
    for number, copy in copy_by_number.items():
        os.dup2(copy, number, inheritable=number <= 2)
    for fd in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208 -- the names are numbers
        if fd not in fd_by_number:
            with suppress(OSError):
                os.close(fd)


def _serve(server_socket: socket.socket, parent_pid: int, modules: Sequence[str]) -> int:
    prctl.die_with_parent(parent_pid)
    os.setpgid(0, 0)
    # systemd signals all processes of a node, and the supervisor coordinates the shutdown.
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    prctl.set_process_name(b"dr-fork-server")
    prctl.set_command_line(["dr-fork-server"])
    _keep_only_descriptors({server_socket.fileno(): server_socket.fileno()})

    gc.disable()
    for module in modules:
        # The child that needs a missing library reports it.
        with suppress(ImportError):
            importlib.import_module(module)
    os.chdir("/")
    # A collection would write to every object, and so copy the shared pages. It could also finalize an object of the
    # supervisor, and close a descriptor whose number has been reused.
    gc.freeze()

    while True:
        request, fds, _, _ = socket.recv_fds(server_socket, MAX_REQUEST_BYTES, MAX_PASSED_FDS)
        if not request:
            return 0
        _fork_orphan(server_socket, request, fds)
        for fd in fds:
            os.close(fd)
        server_socket.send(_END_OF_RESPONSE)


def _fork_orphan(server_socket: socket.socket, request: bytes, fds: list[int]) -> None:
    """Start the child, send its ID, and return once the supervisor has adopted it."""

    def run_intermediate() -> int:
        server_socket.send(b"%d" % fork_child(lambda: _run_child(request, fds)))
        return 0

    with suppress(OSError):
        os.waitpid(fork_child(run_intermediate), 0)


def _run_child(request: bytes, fds: list[int]) -> int:
    sys.argv, cwd, fd_numbers = json.loads(request)
    os.setpgid(0, 0)
    _keep_only_descriptors(dict(zip(fd_numbers, fds, strict=True)))
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    os.chdir(cwd)
    gc.enable()
    return int(importlib.import_module(sys.argv[0]).main())
