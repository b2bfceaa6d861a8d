"""Third-party clients on three nodes. Each prints `kill` midway, and the test kills the leader or the node it names."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.etcd.api.calls import call, call_ok, login
from tests.etcd.api.gateway import post_json
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

SCRIPTS_DIR = Path(__file__).parent / "clients"
CLIENTS = {
    "Go recipes": ("bin/recipes",),
    "Patroni": ("python/bin/python", SCRIPTS_DIR / "patroni_leader.py"),
    "python-etcd3": ("python/bin/python", SCRIPTS_DIR / "python_etcd3.py"),
    "etcd3gw": ("python/bin/python", SCRIPTS_DIR / "json_gateway.py"),
    "jetcd": ("bin/jetcd",),
}
CLIENT_TIMEOUT_S = 60
PURE_PYTHON_PROTOBUF = {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}
"""python-etcd3's generated classes are too old for protobuf's native implementation."""


# Patroni runs the same script in the test with a password.
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.nightly] if name == "Patroni" else []) for name in CLIENTS]
)
def test_third_party_client_survives_node_failure(cluster, name):
    command, *arguments = CLIENTS[name]
    leader = cluster.leader()
    followers = [node.config.etcd_listen for node in cluster.nodes if node is not leader]
    command_line = [installed_program(command), *arguments, ",".join([*followers, leader.config.etcd_listen])]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command_line, text=True, env=os.environ | PURE_PYTHON_PROTOBUF, **pipes) as client:
        first_word, *address = client.stdout.readline().split() or ["nothing"]
        if first_word == "kill":
            killed_node = cluster.kill_node(*(address or [leader.config.etcd_listen]))
        output, errors = client.communicate("\n", CLIENT_TIMEOUT_S)
    if first_word == "kill":
        cluster.start(killed_node)
    assert (first_word, output, client.returncode) == ("kill", "done\n", 0), errors


def test_patroni_with_password_survives_leader_failure(cluster):
    command, script = CLIENTS["Patroni"]
    command_line = [installed_program(command), script, ",".join(cluster.addresses), "patroni", "secret"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with cluster.store(timeout_ms=1_000 * CLIENT_TIMEOUT_S) as store, ExitStack() as stack:
        store.add_role("patroni")
        store.grant_permission("patroni", "readwrite", "/service/", prefix=True)
        for name, password in (("root", "rootpw"), ("patroni", "secret")):
            store.create_user(name, password)
            store.grant_role(name, name)
        leader_address = cluster.leader().config.etcd_listen
        member_ids = {each: post_json(each, "maintenance/status")["header"]["member_id"] for each in cluster.addresses}
        store.enable_auth()
        # Without a cluster key, only the etcd ports serve from now on.
        root, survivor_address = login(leader_address, "root"), leader_address
        try:
            client = stack.enter_context(subprocess.Popen(command_line, text=True, **pipes))
            stack.callback(client.kill)
            first_line = client.stdout.readline().split()
            assert first_line, client.stderr.read()
            killed_node = cluster.nodes[cluster.addresses.index(first_line[1])]
            call_ok(leader_address, "Maintenance/MoveLeader", {"targetID": member_ids[first_line[1]]}, root)
            survivor_address = next(address for address in cluster.addresses if address != first_line[1])
            cluster.kill(killed_node)
            stack.callback(cluster.start, killed_node)
            until(lambda: "code" not in call(survivor_address, "KV/Range", {"key": b"a"}, metadata=root), "a leader")
            output, errors = client.communicate("\n", CLIENT_TIMEOUT_S)
        finally:
            # The fixture queries the etcd ports without a token.
            call_ok(survivor_address, "Auth/AuthDisable", {}, root)
    assert (output, client.returncode) == ("done\n", 0), errors
