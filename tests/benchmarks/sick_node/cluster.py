"""A new cluster of etcd or danube-raft, in which each node has its own host and disk."""

from __future__ import annotations

import asyncio
import base64
import http.client
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import psutil

from tests.benchmarks.sick_node.disk import Disk
from tests.benchmarks.sick_node.network import Network, host_address
from tests.etcd.api.gateway import fetch_status, find_agreed_leader
from tests.support.compatibility.release import Release
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.credentials.issuer import issue_certificate
from tests.support.etcd.hosts import (
    Host,
    format_flags,
)
from tests.support.host.cgroups import cpu_cgroup, move_processes
from tests.support.nodes.real_cluster import BOOTSTRAP_WAIT_S
from tests.support.nodes.real_node import list_process_tree, send_signal, until

ETCD_PORT, NATIVE_PORT, PEER_PORT = 2379, 7750, 7650
ETCD_TLS_PORT = 2381
"""With TLS, `ETCD_PORT` stays plain, because the benchmark observes the nodes through it."""

NodeProgram = Release | Path
"""A version of danube-raft, or the executable of etcd."""


def build_environment(variables: dict[str, str]) -> dict[str, str]:
    """The environment of a node or client, without the user's settings, access keys and proxies."""
    return {"PATH": os.environ["PATH"], **variables}


@contextmanager
def create_cluster(
    programs: Sequence[NodeProgram],
    log_dir: Path,
    settings: dict[str, str] | None = None,
    client_count: int = 1,
    *,
    has_tls: bool = False,
) -> Iterator[Cluster]:
    """Start one node for each program, with `settings` in its environment. Only the logs remain afterwards."""
    with ExitStack() as stack, closing(asyncio.new_event_loop()) as loop:
        cluster = Cluster(programs, log_dir, settings or {}, client_count, loop, stack)
        if has_tls:
            cluster.enable_tls()
        thread = threading.Thread(target=loop.run_forever, name="disks and links")
        thread.start()
        try:
            for node in cluster.nodes:
                cluster.start(node)
            yield cluster
        finally:
            for node in cluster.nodes:
                cluster.kill(node)
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class Cluster:
    """Nodes are identified by their number, from 0."""

    def __init__(
        self,
        programs: Sequence[NodeProgram],
        log_dir: Path,
        settings: dict[str, str],
        client_count: int,
        loop: asyncio.AbstractEventLoop,
        stack: ExitStack,
    ) -> None:
        self.nodes = range(len(programs))
        self.network = Network(len(programs), loop, stack, client_count)
        self.disks = [Disk(loop, stack) for _ in self.nodes]
        self.disruption_count = 0
        """How often a fault has stopped a process, or made a client retransmit."""
        self._stack = stack
        self._programs = programs
        self._settings = settings
        self.ca_file = ""
        self.data_dir = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._running: dict[int, subprocess.Popen] = {}
        self._hosts = [
            Host(log_dir, f"node{node}", ip=host_address(node), ports=(ETCD_PORT, PEER_PORT)) for node in self.nodes
        ]
        initial_cluster = ",".join(f"{host.name}={host.peer_url}" for host in self._hosts)
        for node, host in enumerate(self._hosts):
            host.flags |= {"data-dir": self.data_dir / str(node), "initial-cluster": initial_cluster}

    def enable_tls(self) -> None:
        """Let nodes that start from now on serve etcd's clients with TLS too, and allow `auth enable`."""
        authority = issue_certificate(self.data_dir, "ca", basicConstraints="critical,CA:TRUE")
        addresses = ",".join(f"IP:{host_address(node)}" for node in self.nodes)
        certificate = issue_certificate(self.data_dir, "node", authority, subjectAltName=addresses)
        self.ca_file = str(authority.file)
        self._settings = self._settings | {
            "DANUBE_RAFT_ETCD_CERT_FILE": str(certificate.file),
            "DANUBE_RAFT_ETCD_KEY_FILE": str(certificate.key_file),
            "DANUBE_RAFT_CLUSTER_KEY_FILE": str(ClusterKeys(self.data_dir / "cluster.key").path),
            "DANUBE_RAFT_ETCD_ACCESS_RULES": "true",
        }
        for node, host in enumerate(self._hosts):
            host.flags["listen-client-urls"] += f",{self.etcd_url(node)}"
            host.flags |= {"cert-file": certificate.file, "key-file": certificate.key_file}

    def etcd_url(self, node: int) -> str:
        """The URL of a node for etcd's clients."""
        return f"https://{host_address(node)}:{ETCD_TLS_PORT}" if self.ca_file else self._hosts[node].client_url

    def limit_cpus(self, millicores: int, cgroups: ExitStack) -> None:
        """Give each running node a CPU quota. `cgroups` must close after the nodes have exited."""
        for node in self._running:
            move_processes(self.list_processes(node), cgroups.enter_context(cpu_cgroup(millicores)))

    def start(self, node: int) -> None:
        """Start a node, without waiting for it."""
        program, host = self._programs[node], self._hosts[node]
        if isinstance(program, Release):
            command, variables = self._build_danube_command(node), program.variables
        else:
            command, variables = [str(program), *format_flags(host.flags)], {}
        environment = build_environment(variables | self._settings)
        with self.network.on_host(node):
            self._running[node] = self.disks[node].attach(lambda: host.spawn(command, environment))

    def kill(self, node: int) -> None:
        """Kill a node if it is running."""
        if node in self._running:
            send_signal(self.list_processes(node), signal.SIGKILL)
            self._running.pop(node).wait()

    def list_processes(self, node: int) -> list[psutil.Process]:
        """The processes of a node."""
        return list_process_tree(self._running[node])

    @property
    def has_met_fault(self) -> bool:
        """Whether a fault has affected any fsync, packet, connection or process."""
        delayed_call_count = sum(disk.delayed_call_count for disk in self.disks)
        return delayed_call_count + self.network.impaired_packet_count + self.disruption_count > 0

    def await_leader(self, wait_s: float = BOOTSTRAP_WAIT_S) -> int:
        """Wait until all nodes agree on a leader, and return it."""
        return until(lambda: self.find_leader(self._running), "the nodes to elect a leader", wait_s)[0]

    def find_leader(self, nodes: Iterable[int]) -> list[int]:
        """The one of these nodes that all of them report as the leader, or an empty list."""
        return find_agreed_leader(self._fetch_statuses(nodes))

    def fetch_term(self, nodes: Sequence[int] = ()) -> int:
        """The highest term of these nodes, or of all that are running."""
        nodes = nodes or list(self._running)
        return until(
            lambda: max(int(status.get("raftTerm", 0)) for status in self._fetch_statuses(nodes).values()),
            "a node to report its term",
        )

    def fetch_revision(self, node: int) -> int:
        """The revision that a node has applied, or 0 if it does not respond."""
        return int(self._fetch_statuses([node])[node].get("header", {}).get("revision", 0))

    def await_revision(self, revision: int) -> None:
        """Wait until all nodes have applied a revision."""
        until(lambda: min(map(self.fetch_revision, self.nodes)) >= revision, f"the nodes to apply revision {revision}")

    def await_peer_port(self, node: int) -> None:
        """Wait until a starting node listens for its peers."""
        sockets = Path(f"/proc/{self._running[node].pid}/net/tcp")
        listener = f":{PEER_PORT:04X} 00000000:0000"
        until(lambda: listener in sockets.read_text(), f"node {node} to listen", BOOTSTRAP_WAIT_S)

    def put(self, node: int, value_bytes: int) -> None:
        """Like `start_put`, and wait for the acknowledgement."""
        with closing(self.start_put(node, value_bytes)) as connection:
            connection.sock.settimeout(BOOTSTRAP_WAIT_S)
            response = connection.getresponse()
            assert response.status == http.client.OK, f"a put at node {node} failed: {response.read()!r}"

    def start_put(self, node: int, value_bytes: int) -> http.client.HTTPConnection:
        """Send a node a put to a key that no load program uses, without waiting for the response."""
        connection = self._stack.enter_context(closing(http.client.HTTPConnection(host_address(node), ETCD_PORT)))
        fields = {"key": b"/large", "value": os.urandom(value_bytes)}
        body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()})
        connection.request("POST", "/v3/kv/put", body)
        return connection

    def _fetch_statuses(self, nodes: Iterable[int]) -> dict[int, dict[str, Any]]:
        for node in nodes:
            process = self._running[node]
            assert process.poll() is None, f"node {node} exited with code {process.returncode}"
        return {node: fetch_status(f"{host_address(node)}:{ETCD_PORT}") for node in nodes}

    def _build_danube_command(self, node: int) -> list[str]:
        return [
            *(sys.executable, "-m", "danube_raft_cli", "node", "start"),
            *(() if self.ca_file else ("--insecure",)),
            f"--data-dir={self.data_dir / str(node)}",
            f"--raft-listen={host_address(node)}:{PEER_PORT}",
            f"--client-listen={host_address(node)}:{NATIVE_PORT}",
            f"--etcd-listen={self._hosts[node].flags['listen-client-urls']}",
            "--seed-nodes=" + ",".join(f"{host_address(peer)}:{PEER_PORT}" for peer in self.nodes),
        ]
