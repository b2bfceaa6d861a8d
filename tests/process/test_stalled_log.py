"""A node keeps serving, supervising and stopping while the reader of its log stalls."""

import contextlib
import logging
import os
import signal
import subprocess
import threading

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError
from danube_raft.launch.embed import log_queue
from tests.support.nodes.node_reports import doctor, samples
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, RealNode, embedded_node, until

pytestmark = pytest.mark.process


def fill_pipe(path):
    descriptor = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
    with contextlib.suppress(BlockingIOError):
        while os.write(descriptor, b"." * 63 + b"\n"):
            pass
    os.close(descriptor)


class PipedNode(RealNode):
    """A node whose standard output and standard error are one pipe, which is full before the node starts."""

    def start(self):
        read_fd, write_fd = os.pipe()
        fill_pipe(f"/proc/self/fd/{write_fd}")
        addresses = "--client-listen", self.endpoint, "--raft-listen", self.raft_endpoint
        command = self.command("node", "start", "--data-dir", str(self.data_dir), *addresses)
        self.process = subprocess.Popen(command, stdout=write_fd, stderr=write_fd, env=self.environment)
        os.close(write_fd)
        self.process.stdout = os.fdopen(read_fd)
        until(self.accepts_writes, "the node to serve")
        return self

    def accepts_writes(self):
        with contextlib.suppress(DanubeRaftError), self.store(timeout_ms=1_000) as store:
            return store.put("/a", 1)
        return False

    def read_log_until(self, text):
        assert any(text in line for line in self.process.stdout)


def test_stalled_log_does_not_stop_watchdog_or_shutdown(tmp_path):
    health_listen = f"127.0.0.1:{free_ports(1)[0]}"
    with PipedNode(tmp_path / "data", progress_ms=100, kv_stuck_ms=2_000, health_listen=health_listen) as node:
        hung_process = node.child("kv-server")
        fill_pipe(f"/proc/{hung_process.pid}/fd/2")
        hung_process.send_signal(signal.SIGSTOP)
        until(lambda: not hung_process.is_running(), "the watchdog")
        until(node.accepts_writes, "the restarted node")
        assert samples(node)["log_lines_dropped_total",] > 0
        until(lambda: "has dropped" in dict(doctor(node.endpoint)).get("logging", ""), "doctor")
        assert node.stop()[0] == 0
        assert not node.survivors()


def test_resumed_reader_gets_drop_count_and_crash_dump(tmp_path):
    with PipedNode(tmp_path / "data") as node:
        fill_pipe(f"/proc/{node.child('kv-server').pid}/fd/2")
        killed_pid = node.kill_child("consensus")
        until(lambda: (child := node.child("consensus")) and child.pid != killed_pid, "the restart")
        node.read_log_until("log lines because the reader of standard error")
        until(node.accepts_writes, "the restarted node")
        node.child("kv-server").send_signal(signal.SIGABRT)
        node.read_log_until("Fatal Python error: Aborted")


def test_threaded_node_serves_while_a_log_handler_is_stalled(tmp_path, monkeypatch, caplog):
    is_released, messages = threading.Event(), []

    class StalledHandler(logging.Handler):
        def emit(self, record):
            is_released.wait()
            messages.append(record.getMessage())

    monkeypatch.setattr(log_queue, "MAX_QUEUE_RECORDS", 1)
    monkeypatch.setattr(logging.getLogger("danube_raft"), "handlers", [StalledHandler()])
    caplog.set_level("DEBUG", "danube_raft")
    try:
        with (
            embedded_node(tmp_path, progress_ms=100) as node,
            MetadataStore(node.endpoint, timeout_ms=int(WAIT_S * 1_000)) as store,
        ):
            store.put("/a", 1)
            until(lambda: store.diagnostics(node.endpoint).get("log_lines_dropped"), "the drop count")
            is_released.set()
            until(lambda: any("a log handler was too slow" in message for message in messages), "the warning")
    finally:
        is_released.set()
