"""Measures the CPU time that the nodes and the load generator use during a benchmark.

On a shared machine, CPU time is more stable than throughput, because a process that waits for a CPU accumulates none.

Every member processes every put, so all members are measured, not only the endpoints that receive the load. A node's
CPU time is the sum over the processes in its `status`, which excludes the child that writes a snapshot. It is available
only to an admin, and only if all members run on this machine.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Sequence
from typing import Self

import psutil

from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import DanubeRaftError, Unauthenticated
from danube_raft.wire.address import split_host_port

from ..commands.node import query_statuses

STATUS_TIMEOUT_MS = 2_000
"""How long to wait for the pids of the nodes."""


class CpuMeter:
    """A context manager that measures CPU time in seconds.

    `nodes` are the processes of the nodes. If `nodes` is None, `nodes_cpu_s` is None too.
    """

    def __init__(self, nodes: Sequence[psutil.Process] | None) -> None:
        self.nodes_cpu_s: float | None = None
        self.generator_cpu_s = 0.0
        self._node_processes = nodes

    def __enter__(self) -> Self:
        self.nodes_cpu_s, self.generator_cpu_s = self._read_cpu_times()
        return self

    def __exit__(self, *_: object) -> None:
        nodes_cpu_s, generator_cpu_s = self._read_cpu_times()
        self.generator_cpu_s = generator_cpu_s - self.generator_cpu_s
        if nodes_cpu_s is None or self.nodes_cpu_s is None:
            self.nodes_cpu_s = None
        else:
            self.nodes_cpu_s = nodes_cpu_s - self.nodes_cpu_s

    def _read_cpu_times(self) -> tuple[float | None, float]:
        nodes_cpu_s = None
        if self._node_processes is not None:
            # If a node has restarted its processes, the CPU time of the old processes is lost.
            with contextlib.suppress(psutil.Error):
                times = [process.cpu_times() for process in self._node_processes]
                nodes_cpu_s = sum(process_times.user + process_times.system for process_times in times)
        return nodes_cpu_s, time.process_time()


def node_processes(store: MetadataStore) -> list[psutil.Process] | None:
    """Return the processes of all members, or None if a member runs on another machine or does not report them.

    Raises Unauthenticated if the nodes reject the client's access key.
    """
    try:
        addresses = [member["client_addr"] for member in store.members()]
    except Unauthenticated:
        raise
    except DanubeRaftError:
        return None

    if not all(map(_is_local_address, addresses)):
        return None
    *_, statuses = query_statuses(store, addresses)
    if not all("pids" in status for status in statuses):
        # The node has not responded, or the user is not an admin.
        return None
    if len({status.get("node_id") for status in statuses}) < len(statuses):
        # An address that members share has led to the same node twice.
        return None

    try:
        processes = [
            (process_name, psutil.Process(pid)) for status in statuses for process_name, pid in status["pids"].items()
        ]
        # The pids of a node in a container belong to other processes here.
        all_process_names_match = all(process.name() == f"dr-{process_name}" for process_name, process in processes)
    except psutil.Error:
        return None
    return [process for _, process in processes] if all_process_names_match else None


def _is_local_address(address: str) -> bool:
    """Whether `host:port` is a local address, which is the case if a socket can be bound to the host."""
    host = split_host_port(address).host.strip("[]")
    try:
        family, socket_type, protocol, _, bind_address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket_type, protocol) as test_socket:
            test_socket.bind(bind_address)
    except OSError:
        return False
    return True
