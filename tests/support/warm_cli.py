"""Starts commands and nodes without the time of their imports, for tests that do not check how a process starts.

A server imports the programs once, and forks for each command. The fork takes over the caller's arguments, environment,
working directory, umask and standard streams. There are two kinds of callers:

- `WarmProcess` is a `subprocess.Popen` that adopts the fork, as in `danube_raft/node/system/fork_server.py`. It starts
  a new interpreter whenever a fork could behave differently, and always outside pytest, as in the benchmarks.
- `WarmCli` is a small launcher for shell scripts, which exits with the exit code of the fork. It forwards no signals.

All forks share the server's hash seed, and have more modules in memory than the real program.
"""

import gc
import importlib
import io
import json
import os
import resource
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
from contextlib import ExitStack, contextmanager, redirect_stderr, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import NamedTuple

from danube_raft.node.system import prctl

ROOT = Path(__file__).parents[2]
PROGRAMS = ("danube_raft_cli", "danube_raft_cli.etcd_command")
PRELOADED_MODULES = ("danube_raft.config", "danube_raft.client.sync.store", "danube_raft_cli.etcd_command.main")
STARTUP_VARIABLES = ("PYTHON", "LD_", "MALLOC_", "GLIBC_", "OPENSSL_", "LC_", "LANG", "TZ", "HOME", "TMPDIR")
"""The prefixes of the environment variables that take effect before a fork could set them."""
SUPPORTED_OPTIONS = frozenset({"stdin", "stdout", "stderr", "cwd", "env", "text"})
LAUNCHER = """#!/bin/sh
exec '{python}' -ISc '
import json, os, socket, sys

with socket.socket(socket.AF_UNIX) as connection:
    connection.connect(sys.argv[1])
    socket.send_fds(connection, [b"."], [0, 1, 2])
    request = [["danube-raft", *sys.argv[2:]], dict(os.environ), os.getcwd(), os.umask(0), None]
    connection.sendall(json.dumps(request).encode() + b"\\n")
    sys.exit(connection.recv(1)[0])
' '{address}' "$@"
"""


class WarmCli(NamedTuple):
    """The launcher. It is named `danube-raft`, so its directory can be put on PATH."""

    path: Path

    def run(self, *arguments, check=False, **options):
        """Run a command, and return its exit code and output. `options` are passed to `subprocess.run`."""
        command = [self.path, *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=check, **options)


class WarmProcess(subprocess.Popen):
    """A `subprocess.Popen` for any command. If possible, the child is a fork of the server."""

    server = None
    """The `CommandServer`, while tests may use it."""

    def __init__(self, command, **options):
        self._options = options
        super().__init__(command, **options)

    def _execute_child(self, command, *arguments):
        # Popen has created the pipes. These are both ends for each standard stream, or -1.
        pipe_ends = stdin, _, _, stdout, _, stderr = arguments[9:15]
        streams = [number if end == -1 else end for number, end in enumerate((stdin, stdout, stderr))]
        self.pid = self.server and self.server.fork(command, streams, self._options)
        if self.pid is None:
            super()._execute_child(command, *arguments)
        else:
            self._child_created = True
            self._close_pipe_fds(*pipe_ends)


def run_warm(command, *, timeout, check=False, **options):
    """Like `subprocess.run` with `capture_output` and `text`, in a `WarmProcess`."""
    stdin_text = options.pop("input", None)
    defaults = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    if stdin_text is not None:
        defaults["stdin"] = subprocess.PIPE
    with WarmProcess(command, **(defaults | options)) as process:
        try:
            output = process.communicate(stdin_text, timeout)
        finally:
            process.kill()
    result = subprocess.CompletedProcess(command, process.returncode, *output)
    if check:
        result.check_returncode()
    return result


def _select_startup_variables(environment):
    return {name: value for name, value in environment.items() if name.startswith(STARTUP_VARIABLES)}


def _read_inherited_state():
    """What a new interpreter would get from this thread, but a fork gets from the server."""
    ignored_signals = {number for number in signal.Signals if signal.getsignal(number) == signal.SIG_IGN}
    return os.getpid(), os.geteuid(), os.getegid(), ignored_signals, signal.pthread_sigmask(signal.SIG_BLOCK, ())


class CommandServer:
    """The handle on the server, which starts on first use. It exits with `close`, or when this process dies."""

    def __init__(self):
        self._environment = dict(os.environ)
        self._inherited_state = _read_inherited_state()
        self._temporary_dir = gettempdir()
        self._lock = threading.RLock()
        self._cleanup = ExitStack()
        self._launcher = self._address = None

    def start(self):
        """Start the server unless it is running, and return its `WarmCli`."""
        with self._lock:
            if self._launcher is None:
                self._start()
            return WarmCli(self._launcher)

    def _start(self):
        directory = self._cleanup.enter_context(TemporaryDirectory(dir=self._temporary_dir))
        launcher, self._address = Path(directory, "danube-raft"), f"{directory}/socket"
        launcher.write_text(LAUNCHER.format(python=sys.executable, address=self._address))
        launcher.chmod(0o700)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(self._address)
            listener.listen()
            command = [sys.executable, "-m", "tests.support.warm_cli", str(listener.fileno())]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [listener.fileno()]}
            process = self._cleanup.enter_context(subprocess.Popen(command, cwd=ROOT, env=self._environment, **pipes))
        self._cleanup.callback(process.kill)
        process.stdout.readline()
        self._launcher = launcher

    def fork(self, command, streams, options):
        """Start a child of this process, and return its ID. Returns None if the command needs a new interpreter."""
        environment = os.environ if options.get("env") is None else options["env"]
        if (
            list(command[:3]) not in ([sys.executable, "-m", program] for program in PROGRAMS)
            or not SUPPORTED_OPTIONS.issuperset(options)
            or _select_startup_variables(environment) != _select_startup_variables(self._environment)
            or _read_inherited_state() != self._inherited_state
        ):
            return None
        with self._lock, suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
            self.start()
            os.umask(umask := os.umask(0o077))
            request = [
                [os.fsdecode(word) for word in command[2:]],
                {name: os.fsdecode(value) for name, value in environment.items()},
                str(Path(options.get("cwd") or ".").absolute()),
                umask,
                resource.getrlimit(resource.RLIMIT_NOFILE),
            ]
            connection.connect(self._address)
            with prctl.adopting_orphans():
                socket.send_fds(connection, [b"."], streams)
                connection.sendall(json.dumps(request).encode() + b"\n")
                if pid := connection.recv(32):
                    return int(pid)
        return None

    @contextmanager
    def forking(self):
        """Let `WarmProcess` use this server within the block."""
        WarmProcess.server = self
        try:
            yield
        finally:
            WarmProcess.server = None

    def close(self):
        self._cleanup.close()


def _preload():
    """Do the work that all commands have in common."""
    start = importlib.import_module("danube_raft.node.start")
    for name in (*PRELOADED_MODULES, *start.CORE_PROCESS_MODULES, *start.ETCD_PROCESS_MODULES):
        importlib.import_module(name)
    module = importlib.import_module("danube_raft_cli.main")
    module.get_command = cache(module.get_command)
    # A usage error builds the command tree and loads the validators.
    with redirect_stderr(io.StringIO()), suppress(SystemExit):
        module.main(["get", "/key", "--limit", "invalid"])
    gc.freeze()


def _accept_and_fork(listener):
    """Return a connection in each fork. The server itself exits when its standard input closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        connection, _ = listener.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return connection
        connection.close()
    sys.exit()


def _take_over_streams(connection):
    for number, descriptor in enumerate(socket.recv_fds(connection, 1, 3)[1]):
        os.dup2(descriptor, number)
        os.close(descriptor)
    # The old objects have cached properties of the server's streams, such as whether they can seek.
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        buffering = 0 if number and old.write_through else -1
        file = open(number, "wb" if number else "rb", buffering, closefd=False)  # noqa: SIM115
        is_line_buffered = old.line_buffering or file.isatty()
        new = io.TextIOWrapper(file, old.encoding, old.errors, "\n", is_line_buffered, old.write_through)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _run_request(connection):
    _take_over_streams(connection)
    with connection.makefile() as file:
        sys.argv, environment, directory, umask, descriptor_limits = json.loads(file.readline())
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    os.umask(umask)
    if sys.argv[0] not in PROGRAMS:
        _run_for_launcher(connection)
    resource.setrlimit(resource.RLIMIT_NOFILE, descriptor_limits)
    _become_child_of_caller(connection)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _become_child_of_caller(connection):
    """Fork again, and let the parent exit. The caller is a subreaper until it has received the ID of the orphan."""
    parent_pid = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent_pid:
        select.select([], [], [], 0.001)
    with connection:
        connection.sendall(b"%d" % os.getpid())


def _run_for_launcher(connection):
    """Run the command, send its exit code, and exit. The command also ends if the launcher is killed."""
    code = 1
    try:
        threading.Thread(target=lambda: (connection.recv(1), os._exit(1)), daemon=True).start()
        importlib.import_module("danube_raft_cli.main").main()
    except SystemExit as end:
        code = end.code
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    finally:
        try:
            connection.send(bytes([code]))
        finally:
            os._exit(0)


def _serve():
    with socket.socket(fileno=int(sys.argv[1])) as listener:
        _preload()
        os.write(1, b"ready\n")
        connection = _accept_and_fork(listener)
    _run_request(connection)


if __name__ == "__main__":
    _serve()
