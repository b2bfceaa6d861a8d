"""Finding the process whose failure stopped the others. Its error determines whether and when the node restarts."""

import os
import subprocess
from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import Mock

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import DiskFailed, DiskFull, EdgeLost, Fatal, OutOfMemory
from danube_raft.launch.start import locked_data_dir
from danube_raft.node.supervisor.child import Child, find_root_cause
from danube_raft.node.supervisor.supervisor import Supervisor
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.wire.local import FailureReport

LOST_CONNECTION = EdgeLost("lost the connection")
DISK_ERROR = DiskFailed("cannot write the log")
KILL_SCRIPT = "kill -9 $$"
EXIT_0_SCRIPT = "exit 0"
EXIT_FATAL_SCRIPT = "exit 1"
EXIT_DISK_SCRIPT = "exit 12"
KEEP_RUNNING_SCRIPT = "read line"
WAIT_MS = 20_000


class FakeChildren:
    """Small scripts in place of the processes of a node, and the errors that they report."""

    def __init__(self, directory, stack):
        self._directory = directory
        self._stack = stack
        self._context = stack.enter_context(zmq.Context())
        self.children = []

    def add(self, name, script, error):
        address = f"ipc://{self._directory}/{name}"
        process = subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE)
        edge = LocalEdge(self._context, address, True, 1)
        child = Child(process, edge, ProcessView(name, process.pid, 1_000, 0))
        self._stack.callback(self._kill, child)
        child_edge = LocalEdge(self._context, address, False, 1)
        self._stack.callback(child_edge.close)
        if error is not None:
            child_edge.send([FailureReport(error.code, error.message)])
        self.children.append(child)
        return child

    @staticmethod
    def _kill(child):
        child.process.kill()
        child.process.wait()
        child.close()


@pytest.fixture
def fakes(tmp_path):
    with ExitStack() as stack:
        yield FakeChildren(tmp_path, stack)


@pytest.fixture
def supervisor(tmp_path):
    """A supervisor that has not started any process."""
    config = replace(Config(), data_dir=str(tmp_path / "data"))
    with locked_data_dir(config, inheritable=False) as data_dir:
        instance = Supervisor(config, data_dir, (), NodeView())
        yield instance
        instance._context.destroy(linger=0)


@pytest.fixture
def long_report_wait(monkeypatch):
    """The wait ends as soon as the root cause is known, which may take long on a busy machine."""
    monkeypatch.setattr("danube_raft.node.supervisor.supervisor.ERROR_REPORT_WAIT_MS", WAIT_MS)


@pytest.mark.usefixtures("long_report_wait")
@pytest.mark.parametrize("error", [DISK_ERROR, DiskFull("no space for the log")], ids=["disk failed", "disk full"])
def test_exit_reason_reports_disk_failure_rather_than_lost_connection(fakes, supervisor, error):
    """Under load, the other processes exit before the log-writer, but the restart policy needs the disk error."""
    fakes.add("log-writer", EXIT_DISK_SCRIPT, error)
    first = fakes.add("consensus", EXIT_FATAL_SCRIPT, LOST_CONNECTION)
    fakes.add("kv-server", EXIT_FATAL_SCRIPT, LOST_CONNECTION)
    first.process.wait()
    supervisor._children += fakes.children
    reason = supervisor._describe_root_cause_exit(first)
    assert reason.startswith("log-writer")
    assert reason.endswith(f"terminated: exit code 12: {error.message}")
    assert type(supervisor._error) is type(error)
    supervisor._children.clear()


@pytest.mark.usefixtures("long_report_wait")
def test_killed_process_is_reported_as_root_cause(fakes, supervisor):
    first = fakes.add("log-writer", EXIT_FATAL_SCRIPT, LOST_CONNECTION)
    killed = fakes.add("kv-server", KILL_SCRIPT, None)
    first.process.wait()
    supervisor._children += fakes.children
    assert supervisor._describe_root_cause_exit(first) == (
        f"kv-server (pid {killed.process.pid}) terminated: killed by SIGKILL"
    )
    supervisor._children.clear()


def test_reported_root_cause_is_named_if_its_process_exits_slowly(fakes, supervisor):
    consensus = fakes.add("consensus", EXIT_FATAL_SCRIPT, LOST_CONNECTION)
    kv_server = fakes.add("kv-server", KEEP_RUNNING_SCRIPT, DISK_ERROR)
    consensus.process.wait()
    assert kv_server.edge.socket.poll(WAIT_MS)
    supervisor._children += fakes.children
    reason = supervisor._describe_root_cause_exit(consensus)
    assert reason.startswith("kv-server")
    assert reason.endswith(DISK_ERROR.message)
    supervisor._children.clear()


def test_crash_without_error_report_is_root_cause(fakes, supervisor):
    """A crashed process logs a traceback but sends no error report, so the wait for the report must time out."""
    fakes.add("log-writer", KEEP_RUNNING_SCRIPT, None)
    follower = fakes.add("consensus", EXIT_FATAL_SCRIPT, LOST_CONNECTION)
    crashed = fakes.add("kv-server", EXIT_FATAL_SCRIPT, None)
    crashed.process.wait()
    follower.process.wait()
    assert follower.edge.socket.poll(WAIT_MS), "without its report, this process would also count as crashed"
    supervisor._children += fakes.children
    assert (
        supervisor._describe_root_cause_exit(follower)
        == f"kv-server (pid {crashed.process.pid}) terminated: exit code 1"
    )
    supervisor._children.clear()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_limit", "script", "error", "is_out_of_memory"),
    [
        (True, KEEP_RUNNING_SCRIPT, None, True),
        (True, EXIT_FATAL_SCRIPT, LOST_CONNECTION, True),
        (False, KEEP_RUNNING_SCRIPT, None, False),
        (True, KEEP_RUNNING_SCRIPT, DISK_ERROR, False),
        (True, EXIT_FATAL_SCRIPT, Fatal("another cause"), False),
        (True, EXIT_FATAL_SCRIPT, None, False),
    ],
)
def test_only_unexplained_connection_loss_counts_as_out_of_memory(
    fakes, supervisor, monkeypatch, has_limit, script, error, is_out_of_memory
):
    monkeypatch.setattr("danube_raft.node.supervisor.out_of_memory.read_resource_limits", lambda: has_limit)
    consensus = fakes.add("consensus", EXIT_FATAL_SCRIPT, LOST_CONNECTION)
    kv_server = fakes.add("kv-server", script, error)
    consensus.process.wait()
    if script != KEEP_RUNNING_SCRIPT:
        kv_server.process.wait()
    assert consensus.edge.socket.poll(WAIT_MS)
    assert error is None or kv_server.edge.socket.poll(WAIT_MS)
    supervisor._children += fakes.children
    assert ("probably out of memory" in supervisor._describe_root_cause_exit(consensus)) == is_out_of_memory
    assert isinstance(supervisor._error, OutOfMemory) == is_out_of_memory
    supervisor._children.clear()


@pytest.mark.timeout(60)
@pytest.mark.parametrize("script", [EXIT_0_SCRIPT, KILL_SCRIPT])
@pytest.mark.parametrize("exits_before_wait", [False, True], ids=["during the wait", "before the wait"])
def test_child_exit_wakes_the_supervisor_immediately(fakes, supervisor, script, exits_before_wait):
    """Exit detection uses no system call that some kernels, sandboxes or Python builds lack."""
    fakes.add("log-writer", KEEP_RUNNING_SCRIPT, None)
    child = fakes.add("kv-server", f"read line; {script}", None)
    supervisor._children += fakes.children
    child.stdin.write(b"go\n")
    child.stdin.flush()
    if exits_before_wait:
        os.waitid(os.P_PID, child.process.pid, os.WEXITED | os.WNOWAIT)
    assert supervisor._await_event(600_000) is False
    assert [fake.describe_exit() is not None for fake in fakes.children] == [False, True]
    supervisor._children.clear()


def test_clean_child_exit_counts_as_root_cause_of_restart(fakes):
    fakes.add("consensus", KEEP_RUNNING_SCRIPT, None)
    child = fakes.add("kv-server", EXIT_0_SCRIPT, None)
    child.process.wait()
    assert find_root_cause(fakes.children) is child


def test_process_that_survives_its_kill_is_logged_and_awaited(caplog):
    process = Mock(pid=7, **{"wait.side_effect": [subprocess.TimeoutExpired("log-writer", 2), 0]})
    Child(process, None, ProcessView("log-writer", 7, 1_000, 0)).await_exit_after_kill()
    assert "log-writer (pid 7) was killed but has not exited" in caplog.text
    assert process.wait.call_args == (), "the last wait has no timeout"
