"""The systemd notifications of a real node. The test provides the notification socket."""

import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress

import pytest

from danube_raft.node.supervisor.systemd import Systemd
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, RealNode, embedded_node, until

pytestmark = pytest.mark.process


@pytest.fixture
def systemd(monkeypatch):
    # The path of a socket must be short.
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as port:
        port.bind(f"{directory}/notify")
        port.settimeout(WAIT_S)
        monkeypatch.setenv("NOTIFY_SOCKET", f"{directory}/notify")
        monkeypatch.setenv("WATCHDOG_USEC", "30000000")
        yield port


def receive_until(systemd, *prefixes):
    """Receive messages until each of these prefixes has been seen."""
    messages, deadline = [], time.monotonic() + 3 * WAIT_S
    while not all(any(message.startswith(prefix) for message in messages) for prefix in prefixes):
        messages.append(systemd.recv(4_096).decode())
        assert time.monotonic() < deadline, messages
    return messages


def test_children_inherit_no_variable_of_systemd(systemd):
    Systemd()
    assert not {"NOTIFY_SOCKET", "WATCHDOG_USEC"} & set(os.environ)


def test_systemd_is_notified_of_start_restart_and_stop(tmp_path, systemd):
    with RealNode(tmp_path / "data", progress_ms=100) as node:
        messages = receive_until(systemd, "READY=1", "STATUS=leader")
        messages += receive_until(systemd, "WATCHDOG=1")
        node.kill_child("kv-server")
        messages += receive_until(systemd, "STATUS=restarting: ")
        messages += receive_until(systemd, "STATUS=leader")
        node.process.terminate()
        messages += receive_until(systemd, "STOPPING=1")
        assert node.process.wait(WAIT_S) == 0
    assert messages.count("READY=1") == 1


def test_ready_notification_waits_for_etcd_port(tmp_path, systemd):
    with socket.create_server(("127.0.0.1", 0)) as occupant:
        address = occupant.getsockname()
        with RealNode(tmp_path / "data", progress_ms=100, etcd_listen=f"127.0.0.1:{address[1]}"):
            assert "READY=1" not in receive_until(systemd, "STATUS=the etcd port is not listening: ")
            occupant.close()
            receive_until(systemd, "READY=1")
            socket.create_connection(address).close()


def test_ready_notification_is_retried_if_systemd_queue_is_full(systemd):
    sender = Systemd()
    for now in range(0, 1_000_000, 1_000):
        sender.ping_watchdog(now)
    sender.notify_ready()
    systemd.recv(4_096)
    sender.ping_watchdog(0)
    receive_until(systemd, "READY=1")


def test_waiting_node_extends_start_timeout_and_names_missing_seed(tmp_path, systemd):
    raft, client, missing = (f"127.0.0.1:{port}" for port in free_ports(3))
    command = [sys.executable, "-m", "danube_raft", "node", "start", "--data-dir", tmp_path, "--raft-listen", raft]
    command += ["--client-listen", client, "--seed-nodes", f"{raft},{missing}"]
    with subprocess.Popen(command) as node:
        try:
            receive_until(systemd, f"STATUS=waiting for {missing}")
            receive_until(systemd, "EXTEND_TIMEOUT_USEC=90000000")
        finally:
            node.kill()


def test_start_timeout_is_not_extended_after_stop_request(systemd):
    """systemd would apply the extension to its stop timeout, and never kill a node that hangs."""
    stop_reader, stop_writer = socket.socketpair()
    with stop_reader, stop_writer:
        Systemd().report_start(str, stop_reader.fileno())
        receive_until(systemd, "EXTEND_TIMEOUT_USEC=")
        stop_writer.close()
        until(lambda: all(thread.name != "danube-raft-systemd" for thread in threading.enumerate()), "its exit", 5)


def test_embedded_node_sends_no_notifications(tmp_path, systemd):
    with embedded_node(tmp_path / "data", threads=False):
        pass
    systemd.setblocking(False)
    with suppress(BlockingIOError):
        pytest.fail(f"it has sent {systemd.recv(4_096)}")
