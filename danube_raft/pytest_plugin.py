"""pytest fixtures for applications that use danube-raft. pytest loads them automatically if the package is installed.

```python
def test_broker_registers(danube_store):
    register("b1", danube_store)
    assert danube_store.keys("/brokers/") == ["/brokers/b1"]
```

- `danube_store`: a `MetadataStore` connected to an empty, per-test node, which is ready in less than 50 ms.
- `danube_node`: that node. Other clients can connect to `danube_node.endpoint`.
- `danube_cluster`: three nodes in separate processes, which the test can kill and restart.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import danube_raft

if TYPE_CHECKING:
    from danube_raft import MetadataStore, Node
    from danube_raft.launch.embed.local_cluster import LocalNode

HOST = "127.0.0.1"
TMPFS_DIR = Path("/dev/shm")  # noqa: S108 -- only the parent of a randomly named directory
TEST_NODE_SETTINGS: dict[str, Any] = {
    "ballast_bytes": 0,
    "low_space_bytes": 0,
    "log_level": "warning",
    "client_advertise": "",
    "raft_advertise": "",
}
"""Settings for a throwaway node. They override environment variables that are meant for a production node."""
NODE_COUNT = 3
PORT_COUNT = 3 * NODE_COUNT
FIRST_PORT = 10_000
LAST_PORT = 32_000
"""Below the ephemeral port range."""


@contextlib.contextmanager
def reserve_ports(count: int) -> Iterator[int]:
    """Reserve `count` consecutive ports for the duration of the block, and yield the first.

    A bound socket reserves each port. A node can still listen on it, because both sockets set SO_REUSEADDR.
    """
    # Avoid the global generator, because tests seed it, identically in every xdist worker.
    rng = random.SystemRandom()
    while True:
        base_port = rng.randrange(FIRST_PORT, LAST_PORT - count)
        with contextlib.ExitStack() as reserving_sockets:
            try:
                for port in range(base_port, base_port + count):
                    with socket.socket() as trial_socket:
                        trial_socket.bind((HOST, port))
                    reservation = reserving_sockets.enter_context(socket.socket())
                    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    reservation.bind((HOST, port))
            except OSError:
                continue
            yield base_port
            return


class Cluster:
    """A local three-node cluster, provided by the `danube_cluster` fixture."""

    def __init__(self, nodes: Sequence[LocalNode]) -> None:
        self.nodes = nodes
        """The nodes, for use with `kill` and `start`."""
        self.endpoints = ",".join([node.config.client_address for node in nodes])
        """The comma-separated client addresses, for clients that the test does not create with `store`."""

    def store(self, **settings: Any) -> MetadataStore:
        """Return a client for all nodes. `settings` are passed to `MetadataStore`. Close the client after use."""
        return danube_raft.MetadataStore(self.endpoints, key_file="", **settings)

    def leader(self) -> LocalNode:
        """Return the current leader, waiting up to 30 seconds for an election."""
        with self.store(timeout_ms=30_000) as store:
            # A linearizable read succeeds only when there is a leader.
            store.revision(consistency="linearizable")
            leader_addresses = {member["client_addr"] for member in store.members() if member["is_leader"]}
        return next(node for node in self.nodes if node.config.client_address in leader_addresses)

    def kill(self, *nodes: LocalNode) -> None:
        """Kill the given nodes with SIGKILL. Their data directories are kept."""
        for node in nodes:
            node.kill()

    def start(self, *nodes: LocalNode) -> None:
        """Restart killed nodes, and wait until they are ready.

        A node needs a quorum to become ready, so if all nodes were killed, start them in a single call.
        """
        for node in nodes:
            node.start()
        _await_ready(nodes)


def _await_ready(nodes: Sequence[LocalNode]) -> None:
    for node in nodes:
        while node.read_status():
            pass


@pytest.fixture
def danube_node() -> Iterator[Node]:
    """Provide an empty node for one test. The node runs in threads of the test process."""
    tmpfs_dir = str(TMPFS_DIR) if os.access(TMPFS_DIR, os.W_OK) else None
    with (
        tempfile.TemporaryDirectory(prefix="danube-raft-", dir=tmpfs_dir) as directory,
        reserve_ports(2) as base_port,
        danube_raft.Node(
            data_dir=f"{directory}/data",
            threads=True,
            client_listen=f"{HOST}:{base_port}",
            raft_listen=f"{HOST}:{base_port + 1}",
            seed_nodes=[],
            cluster_key_file="",
            **TEST_NODE_SETTINGS,
        ) as node,
    ):
        yield node


@pytest.fixture
def danube_store(danube_node: Node) -> Iterator[MetadataStore]:
    """Provide a client that is connected to the empty node of the `danube_node` fixture."""
    with danube_raft.MetadataStore(danube_node.endpoint, key_file="") as store:
        yield store


@pytest.fixture
def danube_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Provide a three-node cluster for one test, to test how an application handles node failures."""
    from danube_raft.launch.embed.local_cluster import ClusterPlan, running  # noqa: PLC0415 -- every run of pytest loads this module

    with (
        reserve_ports(PORT_COUNT) as base_port,
        running(tmp_path, ClusterPlan(NODE_COUNT, base_port), **TEST_NODE_SETTINGS) as nodes,
    ):
        _await_ready(nodes)
        yield Cluster(nodes)
