"""Each process of a job receives the same signals with and without its owner.

The exception is a request to stop other than Ctrl-C, which reaches the command's whole session, as in every release.
"""

import os
import select
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import psutil
import pytest

from danube_raft import MetadataStore
from danube_raft_cli.commands.job import STOP_GRACE_S
from danube_raft_cli.commands.job_tree import STOP_SIGNALS, has_signal
from tests.support.nodes.real_node import is_running, run_command, until

pytestmark = pytest.mark.slow
TIMEOUT_S = 20
CLI = [sys.executable, "-m", "danube_raft_cli"]
RECORDER = """if True:
    import os, signal, sys
    from contextlib import suppress

    def record(name, forward_to=None):
        os.write(1, f"{name} {os.getpid()}\\n".encode())
        while True:
            number = signal.sigwait(NUMBERS)
            if forward_to and number != signal.SIGRTMIN:
                os.kill(forward_to, number)
            os.write(1, f"{name} {signal.Signals(number).name}\\n".encode())

    def start_worker(name, detach):
        if pid := os.fork():
            return pid
        detach()
        record(name)

    NUMBERS = signal.valid_signals() - {signal.SIGCONT, signal.SIGCHLD}
    signal.pthread_sigmask(signal.SIG_BLOCK, NUMBERS)
    if "own-group" in sys.argv:
        with suppress(PermissionError):
            os.setpgrp()
    start_worker("same-group", os.getpid)
    start_worker("other-group", os.setpgrp)
    start_worker("other-session", os.setsid)
    record("command", forward_to=start_worker("supervised", os.setsid))
"""
"""A command and its workers print each signal that they receive. The command forwards it to `supervised`."""
PROCESS_COUNT = 5
KEY_BY_SIGNAL = {signal.SIGINT: b"\x03", signal.SIGQUIT: b"\x1c", signal.SIGTSTP: b"\x1a"}
MARKER = signal.SIGUSR2
"""Once the command has received this signal through the owner, the owner has received the earlier signal."""
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)


class RecordedJob:
    """A running `RECORDER`. `leader` is its owner, or its command if it has none."""

    def __init__(self, leader, terminal, stack):
        self.leader = leader
        self._terminal = terminal
        self._lines = Counter()
        self.processes = {}
        for _ in range(PROCESS_COUNT):
            name, pid = self._read_line().split()
            self.processes[name] = psutil.Process(int(pid))
            stack.callback(kill, self.processes[name])
        self._has_owner = leader.pid != self.processes["command"].pid
        if self._has_owner:
            await_idle(leader)

    def send(self, route, number):
        """Send a signal, and wait until its addressees have received it."""
        # A suspended owner cannot send a duplicate so early that the kernel merges it with the original.
        is_in_owners_group = self._has_owner and os.getpgid(self.processes["command"].pid) == self.leader.pid
        if is_in_owners_group and route != "process":
            self.leader.send_signal(signal.SIGSTOP)
        if route == "terminal":
            os.write(self._terminal, KEY_BY_SIGNAL[number])
        elif route == "group":
            os.killpg(self.leader.pid, number)
        else:
            os.kill(self.leader.pid, number)
        self.await_line(f"command {number.name}")
        if route != "process":
            self.await_line(f"same-group {number.name}")
        self.leader.send_signal(signal.SIGCONT)

    def collect(self):
        """Count the signals since the last call. Linux delivers a real-time signal after all others."""
        for name, process in self.processes.items():
            process.send_signal(signal.SIGRTMIN)
            self.await_line(f"{name} SIGRTMIN")
        lines = self._lines
        self._lines = Counter()
        return {line: count for line, count in lines.items() if "SIGRTMIN" not in line}

    def await_line(self, line):
        while line not in self._lines:
            self._lines[self._read_line()] += 1

    def _read_line(self):
        assert select.select([self.leader.stdout], [], [], TIMEOUT_S)[0], f"no signal arrived after {self._lines}"
        line = self.leader.stdout.readline()
        assert line, "the job has exited"
        return line.decode().strip()


def kill(process):
    with suppress(psutil.NoSuchProcess):
        process.kill()


def await_idle(owner):
    """Wait until the owner is neither starting the job nor handling a signal."""

    def is_idle():
        is_deferring = has_signal(owner.pid, b"SigBlk", STOP_SIGNALS)
        return not is_deferring and psutil.Process(owner.pid).status() == psutil.STATUS_SLEEPING

    until(is_idle, "the owner to be idle")


@contextmanager
def recorded_job(arguments, has_terminal):
    with ExitStack() as stack:
        terminal, device = os.openpty()
        stack.callback(os.close, terminal)
        stack.callback(os.close, device)
        setsid = ["setsid", "--ctty"] if has_terminal else ["setsid"]
        leader = stack.enter_context(
            subprocess.Popen([*setsid, *arguments], stdin=device, stdout=subprocess.PIPE, bufsize=0)
        )
        stack.callback(leader.kill)
        yield RecordedJob(leader, terminal, stack)


@pytest.mark.parametrize("group", ["owners-group", "own-group"])
@pytest.mark.parametrize("has_terminal", [True, False], ids=["terminal", "no-terminal"])
def test_job_receives_the_same_signals_as_without_lock(run_live, tmp_path, has_terminal, group):
    # Each route comes twice, because an earlier signal must not affect a later one.
    steps = [(route, number) for route in ("process", "group", "group", "process") for number in SIGNALS]
    if has_terminal:
        steps += [("terminal", number) for number in (signal.SIGINT, signal.SIGQUIT)] * 2
    if has_terminal and group == "owners-group":
        steps.append(("terminal", signal.SIGTSTP))
    command = [sys.executable, "-c", RECORDER, group]
    with (
        recorded_job(command, has_terminal) as plain_job,
        recorded_job([*CLI, "lock", str(tmp_path), "--", *command], has_terminal) as locked_job,
    ):
        for route, number in steps:
            for job in (plain_job, locked_job):
                job.send(route, number)
                job.send("process", MARKER)
            expected_lines = plain_job.collect()
            if number in (signal.SIGTERM, signal.SIGHUP) or (route, number) == ("process", signal.SIGINT):
                for name in "same-group", "other-group":
                    expected_lines[f"{name} {number.name}"] = 1
                    locked_job.await_line(f"{name} {number.name}")
            await_idle(locked_job.leader)
            assert locked_job.collect() == expected_lines, (route, number)

        locked_job.leader.kill()
        until(lambda: not any(map(is_running, locked_job.processes.values())), "the job to exit")


@pytest.mark.parametrize(("route", "number"), [("terminal", signal.SIGINT), ("group", signal.SIGTERM)])
def test_group_signal_reaches_the_session_of_watch_once(run_live, live_node, tmp_path, route, number):
    with MetadataStore(live_node.endpoint) as store:
        store.put(str(tmp_path), 1)
    command = [sys.executable, "-c", RECORDER]
    watch = [*CLI, "watch", str(tmp_path), "--initial", "--exec", f"exec {shlex.join(command)}"]
    with recorded_job(command, True) as plain_job, recorded_job(watch, True) as watched_job:
        plain_job.send(route, number)
        watched_job.send(route, number)
        watched_job.await_line(f"other-group {number.name}")
        assert watched_job.collect() == plain_job.collect() | {f"other-group {number.name}": 1}


@pytest.mark.parametrize("child", ["sleep 600", "timeout 600 sleep 600"])
@pytest.mark.parametrize("kill_lock", [os.kill, os.killpg])
def test_sigterm_stops_the_foreground_child_of_a_script_with_a_trap(run_live, tmp_path, kill_lock, child):
    script = f"trap 'exit 7' TERM; {child}; :"
    with subprocess.Popen([*CLI, "lock", str(tmp_path), "--", "sh", "-c", script], start_new_session=True) as owner:
        try:
            list_job = partial(psutil.Process(owner.pid).children, recursive=True)
            until(lambda: any(map(is_sleep, list_job())), "the child to start")
            kill_lock(owner.pid, signal.SIGTERM)
            assert owner.wait(TIMEOUT_S) == 7
        finally:
            owner.kill()


def is_sleep(process):
    with suppress(psutil.NoSuchProcess):
        return process.name() == "sleep"
    return False


def test_bypassed_workers_get_the_signal_late_if_they_outlive_the_command(run_live, tmp_path):
    script = f"{shlex.join([sys.executable, '-c', RECORDER])} & wait"
    with recorded_job([*CLI, "lock", str(tmp_path), "--", "sh", "-c", script], False) as job:
        sent_at = time.monotonic()
        job.send("group", signal.SIGHUP)
        job.await_line("other-session SIGHUP")
        assert time.monotonic() - sent_at >= STOP_GRACE_S / 3

        lines = job.collect()
        # The owner cannot know that the command has forwarded the signal to this worker.
        assert lines.pop("supervised SIGHUP") <= 2
        assert lines == {f"{name} SIGHUP": 1 for name in job.processes if name != "supervised"}
        assert run_live("lock", str(tmp_path), "--who").code == 0


EARLY_SIGNAL_PROGRAM = """
import os, signal, sys
from danube_raft_cli.commands.job import Job, blocking_stop_signals

reader, writer = os.pipe()
os.set_inheritable(writer, True)
cleanup = f"bash -c 'echo >&{writer}; read line; echo finished'; exit"
script = f'trap "{cleanup}" TERM; echo >&{writer}; while :; do sleep 0.05; done'
stdin_reader, stdin_writer = os.pipe()
os.dup2(stdin_reader, 0)
with blocking_stop_signals() as signal_mask:
    job = Job(["bash", "-c", script], os.environ, signal_mask)
with job:
    os.read(reader, 1)
    job.forward_signal(signal.SIGTERM)
    os.read(reader, 1)
    job.forward_early_signal()
    os.write(stdin_writer, b"go\\n")
    job.read_exit_code(20)
"""


def test_early_signal_spares_the_cleanup_that_it_has_caused():
    """On a busy machine, the command may react to the signal before its owner has finished starting it."""
    completed = run_command(sys.executable, "-c", EARLY_SIGNAL_PROGRAM)
    assert completed.stdout == "finished\n", completed.stderr


EARLY_RELOAD_PROGRAM = """
import os, signal, psutil
from danube_raft_cli.commands.job import Job, blocking_stop_signals

reader, writer = os.pipe()
os.set_inheritable(writer, True)
service = f"setsid bash -c 'echo $$ >&{writer}; exec sleep 60' >&- 2>&- &"
script = f"reload() {{ {service} read line; exit 0; }}; trap reload HUP; echo >&{writer}; while :; do sleep 0.05; done"
stdin_reader, stdin_writer = os.pipe()
os.dup2(stdin_reader, 0)
with blocking_stop_signals() as signal_mask:
    job = Job(["bash", "-c", script], os.environ, signal_mask)
with job:
    os.read(reader, 1)
    job.forward_signal(signal.SIGHUP)
    daemon = psutil.Process(int(os.read(reader, 100)))
    job.forward_early_signal()
    os.write(stdin_writer, b"go\\n")
    job.read_exit_code(20)
    job.release_daemons(has_exited=True)
print(daemon.status() != psutil.STATUS_ZOMBIE)
daemon.kill()
"""


def test_early_signal_spares_the_daemon_that_it_has_caused():
    """The daemon still has its parent when the owner finishes starting the command."""
    completed = run_command(sys.executable, "-c", EARLY_RELOAD_PROGRAM)
    assert completed.stdout == "True\n", completed.stderr


ORDER_PROGRAM = """
import os, signal, psutil
from danube_raft_cli.commands.job import Job, blocking_stop_signals

reader, writer = os.pipe()
os.set_inheritable(writer, True)
script = f'trap "" USR1; nest() {{ if (($1)); then (nest $(($1 - 1))) & wait; else echo >&{writer}; sleep 60; fi; }}'
with blocking_stop_signals() as signal_mask:
    job = Job(["bash", "-c", f"{script}; nest 8"], os.environ, signal_mask)
with job:
    os.read(reader, 1)
    job.forward_signal(signal.SIGUSR1)
    pids = job._list_processes()
    print([psutil.Process(pid).ppid() for pid in pids[1:]] == pids[:-1], len(pids) > 8)
"""


def test_parents_precede_their_children_after_a_signal_has_bypassed_them():
    """A shell whose child is signaled first may exit before its own signal arrives, without running its trap."""
    completed = run_command(sys.executable, "-c", ORDER_PROGRAM)
    assert completed.stdout == "True True\n", completed.stderr
