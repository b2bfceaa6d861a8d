"""pytest fixtures for applications that use danube-raft. pytest loads them automatically if the package is installed.

```python
def test_broker_registers(danube_store):
    register("b1", danube_store)
    assert danube_store.keys("/brokers/") == ["/brokers/b1"]
```

- `danube_store`: a `MetadataStore` connected to an empty, per-test node, which is ready in less than 50 ms.
- `danube_node`: that node. Other clients can connect to `danube_node.endpoint`.
- `danube_cluster`: three nodes in separate processes, which the test can kill, freeze and partition.
- `danube_secure_cluster`: the same with authentication.

Every run of pytest loads this module, on any platform, so it imports the rest of the package only when needed.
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
    from danube_raft.testing.key_files import KeyFiles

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
PORT_COUNT = 5 * NODE_COUNT
"""Each node has a client, a Raft and an HTTP port, and a proxy for each of the first two."""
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
    """A local three-node cluster, provided by the `danube_cluster` and `danube_secure_cluster` fixtures.

    `freeze`, `thaw` and `partition` take nodes, and the process IDs of the application under test. An ID stands for the
    process and its descendants. All faults end with the test.
    """

    def __init__(self, nodes: Sequence[LocalNode], key_files: KeyFiles | None = None) -> None:
        from danube_raft.testing.network import Network  # noqa: PLC0415 -- see the module's docstring
        from danube_raft.testing.processes import Freezer  # noqa: PLC0415 -- likewise

        self.nodes = nodes
        """The three nodes."""
        self.endpoints = ",".join([node.config.client_address for node in nodes])
        """The comma-separated client addresses, for clients that the test does not create with `store`."""
        self.key_file = str(key_files.admin_key_file) if key_files else ""
        """The path of the admin's access key. Empty without authentication."""
        self._key_files = key_files
        self._freezer = Freezer()
        self._network = Network(nodes)

    def store(self, **settings: Any) -> MetadataStore:
        """Return a client for all nodes. `settings` are passed to `MetadataStore`. Close the client after use.

        With authentication, the client is an admin unless `settings` include an access key.
        """
        if "key" not in settings:
            settings.setdefault("key_file", self.key_file)
        return danube_raft.MetadataStore(self.endpoints, **settings)

    def add_user(self, name: str, read: str | Sequence[str] = (), write: str | Sequence[str] = ()) -> str:
        """Create a user as `MetadataStore.set_user` does, and return the path of a new access key for it.

        Raises:
            ValueError: The cluster has no authentication.
        """
        if self._key_files is None:
            raise ValueError(f"cannot add user {name} without authentication: use the danube_secure_cluster fixture")
        path, public_key = self._key_files.create_access_key()
        with self._connect_directly(self._list_working_nodes()) as store:
            store.set_user(name, read, write)
            store.add_user_key(name, path.stem, public_key)
        # A node rejects the key until it has applied the change.
        for node in self._list_working_nodes():
            with self._connect_directly([node]) as store:
                store.revision(consistency="linearizable")
        return str(path)

    def leader(self) -> LocalNode:
        """Return the current leader, waiting up to 30 seconds for an election."""
        with self._connect_directly(self._list_working_nodes()) as store:
            # A linearizable read succeeds only when there is a leader.
            store.revision(consistency="linearizable")
            leader_addresses = {member["client_addr"] for member in store.members() if member["is_leader"]}
        return next(node for node in self.nodes if node.config.client_address in leader_addresses)

    def kill(self, *nodes: LocalNode) -> None:
        """Kill the given nodes with SIGKILL. Their data directories are kept."""
        for node in nodes:
            self._network.close_client_port(node)
            node.kill()

    def start(self, *nodes: LocalNode) -> None:
        """Restart killed nodes, and wait until they are ready.

        A node needs a quorum to become ready, so if all nodes were killed, start them in a single call.
        """
        for node in nodes:
            node.start()
        _await_ready(nodes)
        for node in nodes:
            self._network.open_client_port(node)

    def freeze(self, *targets: LocalNode | int) -> None:
        """Suspend nodes or processes with SIGSTOP until `thaw`. Their connections stay open.

        Raises:
            ValueError: A target is not running, or includes the process of the test.
        """
        for target in targets:
            self._freezer.freeze(_find_pid(target))

    def thaw(self, *targets: LocalNode | int) -> None:
        """Let frozen nodes or processes continue. Without arguments, all of them continue."""
        pids = [target if isinstance(target, int) else target.pid for target in targets]
        for pid in self._freezer.frozen_pids:
            if pid in pids or not targets:
                self._freezer.thaw(pid)

    def partition(self, *targets: LocalNode | int) -> None:
        """Cut each given node off from its peers, and each given process from all nodes, until `heal`.

        Connections stay open, but deliver nothing. Clients still reach a partitioned node. To cut off the clients in
        the test's own process, pass `os.getpid()`.

        Raises:
            ValueError: A process is not running.
        """
        for target in targets:
            if isinstance(target, int):
                self._network.isolate_process(target)
            else:
                self._network.isolate_node(target)

    def heal(self) -> None:
        """End all partitions. Data that was held back arrives, as it does with TCP."""
        self._network.heal()

    def _list_working_nodes(self) -> Sequence[LocalNode]:
        """The nodes without a fault. If there are none, all nodes, so that a request fails with the usual error."""
        faulty_pids = {None, *self._freezer.frozen_pids}
        nodes = [node for node in self.nodes if node.pid not in faulty_pids and not self._network.is_isolated(node)]
        return nodes or self.nodes

    def _connect_directly(self, nodes: Sequence[LocalNode]) -> MetadataStore:
        """Return an admin's client that bypasses the proxies, because the test may have cut off its own process."""
        endpoints = [node.config.client_listen for node in nodes]
        return danube_raft.MetadataStore(endpoints, key_file=self.key_file, timeout_ms=30_000)

    def _close(self) -> None:
        self.thaw()
        self._network.close()


def _find_pid(target: LocalNode | int) -> int:
    if isinstance(target, int):
        return target
    if (pid := target.pid) is None:
        raise ValueError(f"node {target.number} is not running: start it first")
    return pid


@contextlib.contextmanager
def _run_cluster(directory: Path, key_files: KeyFiles | None) -> Iterator[Cluster]:
    from danube_raft.launch.embed.local_cluster import ClusterPlan, running  # noqa: PLC0415 -- see the module's docstring

    cluster_key_file = str(key_files.cluster_key_file) if key_files else ""
    with reserve_ports(PORT_COUNT) as base_port:
        proxy_addresses = [f"{HOST}:{port}" for port in range(base_port + 3 * NODE_COUNT, base_port + PORT_COUNT)]

        def advertise_proxies(number: int) -> dict[str, Any]:
            return {
                "client_advertise": proxy_addresses[number - 1],
                "raft_advertise": proxy_addresses[NODE_COUNT + number - 1],
                "seed_nodes": proxy_addresses[NODE_COUNT:],
            }

        plan = ClusterPlan(NODE_COUNT, base_port)
        with running(directory, plan, cluster_key_file, node_settings=advertise_proxies, **TEST_NODE_SETTINGS) as nodes:
            cluster = Cluster(nodes, key_files)
            try:
                _await_ready(nodes)
                yield cluster
            finally:
                cluster._close()  # noqa: SLF001 -- only the fixture ends its cluster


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
    with _run_cluster(tmp_path, None) as cluster:
        yield cluster


@pytest.fixture
def danube_secure_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Provide a cluster like `danube_cluster` that requires access keys, to test an application's permissions."""
    from danube_raft.testing.key_files import KeyFiles  # noqa: PLC0415 -- see the module's docstring

    directory = tmp_path / "danube-secure-cluster"
    directory.mkdir()
    with _run_cluster(directory, KeyFiles(directory)) as cluster:
        yield cluster
