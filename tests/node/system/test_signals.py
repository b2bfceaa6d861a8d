"""Stop requests. A small script plays the node: it waits for a stop request and exits with the resulting code."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

WAIT_S = 20
NODE_SCRIPT = """
import logging, os, select, sys
from danube_raft.node.system.inherited import reset_inherited_state
from danube_raft.node.system.signals import StopRequest

reset_inherited_state()
logging.basicConfig(level="INFO", format="%(message)s", stream=sys.stdout)
if sys.argv[1] == "terminal":
    os.open(sys.argv[2], os.O_RDWR)  # becomes the controlling terminal
stop = StopRequest(0 if sys.argv[1] == "embedded" else None)
print("ready", flush=True)
select.select([stop.descriptor], [], [])
sys.exit(stop.exit_code)
"""


@pytest.fixture(autouse=True)
def _default_sighup():
    """The script inherits an ignored SIGHUP, so the result must not depend on the tests that ran before."""
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


@contextmanager
def start_script(*arguments, ignored=None):
    """The script, running in a session without a terminal, once it has reported that it is waiting."""
    previous_handler = None if ignored is None else signal.signal(ignored, signal.SIG_IGN)
    try:
        process = subprocess.Popen(
            [sys.executable, "-c", NODE_SCRIPT, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
    finally:
        if ignored is not None:
            signal.signal(ignored, previous_handler)
    with process, ExitStack() as stack:
        stack.callback(process.kill)
        assert process.stdout.readline() == "ready\n"
        yield process


def await_exit(process):
    """The script's exit code and its reason for stopping."""
    return process.wait(WAIT_S), process.stdout.read().strip()


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
def test_stop_reason_names_the_signal(signum):
    with start_script("alone") as process:
        process.send_signal(signum)
        assert await_exit(process) == (0, f"stopping: received {signum.name}")


def test_closed_terminal_stops_node_with_exit_code_129():
    master, slave = os.openpty()
    terminal = os.fdopen(master, "rb", buffering=0)
    with closing(terminal), start_script("terminal", os.ttyname(slave)) as process:
        os.close(slave)
        terminal.close()
        assert await_exit(process) == (129, "stopping: received SIGHUP")


def test_node_under_nohup_survives_closed_terminal():
    master, slave = os.openpty()
    terminal = os.fdopen(master, "rb", buffering=0)
    with closing(terminal), start_script("terminal", os.ttyname(slave), ignored=signal.SIGHUP) as process:
        os.close(slave)
        terminal.close()
        process.terminate()
        assert await_exit(process) == (0, "stopping: received SIGTERM")


def test_sigint_stops_node_even_if_parent_ignored_the_signal():
    """Shells make such jobs ignore SIGINT."""
    with start_script("alone", ignored=signal.SIGINT) as process:
        process.send_signal(signal.SIGINT)
        assert await_exit(process) == (0, "stopping: received SIGINT")


def test_sighup_is_ignored_without_terminal():
    with start_script("alone") as process:
        process.send_signal(signal.SIGHUP)
        process.terminate()
        assert await_exit(process) == (0, "stopping: received SIGTERM")


def test_sigterm_stops_node_even_if_parent_blocked_the_signal():
    """A thread that starts a node often blocks all signals, and the node inherits that."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    try:
        with start_script("alone") as process:
            process.terminate()
            assert await_exit(process) == (0, "stopping: received SIGTERM")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def test_embedded_node_stops_when_pipe_closes():
    with start_script("embedded") as process:
        process.stdin.close()
        assert await_exit(process) == (0, "stopping: the application that started the node has stopped it or exited")


APPLICATION_SCRIPT = f"""
import os, subprocess, sys
node = subprocess.Popen([sys.executable, "-c", {NODE_SCRIPT!r}, "embedded"],
                        stdin=subprocess.PIPE, stdout=int(sys.argv[1]), pass_fds=[int(sys.argv[1])])
if os.fork() == 0:
    os.read(int(sys.argv[2]), 1)
    os._exit(0)
sys.stdin.read()
os._exit(0)
"""


def test_embedded_node_stops_even_if_forked_child_inherited_stop_pipe():
    output_read_fd, output_write_fd = os.pipe()
    fork_read_fd, fork_write_fd = os.pipe()
    application = subprocess.Popen(
        [sys.executable, "-c", APPLICATION_SCRIPT, str(output_write_fd), str(fork_read_fd)],
        stdin=subprocess.PIPE,
        pass_fds=[output_write_fd, fork_read_fd],
    )
    with application, os.fdopen(output_read_fd) as output, os.fdopen(fork_write_fd, "wb") as fork_pipe:
        os.close(output_write_fd)
        os.close(fork_read_fd)
        assert output.readline() == "ready\n"
        application.stdin.close()
        assert output.readline() == "stopping: the application that started the node has stopped it or exited\n"
        fork_pipe.close()
        assert output.read() == ""


def test_closed_standard_stream_is_reopened():
    """The processes of a node could not start without standard error."""
    script = (
        "import os; from danube_raft.node.system.inherited import reset_inherited_state; reset_inherited_state(); "
        "os.execvp('test', ['test', '-c', '/dev/fd/2'])"
    )
    result = subprocess.run(
        ["sh", "-c", 'exec "$@" <&- 2>&-', "sh", sys.executable, "-c", script], timeout=WAIT_S, check=False
    )
    assert result.returncode == 0
