"""Three nodes of etcd or danube-raft for a fleet, with or without client authentication.

The benchmark observes either store through the JSON gateway, on a plain listener that the fleet does not use.
"""

from __future__ import annotations

import re
import resource
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from tests.benchmarks.idle_memory import MEMORY_FIELDS, read_memory_kib
from tests.benchmarks.sick_node.cluster import NodeProgram, build_environment
from tests.benchmarks.systems import sum_cpu_s
from tests.etcd.api.gateway import fetch
from tests.support.compatibility.release import Release
from tests.support.credentials import certificates
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.credentials.issuer import Certificate, issue_certificate
from tests.support.etcd.hosts import Host, Hosts, encode, format_flags
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, is_running, list_process_tree, send_signal, until

NODE_COUNT = 3
COMMAND = (sys.executable, "-m", "danube_raft_cli")
OWN_SESSION = ("setsid", "sh", "-c", '{ echo 5 >/proc/self/autogroup; } 2>/dev/null; exec "$@"', "-")
"""Where Linux shares the CPUs by session, three nodes at this nice level get as much as all clients together."""


class Cluster:
    """With `is_secure`, native clients need an access key, and etcd clients need mutual TLS."""

    def __init__(self, directory: Path, program: NodeProgram, *, is_native: bool, is_secure: bool) -> None:
        self.hosts = Hosts(directory, NODE_COUNT, flags={"log-level": "error"})
        self.credentials = ""
        self.is_native = is_native
        self._directory = directory
        self._program = program
        self._has_keys = is_secure and is_native
        self._settings: dict[str, object] = {}
        etcd_addresses, self._native_addresses, self._health_addresses = (
            {host: f"127.0.0.1:{free_ports(1)[0]}" for host in self.hosts} for _ in range(3)
        )
        self.endpoints = [*(self._native_addresses if is_native else etcd_addresses).values()]
        has_tls = is_secure and not is_native
        for host, address in etcd_addresses.items():
            host.flags["listen-client-urls"] += f",{'https' if has_tls else 'http'}://{address}"
        if has_tls:
            self._issue_certificates()
        if self._has_keys:
            keys = ClusterKeys(directory / "cluster.key")
            keys.write_admin(directory / "admin.key")
            self._settings["cluster_key_file"] = keys.path

    def _issue_certificates(self) -> None:
        certificates.issue(self._directory, "ca", is_ca=True)
        certificates.issue(self._directory, "client", "ca")
        authority = Certificate.locate(self._directory, "ca")
        certificate = issue_certificate(self._directory, "node", authority, subjectAltName="IP:127.0.0.1")
        for host in self.hosts:
            host.use_certificate(*certificate, authority.file)
        self._settings |= certificates.settings(self._directory, "node")
        self.credentials = str(self._directory)

    def bootstrap(self) -> None:
        """Start all nodes, wait until they serve, and add the fleet's user."""
        self.start(*self.hosts)
        for host in self.hosts:
            host.await_serving()
        if self._has_keys:
            command = [*COMMAND, "user", "add", "fleet", "--write=/fleet", "--key-file=admin.key"]
            environment = build_environment({"DANUBE_RAFT_ENDPOINTS": ",".join(self.endpoints)})
            subprocess.run(
                command, cwd=self._directory, env=environment, capture_output=True, check=True, timeout=START_S
            )
            self.credentials = str(self._directory / "fleet.key")

    def start(self, *hosts: Host) -> None:
        """Start nodes, without waiting for them."""
        for host in hosts:
            if isinstance(self._program, Release):
                variables = self._program.variables | self._build_variables(host)
                host.spawn([*OWN_SESSION, *COMMAND, "node", "start"], build_environment(variables))
            else:
                host.spawn([*OWN_SESSION, self._program, *format_flags(host.flags)], build_environment({}))

    def _build_variables(self, host: Host) -> dict[str, str]:
        settings = self._settings | {
            "data_dir": host.data_dir,
            "raft_listen": host.peer_address,
            "seed_nodes": ",".join(peer.peer_address for peer in self.hosts),
            "client_listen": self._native_addresses[host],
            "health_listen": self._health_addresses[host],
            "etcd_listen": host.flags["listen-client-urls"],
            "etcd_access_rules": "true",
            "connections_max": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        }
        return {f"DANUBE_RAFT_{name.upper()}": str(value) for name, value in settings.items()}

    def kill(self, *hosts: Host) -> None:
        """Kill all processes of these nodes at once, and wait until they have exited."""
        processes = _list_processes(*hosts)
        send_signal(processes, signal.SIGKILL)
        for host in hosts:
            host.stop(signal.SIGKILL)
        until(lambda: not any(map(is_running, processes)), "killed processes to exit")

    def close(self) -> None:
        """Kill all nodes."""
        self.kill(*self.hosts)

    def request(self, path: str, **fields: object) -> dict[str, Any]:
        """The first successful response of any node, or an empty one."""
        responses = (host.request(path, **fields) for host in reversed(self.hosts))
        return next((response for response in responses if "header" in response), {})

    def put(self, key: str, number: int) -> bool:
        """Whether a node has acknowledged the put."""
        return bool(self.request("kv/put", key=encode(key), value=encode(str(number))))

    def fetch_leases(self, prefix: str) -> set[str]:
        """The leases of the keys under a prefix that ends with a slash, from a linearizable read."""
        bounds = {"key": encode(prefix), "range_end": encode(f"{prefix[:-1]}0")}
        response = until(lambda: self.request("kv/range", **bounds), "the keys of the fleet")
        return {record["lease"] for record in response.get("kvs", ()) if "lease" in record}

    def count_entries(self) -> int:
        """The number of Raft entries so far."""
        return int(until(lambda: self.request("maintenance/status"), "the status of a node")["raftIndex"])

    def count_requests(self) -> float:
        """The number of requests that the nodes of danube-raft have received."""
        pages = "".join(fetch(address, "/metrics")[1] for address in self._health_addresses.values())
        counts = re.findall(r"^danube_raft_requests_total\S* (\S+)", pages, re.MULTILINE)
        assert len(counts) == NODE_COUNT, "a node did not report its requests"
        return sum(map(float, counts))

    def cpu_s(self) -> float:
        """The CPU time of the running nodes so far."""
        return sum_cpu_s(_list_processes(*self.hosts))

    def measure_memory_kib(self) -> float:
        """The anonymous memory of the average node."""
        total_kib = 0
        for process in _list_processes(*self.hosts):
            with suppress(OSError):  # A process that wrote a snapshot has exited.
                total_kib += read_memory_kib(process, MEMORY_FIELDS["anonymous"])
        return total_kib / NODE_COUNT


def _list_processes(*hosts: Host) -> list[psutil.Process]:
    return [process for host in hosts for process in list_process_tree(host.process)]
