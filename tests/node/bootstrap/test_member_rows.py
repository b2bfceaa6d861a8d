"""What bootstrapping does with names, reservations and `may_bootstrap`."""

from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.config.peer_urls import check_can_start_empty
from danube_raft.errors import ConfigInvalid
from danube_raft.node.bootstrap.handler import Bootstrap
from danube_raft.node.bootstrap.seeds import Seeds
from danube_raft.wire.entry import VOTER, EtcdMember, Member, pack_configuration, unpack_configuration
from danube_raft.wire.peer import TOO_OLD, NodeInfo
from tests.support.stepped.bootstrap_world import BootstrapWorld

MINUTE_MS = 60_000


def bootstrap_configuration(host):
    return unpack_configuration(host.data_dir.read_bootstrap_record().configuration)


def start_named_hosts(world):
    for host in world.hosts:
        host.config = replace(host.config, member_name=host.address[:2], etcd_peer_urls=f"https://{host.address}")
        host.start()
    assert world.run(world.have_all_joined, MINUTE_MS)


def test_first_configuration_has_the_names_and_urls_of_all_seeds():
    world = BootstrapWorld(1, 2, [10, 20])
    start_named_hosts(world)
    rows = (EtcdMember(10, 10, "h1", ("https://h1:1",)), EtcdMember(20, 20, "h2", ("https://h2:1",)))
    assert [bootstrap_configuration(host).etcd_members for host in world.hosts] == [rows, rows]


def test_no_cluster_is_bootstrapped_with_a_seed_that_is_too_old(monkeypatch):
    node_info = Bootstrap._node_info

    def node_info_of_mixed_versions(self, nonce):
        info = node_info(self, nonce)
        return info._replace(feature_level=TOO_OLD) if info.node_id == 30 else info

    monkeypatch.setattr(Bootstrap, "_node_info", node_info_of_mixed_versions)
    world = BootstrapWorld(1, 3, [10, 20, 30])
    for host in world.hosts:
        host.start()
    world.run_for(5_000)
    assert not world.completed_clusters
    assert all("is too old" in host.node.wait_reason for host in world.hosts[:2])


@pytest.mark.slow
@pytest.mark.parametrize("existing_ids", [{10}, {30}, {10, 20, 30}])
def test_node_that_may_not_bootstrap_neither_starts_nor_accepts_a_cluster(existing_ids):
    world = BootstrapWorld(2, 3, [10, 20, 30])
    for host in world.hosts:
        host.config = replace(host.config, may_bootstrap=host.node_id not in existing_ids)
        host.start()
    world.run_for(MINUTE_MS)
    assert not world.completed_clusters
    for host in world.hosts:
        if host.node_id in existing_ids:
            assert host.data_dir.read_bootstrap_record() is None
            assert "because may_bootstrap is false" in host.waiting


def test_node_that_may_not_bootstrap_needs_another_seed():
    config = Config(raft_advertise="h1:1", seed_nodes=("h1:1",), may_bootstrap=False)
    with pytest.raises(ConfigInvalid, match="seed_nodes names no other node"):
        check_can_start_empty(config)


def test_waiting_node_joins_once_its_address_is_reserved():
    world = BootstrapWorld(3, 2, [10, 20])
    first, second = world.hosts
    first.start(("h1:1",))
    second.config = replace(second.config, may_bootstrap=False, member_name="b", etcd_peer_urls="http://h2:1")
    second.start()
    world.run_for(MINUTE_MS)
    assert second.waiting.endswith("etcdctl member add b --peer-urls http://h2:1")
    # A host of this world reports its bootstrap record as the committed configuration.
    reserved = bootstrap_configuration(first)._replace(etcd_members=(EtcdMember(7, peer_urls=("https://H2:1",)),))
    record = first.data_dir.read_bootstrap_record()._replace(configuration=pack_configuration(reserved))
    first.data_dir.read_bootstrap_record = lambda: record
    assert world.run(world.have_all_joined, MINUTE_MS)
    assert (second.cluster_id, bootstrap_configuration(second).reservations) == (first.cluster_id, (EtcdMember(7),))


def test_seed_is_dialed_at_its_next_url_until_it_responds_itself():
    own_member = Member(1, VOTER, "h1:1", "")
    seeds = Seeds(("h1:1", "h2:1"), own_member, member_urls=[[f"http://h2:{port}" for port in (1, 2, 3, 4)]])
    (seed,) = seeds.others
    responders = {"seed:h2:1": (1, "h1:1"), "seed:h2:3": (3, "h3:1"), "seed:h2:4": (2, "h2:1")}
    edges = []
    for nonce in range(1, 6):
        seed.record_request(nonce, 0)
        edges.append(seed.edge)
        if seed.edge in responders:
            node_id, address = responders[seed.edge]
            seeds.receive(seed.edge, NodeInfo(node_id, 0, address, "", (), False, 0, nonce), 0)
    assert edges == [f"seed:h2:{port}" for port in (1, 2, 3, 4, 4)]
    assert [member.node_id for member in seeds.members()] == [1, 2]
