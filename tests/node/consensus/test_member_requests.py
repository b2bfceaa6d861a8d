"""A membership request changes exactly the members that it names, and nothing if it is rejected.

The requests are repeated unchanged until they are done, as the simplest client does.
"""

import random
from dataclasses import replace

import pytest

from danube_raft import errors
from danube_raft.node.consensus.membership.address_claims import OwnAddressClaim
from danube_raft.node.handler import FromPeer
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, VOTER
from tests.support.stepped import etcd_member_cluster
from tests.support.stepped.etcd_member_cluster import TRANSIENT_CODES, EtcdMemberCluster, host_config, peer_url
from tests.support.suite.seeds import series

NEW = "host9:2380"
SEEDS = ("host1:2380", "host2:2380")
MAX_REQUESTS = 300


class Cluster(EtcdMemberCluster):
    """A stepped node has no bootstrap phase, so a stand-in replies to queries until a leader invites it."""

    def __init__(self, monkeypatch, size=3):
        self.settings_by_host = {}
        self._waiting_hosts = {}
        monkeypatch.setattr(etcd_member_cluster, "host_config", self._configure)
        super().__init__(size, seed_nodes=SEEDS)
        self.change("transfer", 1)

    def _configure(self, host, **settings):
        return replace(host_config(host, **settings), **self.settings_by_host.get(host, {}))

    def await_invitation(self, host, **settings):
        self.settings_by_host[host] = settings
        self._waiting_hosts = {f"host{host}:2380": (host, next(self._node_ids))}

    def _forward_queries(self, node):
        for address, _, message in node.queries:
            if address not in self._waiting_hosts:
                continue
            host, node_id = self._waiting_hosts[address]
            if isinstance(message, peer.GetNodeInfo):
                config = self._configure(host)
                info = peer.NodeInfo(node_id, 0, config.raft_address, config.client_address, SEEDS, False, 0, 1)
                node.queue_query_reply(FromPeer((address.encode(),), peer.Header(0, node_id, 0, 0, 0), info))
            elif isinstance(message, peer.Invite):
                del self._waiting_hosts[address]
                self.start(host, node_id, learner=message.kind == LEARNER)
        return super()._forward_queries(node)

    def stop(self, host):
        self.down.add(self.node_by_host[host].node_id)

    def request(self, *arguments, host=None):
        """Send a request to the leader or to `host` until it ends. Returns its error message, or "" if it is done."""
        for _ in range(MAX_REQUESTS):
            node = self.node_by_host[host] if host else self.until(self.newest_leader)
            code, _, result, *_ = self.call(node, "change_members", *arguments)
            self.advance(50)
            if code and code not in TRANSIENT_CODES:
                return result
            if not code and result["done"]:
                return ""
        raise AssertionError(f"{arguments} does not end: {result}")

    def read_kinds(self):
        """The kind of each member by host, after any change that is still under way."""
        self.advance(3_000)
        return {int(member.raft_addr[4:-5]): member.kind for member in self.configuration.members}


@pytest.fixture
def cluster(monkeypatch):
    return Cluster(monkeypatch)


def voters(*hosts):
    return dict.fromkeys(hosts, VOTER)


@pytest.mark.parametrize("downtime_ms", [1, 5_000])
def test_add_rejects_client_address_of_stopped_member(cluster, downtime_ms):
    cluster.await_invitation(9, client_advertise="host3:7750")
    cluster.stop(3)
    cluster.advance(downtime_ms)
    message = cluster.request("add", NEW)
    assert "host3:7750 duplicates" in message
    assert "--replace host3:2380" in message
    assert cluster.read_kinds() == voters(1, 2, 3)

    cluster.down.clear()
    cluster.advance(1_000)
    assert cluster.request("add", NEW) == ""
    assert cluster.read_kinds() == voters(1, 2, 3, 9)


@pytest.mark.parametrize("new_node", ["invited", "invited, of 0.11.0", "joining"])
@pytest.mark.parametrize(
    ("learner", "old_name", "expected"),
    [
        (True, "", voters(1, 2, 3) | {9: LEARNER}),
        (False, "host2:2380", voters(1, 3, 9)),
        (False, "host3:2380", voters(1, 2, 9)),
        (False, "host3:7750", voters(1, 2, 9)),
        (True, "3", voters(1, 2) | {9: LEARNER}),
    ],
)
def test_options_of_add_override_client_address(cluster, monkeypatch, new_node, learner, old_name, expected):
    cluster.stop(3)
    if new_node == "joining":
        cluster.settings_by_host[9] = {"client_advertise": "host3:7750", "join": True}
        cluster.start(9)
        cluster.advance(200)
    else:
        cluster.await_invitation(9, client_advertise="host3:7750")
    if new_node.endswith("0.11.0"):
        monkeypatch.setattr(OwnAddressClaim, "build_join", lambda _self, _configurations, join, _now: join)
    assert cluster.request("add", NEW, learner, old_name) == ""
    assert cluster.read_kinds() == expected


def test_add_only_waits_for_pod_that_joins_on_its_own(cluster):
    cluster.stop(3)
    cluster.settings_by_host[9] = {"client_advertise": "host3:7750", "join": True}
    cluster.start(9)
    assert cluster.request("add", NEW) == ""
    assert cluster.read_kinds() == voters(1, 2, 9)


@pytest.mark.parametrize("host", [4, 9], ids=["new disk", "invited by an earlier leader"])
def test_node_without_join_replaces_no_owner(monkeypatch, host):
    cluster = Cluster(monkeypatch, 5)
    cluster.stop(3)
    cluster.settings_by_host[host] = {"client_advertise": "host3:7750"}
    node_id = cluster.start(host).node_id
    cluster.until(lambda: node_id in cluster.configuration.voters)
    assert cluster.read_kinds() == voters(1, 2, 3, 4, 5, host)


def test_add_rejects_address_that_node_does_not_advertise(cluster):
    cluster.await_invitation(9, raft_advertise="other:2380")
    assert "it advertises other:2380" in cluster.request("add", NEW)
    assert cluster.read_kinds() == voters(1, 2, 3)


def test_learner_is_rejected_at_address_reserved_for_voter(cluster):
    assert cluster.change("add", 9, (peer_url(9),)) == ""
    assert "reserved it for a voter" in cluster.request("add", NEW, True)


def test_learner_is_not_added_if_replaced_voter_must_stay(cluster):
    cluster.await_invitation(9)
    cluster.stop(3)
    cluster.advance(3_000)
    assert "2 of 2 voters must be reachable" in cluster.request("add", NEW, True, "2")
    assert cluster.read_kinds() == voters(1, 2, 3)


def test_repeated_replacement_rejects_mistyped_member(cluster):
    cluster.await_invitation(9)
    assert cluster.request("add", NEW, False, "host3:7750") == ""
    assert cluster.request("add", NEW, False, "host3:7750") == ""
    assert "typo:7750 is not a member" in cluster.request("add", NEW, False, "typo:7750")


def test_removal_spares_member_whose_client_address_is_the_name(cluster):
    cluster.await_invitation(9, client_advertise="host3:2380")
    assert cluster.request("add", NEW) == ""
    assert cluster.request("remove", "host3:2380") == ""
    assert cluster.read_kinds() == voters(1, 2, 9)


def test_member_id_of_etcdctl_names_a_member(cluster):
    assert cluster.change("add", 0x8E9E05C52164694D, (peer_url(9),), learner=True) == ""
    cluster.start(9)
    assert cluster.read_kinds()[9] == LEARNER
    assert cluster.request("promote", "8e9e05c52164694d") == ""
    assert cluster.read_kinds() == voters(1, 2, 3, 9)
    assert cluster.request("remove", "8e9e05c52164694d") == ""
    assert cluster.read_kinds() == voters(1, 2, 3)


@pytest.mark.parametrize("host", [1, 3], ids=["leader", "follower"])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_removed_node_reports_success_before_it_exits(cluster, host, is_replaced):
    cluster.await_invitation(9)
    name = f"host{host}:2380"
    arguments = ("add", NEW, False, name) if is_replaced else ("remove", name)
    assert cluster.request(*arguments, host=host) == ""
    assert host not in cluster.read_kinds()
    cluster.until(lambda: host in cluster.down)


def test_replacement_of_replaced_member_is_no_member_not_found(cluster):
    """A client would report that error as it is, although its earlier request may have invited the new node."""
    cluster.await_invitation(9)
    assert cluster.request("add", NEW, False, "3") == ""
    code, *_ = cluster.call(cluster.newest_leader(), "change_members", "add", "host8:2380", False, "3")
    assert code == errors.Rejected.code


def draw_name(rng, cluster, host):
    node = cluster.node_by_host[host]
    return rng.choice((str(node.node_id), node.config.raft_address, node.config.client_address))


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(10, long=200))
def test_random_requests_change_only_what_they_name(monkeypatch, seed):
    rng = random.Random(seed)
    cluster = Cluster(monkeypatch, 4)
    model = voters(1, 2, 3, 4)
    for new_host in range(5, 13):
        host, stopped_host, copied_host = (rng.choice(sorted(model)) for _ in range(3))
        stopped_id = cluster.node_by_host[stopped_host].node_id
        if list(model.values()).count(VOTER) >= 3 and rng.random() < 0.5:
            cluster.down.add(stopped_id)
            cluster.advance(rng.choice((1_500, 4_000)))

        name = draw_name(rng, cluster, host)
        action = rng.choice(("add", "add", "add", "remove", "promote", "demote"))
        expected = dict(model)
        if action == "add":
            copied_address = cluster.node_by_host[rng.choice((stopped_host, copied_host))].config.client_address
            cluster.await_invitation(new_host, client_advertise=rng.choice((copied_address, f"host{new_host}:7750")))
            is_learner, old_name = rng.random() < 0.4, rng.choice(("", name))
            error = cluster.request("add", f"host{new_host}:2380", is_learner, old_name)
            expected[new_host] = LEARNER if is_learner else VOTER
            if old_name:
                del expected[host]
        else:
            error = cluster.request(action, name)
            expected[host] = LEARNER if action == "demote" else VOTER
            if action == "remove":
                del expected[host]

        cluster.down.discard(stopped_id)
        model = model if error else expected
        assert cluster.read_kinds() == model, (action, name, error)
