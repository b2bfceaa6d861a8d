"""Members with several peer URLs, on the real handlers of a stepped cluster whose links depend on addresses."""

import pytest

from danube_raft.config.peer_urls import MAX_DIAL_ADDRESSES, list_dial_addresses
from danube_raft.node.consensus.peers.routes import Routes
from danube_raft.node.handler import SetPeers
from danube_raft.wire.entry import Configuration, EtcdMember
from danube_raft.wire.peer import NodeInfo
from tests.support.stepped.etcd_member_cluster import EtcdMemberCluster, HostNode, peer_url


class DialingCluster(EtcdMemberCluster):
    """Delivers a message only if the sender's link has the address at which the receiver listens."""

    def _deliver(self, sender, item):
        receiver = self.nodes.get(item.header.receiver)
        if receiver and sender.links.get(receiver.node_id) == self._listen_address(receiver):
            super()._deliver(sender, item)

    def count_replicas(self, key):
        assert self.call(self.await_leader(), "put", key, b"")[0] == 0
        self.advance(200)
        return sum(key in node.machine.history.records for node in self.running_nodes())


@pytest.fixture
def cluster(monkeypatch):
    route = HostNode._route

    def record_links(node, sender, edge, message):
        if isinstance(message, SetPeers):
            node.links = dict(message.addresses)
        route(node, sender, edge, message)

    monkeypatch.setattr(HostNode, "_route", record_links)
    cluster = DialingCluster(2, etcd_access_rules=True)
    for host in (1, 2):
        assert cluster.change("update", host, (peer_url(host), peer_url(10 + host))) == ""
    return cluster


def test_links_follow_the_url_that_works_and_keep_the_configuration(cluster):
    configuration = cluster.configuration
    for listen_addresses in ({1: "host11:2380", 2: "host12:2380"}, {}):
        cluster.listen_addresses = listen_addresses
        cluster.advance(5_000)
        assert cluster.count_replicas(f"/{len(listen_addresses)}") == 2
    assert cluster.configuration == configuration


def test_node_joins_a_cluster_in_which_no_first_url_works(cluster):
    cluster.listen_addresses = {1: "host11:2380", 2: "host12:2380"}
    cluster.advance(5_000)
    assert cluster.change("add", 3, (peer_url(3), peer_url(13)), learner=True) == ""
    node = cluster.start(3)
    cluster.listen_addresses[node.node_id] = "host13:2380"
    cluster.until(lambda: cluster.configuration.member(node.node_id))
    assert cluster.count_replicas("/key") == 3


def test_member_moves_to_updated_urls_of_which_only_the_second_works(cluster):
    assert cluster.change("update", 2, (peer_url(7), peer_url(8))) == ""
    cluster.listen_addresses[2] = "host8:2380"
    cluster.until(lambda: cluster.configuration.member(2).raft_addr == "host7:2380")
    assert cluster.count_replicas("/key") == 2


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("new_urls", ["the URL in use", "a future URL", "another unreachable URL first"])
def test_update_that_drops_the_raft_address_interrupts_nothing(cluster, role, new_urls):
    leader, term = use_second_urls(cluster)
    host = leader.node_id if role == "leader" else 3 - leader.node_id
    hosts, raft_host = {
        "the URL in use": ([10 + host], 10 + host),
        "a future URL": ([7], host),
        "another unreachable URL first": ([7, 10 + host], 7),
    }[new_urls]
    assert cluster.change("update", host, tuple(map(peer_url, hosts))) == ""
    cluster.advance(3_000)
    assert cluster.count_replicas("/key") == 2
    assert (leader.status()["term"], cluster.configuration.member(host).raft_addr) == (term, f"host{raft_host}:2380")


def test_leader_that_is_reachable_at_its_second_url_can_be_removed(cluster):
    leader, _ = use_second_urls(cluster)
    assert cluster.change("remove", leader.node_id) == ""


def use_second_urls(cluster):
    cluster.listen_addresses = {1: "host11:2380", 2: "host12:2380"}
    cluster.advance(5_000)
    leader = cluster.await_leader()
    return leader, leader.status()["term"]


def configuration_with(*urls):
    return Configuration(etcd_members=(EtcdMember(1, 1, "", urls),))


def test_route_needs_a_response_of_the_member_at_a_stored_url():
    routes, info = Routes(cluster_id=5), NodeInfo(1, 5, "a:1", "", (), True, 0, 0)
    routes.update(["a:1"], [configuration_with("http://a:1", "http://b:1")], Configuration())
    for address, other_info in (
        ("b:1", info._replace(raft_addr="c:1")),
        ("b:1", info._replace(cluster_id=6)),
        ("c:1", info),
    ):
        assert (routes.record_response(address, other_info, 0), routes.choose("a:1")) == (address, "a:1")
    assert (routes.record_response("b:1", info, 0), routes.choose("a:1")) == ("a:1", "b:1")
    routes.update(["a:1"], [configuration_with("http://a:1", "http://c:1")], Configuration())
    assert routes.choose("a:1") == "a:1"


def test_dial_addresses_are_distinct_usable_and_limited():
    urls = ["http://0.0.0.0:1", "unix://a:1", "http://b:1", "https://B:01", "http://A:1"]
    assert list_dial_addresses("a:1", [["http://c:1"], urls]) == ("a:1", "b:1")
    assert list_dial_addresses("c:1", [urls]) == ("c:1",)
    assert len(list_dial_addresses("a:1", [[f"http://a:{port}" for port in range(1, 99)]])) == MAX_DIAL_ADDRESSES


def test_restarted_node_takes_former_urls_from_the_committed_configuration():
    routes, newest = Routes(cluster_id=5), [configuration_with("http://b:1")]
    routes.update(["a:1"], newest, configuration_with("http://a:1", "http://b:1"))
    assert routes.list_addresses("a:1") == ("a:1", "b:1")
    routes.update(["b:1"], newest, newest[0])
    assert routes.list_addresses("b:1") == ("b:1",)
