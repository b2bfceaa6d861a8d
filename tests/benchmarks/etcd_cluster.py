"""The etcd cluster that `scripts/bench --compare` measures."""

from __future__ import annotations

import http.client
import json
import subprocess
from contextlib import closing
from typing import Any

import psutil

from tests.benchmarks.build import build_go_program
from tests.benchmarks.systems import ETCD, System
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import BOOTSTRAP_WAIT_S, Guard
from tests.support.nodes.real_node import until

STATUS_TIMEOUT_S = 1.0


class EtcdCluster(System):
    """Nodes with the default settings, so every write is fsynced."""

    name = ETCD

    def _start(self) -> None:
        build_go_program("server")  # A build may take minutes, so it precedes the choice of free ports.
        addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * self.node_count)]
        self.etcd_endpoints = self.native_endpoints = addresses[: self.node_count]
        self._peer_listen_addresses = addresses[self.node_count :]
        self._peers = self._advertised_addresses(self._peer_listen_addresses)
        self._guard = Guard()
        self._stack.callback(self._guard.close)
        self._nodes = [self._spawn(node) for node in range(self.node_count)]
        self.await_leader()

    def _spawn(self, node: int) -> subprocess.Popen[bytes]:
        options = {
            "name": f"n{node}",
            "data-dir": self.directory / f"n{node}",
            "log-level": "error",
            "listen-client-urls": f"http://{self.etcd_endpoints[node]}",
            "advertise-client-urls": f"http://{self.etcd_endpoints[node]}",
            "listen-peer-urls": f"http://{self._peer_listen_addresses[node]}",
            "initial-advertise-peer-urls": f"http://{self._peers[node]}",
            "initial-cluster": ",".join(f"n{index}=http://{peer}" for index, peer in enumerate(self._peers)),
        }
        command = [build_go_program("server"), *(f"--{name}={value}" for name, value in options.items())]
        with (self.directory / f"n{node}.log").open("ab") as log:
            process = self._stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self._stack.callback(process.kill)
        self._guard.watch(process.pid)
        return process

    def _processes(self) -> list[psutil.Process]:
        return [psutil.Process(node.pid) for node in self._nodes]

    def await_leader(self) -> int:
        """See System."""

        def find_agreed_leader() -> list[int]:
            statuses = [fetch_status(endpoint) for endpoint in self.etcd_endpoints]
            leaders = {status.get("leader") for status in statuses}
            return [
                node for node, status in enumerate(statuses) if status and leaders == {status["header"]["member_id"]}
            ]

        return until(find_agreed_leader, "etcd to elect a leader", BOOTSTRAP_WAIT_S)[0]

    def kill(self, node: int) -> None:
        """See System."""
        self._nodes[node].kill()

    def restart(self, node: int) -> None:
        """See System."""
        self._nodes[node].wait()
        self._nodes[node] = self._spawn(node)
        self.await_leader()


def fetch_status(endpoint: str) -> dict[str, Any]:
    """The status of a node, from its JSON gateway; empty if the node does not respond."""
    try:
        with closing(http.client.HTTPConnection(endpoint, timeout=STATUS_TIMEOUT_S)) as connection:
            connection.request("POST", "/v3/maintenance/status", b"{}")
            response = connection.getresponse()
            return json.load(response) if response.status == http.client.OK else {}
    except (OSError, http.client.HTTPException):
        return {}
