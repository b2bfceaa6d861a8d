"""The clusters of `scripts/bench soak`: what an operator does to either store, and what its nodes use."""

from __future__ import annotations

import abc
import shutil
from functools import partial
from pathlib import Path

import psutil

from tests.benchmarks.danube_cluster import DanubeCluster
from tests.benchmarks.etcd_cluster import EtcdCluster
from tests.benchmarks.idle_memory import MEMORY_FIELDS, read_memory_kib
from tests.benchmarks.scenarios import MIB, directory_bytes
from tests.benchmarks.systems import System, sum_cpu_s
from tests.etcd.api.gateway import fetch_status, post_json
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import ClusterNode
from tests.support.nodes.real_node import PROCESSES, until

BACKUP_MS = 10_000
LAST_NODE = 2
LONG_LIVED_CHILDREN = (*PROCESSES, "etcd")


class AgingCluster(System):
    """Three nodes, of which the last can be replaced."""

    @abc.abstractmethod
    def list_processes(self, node: int) -> list[psutil.Process]:
        """The long-lived processes of a node."""

    @abc.abstractmethod
    def get_data_dir(self, node: int) -> Path:
        """The data directory of a node."""

    @abc.abstractmethod
    def replace_last_node(self) -> None:
        """Kill and remove the last member, add a member at a new address, and wait until it votes."""

    def call(self, path: str, node: int = 0, **fields: object) -> dict:
        """The response of a node's JSON gateway to a request, which is retried until it succeeds."""
        address = self.etcd_endpoints[node]
        return until(
            lambda: "header" in (reply := post_json(address, path, **fields)) and reply, f"{path} on {address}"
        )

    def get_member_id(self, node: int) -> str:
        """A node's member ID in the etcd API."""
        return until(lambda: fetch_status(self.etcd_endpoints[node]), "a status")["header"]["member_id"]

    def transfer_leadership(self, node: int) -> None:
        """Make a node the leader."""
        member_id = self.get_member_id(node)

        def transfer() -> bool:
            leader = self.await_leader()
            if leader != node:
                post_json(self.etcd_endpoints[leader], "maintenance/transfer-leadership", targetID=member_id)
            return leader == node

        until(transfer, f"node {node} to lead")

    def kill_and_restart(self, node: int) -> None:
        """Kill a node, start it, and wait until it serves a linearizable read."""
        self.kill(node)
        self.restart(node)
        self.call("kv/range", node, key="AA==")

    def measure_start_cpu_s(self, node: int) -> float:
        """The CPU time of a start after a kill."""
        self.kill_and_restart(node)
        return sum_cpu_s(self.list_processes(node))

    def measure_memory_mib(self, node: int) -> float:
        """The anonymous memory of a node. Its share of mapped files would depend on what else runs on the machine."""
        return sum(read_memory_kib(process, MEMORY_FIELDS["anonymous"]) for process in self.list_processes(node)) / 1024

    def count_descriptors(self, node: int) -> int:
        """The open files and sockets of a node."""
        return sum(process.num_fds() for process in self.list_processes(node))

    def measure_disk_mib(self, node: int) -> float:
        """The disk usage of a node's data directory."""
        return directory_bytes(self.get_data_dir(node)) / MIB


class AgingDanube(AgingCluster, DanubeCluster):
    """danube-raft. Only the first node takes scheduled backups, because their snapshots shorten a node's next start."""

    @property
    def backup_dir(self) -> Path:
        """The directory of the scheduled backups."""
        return self.directory / "backups"

    def _configure(self, node: ClusterNode) -> None:
        super()._configure(node)
        if node.number == 0:
            self.backup_dir.mkdir()
            node.environment["DANUBE_RAFT_BACKUP_DIR"] = str(self.backup_dir)
            node.environment["DANUBE_RAFT_BACKUP_MS"] = str(BACKUP_MS)

    def list_processes(self, node: int) -> list[psutil.Process]:
        """See AgingCluster."""
        member = self.cluster.nodes[node]
        children = [until(partial(member.child, name), f"a running {name}") for name in LONG_LIVED_CHILDREN]
        return [psutil.Process(member.process.pid), *children]

    def get_data_dir(self, node: int) -> Path:
        """See AgingCluster."""
        return self.cluster.nodes[node].data_dir

    def replace_last_node(self) -> None:
        """See AgingCluster."""
        node = self.cluster.nodes[LAST_NODE]
        node.kill_all()
        self.await_leader()
        with self.cluster.store() as store:
            store.remove_member(node.node_id)
        shutil.rmtree(node.data_dir)
        (port,) = free_ports(1)
        node.raft_endpoint = node.advertised = f"127.0.0.1:{port}"
        node.environment["DANUBE_RAFT_JOIN"] = "true"
        self.cluster.update_seeds()
        self.cluster.restart(node)
        self.cluster.await_voters(self.cluster.nodes)


class AgingEtcd(AgingCluster, EtcdCluster):
    """etcd, which has no scheduled backups."""

    def list_processes(self, node: int) -> list[psutil.Process]:
        """See AgingCluster."""
        return [self.processes()[node]]

    def get_data_dir(self, node: int) -> Path:
        """See AgingCluster."""
        return self._hosts[node].data_dir

    def replace_last_node(self) -> None:
        """See AgingCluster."""
        member_id = self.get_member_id(LAST_NODE)
        self.kill(LAST_NODE)
        removed_host = self._hosts.pop()
        removed_host.process.wait()
        self.await_leader()
        self.call("cluster/member/remove", ID=member_id)
        shutil.rmtree(removed_host.data_dir)
        host = self._hosts.add()
        host.start(self._program)
        host.await_serving()
        self.etcd_endpoints = self.native_endpoints = self._hosts.addresses
