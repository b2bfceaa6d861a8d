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

from tests.support.host.namespaces import NAME_SERVER, needs_namespaces, run_in_namespaces, set_up_namespaces
from tests.support.nodes.ports import free_ports
from tests.support.nodes.warm_cli import WarmProcess, forking_commands

NAMES = ("host1", "host2", "host3")
PUTS = 20
PAUSE_S = 0.2
LIMIT_MS = 4_000
"""An unanswered DNS lookup takes 5 s and more."""

pytestmark = pytest.mark.process


@needs_namespaces
def test_dns_timeout_for_dead_node_does_not_delay_writes(tmp_path):
    output = run_in_namespaces(__file__, tmp_path, 240)
    assert max(map(float, output.split())) < LIMIT_MS, output


def _run_in_namespace(directory):
    """Print the latency of each put while one of three nodes is down and its name does not resolve."""
    from danube_raft import MetadataStore

    hosts = set_up_namespaces(directory)
    hosts.write(dict.fromkeys(NAMES, "127.0.0.1"))
    ports = free_ports(2 * len(NAMES))
    raft = [f"{name}:{port}" for name, port in zip(NAMES, ports, strict=False)]
    clients = [f"{name}:{port}" for name, port in zip(NAMES, ports[len(NAMES) :], strict=True)]
    seeds = ("--seed-nodes", ",".join(raft))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent_dns:
        silent_dns.bind((NAME_SERVER, 53))
        nodes = [
            WarmProcess(
                [sys.executable, "-m", "danube_raft_cli", "node", "start", "--data-dir", str(directory / name),
                 "--raft-listen", f"127.0.0.1:{raft_address.partition(':')[2]}", "--raft-advertise", raft_address,
                 "--client-listen", f"127.0.0.1:{client.partition(':')[2]}", "--client-advertise", client,
                 "--insecure", *seeds],
                stdout=subprocess.PIPE,
            )
            for name, raft_address, client in zip(NAMES, raft, clients, strict=True)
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
                    started_at = time.monotonic()
                    store.put("/k", number)
                    print((time.monotonic() - started_at) * 1_000)
                    # The links try again several times a second.
                    select.select([], [], [], PAUSE_S)
        finally:
            for node in nodes:
                node.terminate()
            for node in nodes:
                node.wait(20)


if __name__ == "__main__":
    with forking_commands():
        _run_in_namespace(Path(sys.argv[1]))
