"""Real nodes for process tests, started as a user would start them, on free loopback ports. They never outlive the
test.
"""

import os
import re
import select
import selectors
import signal
import subprocess
import sys
import time
from contextlib import suppress

import psutil

from danube_raft import MetadataStore, Node
from tests.support.nodes.ports import free_ports
from tests.support.nodes.warm_cli import WarmProcess, run_warm

WAIT_S = 40.0
START_S = 60.0
PROCESSES = ("log-writer", "consensus", "kv-server")


def embedded_node(data_dir, threads=True, **settings):
    """A node embedded in this process, on free ports. It is not started yet."""
    client, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
    return Node(data_dir=str(data_dir), raft_listen=raft, threads=threads, **({"client_listen": client} | settings))


def until(condition, description, wait_s=WAIT_S):
    """Wait until `condition` holds, and return its value. Fails the test at the deadline.

    The pauses grow with the wait, because polling takes CPU time from the nodes that the test waits for.
    """
    started_at = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - started_at
        assert waited_s < wait_s, f"waited {wait_s} s for: {description}"
        select.select([], [], [], min(max(0.01, waited_s / 10), 0.1))
    return value


def is_within_limit(elapsed_s, idle_limit_s):
    """Whether a duration is within a limit for an idle machine. The limit grows with the current CPU contention."""
    return elapsed_s < idle_limit_s or elapsed_s < idle_limit_s * _measure_slowdown()


def _measure_slowdown():
    """The wall-clock seconds that one second of CPU time takes now."""
    started_at, cpu_started_at = time.monotonic(), time.thread_time()
    while (cpu_s := time.thread_time() - cpu_started_at) < 0.2:
        pass
    return (time.monotonic() - started_at) / cpu_s


def run_command(*command):
    """Run a command to completion and capture its output."""
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=60, check=False)


def is_running(process):
    """Whether any thread of the process is alive. An orphan may wait a long time to be reaped.

    A process is a zombie once its main thread has exited, but it keeps its sockets and locks until the last one has.
    """
    try:
        return process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    except psutil.NoSuchProcess:
        return False


def send_signal(processes, signal_number):
    """Signal those of the processes that still exist."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal_number)


def list_process_tree(process):
    """A `Popen` and its descendants. Empty if it has not started, or has exited."""
    if process is not None and process.poll() is None:
        with suppress(psutil.NoSuchProcess):
            parent = psutil.Process(process.pid)
            return [parent, *parent.children(recursive=True)]
    return []


class RealNode:
    """`danube-raft node start` on its own data directory and ports."""

    def __init__(self, data_dir, **settings):
        self.data_dir = data_dir
        raft, client = free_ports(2)
        self.endpoint = f"127.0.0.1:{client}"
        self.raft_endpoint = f"127.0.0.1:{raft}"
        # Nodes on one machine cannot share the default port of /health. A test that needs it specifies a port.
        settings = {"health_listen": "", **settings}
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("DANUBE_RAFT_")},
            **{f"DANUBE_RAFT_{name.upper()}": str(value) for name, value in settings.items()},
        }
        self.release = {}
        """The release to run from the next start on, as returned by `release.py`. Empty for this checkout."""
        self.process = None
        self.node_id = 0
        self.log_path = data_dir.with_suffix(".log")
        self.started_at = 0.0
        self._tracked = set()

    def command(self, *arguments):
        """The command line of danube-raft with these arguments."""
        return [sys.executable, "-m", "danube_raft_cli", *arguments]

    def run(self, *arguments, check=False, **options):
        """Run that command with the node's settings, and return its exit code and output. `options` are passed to
        `run_warm`.
        """
        defaults = {"timeout": 60, "env": os.environ | self.environment}
        return run_warm(self.command(*arguments), check=check, **(defaults | options))

    def spawn(self):
        client_listen = "local" if self.endpoint.startswith("unix:") else self.endpoint
        arguments = ("node", "start", "--data-dir", str(self.data_dir), "--client-listen", client_listen)
        self.started_at = time.monotonic()
        self._close_output()
        with self.log_path.open("ab") as log:
            self.process = WarmProcess(
                self.command(*arguments, "--raft-listen", self.raft_endpoint),
                stdout=subprocess.PIPE,
                stderr=log,
                env={**self.environment, **self.release},
            )
        return self.process

    def start(self):
        self.spawn()
        return self.await_ready()

    def await_ready(self, wait_s=START_S):
        # A benchmark has so many connections that a new descriptor exceeds the limit of `select`.
        with selectors.DefaultSelector() as selector:
            selector.register(self.process.stdout, selectors.EVENT_READ)
            ready = selector.select(wait_s)
        line = self.process.stdout.readline().decode() if ready else f"silent for {wait_s} s"
        assert line.startswith("ready"), f"{line or 'the node has exited'}\n{self.log_path.read_text()}"
        self.node_id = int(dict(field.split("=", 1) for field in line.split()[1:])["node_id"])
        self.track(self.processes())
        return self

    def track(self, processes):
        """Record these as the node's processes, none of which may survive the test."""
        self._tracked.update(processes)

    def _close_output(self):
        """Close the output pipe of a process that has exited."""
        if self.process is not None:
            self.process.stdout.close()

    def processes(self):
        """The supervisor and its live children."""
        return list_process_tree(self.process)

    def child(self, name):
        for process in self.processes()[1:]:
            try:
                if process.name() == f"dr-{name}" and process.ppid() == self.process.pid:
                    self._tracked.add(process)
                    return process
            except psutil.NoSuchProcess:
                continue
        return None

    def kill_child(self, name):
        """Send SIGKILL to the child, and return its PID."""
        process = until(lambda: self.child(name), f"a running {name}")
        process.send_signal(signal.SIGKILL)
        return int(process.pid)

    def kill_all(self):
        """SIGKILL to the supervisor and all children at once."""
        processes = self.processes()
        self._tracked.update(processes)
        send_signal(processes, signal.SIGKILL)
        if self.process is not None:
            self.process.wait(WAIT_S)
        until(lambda: not any(map(is_running, processes)), "killed processes to exit")

    def stop(self, signal_number=signal.SIGTERM):
        """Signal the supervisor. Returns its exit code and the shutdown time in seconds."""
        self._tracked.update(self.processes())
        started_at = time.monotonic()
        self.process.send_signal(signal_number)
        code = self.process.wait(WAIT_S)
        return code, time.monotonic() - started_at

    def survivors(self):
        """Processes of this node, of any boot, that still run."""
        return [process for process in self._tracked if is_running(process)]

    def count_in_log(self, pattern):
        return len(re.findall(pattern, self.log_path.read_text()))

    def store(self, **settings):
        return MetadataStore(self.endpoint, **settings)

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise

    def __exit__(self, kind, error, trace):
        self._tracked.update(self.processes())
        if self.process is not None:
            if self.process.poll() is None:
                self.process.kill()
            self.process.wait(WAIT_S)
            self._close_output()
        send_signal(self.survivors(), signal.SIGKILL)
        until(lambda: not self.survivors(), "killed processes to exit")
