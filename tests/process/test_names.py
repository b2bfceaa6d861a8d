"""Nodes that address each other by name while DNS does not respond. Resolving the name of a node that is down must not
delay the other nodes.

Otherwise, the remaining two of three nodes could stall. The test needs its own namespaces with different name servers.
"""

import select
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from own_names import SILENT_DNS, enter, needs_namespaces, run_inside
from ports import free_ports

NAMES = ("host1", "host2", "host3")
PUTS = 20
PAUSE_S = 0.2
LIMIT_MS = 1_500
"""A lookup without an answer takes 5 s and more."""

pytestmark = pytest.mark.process


@needs_namespaces
def test_a_node_that_is_down_and_has_no_address_costs_the_others_nothing(tmp_path):
    told = run_inside(__file__, tmp_path, 90)
    assert max(map(float, told.split())) < LIMIT_MS, told


def _inside(directory):
    """In the namespaces: print how long each put took with one of three nodes gone, and its name with it."""
    from danube_raft import MetadataStore

    hosts = enter(directory)
    hosts.write(dict.fromkeys(NAMES, "127.0.0.1"))
    ports = free_ports(2 * len(NAMES))
    raft = [f"{name}:{port}" for name, port in zip(NAMES, ports, strict=False)]
    clients = [f"{name}:{port}" for name, port in zip(NAMES, ports[len(NAMES) :], strict=True)]
    seeds = ("--seed-nodes", ",".join(raft))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind((SILENT_DNS, 53))
        nodes = [
            subprocess.Popen(
                [sys.executable, "-m", "danube_raft_cli", "node", "start", "--data-dir", str(directory / name), "--insecure",
                 "--raft-listen", f"127.0.0.1:{own.partition(':')[2]}", "--raft-advertise", own,
                 "--client-listen", f"127.0.0.1:{client.partition(':')[2]}", "--client-advertise", client, *seeds],
                stdout=subprocess.PIPE,
            )
            for name, own, client in zip(NAMES, raft, clients, strict=True)
        ]  # fmt: skip
        try:
            for node in nodes:
                assert node.stdout.readline().startswith(b"ready")
            nodes[2].terminate()
            nodes[2].wait()
            hosts.write(dict.fromkeys(NAMES[:2], "127.0.0.1"))
            with MetadataStore(clients[::-1], timeout_ms=10_000) as store:
                store.put("/k", -1)
                for number in range(PUTS):
                    began = time.monotonic()
                    store.put("/k", number)
                    print((time.monotonic() - began) * 1_000)
                    # The links try again several times a second.
                    select.select([], [], [], PAUSE_S)
        finally:
            for node in nodes:
                node.terminate()
            for node in nodes:
                node.wait(20)


if __name__ == "__main__":
    _inside(Path(sys.argv[1]))
