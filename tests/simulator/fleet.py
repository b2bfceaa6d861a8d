"""The nodes of a simulation, and the hosts that they run on.

Each node ID is one `Node` with its own disk. A host has an address and runs at most one node at a time. After a disk
loss, it runs a node with a new ID, and a spare host runs none yet. All hosts exist from the start, so that clients have
their addresses.
"""

from danube_raft.wire.entry import VOTER, Member

SPARE_HOSTS = 3


def make_member(node_id, host, kind=VOTER):
    return Member(node_id, kind, f"node{host}:7650", f"node{host}:7750")


class Fleet:
    """`create_node` makes a node that does not run yet, with a disk of its own or that of another node."""

    def __init__(self, founder_count, spare_hosts, create_node):
        self._create_node = create_node
        self.nodes = {}
        """All, by id."""
        self.by_endpoint = {}
        """Which node is on each host, by its address for clients."""
        self._by_address = {}
        for host in range(1, founder_count + spare_hosts + 1):
            self._add_node(make_member(host, host))
        self.participants = list(self.by_endpoint.values())[:founder_count]
        """All that were ever started or are to be, also those that are gone."""

    def node_id_at(self, address):
        """The id of the node at an address; 0: there is none."""
        node = self._by_address.get(address)
        return 0 if node is None else node.node_id

    @property
    def active_nodes(self):
        """All that belong to the cluster, or are about to; some may be down for a while."""
        return [node for node in self.participants if not node.removal_reason]

    @property
    def free_hosts(self):
        """What is on the hosts that no node needs: one that was never started, or was removed."""
        return [
            node
            for node in self.by_endpoint.values()
            if node not in self.participants or node.removal_reason == "removed"
        ]

    def add_empty_node_on(self, host):
        """A node with an empty disk takes the place of `host`, and will be started."""
        if host in self.participants:
            host = self._add_node(self._new_member_on(host))
        self.participants.append(host)
        return host

    def assign_new_id(self, node):
        """The disk of `node` gets a new id, and will be started."""
        successor = self._add_node(self._new_member_on(node), node)
        self.participants.append(successor)
        return successor

    def restore_old_disk(self, node):
        """The old disk of a host is there again, in place of the present one."""
        self._by_address[node.address].stop_permanently("its volume is gone")
        node.removal_reason, node.old_feature_level = "", 0
        self._register_addresses(node)

    def _new_member_on(self, host):
        return Member(len(self.nodes) + 1, VOTER, host.address, host.client_address)

    def swap_hosts(self, node, host):
        """Two that do not run change their hosts."""
        node.address, host.address = host.address, node.address
        node.client_address, host.client_address = host.client_address, node.client_address
        self._register_addresses(node)
        self._register_addresses(host)

    def _add_node(self, member, predecessor=None):
        node = self.nodes[member.node_id] = self._create_node(member, predecessor)
        self._register_addresses(node)
        return node

    def _register_addresses(self, node):
        self.by_endpoint[node.client_address] = self._by_address[node.address] = node
