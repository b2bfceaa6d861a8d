"""The danube-raft cluster that `scripts/bench --compare` measures."""

from __future__ import annotations

import signal
from pathlib import Path

import psutil

from tests.benchmarks.build import python_for_checkout
from tests.benchmarks.systems import BASELINE, DANUBE, System
from tests.support.nodes.real_cluster import ClusterNode, RealCluster
from tests.support.nodes.real_node import until


def use_checkout(node: ClusterNode, tree: Path) -> None:
    """Make the node run the product of a checkout. A checkout without a .venv uses the dependencies of this one."""
    # Otherwise Python imports the product from the working directory, which may be another checkout.
    node.environment["PYTHONSAFEPATH"] = "1"
    if python_for_checkout(tree).exists():
        node.python = python_for_checkout(tree)
        return
    packages = node.data_dir.with_suffix(".packages")
    packages.mkdir()
    (packages / "danube_raft").symlink_to(tree / "danube_raft")
    (packages / "danube_raft_cli").symlink_to(tree / "cli")
    node.environment["PYTHONPATH"] = str(packages)


class DanubeCluster(System):
    """Nodes with the default settings, except that the etcd port is enabled and only warnings are logged."""

    name = DANUBE
    cluster: RealCluster

    def _start(self) -> None:
        self.cluster = cluster = RealCluster(self.directory, self.node_count, etcd=True, log_level="warning")
        self._stack.callback(cluster.close)
        addresses = self._advertised_addresses([node.raft_endpoint for node in cluster.nodes])
        for node, address in zip(cluster.nodes, addresses, strict=True):
            node.advertised, node.release = address, self.release_variables
            self._configure(node)
        cluster.update_seeds()
        cluster.start()
        self.native_endpoints = cluster.endpoints
        self.etcd_endpoints = [node.environment["DANUBE_RAFT_ETCD_LISTEN"] for node in cluster.nodes]
        with cluster.store() as store:
            until(lambda: store.status()["feature_level"] > 1, "the new cluster to raise its feature level")

    def _configure(self, node: ClusterNode) -> None:
        use_checkout(node, self.tree)

    def processes(self) -> list[psutil.Process]:
        """See System."""
        return [process for node in self.cluster.nodes for process in node.processes()]

    def count_snapshots(self) -> int:
        """See System."""
        return sum(self.cluster.await_status(node)["snapshots_taken"] for node in self.cluster.nodes)

    def await_leader(self) -> int:
        """See System."""
        return self.cluster.await_leader().number

    def kill(self, node: int) -> None:
        """See System."""
        self.cluster.nodes[node].signal(signal.SIGKILL)

    def restart(self, node: int) -> None:
        """See System."""
        self.cluster.nodes[node].kill_all()
        self.cluster.restart(self.cluster.nodes[node])
        self.cluster.await_converged()


class BaselineCluster(DanubeCluster):
    """The nodes of the checkout that `--baseline` names."""

    name = BASELINE
