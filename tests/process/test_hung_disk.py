"""Real nodes are not restarted while their disks hang: not by their supervisor, systemd or a liveness probe."""

import json
import signal
import socket
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack

import pytest

from danube_raft.client.state import State
from danube_raft.node.supervisor.inspector import HostInspector
from danube_raft.node.supervisor.watchdog import DiskWaitDetector
from tests.support.faults.hung_disk import open_disks, start_on_disk
from tests.support.nodes.node_reports import get, unready_reasons
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster, hold_for
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process

RESTART_LINE = "restarting the core processes"
DISK_SLEEP_PROGRAM = """
import os, signal, threading
signal.signal(signal.SIGUSR1, lambda *_: None)
thread = threading.Thread(target=os.fsync, args=(0,))
thread.start()
while thread.is_alive():
    signal.pthread_kill(thread.ident, signal.SIGUSR1)
    thread.join(0.1)
"""


def test_disk_sleep_of_any_thread_counts_although_the_disk_responds(tmp_path):
    """The probe also responds if only one file hangs, as at a bad sector."""
    inspector = HostInspector(tmp_path)
    with open_disks(1) as (disk,):
        disk.stall(600)
        with start_on_disk(disk, lambda: subprocess.Popen([sys.executable, "-c", DISK_SLEEP_PROGRAM])) as process:
            try:
                until(lambda: inspector.read_thread_states(process.pid) == "SD", "the thread to block")
                until(
                    lambda: DiskWaitDetector(inspector).is_waiting(process.pid, 0, 600_000, 0), "the wait to count", 5
                )
            finally:
                process.kill()


def test_node_on_hung_disk_is_restarted_only_for_a_stuck_process(tmp_path):
    notify_name = f"danube-raft-{uuid.uuid4()}"
    health_listen = f"127.0.0.1:{free_ports(1)[0]}"
    node = RealNode(
        tmp_path / "data", progress_ms=100, log_stuck_ms=2_000, kv_stuck_ms=3_000, health_listen=health_listen
    )
    node.environment |= {"NOTIFY_SOCKET": f"@{notify_name}", "WATCHDOG_USEC": "30000000"}
    with ExitStack() as stack:
        systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind(f"\0{notify_name}")
        (disk,) = stack.enter_context(open_disks(1))
        stack.push(node)
        start_on_disk(disk, node.spawn)
        store = stack.enter_context(node.await_ready().store(timeout_ms=30_000))
        disk.stall(5)
        store.put("/a", 1)
        assert node.count_in_log("log-writer .* is waiting for the disk")
        assert not node.count_in_log(RESTART_LINE)

        disk.stall(600)
        node.child("kv-server").send_signal(signal.SIGSTOP)
        until(lambda: node.count_in_log(RESTART_LINE), "the watchdog")
        until(lambda: "supervisor is waiting for the disk" in str(unready_reasons(node)), "the restart to block")
        assert json.loads(get(node, "/health"))["status"] == "ok"
        systemd.setblocking(False)
        with pytest.raises(BlockingIOError):
            list(iter(lambda: systemd.recv(4_096), None))
        systemd.settimeout(30)
        # After a slow start, the socket's queue was full, and the node has yet to repeat READY=1.
        assert [systemd.recv(4_096) for _ in range(3)].count(b"WATCHDOG=1") >= 2


@pytest.mark.nightly
def test_locks_and_stale_reads_outlast_a_hang_of_all_disks(tmp_path):
    with ExitStack() as stack:
        disks = stack.enter_context(open_disks(3))
        cluster = stack.push(RealCluster(tmp_path))
        for disk, node in zip(disks, cluster.nodes, strict=True):
            start_on_disk(disk, node.spawn)
        stores = [stack.enter_context(node.await_ready().store()) for node in cluster.nodes]
        stores[0].put("/a", 1)
        cluster.await_converged()
        ttls_ms = (10_000, 30_000)
        locks = [stack.enter_context(stores[0].lock(f"/locks/{ttl_ms}", ttl_ms=ttl_ms)) for ttl_ms in ttls_ms]
        hang_ends_at = time.monotonic() + 45
        for disk in disks:
            disk.stall(45)
        while time.monotonic() < hang_ends_at:
            assert all(store.get("/a", consistency="stale") for store in stores)
            hold_for(1)
        until(lambda: all(lock.state is State.CONNECTED for lock in locks), "the locks to be renewed")
        assert not any(node.count_in_log(RESTART_LINE) for node in cluster.nodes)
