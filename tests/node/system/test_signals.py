"""Stop requests. A small script plays the node: it waits for a stop request and exits with the resulting code."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

WAIT_S = 20
PROGRAM = """
import logging, os, select, sys
from danube_raft.node.system.inherited import reset_inherited_state
from danube_raft.node.system.signals import StopRequest

reset_inherited_state()
logging.basicConfig(level="INFO", format="%(message)s", stream=sys.stdout)
if sys.argv[1] == "terminal":
    os.open(sys.argv[2], os.O_RDWR)  # the first one that the leader of a session opens is its own
stop = StopRequest(0 if sys.argv[1] == "embedded" else None)
print("ready", flush=True)
select.select([stop.descriptor], [], [])
sys.exit(stop.exit_code)
"""


@contextmanager
def waiting(*arguments, ignored=None):
    """The script, running in a session without a terminal, once it has reported that it is waiting."""
    before = None if ignored is None else signal.signal(ignored, signal.SIG_IGN)
    try:
        process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
    finally:
        if ignored is not None:
            signal.signal(ignored, before)
    with process, ExitStack() as stack:
        stack.callback(process.kill)
        assert process.stdout.readline() == "ready\n"
        yield process


def end(process):
    """The script's exit code and its reason for stopping."""
    return process.wait(WAIT_S), process.stdout.read().strip()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_stop_names_its_signal(number):
    with waiting("alone") as process:
        process.send_signal(number)
        assert end(process) == (0, f"stopping: received {number.name}")


def test_a_node_whose_terminal_is_closed_stops_and_does_not_call_it_a_success():
    master, slave = os.openpty()
    terminal = os.fdopen(master, "rb", buffering=0)
    with closing(terminal), waiting("terminal", os.ttyname(slave)) as process:
        os.close(slave)
        terminal.close()
        assert end(process) == (129, "stopping: received SIGHUP")


def test_a_node_under_nohup_outlives_its_terminal():
    master, slave = os.openpty()
    terminal = os.fdopen(master, "rb", buffering=0)
    with closing(terminal), waiting("terminal", os.ttyname(slave), ignored=signal.SIGHUP) as process:
        os.close(slave)
        terminal.close()
        process.terminate()
        assert end(process) == (0, "stopping: received SIGTERM")


def test_an_interrupt_stops_a_node_that_a_script_started_in_the_background():
    """Shells make such jobs ignore SIGINT."""
    with waiting("alone", ignored=signal.SIGINT) as process:
        process.send_signal(signal.SIGINT)
        assert end(process) == (0, "stopping: received SIGINT")


def test_a_service_is_not_ended_by_a_request_to_read_its_settings_again():
    with waiting("alone") as process:
        process.send_signal(signal.SIGHUP)
        process.terminate()
        assert end(process) == (0, "stopping: received SIGTERM")


def test_a_node_hears_signals_that_the_program_that_started_it_had_blocked():
    """A thread that starts a node often blocks all signals, and the node inherits that."""
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    try:
        with waiting("alone") as process:
            process.terminate()
            assert end(process) == (0, "stopping: received SIGTERM")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def test_an_embedded_node_stops_when_its_program_closes_the_pipe():
    with waiting("embedded") as process:
        process.stdin.close()
        assert end(process) == (0, "stopping: the application that started the node has stopped it or exited")


EMBEDDING = f"""
import os, subprocess, sys
node = subprocess.Popen([sys.executable, "-c", {PROGRAM!r}, "embedded"], stdin=subprocess.PIPE, stdout=int(sys.argv[1]), pass_fds=[int(sys.argv[1])])
if os.fork() == 0:
    os.read(int(sys.argv[2]), 1)
    os._exit(0)
sys.stdin.read()
os._exit(0)
"""


def test_an_embedded_node_ends_with_its_program_even_if_a_fork_of_that_holds_the_pipe():
    told, tells = os.pipe()
    held, holds = os.pipe()
    program = subprocess.Popen(
        [sys.executable, "-c", EMBEDDING, str(tells), str(held)],
        stdin=subprocess.PIPE,
        pass_fds=[tells, held],
    )
    with program, os.fdopen(told) as says, os.fdopen(holds, "wb") as fork:
        os.close(tells)
        os.close(held)
        assert says.readline() == "ready\n"
        program.stdin.close()
        assert says.readline() == "stopping: the application that started the node has stopped it or exited\n"
        fork.close()
        assert says.read() == ""


def test_no_file_takes_the_place_of_a_standard_stream_that_is_closed():
    """The processes of a node could not start without standard error."""
    program = "import os; from danube_raft.node.system.inherited import reset_inherited_state as forget; forget(); os.execvp('test', ['test', '-c', '/dev/fd/2'])"
    done = subprocess.run(
        ["sh", "-c", 'exec "$@" <&- 2>&-', "sh", sys.executable, "-c", program], timeout=WAIT_S, check=False
    )
    assert done.returncode == 0
