"""The harness for real clusters starts nodes cheaply, and leaves no process behind, however a test ends."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from danube_raft.node.system.child_process import child_command
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import WAIT_S, RealNode, is_running, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]


def test_nodes_do_not_outlive_killed_test_run(tmp_path):
    """This includes stopped processes, which react only to SIGKILL."""
    code = (
        f"import sys; sys.path[:0] = {sys.path!r}\n"
        "from pathlib import Path\n"
        "from tests.support.nodes.real_cluster import RealCluster\n"
        "from tests.support.nodes.real_node import PROCESSES\n"
        f"cluster = RealCluster(Path({str(tmp_path)!r}), nodes=1).__enter__()\n"
        "node = cluster.nodes[0]\n"
        "family = [node.process, *map(node.child, PROCESSES)]\n"
        "family[1].suspend()\n"
        "print(*[process.pid for process in family], flush=True)\n"
        "sys.stdin.read()\n"
    )
    test_run = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, stdin=subprocess.PIPE)
    nodes = []
    try:
        nodes += [psutil.Process(int(pid)) for pid in test_run.stdout.readline().split()]
        assert len(nodes) >= 4
        test_run.send_signal(signal.SIGKILL)
        until(lambda: not any(map(is_running, nodes)), "the nodes to exit")
    finally:
        for process in filter(is_running, nodes):
            process.kill()
        test_run.kill()
        test_run.wait(WAIT_S)
        test_run.stdin.close()
        test_run.stdout.close()


def test_failing_test_leaves_no_process(tmp_path):
    processes = []

    def failing_test():
        with RealCluster(tmp_path, nodes=1) as cluster:
            processes.extend(cluster.nodes[0].processes())
            cluster.nodes[0].pause()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        failing_test()
    assert len(processes) >= 4
    assert not any(map(is_running, processes))


@pytest.mark.parametrize(
    ("variables", "module"), [({}, "tests.support.nodes.warm_cli"), ({"TZ": "X0"}, "danube_raft_cli")]
)
def test_node_is_forked_unless_a_variable_needs_a_new_interpreter(tmp_path, variables, module):
    node = RealNode(tmp_path / "data")
    node.environment |= variables
    with node:
        supervisor = node.processes()[0]
        assert (supervisor.ppid(), supervisor.cmdline()[2]) == (os.getpid(), module)
        assert (node.stop()[0], node.survivors()) == (0, [])


@pytest.mark.parametrize("module", ["swap.converter", "swap.hasher", "api.startup_probes"])
def test_child_that_other_tests_fork_also_starts_in_a_new_interpreter(module):
    """It exits when it finds no request."""
    command = child_command(f"danube_raft.etcd.{module}", str(os.getpid()))
    completed = subprocess.run(command, input="", capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (completed.returncode, completed.stderr) == (0, "")
