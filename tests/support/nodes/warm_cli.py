"""Starts commands and nodes without the time of their imports, for tests that do not check how a process starts.

A server imports the programs once, and forks for each command. The fork takes over the caller's arguments, environment,
working directory, umask and standard streams. There are two kinds of callers:

- `WarmProcess` is a `subprocess.Popen` that adopts the fork, as in `danube_raft/node/system/fork_server.py`. It starts
  a new interpreter whenever a fork could behave differently, and always outside pytest, as in the benchmarks.
- `WarmCli` is a small launcher for shell scripts, which exits with the exit code of the fork. It forwards no signals.

The product starts some children as new interpreters. Those in `CHILD_MODULES` are forks too. Each earlier release has
its own server, which runs this module with the packages of that release.

All forks share the server's hash seed, have more modules in memory than the real program, and exit without freeing
them.
"""

import atexit
import fcntl
import gc
import importlib
import io
import marshal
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
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from types import SimpleNamespace
from typing import NamedTuple

ROOT = Path(__file__).parents[3]
ETCD_PROGRAM = "danube_raft_cli.etcd_command"
PROGRAMS = ("danube_raft_cli", ETCD_PROGRAM)
PRELOADED_MODULES = (
    "danube_raft.client.sync.store",
    "danube_raft.etcd.swap.phase",
    "danube_raft.launch.embed.local_cluster",
    "danube_raft.launch.embed.threads",
    "danube_raft.node.key_delivery.provision",
    "danube_raft_cli.etcd_command.main",
)
CHILD_MODULES = (
    "danube_raft.etcd.swap.converter",
    "danube_raft.etcd.swap.hasher",
    "danube_raft.etcd.api.startup_probes",
    "danube_raft.launch.process",
    "danube_raft.launch.start",
)
RELEASE_MODULES = (
    "start", "wiring", "consensus.handler", "log_writer.handler", "kv_server.handler", "transport.peers", "etcd.process"
)  # fmt: skip
"""The modules below `danube_raft.node` that the server of a release preloads, if the release has them."""
STARTUP_VARIABLES = ("PYTHON", "LD_", "MALLOC_", "GLIBC_", "OPENSSL_", "LC_", "LANG", "TZ", "HOME", "TMPDIR")
"""The prefixes of the environment variables that take effect before a fork could set them."""
SUPPORTED_OPTIONS = frozenset({"stdin", "stdout", "stderr", "cwd", "env", "text", "bufsize"})
MAX_DESCRIPTORS = 8
prctl = SimpleNamespace(**runpy.run_path(str(ROOT / "danube_raft/node/system/prctl.py")))
"""Loaded by path, because `danube_raft` may be an earlier release."""
LAUNCHER = """#!/bin/sh
exec '{python}' -ISc '
import _socket, marshal, posix, sys

connection = _socket.socket(_socket.AF_UNIX)
connection.connect(sys.argv[1])
streams = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
connection.sendmsg([b"."], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
connection.sendall(marshal.dumps([["danube-raft", *sys.argv[2:]], posix.environ, posix.getcwd(), posix.umask(0), None]))
posix._exit(connection.recv(1)[0])
' '{address}' "$@"
"""
"""It uses only built-in modules, because importing `socket` and `json` would triple its CPU time."""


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


def _is_child(command):
    return list(command[1:3]) == ["-P", "-m"] and command[3] in CHILD_MODULES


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
        return [sys.executable, "-m", "tests.support.nodes.warm_cli", descriptor], self._environment

    def _can_run(self, command):
        is_program = list(command[1:3]) in (["-m", program] for program in PROGRAMS)
        return command[0] == sys.executable and (is_program or command[1] == "-c" or _is_child(command))

    def fork(self, command, streams, options):
        """Start a child of this process, and return its ID. Returns None if the command needs a new interpreter."""
        if _is_child(command):
            # A child's environment adds only its parent's `sys.path`, which the server does not need.
            options = options | {"env": None}
        environment = os.environ if options.get("env") is None else options["env"]
        if release_server := self._release_servers.get(environment.get("PYTHONPATH")):
            return release_server.fork(command, streams, options)
        if (
            not self._can_run(command)
            or not (SUPPORTED_OPTIONS.issuperset(options) or _is_child(command))
            or _select_startup_variables(environment) != _select_startup_variables(self._environment)
            or _read_inherited_state() != self._inherited_state
        ):
            return None
        with self._lock, suppress(OSError):
            self.start()
            return _request_fork(self._address, command, streams, options)
        return None

    @contextmanager
    def forking(self):
        """Let `WarmProcess` and the product's `start_child` use this server within the block."""
        child_process = importlib.import_module("danube_raft.node.system.child_process")
        WarmProcess.server = self
        child_process.subprocess = SimpleNamespace(**vars(subprocess) | {"Popen": WarmProcess})
        try:
            yield
        finally:
            WarmProcess.server, child_process.subprocess = None, subprocess

    def close(self):
        self._cleanup.close()


@contextmanager
def forking_commands():
    """Let a script outside pytest fork its nodes and commands."""
    with closing(CommandServer()) as server, server.forking():
        yield


class ReleaseServer(CommandServer):
    """The handle on the server of an earlier release."""

    def _server_command(self, descriptor):
        command, environment = super()._server_command(descriptor)
        return [*command, "release"], environment | {"PYTHONPATH": f"{environment['PYTHONPATH']}:{ROOT}"}


class ChildServer(NamedTuple):
    """The `WarmProcess.server` within a fork."""

    address: str

    def fork(self, command, streams, options):
        with suppress(OSError):
            return _request_fork(self.address, command, streams, options) if _is_child(command) else None
        return None


def _request_fork(address, command, streams, options):
    """Adopt a fork of the server, and return its ID or None. `options` are those of `Popen`."""
    environment = os.environ if options.get("env") is None else options["env"]
    passed_descriptors = options.get("pass_fds", ())
    os.umask(umask := os.umask(0o077))
    request = [
        [os.fsdecode(word) for word in command[1:]],
        {os.fsencode(name): os.fsencode(value) for name, value in environment.items()},
        str(Path(options.get("cwd") or ".").absolute()),
        umask,
        resource.getrlimit(resource.RLIMIT_NOFILE),
        *passed_descriptors,
    ]
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        with prctl.adopting_orphans():
            socket.send_fds(connection, [b"."], [*streams, *passed_descriptors])
            connection.sendall(marshal.dumps(request))
            return int(pid) if (pid := connection.recv(32)) else None


def preload_checkout():
    start = importlib.import_module("danube_raft.launch.start")
    for name in (*PRELOADED_MODULES, *CHILD_MODULES, *start.CORE_PROCESS_MODULES, *start.ETCD_PROCESS_MODULES):
        importlib.import_module(name)
    # This fills the cache of regular expressions.
    importlib.import_module("danube_raft.node.system.memory").SystemMemory().read_limit()


def _preload_release():
    importlib.import_module("danube_raft.storage.log_store")
    for name in RELEASE_MODULES:
        with suppress(ModuleNotFoundError):
            importlib.import_module(f"danube_raft.node.{name}")


def preload_command_line():
    """Do the work that all commands have in common."""
    module = importlib.import_module("danube_raft_cli.main")
    module.get_command = cache(module.get_command)
    for name in ("apply_help_format", "hide_env_variables"):  # of the releases
        if hasattr(module, name):
            setattr(module, name, cache(getattr(module, name)))
    # A usage error loads the validators.
    with redirect_stderr(io.StringIO()), suppress(SystemExit):
        module.main(["get", "/key", "--limit", "invalid"])
    # This builds every command.
    commands = dict(module.get_command(module.app).commands)
    commands["node"].commands["start"].make_context("start", [])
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
    """Fork a server for the children of this process, which can adopt only its own descendants.

    The server exits when this process does.
    """
    read_end, write_end = os.pipe()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        if pid := os.fork():
            os.close(read_end)
            atexit.register(lambda: (os.kill(pid, signal.SIGKILL), os.waitpid(pid, 0)))
            WarmProcess.server = ChildServer(address)
            subprocess.Popen = WarmProcess
            return
        os.close(write_end)
        _move_descriptors([read_end], [0])
        connection = _accept_and_fork(listener)
    _run_request(connection)
    sys.exit()


def _run_request(connection, address=None, is_release=False):
    descriptors = socket.recv_fds(connection, 1, MAX_DESCRIPTORS)[1]
    _take_over_streams(descriptors[:3])
    with connection.makefile("rb") as file:
        sys.argv, environment, directory, umask, descriptor_limits, *passed_numbers = marshal.load(file)
    for name in os.environb.keys() - environment:
        del os.environb[name]
    os.environb.update(environment.items() - os.environb.items())
    os.chdir(directory)
    os.umask(umask)
    if sys.argv[0] == "danube-raft":
        _run_for_launcher(connection)
    resource.setrlimit(resource.RLIMIT_NOFILE, descriptor_limits)
    _become_child_of_caller(connection, has_own_group=sys.argv[0] == "-P")
    _move_descriptors(descriptors[3:], passed_numbers)
    if sys.argv[0] == "-c":
        exec(sys.argv.pop(1), {"__name__": "__main__"})
        return
    del sys.argv[: sys.argv.index("-m") + 1]
    starts_interpreters = sys.argv[1:3] == ["node" if is_release else "cluster", "start"] or sys.argv[0] == ETCD_PROGRAM
    if starts_interpreters:
        _start_child_server(f"{address}.{os.urandom(6).hex()}")
    if sys.argv[0] in CHILD_MODULES:
        sys.modules.pop(sys.argv[0], None)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _become_child_of_caller(connection, has_own_group):
    """Fork again, and let the parent exit. The caller is a subreaper until it has received the ID of the orphan."""
    parent_pid = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent_pid:
        select.select([], [], [], 0.001)
    if has_own_group:
        os.setpgid(0, 0)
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


@contextmanager
def fast_exit():
    """Exit after the block as the interpreter would, but without freeing the modules.

    That would copy most of the server's memory. The interpreter handles errors, such as a broken stream.
    """
    code = 0
    try:
        yield
    except SystemExit as end:
        code = end.code or 0
    threading._shutdown()
    atexit._run_exitfuncs()
    with suppress(OSError, ValueError):
        if isinstance(code, int):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)
    sys.exit(code)


def _serve():
    with socket.socket(fileno=int(sys.argv[1])) as listener:
        address, is_release = listener.getsockname(), sys.argv[2:] == ["release"]
        if is_release:
            _preload_release()
        else:
            preload_checkout()
        preload_command_line()
        os.write(1, b"ready\n")
        connection = _accept_and_fork(listener)
    with fast_exit():
        _run_request(connection, address, is_release)


if __name__ == "__main__":
    _serve()
