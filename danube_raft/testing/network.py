"""The network of a test cluster, which can be partitioned without root.

Each node advertises a proxy in place of its Raft port, and another in place of its client port. A proxy of its own
would not cut an application off, because a client discovers the advertised addresses of all members.

A proxy tells its connections apart by the process that opened them. That search is slow, so it covers only the nodes
and processes that are isolated, and costs nothing in a test without partitions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from danube_raft.launch.embed.local_cluster import LocalNode
from danube_raft.testing.processes import find_process, list_connections, list_process_tree
from danube_raft.testing.proxy import Proxy

CONNECTED = "connected"
ISOLATED = "isolated"
"""The two sources of each proxy."""


class Network:
    """The proxies of all nodes that advertise other addresses than they listen on."""

    def __init__(self, nodes: Sequence[LocalNode]) -> None:
        self._isolated_nodes: list[LocalNode] = []
        self._isolated_pids: list[int] = []
        self._raft_proxies = {
            node: _PortProxy(node.config.raft_advertise, node.config.raft_listen, self._list_isolated_node_pids)
            for node in nodes
            if node.config.raft_advertise
        }
        self._client_proxies = {
            node: _PortProxy(node.config.client_advertise, node.config.client_listen, self._isolated_pids.copy)
            for node in nodes
            if node.config.client_advertise
        }

    def is_isolated(self, node: LocalNode) -> bool:
        """Whether the node is cut off from its peers."""
        return node in self._isolated_nodes

    def isolate_node(self, node: LocalNode) -> None:
        """Hold back all traffic between the node and its peers, also after a restart."""
        self._isolated_nodes.append(node)
        _isolate_open_connections(self._raft_proxies.values(), self._list_isolated_node_pids())
        self._raft_proxies[node].black_hole()

    def isolate_process(self, pid: int) -> None:
        """Hold back all traffic between the client ports and a process or its descendants. Raises ValueError."""
        self._isolated_pids.append(find_process(pid).pid)
        _isolate_open_connections(self._client_proxies.values(), [pid])

    def heal(self) -> None:
        """Deliver all traffic again."""
        self._isolated_nodes.clear()
        self._isolated_pids.clear()
        for proxy in self._list_proxies():
            proxy.heal()
            proxy.reassign(CONNECTED, lambda _port: True)

    def close_client_port(self, node: LocalNode) -> None:
        """Refuse clients. If the proxy accepted and dropped them, they would take the dead node for a live one."""
        if proxy := self._client_proxies.get(node):
            proxy.stop_listening()

    def open_client_port(self, node: LocalNode) -> None:
        """Accept clients again."""
        if proxy := self._client_proxies.get(node):
            proxy.listen()

    def close(self) -> None:
        """Stop all proxies."""
        for proxy in self._list_proxies():
            proxy.close()

    def _list_proxies(self) -> list[Proxy]:
        return [*self._raft_proxies.values(), *self._client_proxies.values()]

    def _list_isolated_node_pids(self) -> list[int]:
        return [pid for node in self._isolated_nodes if (pid := node.pid)]


class _PortProxy(Proxy):
    """A proxy whose sources are CONNECTED and ISOLATED.

    One search covers all connections that were accepted before it. With a search for each, they would wait until their
    clients time out and connect again, and the queue would only grow.
    """

    def __init__(self, address: str, target: str, list_isolated_pids: Callable[[], list[int]]) -> None:
        self._port = _parse_port(address)
        self._list_isolated_pids = list_isolated_pids
        self._resolved_count = 0
        self._searched_count = 0
        self._searched_pids: list[int] = []
        self._isolated_connections: set[tuple[int, int]] = set()
        super().__init__(target, self._find_source, self._port)

    def _find_source(self, source_port: int) -> str:
        pids = self._list_isolated_pids()
        self._resolved_count += 1
        if self._resolved_count > self._searched_count or pids != self._searched_pids:
            self._searched_count = self.accepted_count
            self._searched_pids = pids
            self._isolated_connections = _list_tree_connections(pids)
        return ISOLATED if (source_port, self._port) in self._isolated_connections else CONNECTED


def _isolate_open_connections(proxies: Iterable[Proxy], pids: list[int]) -> None:
    connections = _list_tree_connections(pids)
    for proxy in proxies:
        source_ports = {source for source, target in connections if target == _parse_port(proxy.endpoint)}
        proxy.black_hole(ISOLATED)
        proxy.reassign(ISOLATED, source_ports.__contains__)


def _list_tree_connections(pids: list[int]) -> set[tuple[int, int]]:
    return list_connections(list_process_tree(*pids))


def _parse_port(address: str) -> int:
    return int(address.rpartition(":")[2])
