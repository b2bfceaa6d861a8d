"""The etcd cluster that `scripts/bench --compare` measures."""

from __future__ import annotations

import psutil

from tests.benchmarks.build import build_go_program
from tests.benchmarks.systems import ETCD, System
from tests.support.etcd.hosts import (
    Hosts,
)


class EtcdCluster(System):
    """Nodes with the default settings, so every write is fsynced."""

    name = ETCD

    def _start(self) -> None:
        self._program = build_go_program("server")  # A build may take minutes, so it precedes the choice of free ports.
        self._hosts = hosts = Hosts(self.directory, self.node_count, flags={"log-level": "error"})
        self.etcd_endpoints = self.native_endpoints = hosts.addresses
        for host, address in zip(hosts, self._advertised_addresses([host.peer_address for host in hosts]), strict=True):
            host.peer_url = f"http://{address}"
        hosts.apply_names_and_peer_urls()
        self._stack.enter_context(hosts).start(self._program)
        self.await_leader()

    def processes(self) -> list[psutil.Process]:
        """See System."""
        return [psutil.Process(host.process.pid) for host in self._hosts]

    def await_leader(self) -> int:
        """See System."""
        return self._hosts.index(self._hosts.await_leader())

    def kill(self, node: int) -> None:
        """See System."""
        self._hosts[node].process.kill()

    def restart(self, node: int) -> None:
        """See System."""
        self._hosts[node].process.wait()
        self._hosts[node].start(self._program)
        self.await_leader()
