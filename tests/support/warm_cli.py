"""A `danube-raft` command that starts at once, for tests that run many commands and do not check how a process starts.

A server imports the command line once, and forks for each command. The fork takes over the arguments, environment,
working directory and standard streams of a small launcher, which exits with its exit code. Signals are not forwarded,
so commands that run until they are stopped need the real program.
"""

import gc
import importlib
import io
import json
import os
import select
import socket
import subprocess
import sys
import threading
import traceback
from contextlib import contextmanager, redirect_stderr, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

PRELOADED_MODULES = ("danube_raft.config", "danube_raft.client.sync.store")
LAUNCHER = """#!/bin/sh
exec '{python}' -ISc '
import json, os, socket, sys

with socket.socket(socket.AF_UNIX) as connection:
    connection.connect(sys.argv[1])
    socket.send_fds(connection, [b"."], [0, 1, 2])
    connection.sendall(json.dumps([sys.argv[2:], dict(os.environ), os.getcwd()]).encode() + b"\\n")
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


@contextmanager
def serve_commands():
    """Run the server, and yield its `WarmCli`."""
    with TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as listener:
        launcher, address = Path(directory, "danube-raft"), f"{directory}/socket"
        launcher.write_text(LAUNCHER.format(python=sys.executable, address=address))
        launcher.chmod(0o700)
        listener.bind(address)
        listener.listen()
        command = [sys.executable, "-P", __file__, str(listener.fileno())]
        with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()]):
            listener.close()
            yield WarmCli(launcher)


def _load_command_line():
    """Do the work that all commands have in common, and return the function `main`."""
    for name in PRELOADED_MODULES:
        importlib.import_module(name)
    module = importlib.import_module("danube_raft_cli.main")
    module.get_command = cache(module.get_command)
    # A usage error builds the command tree and loads the validators.
    with redirect_stderr(io.StringIO()), suppress(SystemExit):
        module.main(["get", "/key", "--limit", "invalid"])
    gc.freeze()
    return module.main


def _serve(listener):
    """Fork for each launcher, until standard input closes."""
    main = _load_command_line()
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        with listener.accept()[0] as connection:
            if os.fork() == 0:
                listener.close()
                _run_command(main, connection)
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    with suppress(ChildProcessError):
        while True:
            os.wait()


def _run_command(main, connection):
    """Run the command of a launcher, and exit. The command also ends if the launcher is killed."""
    code = 1
    try:
        for stream, descriptor in enumerate(socket.recv_fds(connection, 1, 3)[1]):
            os.dup2(descriptor, stream)
            os.close(descriptor)
        arguments, environment, directory = json.loads(connection.makefile().readline())
        threading.Thread(target=lambda: (connection.recv(1), os._exit(1)), daemon=True).start()
        # The old objects have cached properties of the server's streams, such as whether they can seek.
        sys.stdin, sys.stdout = open(0, closefd=False), open(1, "w", closefd=False)  # noqa: SIM115
        os.chdir(directory)
        os.environ.clear()
        os.environ.update(environment)
        sys.argv = ["danube-raft", *arguments]
        main()
    except SystemExit as end:
        code = end.code
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    finally:
        try:
            connection.send(bytes([code]))
        finally:
            os._exit(0)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
