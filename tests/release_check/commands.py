"""What the commands of one version cost, and whether they leave a job's services running.

Each command starts in a new interpreter, from bytecode. Its CPU time includes its children. A figure is the lowest of
several runs, because other load on the machine only adds to it.
"""

from __future__ import annotations

import compileall
import math
import os
import resource
import select
import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise, product
from pathlib import Path

import psutil

from tests.release_check.verdict import Figure, Tolerance
from tests.support.compatibility.release import Release
from tests.support.nodes.bytecode import SOURCE_DIRS
from tests.support.nodes.real_node import WAIT_S, RealNode, is_running, send_signal

RUNS = 3
COMMANDS = {
    "--help": ("--help",),
    "put": ("put", "/key", "1"),
    "get": ("get", "/key"),
    "members": ("members",),
    "lock -- true": ("lock", "/lock", "--", "true"),
}
EVENTS = 50
COMMAND_TOLERANCE = Tolerance(1.15)
EVENT_TOLERANCE = Tolerance(1.3, 0.3)

START_SERVICE = """until pid=$(setsid -f sh -c 'echo $$; exec sleep 120 >&- 2>&-'); [ $pid ]; do :; done; echo $pid"""
"""Starts a daemon, and prints its process ID once it is an orphan in its own session. The start is retried, because
the command forwards the signal that the job has already received."""
CHECK_SERVICE = "sleep 1 || sleep 1"
"""Separates a service's start from a group signal, after which a new orphan may be a worker that lost its parent."""
AWAIT_SIGNAL = "echo ready; while [ -z $signaled ]; do sleep 0.05; done 2>/dev/null"
RELOADING_JOB = f"trap signaled=1 HUP; {AWAIT_SIGNAL}; {START_SERVICE}"
RESTARTING_JOB = f"trap signaled=1 TERM; {START_SERVICE}; {AWAIT_SIGNAL}"
SLOW_RELOADING_JOB = f"trap signaled=1 HUP; {AWAIT_SIGNAL}; {CHECK_SERVICE}; {START_SERVICE}"
SLOW_RESTARTING_JOB = f"trap signaled=1 TERM; {START_SERVICE}; {CHECK_SERVICE}; {AWAIT_SIGNAL}"
SIGNALED_JOBS = {
    "lock: SIGHUP, and a service starts at once": (os.kill, signal.SIGHUP, "lock /a -- sh -c", RELOADING_JOB),
    "lock: a service starts, and SIGTERM at once": (os.kill, signal.SIGTERM, "lock /b -- sh -c", RESTARTING_JOB),
    "lock: SIGHUP, then a service starts": (os.killpg, signal.SIGHUP, "lock /c -- sh -c", SLOW_RELOADING_JOB),
    "lock: a service starts, then SIGTERM": (os.killpg, signal.SIGTERM, "lock /d -- sh -c", SLOW_RESTARTING_JOB),
    "watch --exec: SIGHUP, then a service starts": (
        os.killpg,
        signal.SIGHUP,
        "watch /key --from-revision 1 --count 1 --exec",
        SLOW_RELOADING_JOB,
    ),
}


@contextmanager
def _start_command(node: RealNode, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    variables = {"DANUBE_RAFT_ENDPOINTS": node.endpoint, "DANUBE_RAFT_KEY_FILE": "", "PYTHONSAFEPATH": "1"}
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "bufsize": 0, "start_new_session": True}
    with subprocess.Popen(
        node.command(*arguments), env=node.environment | node.release | variables, **options
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def _read_lines(process: subprocess.Popen[bytes]) -> Iterator[bytes]:
    """Yield each line as soon as it is printed, and then wait for the command to exit."""
    while True:
        assert select.select([process.stdout], [], [], WAIT_S)[0], f"{process.args} was silent for {WAIT_S} s"
        if not (line := process.stdout.readline()):
            process.wait(WAIT_S)
            return
        yield line


def _time_command(node: RealNode, *arguments: str) -> tuple[float, list[float]]:
    """The command's CPU time, and the time at which it printed each line, in milliseconds."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with _start_command(node, *arguments) as process:
        line_times_ms = [time.monotonic() * 1e3 for _ in _read_lines(process)]
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    assert process.returncode == 0, f"{process.args} exited with code {process.returncode}"
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1e3, line_times_ms


def _measure_events(node: RealNode) -> Iterator[Figure]:
    """The events are already in the history, so the watch never waits for one."""
    with node.store() as store:
        first_revision = min(store.put("/events", number).revision for number in range(1 + EVENTS))
    watch = ("watch", "/events", "--from-revision", str(first_revision), "--exec", "echo", "--count")
    start_ms = min(_time_command(node, *watch, "1")[0] for _ in range(RUNS))
    cpu_ms, line_times_ms = min(_time_command(node, *watch, str(1 + EVENTS)) for _ in range(RUNS))
    assert len(line_times_ms) == 1 + EVENTS, f"the command ran for {len(line_times_ms)} of {1 + EVENTS} events"
    interval_ms = statistics.median(later - earlier for earlier, later in pairwise(line_times_ms))
    yield Figure("watch --exec", "cli", "CPU time per event, ms", (cpu_ms - start_ms) / EVENTS, EVENT_TOLERANCE)
    yield Figure("watch --exec", "cli", "time per event, ms", interval_ms, EVENT_TOLERANCE)


def _count_killed_services(
    node: RealNode, kill: Callable[[int, int], None], signal_number: int, command: str, job: str
) -> int:
    """Send the signal once the job is ready, and check the services after job and command have exited."""
    started_count, services = 0, []
    try:
        with _start_command(node, *command.split(), job) as process:
            for line in _read_lines(process):
                if line == b"ready\n":
                    kill(process.pid, signal_number)
                else:
                    assert line.strip().isdigit(), f"the job of {process.args} printed {line}, not a process ID"
                    started_count += 1
                    with suppress(psutil.NoSuchProcess):
                        services.append(psutil.Process(int(line)))
        assert started_count, f"the job of {process.args} started no service"
        return started_count - sum(map(is_running, services))
    finally:
        send_signal(services, signal.SIGKILL)


def _measure_jobs(node: RealNode) -> list[Figure]:
    """The jobs run at the same time, because a command may wait for seconds before it kills a service."""
    with ThreadPoolExecutor(len(SIGNALED_JOBS)) as threads:
        counts = {case: threads.submit(_count_killed_services, node, *job) for case, job in SIGNALED_JOBS.items()}
        return [Figure(case, "cli", "killed services", count.result(), Tolerance()) for case, count in counts.items()]


def _create_node(version: Release, directory: Path) -> RealNode:
    for sources in [version.variables["PYTHONPATH"]] if version.variables else SOURCE_DIRS.values():
        compileall.compile_dir(sources, quiet=1)
    node = RealNode(directory)
    node.release = version.variables
    return node


def measure_commands(versions: Sequence[Release], directory: Path) -> list[list[Figure]]:
    """Measure the commands of each version against a node of that version. Raises AssertionError if that fails."""
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        # Under nohup, the jobs would inherit that, and could not trap the signal. They inherit no handler.
        signal.signal(signal.SIGHUP, lambda *_: None)
    with ExitStack() as stack:
        nodes = [stack.enter_context(_create_node(each, directory / str(index))) for index, each in enumerate(versions)]
        cpu_ms = {node: dict.fromkeys(COMMANDS, math.inf) for node in nodes}
        # Commands and versions take turns, so that a slow period of the machine affects them alike.
        for _, case, node in product(range(RUNS), COMMANDS, nodes):
            cpu_ms[node][case] = min(cpu_ms[node][case], _time_command(node, *COMMANDS[case])[0])
        return [
            [
                *(Figure(case, "cli", "CPU time, ms", cpu_ms[node][case], COMMAND_TOLERANCE) for case in COMMANDS),
                *_measure_events(node),
                *_measure_jobs(node),
            ]
            for node in nodes
        ]
