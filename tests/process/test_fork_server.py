"""The fork server gives the supervisor ordinary children, and the node does not depend on it."""

import os
import signal
from pathlib import Path

import psutil

from tests.support.nodes.real_node import PROCESSES, RealNode, until


def open_files(process):
    directory = Path(f"/proc/{process.pid}/fd")
    return [os.path.realpath(link) for link in directory.iterdir()]


def test_children_are_the_supervisors_and_restart_without_the_server(tmp_path):
    with RealNode(tmp_path / "data") as node, node.store(timeout_ms=40_000) as store:
        server = node.child("fork-server")
        for name in PROCESSES:
            child = node.child(name)
            assert child.cmdline()[:2] == [f"dr-{name}", str(node.data_dir)]
            assert (os.getpgid(child.pid), child.cwd()) == (child.pid, str(node.data_dir))
        # Neither the lock of the data directory nor a stream of the supervisor.
        assert [path for path in open_files(server) if "socket:" not in path] == [os.devnull] * 3

        for restart_count in (1, 2):
            old_pid = node.kill_child("kv-server")
            until(lambda: node.count_in_log("ready log-writer=") > restart_count, "the restart")  # noqa: B023
            store.put("/key", restart_count)
            assert node.count_in_log(rf"kv-server \(pid {old_pid}\) terminated: killed by SIGKILL")
            if restart_count == 1:
                server.send_signal(signal.SIGKILL)
        assert not [process for process in node.processes() if process.status() == psutil.STATUS_ZOMBIE]
        assert (node.stop()[0], node.survivors()) == (0, [])
