"""Starts the nodes and commands of the Rust tests as forks, which saves the time of their imports.

It prints the path of a Unix socket, and exits when its standard input closes. Each connection runs one process:

1. The test sends one line of NUL-separated words: the kind, the working directory, the log file and the arguments.
2. The launcher replies with a line that holds the process ID.
3. The test shuts down its side of the connection, or dies. This stops a node, even a frozen one.
4. When the process has exited, the launcher sends a line with the exit code.

The kinds are `command`, `processes` (`node start`) and `threads` (a `Node` that takes the options of `node start`).
"""

import os
import runpy
import select
import shutil
import signal
import socket
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import psutil

from danube_raft import Node
from danube_raft_cli.main import main

START_TIMEOUT_S = 600
warm_cli = SimpleNamespace(**runpy.run_path(str(Path(__file__).with_name("warm_cli.py"))))


def reap_children(*_):
    """Unlike ignoring SIGCHLD, this adds their CPU time to that of the launcher."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def accept_and_fork():
    """Return a connection in each fork."""
    directory = tempfile.mkdtemp()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{directory}/socket")
        listener.listen()
        print(listener.getsockname(), flush=True)
        signal.signal(signal.SIGCHLD, reap_children)
        while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
            connection, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()
    shutil.rmtree(directory)
    sys.exit()


def supervise(connection, pid, kind):
    """Perform steps 2 to 4."""
    with suppress(ConnectionError):
        connection.sendall(b"%d\n" % pid)
        connection.recv(1)
    if kind != "command":
        node = psutil.Process(pid)
        for process in (node, *node.children()):
            with suppress(psutil.NoSuchProcess):
                process.resume()
        node.terminate()
    exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with suppress(ConnectionError):
        connection.sendall(b"%d\n" % exit_code)


def run(kind, arguments):
    if kind == "threads":
        options = (option.removeprefix("--").split("=", 1) for option in arguments)
        Node(threads=True, **{name.replace("-", "_"): value for name, value in options}).start(START_TIMEOUT_S)
        threading.Event().wait()
    sys.argv = ["danube-raft", *(("node", "start") if kind == "processes" else ()), *arguments]
    main()


def serve():
    warm_cli.preload_checkout()
    warm_cli.preload_command_line()
    with accept_and_fork() as connection:
        with connection.makefile() as file:
            kind, directory, log_path, *arguments = file.readline().removesuffix("\n").split("\0")
        if pid := os.fork():
            supervise(connection, pid, kind)
            os._exit(0)
    os.chdir(directory)
    with Path(os.devnull).open("r+b") as null, Path(log_path).open("ab") as log:
        for number, stream in enumerate((null, null, log)):
            os.dup2(stream.fileno(), number)
    with warm_cli.fast_exit():
        run(kind, arguments)


if __name__ == "__main__":
    serve()
