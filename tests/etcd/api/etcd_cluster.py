"""A local cluster whose nodes serve etcd clients."""

from danube_raft.pytest_plugin import Cluster
from tests.etcd.api.gateway import await_another_leader, post_json, reported_leader
from tests.support.nodes.real_node import START_S, until

NODES = 3


class EtcdCluster(Cluster):
    """A cluster like `danube_cluster` whose nodes also have an etcd port."""

    def __init__(self, nodes):
        super().__init__(nodes)
        self.addresses = [node.config.etcd_listen for node in nodes]

    def await_ports(self):
        """Wait until each running node serves etcd clients and reports a leader."""
        until(lambda: all(map(reported_leader, self.addresses)), "all ports to respond", START_S)

    def kill_leader(self):
        """Kill the leader and wait for the failover. Returns the killed node."""
        return self.kill_node(self.leader().config.etcd_listen)

    def kill_node(self, address):
        """Kill the node at this address and wait until the others have a leader. Returns the killed node."""
        node = self.nodes[self.addresses.index(address)]
        member_id = post_json(address, "maintenance/status")["header"]["member_id"]
        self.kill(node)
        await_another_leader(self.addresses, member_id)
        return node

    def start(self, *nodes):
        super().start(*nodes)
        self.await_ports()
