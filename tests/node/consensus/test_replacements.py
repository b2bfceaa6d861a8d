"""Whose place a joining node takes.

Invariant: a member is removed only by an operator's request, or by a node that has its Raft address or its data
directory, or by a node with `join` that has its client address, if it alone has that address and has not responded
since the node first asked to join. A restart of a member, however long after a failed change, never removes it.
"""

import random
from dataclasses import replace
from itertools import count, pairwise

import pytest

from danube_raft.errors import InvalidArgument, RemovedFromCluster
from danube_raft.node.consensus.membership.address_claims import MAX_STORED_REFUTATIONS, has_stored_refutation
from danube_raft.node.consensus.membership.discovery import _find_last_change
from danube_raft.node.consensus.membership.member_requests import _find_removal
from danube_raft.node.consensus.peers.known_nodes import was_removed
from danube_raft.raft.membership import ConfigurationEntry
from danube_raft.wire import peer
from danube_raft.wire.entry import VOTER, Member
from tests.support.stepped import etcd_member_cluster
from tests.support.stepped.etcd_member_cluster import EtcdMemberCluster, host_config, peer_url
from tests.support.stepped.stepped_consensus import MEMBERS, SteppedConsensus
from tests.support.suite.seeds import series

DOWNTIME_MS = 6_000
BALANCER = "balancer:7750"


@pytest.fixture
def client_addresses(monkeypatch):
    """By host: the client address that a node which starts there, with `join`, advertises instead of its own."""
    addresses = {}

    def configure(host, **settings):
        config = host_config(host, **settings)
        return replace(config, join=True, client_advertise=addresses.get(host, config.client_advertise))

    monkeypatch.setattr(etcd_member_cluster, "host_config", configure)
    return addresses


def check_removals(cluster):
    """Check that every removed member has a successor at its Raft address, as no operator has requested a removal."""
    for old, new in pairwise(cluster.configurations[index] for index in sorted(cluster.configurations)):
        assert {member.raft_addr for member in old.members} <= {member.raft_addr for member in new.members}


def interrupt(cluster, node_id):
    cluster.down.add(node_id)
    cluster.advance(DOWNTIME_MS)
    cluster.down.remove(node_id)
    cluster.advance(3_000)


def join(cluster, host):
    node_id = cluster.start(host).node_id
    cluster.until(lambda: node_id in cluster.configuration.voters and not cluster.configuration.outgoing)
    return node_id


def request(cluster, *arguments):
    code, _, response, *_ = cluster.call(cluster.await_leader(), "change_members", *arguments)
    cluster.advance(500)
    return code, response


def test_node_with_copied_client_address_removes_no_member(client_addresses):
    cluster = EtcdMemberCluster()
    client_addresses[4] = "host3:7750"
    node_id = cluster.start(4).node_id
    cluster.advance(DOWNTIME_MS)
    interrupt(cluster, 3)
    check_removals(cluster)
    assert cluster.configuration.member(node_id).client_addr == "host3:7750"
    assert [change.action for change in cluster.configuration.history] == ["added"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_joins_and_restarts_keep_one_member_per_host(client_addresses, seed):
    rng = random.Random(seed)
    choices = (BALANCER, BALANCER, "host1:7750", "host2:2380")
    client_addresses.update({host: rng.choice(choices) for host in range(1, 6)})
    cluster = EtcdMemberCluster()
    for _ in range(5):
        if rng.random() < 0.6:
            join(cluster, rng.randint(1, 5))
        else:
            interrupt(cluster, rng.choice(cluster.configuration.voters))
        check_removals(cluster)
        assert set(cluster.configuration.voters) == {node.node_id for node in cluster.node_by_host.values()}


def test_ambiguous_client_address_is_rejected(client_addresses):
    client_addresses.update({2: BALANCER, 3: BALANCER})
    cluster = EtcdMemberCluster()
    code, message = request(cluster, "remove", BALANCER)
    assert code == InvalidArgument.code
    assert "host2:2380 (node 2), host3:2380 (node 3)" in str(message)


@pytest.mark.parametrize("old_name", ["host3:2380", "host3:7750", "3"])
@pytest.mark.parametrize("is_owner_down", [False, True])
def test_host_is_replaced_under_new_raft_address(client_addresses, old_name, is_owner_down):
    cluster = EtcdMemberCluster()
    client_addresses[4] = "host3:7750"
    if is_owner_down:
        cluster.down.add(3)
    node_id = join(cluster, 4)
    for _ in range(5):
        code, response = request(cluster, "add", "host4:2380", False, old_name)
        assert code == 0, response
    assert response["done"]
    assert set(cluster.configuration.voters) == {1, 2, node_id}


def test_replacement_in_place_by_client_address_names_the_raft_address():
    code, message = request(EtcdMemberCluster(), "add", "host3:2380", False, "host3:7750")
    assert code == InvalidArgument.code
    assert "--replace host3:2380" in str(message)


# ---------------------------------------------------------------- the owner of a client address

OWNED = "host3:7750"


def close_raft_port(cluster, node):
    """The node's Joins and queries still work, but it cannot catch up."""
    cluster.can_reach = lambda _, receiver_id: receiver_id != node.node_id


def open_raft_port(cluster):
    del cluster.can_reach


def restart(cluster, nodes, downtime_ms):
    """Restart nodes on their disks, so that they forget what they have seen."""
    node_ids = {node.node_id for node in nodes}
    cluster.down |= node_ids
    cluster.advance(downtime_ms)
    cluster.down -= node_ids
    for node in nodes:
        node.now = cluster.now
        node.power_loss()


def await_voter(cluster, node):
    cluster.until(lambda: node.node_id in cluster.configuration.voters and not cluster.configuration.outgoing)


@pytest.mark.parametrize("seed", series(4, long=100))
@pytest.mark.slow
def test_returning_pods_keep_three_voters(client_addresses, seed):
    rng = random.Random(seed)
    cluster = EtcdMemberCluster()
    pods = list(cluster.nodes.values())
    hosts = count(4)
    for _ in range(3):
        position = rng.randrange(3)
        # A pod may exit again before it is a member.
        for _ in range(rng.choice((1, 2, 3))):
            cluster.down.add(pods[position].node_id)
            cluster.advance(rng.choice((1, rng.randrange(1, 1_000), rng.randrange(1, 4_000))))
            host = next(hosts)
            client_addresses[host] = pods[position].config.client_address
            pods[position] = cluster.start(host)
            cluster.advance(rng.randrange(1, 1_500))
        if rng.random() < 0.5:
            restart(cluster, [rng.choice(pods)], rng.randrange(1, 2_000))
        await_voter(cluster, pods[position])
        cluster.advance(rng.choice((1, 4_000)))
        assert {member.node_id for member in cluster.configuration.members} == {pod.node_id for pod in pods}
    assert {len(configuration.voters) for configuration in cluster.configurations.values()} == {3}


@pytest.mark.parametrize("seed", series(4, long=100))
def test_owner_that_has_responded_survives_any_restarts(client_addresses, seed):
    rng = random.Random(seed)
    cluster = EtcdMemberCluster()
    members = list(cluster.nodes.values())
    owner = rng.choice((cluster.await_leader(), *members))
    client_addresses[4] = owner.config.client_address
    node = cluster.start(4)
    close_raft_port(cluster, node)
    cluster.advance(rng.randrange(100, 1_500))
    for _ in range(rng.randrange(3)):
        restart(cluster, rng.sample([*members, node], rng.randint(1, 4)), rng.randrange(1, 4_000))
        cluster.advance(rng.randrange(1, 3_000))

    cluster.down.add(owner.node_id)
    restart(cluster, [each for each in (*members, node) if each is not owner], rng.randrange(1, 2_000))
    open_raft_port(cluster)
    await_voter(cluster, node)
    check_removals(cluster)
    assert [change.action for change in cluster.configuration.history] == ["added"]


@pytest.mark.parametrize("cut_ms", [1, 1_100, 2_000])
def test_owner_that_is_cut_off_only_from_the_leader_is_kept(client_addresses, cut_ms):
    cluster = EtcdMemberCluster()
    leader = cluster.await_leader()
    owner = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.can_reach = lambda *node_ids: set(node_ids) != {leader.node_id, owner.node_id}
    cluster.advance(cut_ms)
    client_addresses[4] = owner.config.client_address
    cluster.start(4)
    cluster.advance(8_000)
    check_removals(cluster)


def test_member_that_shares_its_address_is_not_replaced(client_addresses, caplog):
    client_addresses.update({3: BALANCER, 4: BALANCER, 6: BALANCER})
    cluster = EtcdMemberCluster(5)
    cluster.down |= {3, 4}
    cluster.advance(DOWNTIME_MS)
    join(cluster, 6)
    check_removals(cluster)
    assert "danube-raft members remove 3" in caplog.text


def test_reserved_node_replaces_no_owner(client_addresses):
    cluster = EtcdMemberCluster(5)
    assert cluster.change("add", 9, (peer_url(6),)) == ""
    cluster.down.add(3)
    client_addresses[6] = OWNED
    join(cluster, 6)
    check_removals(cluster)
    assert not cluster.configuration.reservations


def test_refutations_are_bounded_and_hidden_from_operators(client_addresses):
    cluster = EtcdMemberCluster()
    client_addresses[4] = OWNED
    for _ in range(MAX_STORED_REFUTATIONS + 2):
        node = cluster.start(4)
        close_raft_port(cluster, node)
        cluster.advance(500)
    assert len(cluster.configuration.history) == MAX_STORED_REFUTATIONS
    assert has_stored_refutation(cluster.configuration, node.node_id)
    code, _, history, *_ = cluster.call(cluster.newest_leader(), "member_history")
    assert (code, list(history)) == (0, [])


POD = peer.Join(VOTER, MEMBERS[3].raft_addr, MEMBERS[0].client_addr, ())


def test_late_message_of_a_dead_pod_refutes_nothing():
    node = SteppedConsensus()
    node.win_election()
    run_claim(node, 500, (1, 3), POD)
    assert run_claim(node, DOWNTIME_MS, (3, 4), POD) == {2, 3, 4}


def test_owner_that_replies_to_no_query_is_kept():
    node = SteppedConsensus()
    node.win_election()
    run_claim(node, 2_000, (1, 3), POD)
    assert run_claim(node, DOWNTIME_MS, (3, 4), POD) >= {1, 2, 3, 4}


def test_follower_keeps_an_owner_whose_refutation_no_leader_has_stored():
    node = SteppedConsensus()
    node.follow(1)
    for _ in range(20):
        node.receive_from_peer(1, peer.AppendEntries(1, 1, 1, 0, ()))
        node.receive_from_peer(4, POD)
        node.advance(100)
    node.win_election()
    assert run_claim(node, DOWNTIME_MS, (3, 4), POD) == {1, 2, 3, 4}


def test_exited_pod_is_not_added_after_its_successor():
    node = SteppedConsensus()
    node.win_election()
    run_claim(node, 800, (1, 3), POD)
    # Node 4 catches up and exits.
    run_claim(node, 100, (3, 4), POD)
    core = node.handler._state.core
    successor = Member(5, VOTER, "127.0.0.1:55", POD.client_addr)
    node.handler._discovery._member_changes.start_change(core, (*MEMBERS[1:3], successor), [], force=True, now=node.now)
    for _ in range(25):
        for sender in (3, 5):
            node.receive_from_peer(sender, peer.AppendReply(True, core.log.last_index, 0, 0, True))
        node.advance(100)
    assert set(core.configuration.voters) == {2, 3, 5}


def test_client_address_is_read_from_the_field_that_0_11_0_may_use():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(4, peer.Join(VOTER, MEMBERS[3].raft_addr, "", (), shared_client_addr=OWNED))
    assert node.handler._discovery._member_changes.joining_nodes[4].member.client_addr == OWNED


# ---------------------------------------------------------------- earlier IDs

CLAIM = peer.Join(VOTER, MEMBERS[3].raft_addr, MEMBERS[3].client_addr, (1,))


def run_claim(node, duration_ms, responder_ids, claim=CLAIM):
    """Let node 4 claim the ID of node 1 at the leader, while these nodes respond. Returns the member IDs."""
    for _ in range(duration_ms // 100):
        node.receive_from_peer(4, claim)
        for sender in responder_ids:
            last_index = node.handler.report(node.now)["last_index"]
            node.receive_from_peer(sender, peer.AppendReply(True, last_index, 0, 0, True))
        node.advance(100)
    return {row["node_id"] for row in node.handler.report(node.now)["members"]}


def test_node_replaces_its_earlier_id_at_another_address():
    node = SteppedConsensus()
    node.win_election()
    run_claim(node, 100, (1, 3))
    assert run_claim(node, DOWNTIME_MS, (3, 4)) == {2, 3, 4}


def test_copy_is_rejected_before_the_original_restarts():
    node = SteppedConsensus()
    node.win_election()
    run_claim(node, DOWNTIME_MS, (1, 3, 4))
    assert run_claim(node, DOWNTIME_MS, (3, 4)) == {1, 2, 3}
    assert was_removed(4, node.handler._state.core.membership.committed.configuration), "later leaders must know"


def test_copy_of_the_leader_is_rejected_by_the_next_leader():
    node = SteppedConsensus()
    node.follow(1)
    for _ in range(DOWNTIME_MS // 100):
        node.receive_from_peer(1, peer.AppendEntries(1, 1, 1, 0, ()))
        node.receive_from_peer(4, CLAIM)
        node.advance(100)
    node.win_election()
    assert run_claim(node, DOWNTIME_MS, (3, 4)) == {1, 2, 3}


def reject_copy(raft_address):
    """Return the leader that has rejected node 4, a copy of node 1 at this address, and its committed configuration."""
    leader = SteppedConsensus()
    leader.win_election()
    run_claim(leader, DOWNTIME_MS, (1, 3, 4), CLAIM._replace(raft_addr=raft_address))
    return leader, leader.handler._state.core.membership.committed.configuration


@pytest.mark.parametrize("host", [3, 4])
def test_rejected_copy_exits_and_names_the_original(host):
    """At a member's address too, where RaftStateLost would make it take another ID and repeat its claim."""
    _, configuration = reject_copy(MEMBERS[host - 1].raft_addr)
    copy = SteppedConsensus(host, replaces=(1,))
    discovery = copy.handler._discovery
    discovery._identity = discovery._identity._replace(node_id=4)
    discovery._nodes.remote_configuration = ConfigurationEntry(9, configuration)
    with pytest.raises(RemovedFromCluster, match=f"a copy of the data directory of {MEMBERS[0].raft_addr}"):
        copy.advance(3_000)


def test_rejected_copy_is_no_removal_of_the_member_at_its_address():
    address = MEMBERS[2].raft_addr
    _, configuration = reject_copy(address)
    assert was_removed(4, configuration)
    assert _find_removal(configuration, address) is None
    assert _find_last_change(configuration, address) is None
