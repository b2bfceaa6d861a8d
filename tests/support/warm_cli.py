"""Starts commands and nodes without the time of their imports, for tests that do not check how a process starts.

A server imports the programs once, and forks for each command. The fork takes over the caller's arguments, environment,
working directory, umask and standard streams. There are two kinds of callers:

- `WarmProcess` is a `subprocess.Popen` that adopts the fork, as in `danube_raft/node/system/fork_server.py`. It starts
  a new interpreter whenever a fork could behave differently, and always outside pytest, as in the benchmarks.
- `WarmCli` is a small launcher for shell scripts, which exits with the exit code of the fork. It forwards no signals.

Each earlier release has its own server, which runs this module with the packages of that release. It also forks
scripts, and the children of the release's supervisor.

All forks share the server's hash seed, and have more modules in memory than the real program.
"""

import fcntl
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
from types import SimpleNamespace
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
PROGRAMS = ("danube_raft_cli", "danube_raft_cli.etcd_command")
PRELOADED_MODULES = ("danube_raft.config", "danube_raft.client.sync.store", "danube_raft_cli.etcd_command.main")
RELEASE_CHILD = "danube_raft.node.process"
RELEASE_MODULES = (
    "start", "wiring", "consensus.handler", "log_writer.handler", "kv_server.handler", "transport.peers", "etcd.process"
)  # fmt: skip
"""The modules below `danube_raft.node` that the server of a release preloads, if the release has them."""
STARTUP_VARIABLES = ("PYTHON", "LD_", "MALLOC_", "GLIBC_", "OPENSSL_", "LC_", "LANG", "TZ", "HOME", "TMPDIR")
"""The prefixes of the environment variables that take effect before a fork could set them."""
SUPPORTED_OPTIONS = frozenset({"stdin", "stdout", "stderr", "cwd", "env", "text"})
MAX_DESCRIPTORS = 8
prctl = SimpleNamespace(**runpy.run_path(str(ROOT / "danube_raft/node/system/prctl.py")))
"""Loaded by path, because `danube_raft` may be an earlier release."""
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

    def __init__(self, environment=os.environ):
        self._environment = dict(environment)
        self._release_servers = {}
        self._inherited_state = _read_inherited_state()
        self._temporary_dir = gettempdir()
        self._lock = threading.RLock()
        self._cleanup = ExitStack()
        self._launcher = self._address = None

    def add_release(self, variables):
        """Fork the commands that have these environment variables from a server of their release."""
        if variables["PYTHONPATH"] not in self._release_servers:
            server = self._release_servers[variables["PYTHONPATH"]] = ReleaseServer(self._environment | variables)
            self._cleanup.callback(server.close)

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
            command, environment = self._server_command(str(listener.fileno()))
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [listener.fileno()]}
            process = self._cleanup.enter_context(subprocess.Popen(command, cwd=ROOT, env=environment, **pipes))
        self._cleanup.callback(process.kill)
        process.stdout.readline()
        self._launcher = launcher

    def _server_command(self, descriptor):
        return [sys.executable, "-m", "tests.support.warm_cli", descriptor], self._environment

    def _can_run(self, command):
        return list(command[:3]) in ([sys.executable, "-m", program] for program in PROGRAMS)

    def fork(self, command, streams, options):
        """Start a child of this process, and return its ID. Returns None if the command needs a new interpreter."""
        environment = os.environ if options.get("env") is None else options["env"]
        if release_server := self._release_servers.get(environment.get("PYTHONPATH")):
            return release_server.fork(command, streams, options)
        if (
            not self._can_run(command)
            or not SUPPORTED_OPTIONS.issuperset(options)
            or _select_startup_variables(environment) != _select_startup_variables(self._environment)
            or _read_inherited_state() != self._inherited_state
        ):
            return None
        with self._lock, suppress(OSError):
            self.start()
            return _request_fork(self._address, command[2:] if command[1] == "-m" else command[1:], streams, options)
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


class ReleaseServer(CommandServer):
    """The handle on the server of an earlier release."""

    def _server_command(self, descriptor):
        command, environment = super()._server_command(descriptor)
        return [*command, "release"], environment | {"PYTHONPATH": f"{environment['PYTHONPATH']}:{ROOT}"}

    def _can_run(self, command):
        return list(command[:2]) == [sys.executable, "-c"] or super()._can_run(command)


class ReleaseChildren(NamedTuple):
    """The `WarmProcess.server` within a release, whose supervisor would start an interpreter for each child."""

    address: str

    def fork(self, command, streams, options):
        is_child = list(command[1:4]) == ["-P", "-m", RELEASE_CHILD]
        return _request_fork(self.address, command[3:], streams, options) if is_child else None


def _request_fork(address, arguments, streams, options):
    """Adopt a fork of the server, and return its ID or None. `options` are those of `Popen`."""
    environment = os.environ if options.get("env") is None else options["env"]
    passed_descriptors = options.get("pass_fds", ())
    os.umask(umask := os.umask(0o077))
    request = [
        [os.fsdecode(word) for word in arguments],
        {name: os.fsdecode(value) for name, value in environment.items()},
        str(Path(options.get("cwd") or ".").absolute()),
        umask,
        resource.getrlimit(resource.RLIMIT_NOFILE),
        *passed_descriptors,
    ]
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        with prctl.adopting_orphans():
            socket.send_fds(connection, [b"."], [*streams, *passed_descriptors])
            connection.sendall(json.dumps(request).encode() + b"\n")
            return int(pid) if (pid := connection.recv(32)) else None


def _preload_checkout():
    start = importlib.import_module("danube_raft.node.start")
    for name in (*PRELOADED_MODULES, *start.CORE_PROCESS_MODULES, *start.ETCD_PROCESS_MODULES):
        importlib.import_module(name)


def _preload_release():
    importlib.import_module("danube_raft.storage.log_store")
    for name in RELEASE_MODULES:
        with suppress(ModuleNotFoundError):
            importlib.import_module(f"danube_raft.node.{name}")


def _preload_command_line():
    """Do the work that all commands have in common."""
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
    os._exit(0)


def _move_descriptors(descriptors, numbers):
    """Give each descriptor its new number, which another one of them may still have."""
    copies = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(numbers) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def _take_over_streams(descriptors):
    _move_descriptors(descriptors, range(3))
    # The old objects have cached properties of the server's streams, such as whether they can seek.
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        buffering = 0 if number and old.write_through else -1
        file = open(number, "wb" if number else "rb", buffering, closefd=False)  # noqa: SIM115
        is_line_buffered = old.line_buffering or file.isatty()
        new = io.TextIOWrapper(file, old.encoding, old.errors, "\n", is_line_buffered, old.write_through)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _start_child_server(address):
    """Fork a server for the children of a release's supervisor, which can adopt only its own descendants.

    The server exits when the supervisor does.
    """
    read_end, write_end = os.pipe()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        if os.fork():
            os.close(read_end)
            WarmProcess.server = ReleaseChildren(address)
            subprocess.Popen = WarmProcess
            return
        os.close(write_end)
        _move_descriptors([read_end], [0])
        connection = _accept_and_fork(listener)
    _run_request(connection)
    sys.exit()


def _run_request(connection, release_address=None):
    descriptors = socket.recv_fds(connection, 1, MAX_DESCRIPTORS)[1]
    _take_over_streams(descriptors[:3])
    with connection.makefile() as file:
        sys.argv, environment, directory, umask, descriptor_limits, *passed_numbers = json.loads(file.readline())
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    os.umask(umask)
    if sys.argv[0] == "danube-raft":
        _run_for_launcher(connection)
    resource.setrlimit(resource.RLIMIT_NOFILE, descriptor_limits)
    _become_child_of_caller(connection)
    _move_descriptors(descriptors[3:], passed_numbers)
    if sys.argv[0] == RELEASE_CHILD:
        os.setpgid(0, 0)
    elif release_address and sys.argv[1:3] == ["node", "start"]:
        _start_child_server(f"{release_address}.{os.getpid()}")
    if sys.argv[0] == "-c":
        exec(sys.argv.pop(1), {"__name__": "__main__"})
    else:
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
        release_address = listener.getsockname() if sys.argv[2:] == ["release"] else None
        if release_address:
            _preload_release()
        else:
            _preload_checkout()
        _preload_command_line()
        os.write(1, b"ready\n")
        connection = _accept_and_fork(listener)
    _run_request(connection, release_address)


if __name__ == "__main__":
    _serve()
