"""Finding the process whose failure stopped the others. Its error determines whether and when the node restarts."""

import os
import subprocess
from contextlib import ExitStack
from dataclasses import replace

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import DiskFailed, DiskFull, Fatal
from danube_raft.node.start import locked_data_dir
from danube_raft.node.supervisor.child import Child, find_root_cause
from danube_raft.node.supervisor.supervisor import Supervisor
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.wire.local import FailureReport

GONE = Fatal("another process of this node has died")
BROKEN = DiskFailed("cannot write the log")
KILLED = "kill -9 $$"
CLEAN = "exit 0"
WITH_FATAL = "exit 1"
WITH_DISK = "exit 12"
RUNS = "read line"


class Family:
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
        self._stack.callback(self._end, child)
        own = LocalEdge(self._context, address, False, 1)
        self._stack.callback(own.close)
        if error is not None:
            own.send([FailureReport(error.code, error.message)])
        self.children.append(child)
        return child

    @staticmethod
    def _end(child):
        child.process.kill()
        child.process.wait()
        child.close()


@pytest.fixture
def family(tmp_path):
    with ExitStack() as stack:
        yield Family(tmp_path, stack)


@pytest.fixture
def supervisor(tmp_path):
    """A supervisor that has not started any process."""
    config = replace(Config(), data_dir=str(tmp_path / "data"))
    with locked_data_dir(config, inheritable=False) as data_dir:
        made = Supervisor(config, data_dir, (), NodeView())
        yield made
        made._context.destroy(linger=0)


@pytest.mark.parametrize("error", [BROKEN, DiskFull("no room for the log")], ids=["failed", "full"])
def test_a_disk_failure_is_not_taken_for_a_lost_connection(family, supervisor, error):
    """Under load, the other processes exit before the log-writer, but the restart policy needs the disk error."""
    family.add("log-writer", WITH_DISK, error)
    first = family.add("consensus", WITH_FATAL, GONE)
    family.add("kv-server", WITH_FATAL, GONE)
    first.process.wait()
    supervisor._children += family.children
    said = supervisor._explain_exit(first)
    assert said.startswith("log-writer")
    assert said.endswith(f"terminated: exit code 12: {error.message}")
    assert type(supervisor._error) is type(error)
    supervisor._children.clear()


def test_the_process_that_was_killed_is_named_and_not_those_that_lost_it(family, supervisor):
    first = family.add("log-writer", WITH_FATAL, GONE)
    killed = family.add("kv-server", KILLED, None)
    first.process.wait()
    supervisor._children += family.children
    assert supervisor._explain_exit(first) == (f"kv-server (pid {killed.process.pid}) terminated: killed by SIGKILL")
    supervisor._children.clear()


def test_a_process_that_crashed_is_named_though_it_reported_no_error(family, supervisor):
    """A crashed process logs a traceback but sends no error report, so the wait for the report must time out."""
    family.add("log-writer", RUNS, None)
    follower = family.add("consensus", WITH_FATAL, GONE)
    crashed = family.add("kv-server", WITH_FATAL, None)
    crashed.process.wait()
    follower.process.wait()
    supervisor._children += family.children
    assert supervisor._explain_exit(follower) == f"kv-server (pid {crashed.process.pid}) terminated: exit code 1"
    supervisor._children.clear()


@pytest.mark.timeout(20)
@pytest.mark.parametrize("script", [CLEAN, KILLED])
@pytest.mark.parametrize("before", [False, True], ids=["during the wait", "before it"])
def test_the_end_of_a_process_ends_the_wait_at_once(family, supervisor, script, before):
    """Exit detection uses no system call that some kernels, sandboxes or Python builds lack."""
    family.add("log-writer", RUNS, None)
    child = family.add("kv-server", f"read line; {script}", None)
    supervisor._children += family.children
    child.stdin.write(b"go\n")
    child.stdin.flush()
    if before:
        os.waitid(os.P_PID, child.process.pid, os.WEXITED | os.WNOWAIT)
    assert supervisor._await_event(60_000) is False
    assert [each.describe_exit() is not None for each in family.children] == [False, True]
    supervisor._children.clear()


def test_a_process_that_was_told_to_stop_is_a_cause(family):
    family.add("consensus", RUNS, None)
    child = family.add("kv-server", CLEAN, None)
    child.process.wait()
    assert find_root_cause(family.children) is child
