"""The nodes of a simulation, and the hosts that they run on.

Each node ID is one `Node` with its own disk. A host has an address and runs at most one node at a time. After a disk
loss, it runs a node with a new ID, and a spare host runs none yet. All hosts exist from the start, so that clients have
their addresses.
"""

from danube_raft.wire.entry import VOTER, Member

SPARE_HOSTS = 3


def member(node_id, host, kind=VOTER):
    return Member(node_id, kind, f"node{host}:7650", f"node{host}:7750")


class Fleet:
    """`make` makes a node that does not run yet, with a disk of its own or that of another node."""

    def __init__(self, founders, spare_hosts, make):
        self._make = make
        self.nodes = {}
        """All, by id."""
        self.by_endpoint = {}
        """Which node is on each host, by its address for clients."""
        self._by_address = {}
        for host in range(1, founders + spare_hosts + 1):
            self._new(member(host, host))
        self.playing = list(self.by_endpoint.values())[:founders]
        """All that were ever started or are to be, also those that are gone."""

    def find(self, address):
        """The id of the node at an address; 0: there is none."""
        node = self._by_address.get(address)
        return 0 if node is None else node.node_id

    @property
    def running(self):
        """All that belong to the cluster, or are about to; some may be down for a while."""
        return [node for node in self.playing if not node.gone]

    @property
    def free(self):
        """What is on the hosts that no node needs: one that was never started, or was removed."""
        return [node for node in self.by_endpoint.values() if node not in self.playing or node.gone == "removed"]

    def start_on(self, host):
        """A node with an empty disk takes the place of `host`, and will be started."""
        if host in self.playing:
            host = self._new(self._next(host))
        self.playing.append(host)
        return host

    def renew(self, node):
        """The disk of `node` gets a new id, and will be started."""
        heir = self._new(self._next(node), node)
        self.playing.append(heir)
        return heir

    def put_back(self, node):
        """The old disk of a host is there again, in place of the present one."""
        self._by_address[node.address].leave("its volume is gone")
        node.gone, node.old_level = "", 0
        self._place(node)

    def _next(self, host):
        return Member(len(self.nodes) + 1, VOTER, host.address, host.client_address)

    def swap(self, node, host):
        """Two that do not run change their hosts."""
        node.address, host.address = host.address, node.address
        node.client_address, host.client_address = host.client_address, node.client_address
        self._place(node)
        self._place(host)

    def _new(self, wanted, before=None):
        node = self.nodes[wanted.node_id] = self._make(wanted, before)
        self._place(node)
        return node

    def _place(self, node):
        self.by_endpoint[node.client_address] = self._by_address[node.address] = node
