"""Three nodes of etcd, as one side of a comparison."""

from __future__ import annotations

import http.client
import json
import subprocess
import urllib.request
from typing import Any

import psutil
from ports import free_ports
from real_cluster import FORM_WAIT_S, Guard
from real_node import until

from tests.bench.programs import go_program
from tests.bench.systems import ETCD, System

NODES = 3
STATUS_S = 1.0


class Etcd(System):
    """Nodes with the default settings, so every write is fsynced."""

    name = ETCD

    def _start(self) -> None:
        go_program("server")  # A build may take minutes, so it precedes the choice of free ports.
        addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * NODES)]
        self.etcd_endpoints = self.native_endpoints = addresses[:NODES]
        self._listening = addresses[NODES:]
        self._peers = self._advertised(self._listening)
        self._guard = Guard()
        self._stack.callback(self._guard.close)
        self._nodes = [self._spawn(node) for node in range(NODES)]
        self.leader()

    def _spawn(self, node: int) -> subprocess.Popen[bytes]:
        options = {
            "name": f"n{node}",
            "data-dir": self.directory / f"n{node}",
            "log-level": "error",
            "listen-client-urls": f"http://{self.etcd_endpoints[node]}",
            "advertise-client-urls": f"http://{self.etcd_endpoints[node]}",
            "listen-peer-urls": f"http://{self._listening[node]}",
            "initial-advertise-peer-urls": f"http://{self._peers[node]}",
            "initial-cluster": ",".join(f"n{each}=http://{peer}" for each, peer in enumerate(self._peers)),
        }
        command = [go_program("server"), *(f"--{name}={value}" for name, value in options.items())]
        with (self.directory / f"n{node}.log").open("ab") as log:
            process = self._stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self._stack.callback(process.kill)
        self._guard.watch(process.pid)
        return process

    def _processes(self) -> list[psutil.Process]:
        return [psutil.Process(node.pid) for node in self._nodes]

    def leader(self) -> int:
        """See System."""

        def agreed() -> list[int]:
            found = [status(endpoint) for endpoint in self.etcd_endpoints]
            leaders = {each.get("leader") for each in found}
            return [node for node, each in enumerate(found) if each and leaders == {each["header"]["member_id"]}]

        return until(agreed, "etcd to elect a leader", FORM_WAIT_S)[0]

    def kill(self, node: int) -> None:
        """See System."""
        self._nodes[node].kill()

    def restart(self, node: int) -> None:
        """See System."""
        self._nodes[node].wait()
        self._nodes[node] = self._spawn(node)
        self.leader()


def status(endpoint: str) -> dict[str, Any]:
    """The status of a node, from its JSON gateway; empty if the node does not respond."""
    try:
        with urllib.request.urlopen(f"http://{endpoint}/v3/maintenance/status", b"{}", STATUS_S) as response:
            return json.load(response)
    except (OSError, http.client.HTTPException):
        return {}
