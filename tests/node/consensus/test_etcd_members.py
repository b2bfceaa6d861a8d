"""The table of etcd's members and its reservations, on the real handlers of a stepped cluster."""

import random

import pytest

from danube_raft.node.consensus.membership.etcd_member_requests import MAX_RESERVATIONS, WAITING_FOR_CATCH_UP_MESSAGE
from danube_raft.node.etcd_members import list_members
from danube_raft.wire.cluster_operations import (
    INVALID_MEMBER_URLS,
    NOT_A_LEARNER,
    TOO_MANY_LEARNERS,
    TOO_MANY_RESERVATIONS,
)
from tests.support.stepped.etcd_member_cluster import EtcdMemberCluster, peer_url
from tests.support.suite.seeds import series

NEW_ID = (1 << 64) - 1
HOSTS = range(1, 7)


def add(cluster, host, member_id=NEW_ID, learner=False):
    return cluster.change("add", member_id, (peer_url(host),), learner)


def await_join(cluster, node):
    cluster.until(lambda: cluster.configuration.member(node.node_id) and not cluster.configuration.outgoing)


def test_single_node_keeps_its_quorum_until_new_member_catches_up():
    cluster = EtcdMemberCluster(1)
    assert add(cluster, 2) == ""
    unstarted = {"member_id": NEW_ID, "node_id": 0, "name": "", "peer_urls": (peer_url(2),), "client_urls": ()}
    assert cluster.members()[NEW_ID] == unstarted | {"is_learner": False}
    node = cluster.start(2)
    cluster.partitioned.add(node.node_id)
    cluster.advance(5_000)
    assert cluster.configuration.voters == (1,)
    assert cluster.call(cluster.nodes[1], "get", "/a")[0] == 0
    cluster.partitioned.clear()
    await_join(cluster, node)
    assert cluster.configuration.voters == (1, node.node_id)
    started = {"node_id": node.node_id, "name": "name2", "client_urls": ("http://host2:2379",), "is_learner": False}
    assert cluster.members()[NEW_ID] == unstarted | started
    cluster.check_invariants()


def test_node_whose_reservation_was_removed_joins_only_after_another_add(caplog):
    cluster = EtcdMemberCluster()
    add(cluster, 4)
    node = cluster.start(4)
    cluster.partitioned.add(node.node_id)
    assert cluster.change("remove", NEW_ID) == ""
    cluster.partitioned.clear()
    cluster.advance(5_000)
    assert list(cluster.members()) == [1, 2, 3]
    assert caplog.text.count("its reservation was removed") == 1
    add(cluster, 4, member_id=44)
    await_join(cluster, node)
    assert cluster.members()[44]["node_id"] == node.node_id


def test_wiped_member_keeps_its_member_id_under_a_new_node_id():
    cluster = EtcdMemberCluster()
    urls = ("http://other:1", peer_url(2))
    assert cluster.change("update", 2, urls) == ""
    before = cluster.members()
    node = cluster.start(2)
    await_join(cluster, node)
    assert cluster.members() == before | {2: before[2] | {"node_id": node.node_id, "peer_urls": urls}}
    assert sorted(cluster.configuration.voters) == [1, 3, node.node_id]
    assert node.status()["etcd_member_id"] == 2


def test_promote_needs_a_learner_that_has_joined():
    cluster = EtcdMemberCluster()
    add(cluster, 4, member_id=44, learner=True)
    add(cluster, 5, member_id=55)
    assert [cluster.change("promote", member_id) for member_id in (44, 55)] == [WAITING_FOR_CATCH_UP_MESSAGE] * 2
    assert cluster.change("promote", 1) == NOT_A_LEARNER
    node = cluster.start(4)
    await_join(cluster, node)
    assert cluster.configuration.voters == (1, 2, 3)
    assert cluster.change("promote", 44) == ""
    assert cluster.configuration.voters == (1, 2, 3, node.node_id)


def test_add_rejects_bad_urls_and_enforces_limits():
    cluster = EtcdMemberCluster(1, etcd_max_learners=1)
    for url in ("ftp://host2:1", "http://host2", "http://0.0.0.0:1", "http://host2:0"):
        assert cluster.change("add", NEW_ID, (url,)) == INVALID_MEMBER_URLS
    assert cluster.change("add", NEW_ID, ("http://HOST1:2380",)) == "another member has the address host1:2380"
    assert [add(cluster, host, host, learner=True) for host in (2, 3)] == ["", TOO_MANY_LEARNERS]
    outcomes = [add(cluster, host, host) for host in range(3, 3 + MAX_RESERVATIONS)]
    assert outcomes == [""] * (MAX_RESERVATIONS - 1) + [TOO_MANY_RESERVATIONS]
    assert cluster.configuration.voters == (1,)


def test_restarted_node_lists_members_without_a_quorum():
    cluster = EtcdMemberCluster()
    add(cluster, 4)
    cluster.advance(1_000)
    cluster.down |= {2, 3}
    cluster.nodes[1].power_loss()
    cluster.advance(3_000)
    status = cluster.nodes[1].status()
    assert (status["leader_id"], list(status["etcd_members"])) == (0, list(cluster.members().values()))


def test_table_arrives_in_a_snapshot_and_survives_a_restart():
    cluster = EtcdMemberCluster(snapshot_log_bytes=100, snapshot_tail_entries=0, snapshot_backoff_max_ms=10)
    leader = cluster.until(cluster.newest_leader)
    follower = next(node for node in cluster.running_nodes() if node is not leader)
    cluster.partitioned.add(follower.node_id)
    assert add(cluster, 4, learner=True) == ""
    assert cluster.change("update", leader.node_id, (peer_url(leader.node_id), peer_url(9))) == ""
    table_index, members = max(cluster.configurations), list_members(cluster.configuration)
    assert follower.status()["etcd_members"] != members

    def has_purged_the_table():
        assert cluster.call(leader, "put", "/a", b"x" * 1_000)[0] == 0
        return leader.status()["purged_index"] > table_index

    cluster.until(has_purged_the_table)
    cluster.partitioned.clear()
    cluster.until(lambda: follower.machine.applied_index > table_index)
    assert follower.status()["etcd_members"] == members
    cluster.partitioned.add(follower.node_id)
    follower.power_loss()
    assert follower.status()["etcd_members"] == members


class Operator:
    """Makes random changes while leaders fail, and tracks the members that must result."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.cluster = EtcdMemberCluster()
        self.members = {host: {"host": host, "peer_urls": (peer_url(host),), "is_learner": False} for host in (1, 2, 3)}
        self.started_ids = {1, 2, 3}
        self._heal_at = 0

    def maybe_fail_leader(self):
        """Run part of a request, and then sometimes restart or partition the leader."""
        cluster = self.cluster
        for _ in range(self.random.randrange(6)):
            cluster.step()
        if cluster.now >= self._heal_at:
            cluster.partitioned.clear()
            if self.random.random() < 0.15 and (leader := cluster.newest_leader()):
                self._heal_at = cluster.now + self.random.randrange(4_000)
                if self.random.random() < 0.5:
                    leader.power_loss()
                else:
                    cluster.partitioned.add(leader.node_id)

    def change(self, *arguments):
        """Make a change. Partitions end when no leader is left, because a cluster of two would wait forever."""

        def between_requests():
            self.maybe_fail_leader()
            if self.cluster.partitioned and len(self.cluster.configuration.voters) < 3:
                self.cluster.partitioned.clear()

        return self.cluster.change(*arguments, between_requests=between_requests)

    def add(self, _member_id):
        host, is_learner = self.random.choice(HOSTS), self.random.random() < 0.4
        member_id, urls = self.random.randrange(1 << 32, 1 << 64), (peer_url(host),)
        is_free = host not in [member["host"] for member in self.members.values()]
        assert (self.change("add", member_id, urls, is_learner) == "") == is_free
        if is_free:
            self.members[member_id] = {"host": host, "peer_urls": urls, "is_learner": is_learner}

    def update(self, member_id):
        member = self.members[member_id]
        member["peer_urls"] = (f"http://alias{self.random.getrandbits(40)}:1", peer_url(member["host"]))
        assert self.change("update", member_id, member["peer_urls"]) == ""

    def remove(self, member_id):
        outcome = self.change("remove", member_id)
        assert not outcome or "must be reachable" in outcome or "the last voter" in outcome
        if not outcome:
            node = self.cluster.node_by_host.pop(self.members.pop(member_id)["host"], None)
            self.cluster.down |= {node.node_id} if node else set()
            self.started_ids.discard(member_id)

    def promote(self, member_id):
        member = self.members[member_id]
        if self.change("promote", member_id) == "":
            assert member_id in self.started_ids
            member["is_learner"] = False

    def start(self, member_id):
        """Start a reserved member, or wipe a member if the other voters have a quorum without it."""
        if member_id in self.started_ids:
            self.converge()
            if len(self.cluster.configuration.voters) < 3:
                return
        is_wiped = member_id in self.started_ids
        self.cluster.start(self.members[member_id]["host"])
        self.started_ids.add(member_id)
        for _ in range(self.random.randrange(4)):
            self.maybe_fail_leader()
            self.cluster.advance(50)
        if is_wiped:
            self.converge()

    def converge(self):
        """Wait until every node lists exactly the expected members."""
        cluster = self.cluster
        cluster.partitioned.clear()
        expected = []
        for member_id, member in sorted(self.members.items()):
            host, is_started = member["host"], member_id in self.started_ids
            expected.append(
                {
                    "member_id": member_id,
                    "node_id": cluster.node_by_host[host].node_id if is_started else 0,
                    "name": f"name{host}" if is_started else "",
                    "peer_urls": member["peer_urls"],
                    "client_urls": (f"http://host{host}:2379",) if is_started else (),
                    "is_learner": member["is_learner"],
                }
            )
        cluster.until(lambda: all(list(node.status()["etcd_members"]) == expected for node in cluster.running_nodes()))
        cluster.until(lambda: not cluster.configuration.outgoing)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(3, long=40))
def test_random_changes_with_leader_failures_match_the_model(seed):
    operator = Operator(seed)
    actions = [operator.add, operator.start] * 2 + [operator.update, operator.remove, operator.promote]
    for _ in range(25):
        operator.random.choice(actions)(operator.random.choice(sorted(operator.members)))
        operator.cluster.check_invariants()
    operator.converge()
    operator.cluster.check_invariants()


@pytest.mark.basic
@pytest.mark.slow
def test_member_follows_its_updated_url_once_it_listens_there():
    cluster = EtcdMemberCluster(etcd_access_rules=True)
    node = cluster.nodes[1 + cluster.until(cluster.newest_leader).node_id % 3]

    def stored_addresses():
        return cluster.configuration.member(node.node_id).raft_addr, cluster.configuration.peer_urls(node.node_id)

    for host in (7, 8):
        old_address, _ = stored_addresses()
        assert cluster.change("update", node.node_id, (peer_url(host),)) == ""
        cluster.advance(6_000)
        assert stored_addresses() == (old_address, (peer_url(host),))
        cluster.listen_addresses[node.node_id] = f"host{host}:2380"
        cluster.advance(6_000)
        assert stored_addresses() == (f"host{host}:2380", (peer_url(host),))
    node.log.close()
    node.boot()
    node.settle()
    assert node.consensus._discovery._address == "host8:2380", "the move needs no second query"
    cluster.advance(6_000)
    assert stored_addresses() == ("host8:2380", (peer_url(8),))


def test_native_node_keeps_its_advertised_address_after_an_update():
    cluster = EtcdMemberCluster()
    cluster.listen_addresses[2] = "host7:2380"
    assert cluster.change("update", 2, (peer_url(7),)) == ""
    cluster.advance(6_000)
    assert cluster.configuration.member(2).raft_addr == "host2:2380"


def test_another_spelling_of_a_used_address_is_rejected():
    cluster = EtcdMemberCluster(1)
    assert "another member has the address host1:2380" in cluster.change("add", NEW_ID, ("https://HOST1.:02380",))
