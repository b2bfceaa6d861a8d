"""A stepped cluster whose members change through `change_etcd_members`, with the invariants of the table.

A host is a number, which determines a node's addresses, name and URLs. A node that starts on a host has an empty disk
and a new node ID. `check_invariants` examines every configuration that any node has committed.
"""

from dataclasses import replace
from itertools import count, pairwise

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.config.peer_urls import configured_etcd_member, find_reservation, rows_with_several_urls
from danube_raft.node.boot import pack_bootstrap_configuration
from danube_raft.node.etcd_members import list_members
from danube_raft.wire import local
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    LEARNER,
    VOTER,
    BootstrapRecord,
    Configuration,
    EtcdMember,
    Member,
    pack_configuration,
    unpack_configuration,
)
from tests.support.stepped.stepped_cluster import SteppedCluster
from tests.support.stepped.stepped_node import CLUSTER_ID, SteppedNode

TRANSIENT_CODES = (errors.NoLeader.code, errors.MembersChanging.code, errors.Uncertain.code)
TIME_LIMIT_MS = 60_000


def peer_url(host):
    return f"https://host{host}:2380"


def host_config(host, **settings):
    return replace(
        Config(),
        raft_advertise=f"host{host}:2380",
        client_advertise=f"host{host}:7750",
        member_name=f"name{host}",
        etcd_peer_urls=peer_url(host),
        etcd_listen=f"http://host{host}:2379",
        **settings,
    )


class HostNode(SteppedNode):
    """A node that reports its committed configurations to the cluster, and stays down once it is removed."""

    def __init__(self, cluster, config, node_id, bootstrap_record):
        self._cluster = cluster
        super().__init__(config, node_id, node_id=node_id, bootstrap_record=bootstrap_record, now=cluster.now)

    def step(self, name):
        try:
            return self.node_id not in self._cluster.down and super().step(name)
        except errors.RemovedFromCluster:
            self._cluster.down.add(self.node_id)
            return False

    def _route(self, sender, edge, message):
        for entry in message.entries if isinstance(message, local.Committed) else ():
            if entry.kind == KIND_CONFIGURATION:
                configuration = unpack_configuration(entry.payload)
                assert self._cluster.configurations.setdefault(entry.index, configuration) == configuration
        super()._route(sender, edge, message)


class EtcdMemberCluster(SteppedCluster):
    """The hosts from 1 to `size` bootstrap the cluster. Their node IDs and member IDs are their numbers."""

    def __init__(self, size=3, **settings):
        super().__init__([], 1_000)
        self.configurations = {}
        self.node_by_host = {}
        self._settings = settings
        self._node_ids = count(100)
        configs = {host: host_config(host, **settings) for host in range(1, size + 1)}
        members = tuple(Member(host, VOTER, each.raft_address, each.client_address) for host, each in configs.items())
        rows = tuple(configured_etcd_member(config, host) for host, config in configs.items())
        bootstrap_record = BootstrapRecord(
            CLUSTER_ID, 1, pack_configuration(Configuration(members, etcd_members=rows)), 1
        )
        for host, config in configs.items():
            self.nodes[host] = self.node_by_host[host] = HostNode(self, config, host, bootstrap_record)
        self.until(lambda: all(node.kv.ready for node in self.running_nodes()))

    @property
    def configuration(self):
        return self.configurations[max(self.configurations)]

    def members(self):
        return {member["member_id"]: member for member in list_members(self.configuration)}

    def until(self, condition):
        deadline = self.now + TIME_LIMIT_MS
        while not (value := condition()):
            assert self.now < deadline, self.configuration
            self.advance(100)
        return value

    def start(self, host, node_id=0, *, learner=False):
        """Start a node in place of any other on this host, with the record that its bootstrap would write."""
        if host in self.node_by_host:
            self.down.add(self.node_by_host[host].node_id)
        config, members = host_config(host, **self._settings), self.configuration.members
        reservation = find_reservation(self.configuration, config.raft_address)
        rows = (EtcdMember(reservation.member_id),) if reservation else ()
        packed = pack_bootstrap_configuration(members, rows_with_several_urls(self.configuration), rows)
        record = BootstrapRecord(CLUSTER_ID, members[0].node_id, packed, 1, learner)
        node = HostNode(self, config, node_id or next(self._node_ids), record)
        self.nodes[node.node_id] = self.node_by_host[host] = node
        return node

    def newest_leader(self):
        leaders = [node for node in self.running_nodes() if node.status()["role"] == "leader"]
        return max(leaders, key=lambda node: node.status()["term"], default=None)

    def change(self, action, member_id, urls=(), learner=False, between_requests=lambda: None):
        """Repeat a request as the etcd port does. Returns "" if it is done, or else the error or the wait reason."""
        is_repeat, deadline = False, self.now + TIME_LIMIT_MS
        while True:
            assert self.now < deadline, self.configuration
            leader = self.until(self.newest_leader)
            request_id = leader.send("change_etcd_members", action, member_id, urls, learner, is_repeat)
            between_requests()
            self.advance(100)
            code, result = next(((r[2], r[7]) for r in leader.pop_replies(request_id)), (errors.Uncertain.code, ""))
            if code and code not in TRANSIENT_CODES:
                return result
            if not code and (result["done"] or result["entries"]):
                return result["waiting"]
            is_repeat |= code in (0, errors.Uncertain.code)

    def check_invariants(self):
        configurations = [self.configurations[index] for index in sorted(self.configurations)]
        member_id_by_node_id, former_node_ids = {}, set()
        for configuration in configurations:
            rows = configuration.etcd_members
            assert len({row.member_id for row in rows}) == len(rows), "a member ID has two rows"
            for member in list_members(configuration):
                member_id, node_id = member["member_id"], member["node_id"]
                assert not node_id or member_id_by_node_id.setdefault(node_id, member_id) == member_id
            bound_node_ids = sorted(row.node_id for row in rows if row.node_id)
            assert bound_node_ids == sorted(each["node_id"] for each in list_members(configuration) if each["node_id"])
        for old, new in pairwise(configurations):
            old_ids, new_ids = ({member.node_id for member in each.members} for each in (old, new))
            former_node_ids |= old_ids - new_ids
            assert not former_node_ids & new_ids, "a node ID has returned"
            if {row.member_id for row in new.reservations} - {row.member_id for row in old.reservations}:
                assert (new.members, new.outgoing) == (old.members, ()), "a reservation has changed the quorum"
            old_members = {member["member_id"]: member for member in list_members(old)}
            for node_id in new_ids - old_ids:
                predecessor = old_members.get(new.etcd_member(node_id).member_id)
                assert predecessor, "a node has joined without a reservation or a member to replace"
                assert (new.member(node_id).kind == LEARNER) == predecessor["is_learner"]
