"""A node survives the signals that etcd survives, in all its processes and from the first import on."""

import signal
import subprocess
import sys
from contextlib import closing

import pytest

from danube_raft.node.system.signals import STALL_DUMP_SIGNAL
from danube_raft.node.system.unused_signals import UNUSED_SIGNALS
from tests.support.nodes.real_cluster import RealCluster

pytestmark = pytest.mark.process

SIGNAL_AT_IMPORT = """
import runpy, signal, sys
from signal import SIGUSR2
program, slow_module = sys.argv.pop(1), sys.argv.pop(1)
sys.addaudithook(lambda event, args: event == "import" and args[0] == slow_module and signal.raise_signal(SIGUSR2))
runpy.run_module(program, run_name="__main__")
"""
APPLICATION = """
import os, signal, sys
from danube_raft.config import load
from danube_raft.launch.embed.launcher import SupervisorProcess

def read_state():
    return signal.pthread_sigmask(signal.SIG_BLOCK, ()), list(map(signal.getsignal, signal.valid_signals()))

signal.signal(signal.SIGUSR1, print)
state = read_state()
config = load(flags={"data_dir": sys.argv[1], "raft_listen": "127.0.0.1:0", "client_listen": "local"})
supervisor = SupervisorProcess(config)
try:
    for signum in (signal.SIGUSR1, signal.SIGUSR2):
        os.killpg(supervisor._process.pid, signum)
    while supervisor.read_status():
        pass
    assert read_state() == state
finally:
    supervisor.stop()
    supervisor.await_stop()
"""


def run_script(script, *arguments):
    return subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, timeout=60, check=False)


def test_no_process_of_a_node_exits(tmp_path):
    with closing(RealCluster(tmp_path, 1, etcd=True)) as cluster:
        (node,) = cluster.nodes
        cluster.restart(node)
        with node.store() as store:
            for signum in set(UNUSED_SIGNALS) - {STALL_DUMP_SIGNAL}:
                node.signal(signum)
                store.put("/signal", int(signum))
            assert store.diagnostics()["restarts"] == 0
        assert node.process.poll() is None


@pytest.mark.parametrize(
    ("command", "exit_code"),
    [
        ("danube_raft typer node start --help", 0),
        ("danube_raft typer --timeout 1s --output=json cluster start --help", 0),
        ("danube_raft_cli.etcd_command logging --version", 0),
        # The user's command would inherit an ignored signal.
        ("danube_raft typer lock node start --help", -signal.SIGUSR2),
    ],
)
def test_only_a_node_ignores_the_signal_during_imports(command, exit_code):
    assert run_script(SIGNAL_AT_IMPORT, *command.split()).returncode == exit_code


def test_starting_embedded_node_survives_and_application_keeps_its_handlers(tmp_path):
    result = run_script(APPLICATION, str(tmp_path / "data"))
    assert result.returncode == 0, result.stderr
