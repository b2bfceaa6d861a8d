"""The nodes of a simulation, and the hosts that they run on.

Each node ID is one `Node` with its own disk. A host has an address and runs at most one node at a time. After a disk
loss, it runs a node with a new ID, and a spare host runs none yet. All hosts exist from the start, so that clients have
their addresses.
"""

from danube_raft.wire.entry import VOTER, Member

SPARE_HOST_COUNT = 3


def make_member(node_id, host_number, kind=VOTER):
    return Member(node_id, kind, f"node{host_number}:7650", f"node{host_number}:7750")


class Fleet:
    """All nodes and hosts.

    `create_node(member, predecessor)` returns a stopped node, on its predecessor's disk if any.
    """

    def __init__(self, initial_member_count, spare_host_count, create_node):
        self._create_node = create_node
        self.nodes = {}
        """Every node ever created, by ID."""
        self.nodes_by_endpoint = {}
        """The current node on each host, by client address."""
        self._nodes_by_peer_address = {}
        for host in range(1, initial_member_count + spare_host_count + 1):
            self._add_node(make_member(host, host))
        self.started_nodes = list(self.nodes_by_endpoint.values())[:initial_member_count]
        """The nodes that have been started or are about to be, including those that have stopped permanently."""

    def node_id_at(self, address):
        """Return the ID of the node at a peer address, or 0."""
        node = self._nodes_by_peer_address.get(address)
        return 0 if node is None else node.node_id

    @property
    def active_nodes(self):
        """The nodes that are members or are about to join. Some may be temporarily down."""
        return [node for node in self.started_nodes if not node.removal_reason]

    @property
    def free_hosts(self):
        """The hosts that no member needs, each represented by its node, which was never started or has been removed."""
        return [
            node
            for node in self.nodes_by_endpoint.values()
            if node not in self.started_nodes or node.removal_reason == "removed"
        ]

    def add_empty_node_on_host(self, host):
        """Return a node with an empty disk on the host of the node `host`. The caller starts it."""
        if host in self.started_nodes:
            host = self._add_node(self._new_member_on_host(host))
        self.started_nodes.append(host)
        return host

    def assign_new_id(self, node):
        """Return a node with a new ID that inherits the disk of `node`. The caller starts it."""
        replacement_node = self._add_node(self._new_member_on_host(node), node)
        self.started_nodes.append(replacement_node)
        return replacement_node

    def restore_old_disk(self, node):
        """Put `node` and its disk back on its host, replacing the node that runs there now."""
        self._nodes_by_peer_address[node.address].stop_permanently("its volume was replaced")
        node.removal_reason, node.old_feature_level = "", 0
        self._register_addresses(node)

    def _new_member_on_host(self, host):
        return Member(len(self.nodes) + 1, VOTER, host.address, host.client_address)

    def swap_hosts(self, node, host):
        """Exchange the hosts of two stopped nodes."""
        node.address, host.address = host.address, node.address
        node.client_address, host.client_address = host.client_address, node.client_address
        self._register_addresses(node)
        self._register_addresses(host)

    def _add_node(self, member, predecessor=None):
        node = self.nodes[member.node_id] = self._create_node(member, predecessor)
        self._register_addresses(node)
        return node

    def _register_addresses(self, node):
        self.nodes_by_endpoint[node.client_address] = self._nodes_by_peer_address[node.address] = node
