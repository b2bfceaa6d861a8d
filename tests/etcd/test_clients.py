"""Third-party clients on three nodes. Each prints `kill` midway, and the test kills the leader or the node it names."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

pytestmark = [pytest.mark.process, pytest.mark.timeout(110, method="signal")]

HERE = Path(__file__).parent / "clients"
CLIENTS = {
    "Go recipes": ("bin/recipes",),
    "Patroni": ("python/bin/python", HERE / "patroni_leader.py"),
    "python-etcd3": ("python/bin/python", HERE / "python_etcd3.py"),
    "etcd3gw": ("python/bin/python", HERE / "json_gateway.py"),
    "jetcd": ("bin/jetcd",),
}
CLIENT_S = 60
OLD_MESSAGES = {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}
"""python-etcd3's generated classes are too old for protobuf's native implementation."""


@pytest.mark.parametrize("name", CLIENTS)
def test_a_client_survives_the_loss_of_a_node(program, cluster, name):
    command, *arguments = CLIENTS[name]
    leader = cluster.leader()
    followers = [node.config.etcd_listen for node in cluster.nodes if node is not leader]
    call = [program(command), *arguments, ",".join([*followers, leader.config.etcd_listen])]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(call, text=True, env=os.environ | OLD_MESSAGES, **pipes) as client:
        word, *address = client.stdout.readline().split() or ["nothing"]
        if word == "kill":
            lost = cluster.kill_node(*(address or [leader.config.etcd_listen]))
        output, errors = client.communicate("\n", CLIENT_S)
    if word == "kill":
        cluster.start(lost)
    assert (word, output, client.returncode) == ("kill", "done\n", 0), errors


def test_patroni_with_a_password_survives_the_loss_of_the_leader(program, cluster):
    command, script = CLIENTS["Patroni"]
    call = [program(command), script, ",".join(cluster.addresses), "patroni", "secret"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with cluster.store(timeout_ms=1_000 * CLIENT_S) as store, ExitStack() as stack:
        store.add_role("patroni")
        store.grant_permission("patroni", "readwrite", "/service/", prefix=True)
        for name in ("root", "patroni"):
            store.create_user(name, "secret")
            store.grant_role(name, name)
        store.enable_auth()
        try:
            client = stack.enter_context(subprocess.Popen(call, text=True, **pipes))
            stack.callback(client.kill)
            said = client.stdout.readline().split()
            assert said, client.stderr.read()
            lost = cluster.nodes[cluster.addresses.index(said[1])]
            store.transfer_leadership(lost.config.raft_address)
            cluster.kill(lost)
            stack.callback(cluster.start, lost)
            cluster.leader()
            output, errors = client.communicate("\n", CLIENT_S)
        finally:
            # The fixture queries the etcd ports without a token.
            store.disable_auth()
    assert (output, client.returncode) == ("done\n", 0), errors
