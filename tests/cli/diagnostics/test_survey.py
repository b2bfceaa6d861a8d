"""`doctor` behind a service's name or a tunnel, where the advertised addresses do not resolve."""

import threading

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import NoConnection, PermissionDenied, Timeout, Unauthenticated
from danube_raft_cli.diagnostics import survey
from danube_raft_cli.diagnostics.checks import NOTE, OK, PROBLEM, WARNING, run_checks
from tests.support.host.fake_resolver import FakeResolver

NODE_IDS = (1, 2, 3)
ENDPOINTS = {node_id: f"127.0.0.{node_id}:7750" for node_id in NODE_IDS}
SERVICE = "service:7750"
QUOTA_BYTES = 512 << 20


class Cluster:
    """A client's view of three nodes, of which node 3 is the leader. The service's name leads a client to node 1."""

    def __init__(self, status):
        self.rows = [
            status["members"][0]
            | {"node_id": node_id, "client_addr": f"pod{node_id}:7750", "raft_addr": f"pod{node_id}:7650"}
            for node_id in NODE_IDS
        ]
        status = status | {"quota_bytes": QUOTA_BYTES, "configured_quota_bytes": QUOTA_BYTES, "members": self.rows}
        status |= {"memory_limit_bytes": 2 << 30, "on_container_layer": False, "leader_id": 3}
        status |= {"spare_voters": 1, "healthy_voter_ids": NODE_IDS}
        self.statuses = {
            node_id: status | {"node_id": node_id, "role": "leader" if node_id == 3 else "follower"}
            for node_id in NODE_IDS
        }
        self.routes = {endpoint: node_id for node_id, endpoint in ENDPOINTS.items()} | {SERVICE: 1}
        self.relay_error = None

    def lose_volumes_of_followers(self):
        self.statuses[3] |= {"role": "follower", "leader_id": 0}
        for row in self.rows[:2]:
            row["reachable"] = None
            self.routes[row["client_addr"]] = row["node_id"]
            self.statuses[row["node_id"]] |= {
                "node_id": 10 + row["node_id"], "leader_id": 0, "members": [], "applied_index": 0, "commit_index": 0,
                "feature_level": 9, "quota_bytes": 2 << 30, "digest_index": 0,
            }  # fmt: skip

    def status(self, endpoint):
        if endpoint not in self.routes:
            raise NoConnection("no connection")
        return self.statuses[self.routes[endpoint]]

    def diagnostics(self, endpoint):
        raise PermissionDenied("not for this test")

    def members(self):
        return self.statuses[1]["members"]

    def member_report(self, node_id, report, endpoint):
        if self.relay_error or report != "status":
            raise self.relay_error or PermissionDenied("not for this test")
        return self.statuses[node_id]

    def doctor(self, endpoint):
        return run_checks(survey.Surveyor(self, endpoint).collect())


@pytest.fixture
def cluster(live_node, monkeypatch):
    with MetadataStore(live_node.endpoint) as store:
        status = store.status()
    FakeResolver(monkeypatch).addresses["service"] = [f"127.0.0.{node_id}" for node_id in NODE_IDS]
    return Cluster(status)


def levels(results, check):
    return [result.level for result in results if result.check == check]


@pytest.mark.parametrize("endpoint", [SERVICE, ENDPOINTS[1]])
def test_healthy_cluster_with_unresolvable_addresses_gets_only_notes(cluster, endpoint):
    results = cluster.doctor(endpoint)
    assert {result.level for result in results} == {NOTE, OK}
    assert levels(results, "nodes") == [NOTE, NOTE, NOTE, OK]


def test_fault_of_a_node_behind_the_tunnel_is_found(cluster):
    cluster.statuses[2]["low_space"] = True
    (problem,) = (result for result in cluster.doctor(ENDPOINTS[1]) if result.level == PROBLEM)
    assert problem.text.startswith("pod2:7750: no space")


@pytest.mark.parametrize(
    ("port_state", "relay_error", "level"),
    [
        (survey.UNREACHABLE, None, NOTE),
        (survey.CONNECTION_REFUSED, None, WARNING),
        (survey.DNS_LOOKUP_FAILED, PermissionDenied("not an admin"), WARNING),
        (survey.CONNECTION_REFUSED, PermissionDenied("not an admin"), WARNING),
        (survey.DNS_LOOKUP_FAILED, Timeout("an old node"), WARNING),
        (survey.CONNECTION_REFUSED, Timeout("still starting"), PROBLEM),
    ],
)
def test_level_for_a_member_that_only_the_leader_reaches(cluster, monkeypatch, port_state, relay_error, level):
    monkeypatch.setattr(survey, "_test_port", lambda _: port_state)
    cluster.relay_error = relay_error
    results = cluster.doctor(ENDPOINTS[3])
    assert [result.level for result in results if result.text.startswith("pod2:7750")] == [level]
    assert levels(results, "majority") == [OK]


def test_member_that_the_leader_has_lost_is_a_problem(cluster):
    cluster.rows[1]["reachable"] = False
    (problem,) = (result for result in cluster.doctor(ENDPOINTS[1]) if result.level == PROBLEM)
    assert problem.text.startswith("pod2:7750 is not responding: the leader cannot reach it")


def test_survivor_is_found_among_the_addresses_of_a_name(cluster):
    cluster.lose_volumes_of_followers()
    results = cluster.doctor(SERVICE)
    assert results[0].text == "1 of 3 voters are healthy (quorum is 2): the cluster cannot accept writes"
    assert f"--consistency stale --endpoints {ENDPOINTS[3]}" in results[0].step
    assert sum("that node is empty" in result.text for result in results) == 2
    assert any("of 512 MiB" in result.text for result in results)
    assert levels(results, "versions") == [OK]


def test_empty_node_yields_no_finding_about_the_cluster(cluster):
    cluster.lose_volumes_of_followers()
    problem, *other_results = cluster.doctor(ENDPOINTS[1])
    assert (problem.level, "cannot report on the cluster" in problem.text) == (PROBLEM, True)
    assert [(result.check, result.level) for result in other_results] == [("rights", NOTE), ("versions", OK)]


@pytest.mark.parametrize("endpoint", [SERVICE, ENDPOINTS[3]], ids=["endpoint", "member"])
def test_second_cluster_is_reported_with_the_size_of_each(cluster, endpoint):
    cluster.routes["pod2:7750"] = 2
    cluster.rows[1]["reachable"] = False
    cluster.statuses[2] |= {"cluster_id": 77, "node_id": 12, "keys": 5_000}
    (result,) = (result for result in cluster.doctor(endpoint) if result.check == "clusters")
    assert result.level == PROBLEM
    assert "cluster 77 (keys: 5,000) at pod2:7750" in result.text
    assert "at pod1:7750, pod3:7750" in result.text


def test_endpoint_that_rejects_the_access_key_is_not_ignored(cluster, monkeypatch):
    def status(endpoint):
        if endpoint == "other:7750":
            raise Unauthenticated("rejected")
        return Cluster.status(cluster, endpoint)

    monkeypatch.setattr(cluster, "status", status)
    assert levels(cluster.doctor(f"{SERVICE},other:7750"), "clusters") == [WARNING]


def test_slow_dns_is_blamed_instead_of_the_node(live_node, monkeypatch):
    resolver = FakeResolver(monkeypatch)
    resolver.addresses["slow"], resolver.blocked["slow"], resolver.block_s = ["127.0.0.1"], threading.Event(), 0.02
    monkeypatch.setattr(survey, "SLOW_LOOKUP_MS", 10)
    name = live_node.endpoint.replace("127.0.0.1", "slow")

    class Store(MetadataStore):
        def status(self, endpoint=None):
            if endpoint == name:
                raise NoConnection("timed out")
            return super().status(endpoint)

    with Store(live_node.endpoint) as store:
        results = run_checks(survey.Surveyor(store, name).collect())
    assert (levels(results, "network"), levels(results, "nodes")) == ([WARNING], [OK])


def test_new_leader_gets_time_to_count_the_voters(cluster, monkeypatch):
    settled_status = cluster.statuses[3]
    cluster.statuses[3] = settled_status | {"spare_voters": -1, "healthy_voter_ids": [3]}
    monkeypatch.setattr(survey.time, "sleep", lambda _: cluster.statuses.update({3: settled_status}))
    assert levels(cluster.doctor(SERVICE), "majority") == [OK]


def test_doctor_blames_the_replaced_majority(cluster):
    recovered = cluster.statuses[1]
    old_id = recovered["cluster_id"]
    recovered |= {"cluster_id": old_id + 1, "replaced_cluster_ids": [old_id], "members": cluster.rows[:1]}
    recovered |= {"role": "leader", "leader_id": 1, "healthy_voter_ids": [1], "spare_voters": 0}
    problems = "\n".join(finding.text for finding in cluster.doctor(SERVICE) if finding.level == PROBLEM)
    assert f"a recovery has replaced cluster {old_id}" in problems
    assert ENDPOINTS[2] in problems
    assert ENDPOINTS[1] not in problems
    assert "pod1" not in problems
