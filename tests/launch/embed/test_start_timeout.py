"""An application that waits for its node to start times out only if the node makes no progress.

A pipe stands in for the supervisor, and no time passes.
"""

import os
import selectors
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from danube_raft import Node, errors
from danube_raft.config import Config
from danube_raft.launch.embed import processes, threads
from danube_raft.launch.embed.launcher import SupervisorProcess
from danube_raft.launch.embed.local_cluster import ClusterPlan, LocalNode
from danube_raft.launch.embed.threads import ThreadBackend
from danube_raft.node.system.child_process import ERROR, PROGRESS, RESULT, format_message
from danube_raft_cli.commands import cluster
from danube_raft_cli.exit_codes import FAILED

PROGRESS_TEXT = "kv-server is reading the snapshot: 40 of 900 MiB"
PROGRESS_LINE = format_message(PROGRESS, PROGRESS_TEXT)
READY_LINE = format_message(RESULT, "ready endpoint=h:1")


@pytest.fixture
def fake_supervisor():
    """A factory for supervisors that have printed these lines, and with `has_exited` have then exited."""
    with ExitStack() as stack:

        def create(*lines, has_exited=False):
            read_fd, write_fd = os.pipe()
            os.write(write_fd, "".join(f"{line}\n" for line in lines).encode())
            if has_exited:
                os.close(write_fd)
            else:
                stack.callback(os.close, write_fd)
            process = object.__new__(SupervisorProcess)
            process.stdout = stack.enter_context(os.fdopen(read_fd, "rb", buffering=0))
            return process

        yield create


def test_supervisor_progress_output_extends_node_startup_timeout(fake_supervisor, monkeypatch):
    def launch(*lines, has_exited=False):
        supervisor = fake_supervisor(*lines, has_exited=has_exited)
        monkeypatch.setattr(processes, "SupervisorProcess", lambda _: supervisor)
        return processes.ProcessBackend(Config())

    assert launch(PROGRESS_LINE, PROGRESS_LINE, READY_LINE).await_ready(0)
    with pytest.raises(TimeoutError):
        launch(PROGRESS_LINE, PROGRESS_LINE).await_ready(0)
    assert not launch(PROGRESS_LINE, has_exited=True).await_ready(0)

    backend = launch(PROGRESS_LINE, format_message(ERROR, (errors.PortInUse.code, "taken")))
    assert not backend.await_ready(0)
    assert isinstance(backend.read_exit_error(), errors.PortInUse)


@pytest.mark.parametrize("line", ["Connected to the debugger", "", "7"])
def test_foreign_output_of_supervisor_counts_as_progress(fake_supervisor, line):
    supervisor = fake_supervisor(line, READY_LINE)
    assert supervisor.read_status()
    assert not supervisor.read_status()


def test_cluster_start_prints_node_progress(fake_supervisor, tmp_path, capsys):
    nodes = [LocalNode(tmp_path, number, ClusterPlan(2, 20_000)) for number in (1, 2)]
    with selectors.DefaultSelector() as selector:
        for node, lines in zip(nodes, ((READY_LINE,), (PROGRESS_LINE, READY_LINE)), strict=True):
            node._supervisor = fake_supervisor(*lines, has_exited=True)
            selector.register(node.stdout, selectors.EVENT_READ, node)
        assert cluster._supervise(selector, nodes, "data") == FAILED
    out, err = capsys.readouterr()
    assert out == "ready endpoints=127.0.0.1:20000,127.0.0.1:20001 data_dir=data\n"
    assert f"node 2: {PROGRESS_TEXT}\n" in err


def test_startup_progress_extends_startup_timeout_of_threaded_node(monkeypatch):
    """The node reports progress just before the timeout, three times."""
    now = 0
    monkeypatch.setattr(threads, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(ThreadBackend, "_run", lambda _: None)
    node = ThreadBackend(Config())

    def wait(remaining_s):
        nonlocal now
        if now < 3 * 29:
            now += remaining_s - 1
            node._record_progress()
        else:
            now += max(remaining_s, 0)
        return False

    monkeypatch.setattr(node, "_startup_finished", SimpleNamespace(wait=wait))
    with node._stop_signal_read_socket, node._stop_signal_write_socket, pytest.raises(TimeoutError):
        node.await_ready(30)
    assert now == 3 * 29 + 30


def test_threaded_node_rejects_etcd_listen(tmp_path):
    with pytest.raises(errors.ConfigInvalid, match="remove threads=True"):
        Node(data_dir=str(tmp_path), threads=True, etcd_listen="127.0.0.1:2379")
