"""`danube-raft doctor` and `top`: findings for a real node, and for responses with one injected fault."""

import copy
import re
import socket
import time
from types import SimpleNamespace

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import NoConnection, Unauthenticated
from danube_raft_cli.diagnostics import availability, checks, top
from danube_raft_cli.diagnostics.availability import explain_missing_quorum
from danube_raft_cli.diagnostics.survey import (
    CONNECTION_REFUSED,
    DNS_LOOKUP_FAILED,
    PORT_OPEN,
    UNREACHABLE,
    Survey,
    Surveyor,
)
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import embedded_node, until


@pytest.fixture(scope="module")
def surveyed_node(live_node):
    """The survey result of a real node."""
    with MetadataStore(live_node.endpoint) as store:
        return Surveyor(store, live_node.endpoint).collect().nodes[0]


@pytest.fixture
def healthy_survey(surveyed_node):
    """A survey of three healthy nodes, with host1 as the leader."""
    nodes = [copy.deepcopy(surveyed_node) for _ in range(3)]
    for number, node in enumerate(nodes, 1):
        node.member |= {
            "node_id": number,
            "client_addr": f"host{number}:7750",
            "raft_addr": f"host{number}:7650",
        }
        node.status |= {"node_id": number, "leader_id": 1, "role": "leader" if number == 1 else "follower"}
        node.status |= {"memory_limit_bytes": 1 << 35, "on_container_layer": False}
        node.diagnostics |= {
            "syncs": [(0, 10, 20, 3)],
            "requests": [],
            "sync_waits_ms": 0,
            "memory_left_bytes": 1 << 34,
        }
        node.diagnostics |= {"descriptors": 30, "descriptors_max": 1_024}
        # Without these fields, as for a user who is no admin, `doctor` counts the healthy voters itself.
        del node.status["spare_voters"], node.status["healthy_voter_ids"]
        node.clock_offset_ms = node.round_trip_ms = 1
    return Survey(nodes)


def election_report(*rows, code="other"):
    return {"elections": rows, "election_codes": [(code, text.startswith("this node")) for *_, text in rows]}


def problems_and_warnings(survey):
    return [finding for finding in checks.run_checks(survey) if finding.level in (checks.PROBLEM, checks.WARNING)]


@pytest.mark.parametrize(("table", "check"), [("session_table", "sessions"), ("read_table", "reads")])
@pytest.mark.parametrize(("count", "level"), [(9_000, checks.WARNING), (10_000, checks.PROBLEM)])
def test_full_table_is_reported_with_its_largest_holder(healthy_survey, table, check, count, level):
    usage = {"count": count, "limit": 10_000, "top_holder": "user a", "top_count": 8_000}
    healthy_survey.leader.diagnostics[table] = usage
    (finding,) = problems_and_warnings(healthy_survey)
    assert (finding.check, finding.level) == (check, level)
    assert finding.text.endswith("user a holds 8,000")


@pytest.mark.parametrize(("store_mib", "advises_quota"), [(10, True), (150, False)])
def test_oversized_quota_is_reported_once_with_safe_advice(healthy_survey, store_mib, advises_quota):
    for node, limit_mib in zip(healthy_survey.nodes, (500, 400, 500), strict=True):
        node.status |= {"memory_limit_bytes": limit_mib << 20, "state_memory_bytes": store_mib << 20}
    (finding,) = problems_and_warnings(healthy_survey)
    assert re.search(r"host2.*limit of 400 MiB.*host1.*host3", finding.text)
    assert ("quota set 142MiB" in str(finding)) == advises_quota


@pytest.mark.parametrize("history_percent", [10, 97])
def test_nearly_full_store_names_history_only_if_it_dominates(healthy_survey, history_percent):
    for node in healthy_survey.nodes:
        node.status |= {"state_bytes": 1_900_000_000, "history_bytes": 19_000_000 * history_percent}
    (finding,) = (finding for finding in problems_and_warnings(healthy_survey) if finding.check == "space")
    assert ("% of the store is history" in finding.text) == (history_percent == 97)
    assert ("delete keys" in str(finding)) == (history_percent == 10)


@pytest.mark.parametrize(
    "status",
    [
        {"quota_bytes": 600_000, "history_max_bytes": 1},
        {"full": True},
        {"memory_capacity_bytes": 600_000, "memory_node_id": 1},
        {"low_memory": True},
    ],
)
def test_store_that_is_mostly_leases_gets_advice_on_leases(healthy_survey, status):
    for node in healthy_survey.nodes:
        node.status |= {"leases": 24_000, "state_bytes": 576_041, "state_memory_bytes": 12 << 20, **status}
    findings = str(problems_and_warnings(healthy_survey))
    assert "most of the store is leases" in findings
    assert not re.search("delete (unused )?keys", findings)


@pytest.mark.parametrize(
    ("process_mib", "left_mib", "pids", "advises_restart"),
    [(560, 87, (1, 2), True), (560, 4_000, (1, 2), False), (400, 87, (1, 2), False), (560, 87, (1, 1), False)],
)
def test_restart_is_advised_only_for_missing_memory_that_it_returns(
    healthy_survey, process_mib, left_mib, pids, advises_restart
):
    node = healthy_survey.nodes[1]
    node.status |= {"state_memory_bytes": 351 << 20, "pids": dict(zip(("kv", "log"), pids, strict=True))}
    node.diagnostics |= {"memory_bytes": process_mib << 20, "memory_left_bytes": left_mib << 20}
    assert ("only a restart returns" in str(problems_and_warnings(healthy_survey))) == advises_restart


def test_data_on_a_container_layer_is_a_warning(healthy_survey):
    healthy_survey.nodes[1].status["on_container_layer"] = True
    (finding,) = problems_and_warnings(healthy_survey)
    assert (finding.check, finding.level) == ("volumes", checks.WARNING)
    assert re.search("host2.*writable layer", finding.text)


def test_voter_that_gets_only_small_packets_is_not_healthy(healthy_survey):
    healthy_survey.nodes[0].diagnostics["unresponsive_voters"] = [3]
    node, quorum = (finding.text for finding in problems_and_warnings(healthy_survey))
    assert quorum.startswith("2 of 3 voters are healthy")
    assert node == "host3:7750 responds to the leader's heartbeats, but not to large messages"


@pytest.mark.parametrize(
    ("keys", "third_keys", "third_admin", "level", "text"),
    [
        ("n", "n", "a", "ok", "the same cluster key"),
        ("no", "no", "a", "note", "the same two cluster keys"),
        ("n", "", "", "note", "host3:7750 were not checked"),
        ("on", "o", "a", "warning", "; 'o' on host3"),
        ("no", "on", "a", "warning", "; 'o' and 'n' on host3"),
        ("n", "no", "a", "warning", "; 'n' and 'o' on host3"),
        ("n", "n", "b", "warning", "admin.key"),
        ("no", "o", "a", "problem", "cannot connect"),
        ("n", "on", "a", "problem", "cannot connect"),
    ],
)
def test_member_with_other_cluster_keys_is_named(healthy_survey, keys, third_keys, third_admin, level, text):
    for node in healthy_survey.nodes:
        node.diagnostics |= {"client_port_keys": list(keys), "admin_keys": ["a"]}
    healthy_survey.nodes[2].diagnostics |= {"client_port_keys": list(third_keys), "admin_keys": list(third_admin)}
    healthy_survey.nodes[0].diagnostics["unresponsive_voters"] = [3]
    healthy_survey.failed_links = [("host2:7750", "host3:7750")]
    results = checks.run_checks(healthy_survey)
    (finding,) = (result for result in results if result.check == "cluster key")
    assert finding.level == level
    assert text in finding.text
    assert ("MTU" in str(results)) == (level != "problem")


def test_healthy_cluster_has_no_problems_or_warnings(healthy_survey):
    assert not problems_and_warnings(healthy_survey)
    assert "3 of 3 voters are healthy (quorum is 2): the cluster tolerates 1 failure" in [
        finding.text for finding in checks.run_checks(healthy_survey)
    ]


@pytest.mark.parametrize(
    ("part", "fault", "check", "level", "expected_text"),
    [
        ("diagnostics", {"connections_max": 30}, "descriptors", "problem", "rejects new clients at 30"),
        ("diagnostics", {"etcd_connections": 9, "etcd_connections_max": 10}, "etcd port", "warning", "at 10"),
        ("diagnostics", {"syncs": [(0, 10, 1_500, 400)]}, "disk", "problem", "takes 150 ms"),
        (
            "diagnostics",
            {"syncs": [(60_000, 10, 9_000, 900), (0, 10, 300, 40)]},
            "disk",
            "warning",
            "takes 30 ms",
        ),
        ("diagnostics", {"sync_waits_ms": 1_400}, "disk", "problem", "still pending after 1.4 s"),
        ("diagnostics", {"requests": [(0, 9, 0, 2, 1_600, 900)]}, "writes", "problem", "takes 800 ms"),
        ("diagnostics", {"memory_left_bytes": 5 << 20}, "memory", "problem", "5.0 MiB of memory available"),
        (
            "status",
            {"memory_limit_bytes": 400 << 20},
            "memory",
            "warning",
            "does not fit in the memory limit of 400 MiB",
        ),
        (
            "status",
            {"memory_node_id": 2, "memory_capacity_bytes": 50 << 20, "state_bytes": 45 << 20},
            "memory",
            "warning",
            "45 MiB of the 50",
        ),
        ("status", {"low_memory": True}, "nodes", "problem", "not enough memory"),
        ("diagnostics", {"descriptors": 512}, "descriptors", "problem", "rejects new clients at 512"),
        (
            "diagnostics",
            {"etcd_certificate_expiry_seconds": 1},
            "certificates",
            "problem",
            "expired on 1970-01-01",
        ),
        (
            "diagnostics",
            {"etcd_client_ca_expiry_seconds": 86_400, "wall_ms": 1_000_000, "restart_at_ms": 0},
            "certificates",
            "warning",
            "etcd_client_ca_file of host2:7750 expires on 1970-01-02",
        ),
        ("diagnostics", {"key_delivery_error": "cannot deliver"}, "certificates", "problem", "cannot deliver"),
        (
            "diagnostics",
            {"raft_certificate_expiry_seconds": 86_400, "wall_ms": 1_000_000, "restart_at_ms": 0},
            "certificates",
            "warning",
            "raft_client_cert_file of host2:7750 expires on 1970-01-02",
        ),
        ("diagnostics", {"raft_ca_expiry_seconds": 1}, "certificates", "problem", "raft_ca_file of host2:7750 expired"),
        (
            "diagnostics",
            {"etcd_client_ca_expiry_seconds": 1, "etcd_client_ca_latest_expiry_seconds": 2**32},
            "certificates",
            "warning",
            "another CA in the file is valid until 2106",
        ),
        (
            "diagnostics",
            {"etcd_client_ca_expiry_seconds": 1, "etcd_client_ca_latest_expiry_seconds": 2},
            "certificates",
            "problem",
            "expired on 1970-01-01",
        ),
        ("diagnostics", {"etcd_reload_error": "mismatch"}, "certificates", "warning", "mismatch"),
        (
            "diagnostics",
            {"etcd_unready": "the etcd port is not listening: x"},
            "nodes",
            "problem",
            "etcd port",
        ),
        (
            "diagnostics",
            {"snapshots_failed_at_ms": 5, "wall_ms": 10**6, "digests_failed_at_ms": 999_000},
            "jobs",
            "warning",
            "digest",
        ),
        ("diagnostics", {"snapshots_failed_at_ms": 999_000, "wall_ms": 10**6}, "jobs", "warning", "snapshot"),
        (
            "__dict__",
            {"advertised_port_state": CONNECTION_REFUSED},
            "nodes",
            "warning",
            "nothing listens at its advertised",
        ),
        ("status", {"alarms": [[2, "nospace"]], "applied_index": 1 << 40}, "alarms", "problem", "NOSPACE"),
        ("member", {"lag_entries": 5_000}, "lag", "warning", "5,000 entries"),
        ("status", {"version": "9.9"}, "versions", "warning", "9.9 on host2:7750"),
        ("status", {"leader_id": 0}, "nodes", "problem", "partitioned from the leader host1:7750"),
        ("status", {"low_space": True}, "nodes", "problem", "no space"),
        ("__dict__", {"clock_offset_ms": 90_001}, "clocks", "warning", "90 s ahead"),
    ],
)
def test_each_fault_yields_one_finding_with_node_and_advice(healthy_survey, part, fault, check, level, expected_text):
    getattr(healthy_survey.nodes[1], part).update(fault)
    (finding,) = problems_and_warnings(healthy_survey)
    assert (finding.check, finding.level) == (check, level)
    assert expected_text in finding.text
    assert "host2:7750" in finding.text
    assert finding.step


@pytest.mark.parametrize(("host", "client"), [("10.0.0.7", "10.0.0.7"), ("", "on a Unix socket")])
def test_recent_rejections_name_the_node_and_its_busiest_client(healthy_survey, host, client):
    """The first node is older and lacks the fields. The last node rejected calls long ago."""
    older, overloaded, recovered = (node.diagnostics for node in healthy_survey.nodes)
    older.pop("etcd_recent_rejected_calls", None)
    overloaded |= {"etcd_rejected_calls": 9_000, "etcd_recent_rejected_calls": 1_500}
    overloaded |= {"etcd_busiest_host": host, "etcd_busiest_host_rejected_calls": 1_200}
    recovered |= {"etcd_rejected_calls": 9_000, "etcd_recent_rejected_calls": 0}
    recovered |= {"etcd_busiest_host": "", "etcd_busiest_host_rejected_calls": 0}
    (finding,) = problems_and_warnings(healthy_survey)
    assert (finding.check, finding.level) == ("overload", "warning")
    assert "host2:7750 rejected 1,500 calls" in finding.text
    assert f"the busiest client is {client}, with 1,200" in finding.text
    assert "danube-raft top" in finding.step


def test_quorum_finding_severity_rises_as_more_voters_fail(healthy_survey):
    findings = []
    for node in healthy_survey.nodes[1:]:
        node.status, node.diagnostics, node.client_port_state, node.member["reachable"] = (
            {},
            {},
            CONNECTION_REFUSED,
            False,
        )
        findings += [
            (finding.level, finding.text)
            for finding in problems_and_warnings(healthy_survey)
            if finding.check == "majority"
        ]
    assert findings == [
        ("warning", "2 of 3 voters are healthy (quorum is 2): one more failure stops writes"),
        ("problem", "1 of 3 voters are healthy (quorum is 2): the cluster cannot accept writes"),
    ]


@pytest.mark.parametrize(("age_s", "count"), [(60, 0), (7_200, 1)])
def test_doctor_warns_of_learner_not_promoted_within_an_hour(healthy_survey, age_s, count):
    healthy_survey.nodes[2].member["kind"] = "learner"
    healthy_survey.history = [SimpleNamespace(node_id=3, wall_ms=1_000 * (time.time() - age_s))]
    assert ["members promote host3:7650" in finding.step for finding in problems_and_warnings(healthy_survey)] == [
        True
    ] * count


def test_doctor_uses_election_cause_reported_by_previous_leader(healthy_survey):
    healthy_survey.nodes[0].diagnostics |= election_report(
        (4_000, 3, "elected", "this node was elected: host2:7650 (node 2) was silent")
    )
    assert "host1:7750 was elected: host2:7750 was silent" in problems_and_warnings(healthy_survey)[0].text
    healthy_survey.nodes[1].diagnostics |= election_report(
        (5_000, 2, "lost", "this node lost the leadership: a sync took 1.4 s")
    )
    assert "host2:7750 lost the leadership: a sync took 1.4 s" in problems_and_warnings(healthy_survey)[0].text


def test_doctor_skips_checks_without_diagnostics_and_gives_no_warning(healthy_survey):
    for node in healthy_survey.nodes:
        node.diagnostics = {}
    assert not problems_and_warnings(healthy_survey)
    assert "rights" in [finding.check for finding in checks.run_checks(healthy_survey)]


def test_doctor_prints_check_results_for_a_running_node(run_live):
    results_by_check = {finding["check"]: finding for finding in run_live("doctor", "--output", "json").json}
    assert results_by_check["nodes"]["level"] == "ok"
    assert results_by_check["majority"]["text"] == "1 of 1 voters are healthy (quorum is 1): any failure stops writes"
    assert {"disk", "memory", "descriptors", "versions", "learners", "backups"} <= results_by_check.keys()


def test_doctor_distinguishes_exited_from_hung_node(run):
    with socket.create_server(("127.0.0.1", 0)) as hung_server:
        endpoints = [f"127.0.0.1:{port}" for port in (*free_ports(1), hung_server.getsockname()[1])]
        result = run("doctor", "--endpoints", ",".join(endpoints), "--timeout", "200ms")
    assert result.code == 4
    for line, endpoint, port_state in zip(
        result.out.splitlines(), endpoints, (CONNECTION_REFUSED, PORT_OPEN), strict=True
    ):
        assert line.startswith("PROBLEM")
        assert f"{endpoint} is not responding: {availability._CLIENT_PORT_DIAGNOSES[port_state][0]}" in line


def test_top_ranks_busiest_prefix_and_escapes_keys(run_live, live_node, monkeypatch):
    with MetadataStore(live_node.endpoint) as store, store.watch("/top/watched/") as watch:
        until(lambda: watch.changes(10) or watch.connected, "the watch")
        monkeypatch.setattr(
            top,
            "time",
            SimpleNamespace(sleep=lambda _: [store.put(f"/top/\x1b[2J/{n}", n) for n in range(30)]),
        )
        load = run_live("top", "--output", "json", "--sort", "writes").json
        output = run_live("top").out
    assert load["prefixes"][0]["prefix"] == "/top/\x1b[2J/"
    assert load["prefixes"][0]["writes_per_s"] == load["clients"][0]["writes_per_s"] > 0
    assert load["clients"][0]["host"] == "127.0.0.1"
    assert [row["prefix"] for row in load["prefixes"] if row["watches"]] == ["/top/watched/"]
    assert "/top/" in output
    assert "\x1b" not in output


def test_crash_after_leadership_transfer_is_reported_as_election_cause(healthy_survey):
    healthy_survey.nodes[0].diagnostics |= election_report(
        (9_000, 2, "lost", "this node lost the leadership: it handed over"), code="planned_transfer"
    )
    healthy_survey.nodes[2].diagnostics |= election_report(
        (8_900, 3, "elected", "host2:7650 (node 2) was elected"),
        (1_000, 4, "elected", "this node was elected: the connection was closed"),
    )
    assert "the connection was closed (2 elections" in problems_and_warnings(healthy_survey)[0].text


def test_transfer_by_slow_leader_is_a_warning_with_node_and_cause(healthy_survey):
    text = "lost leadership in term 2: it handed over leadership because it was slow: its disk has stalled"
    healthy_survey.nodes[0].diagnostics |= election_report((1_000, 2, "lost", f"this node {text}"))
    (finding,) = problems_and_warnings(healthy_survey)
    assert finding.text.endswith(f"{healthy_survey.nodes[0].name} {text}")


def test_endpoint_of_another_cluster_is_reported(run, live_node, tmp_path):
    with embedded_node(tmp_path / "data") as other_node:
        result = run("doctor", "--endpoints", f"{live_node.endpoint},{other_node.endpoint}")
    assert result.code == 1
    assert f"{other_node.endpoint} is not a member: it belongs to cluster" in result.out.splitlines()[0]


def test_voter_with_stuck_fsync_is_not_counted_as_healthy(healthy_survey):
    healthy_survey.nodes[1].diagnostics["sync_waits_ms"] = 10_000
    assert "2 of 3 voters are healthy (quorum is 2): one more failure stops writes" in [
        finding.text for finding in problems_and_warnings(healthy_survey)
    ]


@pytest.mark.parametrize("fault", [{"lost_file": "log"}, {"read_only": True}])
def test_abandoned_write_is_not_reported_as_pending_fsync(healthy_survey, fault):
    healthy_survey.nodes[1].status |= fault
    healthy_survey.nodes[1].diagnostics["sync_waits_ms"] = 10_000
    assert "disk" not in {finding.check for finding in problems_and_warnings(healthy_survey)}


def make_unresponsive(node, port_state=CONNECTION_REFUSED, raft_port="", reachable=None):
    node.status, node.diagnostics, node.client_port_state, node.raft_port_state = {}, {}, port_state, raft_port
    node.member["reachable"] = reachable


def assert_no_destructive_advice(survey):
    for finding in checks.run_checks(survey):
        step = finding.step.partition("Only if the missing voters are permanently lost")[0]
        assert not re.search(r"recover|remove|delete|move the data|compact", f"{finding.text} {step}"), finding


@pytest.mark.parametrize("port_state", [CONNECTION_REFUSED, PORT_OPEN, UNREACHABLE, DNS_LOOKUP_FAILED])
@pytest.mark.parametrize("silent_indexes", [(1, 2), (0, 1)], ids=["followers", "leader"])
def test_voters_reached_only_by_leader_count_towards_quorum(healthy_survey, port_state, silent_indexes):
    for index in silent_indexes:
        make_unresponsive(healthy_survey.nodes[index], port_state, reachable=True)
    assert [
        (finding.check, "client_advertise" in finding.step) for finding in problems_and_warnings(healthy_survey)
    ] == [("nodes", True)] * 2
    assert "3 of 3 voters are healthy (quorum is 2): the cluster tolerates 1 failure" in [
        finding.text for finding in checks.run_checks(healthy_survey)
    ]
    assert_no_destructive_advice(healthy_survey)


@pytest.mark.parametrize(
    ("port_state", "raft_port", "expected_suffix"),
    [
        (CONNECTION_REFUSED, CONNECTION_REFUSED, "the cluster cannot accept writes"),
        (CONNECTION_REFUSED, PORT_OPEN, "writes from this host fail; the state of 2 more is unknown"),
        (UNREACHABLE, "", "writes from this host fail; the state of 2 more is unknown"),
    ],
)
def test_doctor_lists_quorum_loss_first_and_confirms_it_only_if_voters_are_down(
    healthy_survey, port_state, raft_port, expected_suffix
):
    healthy_survey.nodes[0].status |= {"role": "candidate", "leader_id": 0}
    for node in healthy_survey.nodes[1:]:
        make_unresponsive(node, port_state, raft_port)
    first_finding = problems_and_warnings(healthy_survey)[0]
    assert (first_finding.check, first_finding.level) == ("majority", "problem")
    assert first_finding.text.endswith(expected_suffix)
    assert "--consistency stale" in first_finding.step
    assert_no_destructive_advice(healthy_survey)


def test_quorum_loss_is_not_reported_if_a_follower_still_has_a_leader(healthy_survey):
    for node in healthy_survey.nodes[:2]:
        make_unresponsive(node, UNREACHABLE)
    (finding,) = [finding for finding in problems_and_warnings(healthy_survey) if finding.check == "majority"]
    assert finding.level == "warning"
    assert finding.text.endswith("host1:7750 is the leader")


def test_doctor_reports_problem_if_all_voters_respond_but_none_is_leader(healthy_survey):
    for node in healthy_survey.nodes:
        node.status |= {"role": "candidate", "leader_id": 0}
    assert (
        problems_and_warnings(healthy_survey)[0].text
        == "3 of 3 voters respond but have no leader: the cluster cannot accept writes"
    )


def test_leaderless_nodes_get_the_advice_to_update_seed_nodes(healthy_survey):
    for node in healthy_survey.nodes:
        node.status |= {"role": "follower", "leader_id": 0}
    findings = problems_and_warnings(healthy_survey)
    assert {finding.check for finding in findings if "update seed_nodes" in finding.step} == {"majority", "nodes"}


def test_node_with_only_raft_port_open_is_diagnosed_as_awaiting_seeds(healthy_survey):
    make_unresponsive(healthy_survey.nodes[1], raft_port=PORT_OPEN, reachable=False)
    finding = problems_and_warnings(healthy_survey)[0]
    assert "its Raft port is open" in finding.text
    assert "waiting for its seed nodes" in finding.step


def test_doctor_never_advises_discarding_data_if_cause_is_uncertain(healthy_survey):
    healthy_survey.nodes[1].status |= {
        "leader_id": 0,
        "missing": "host3:7650 (node 3)",
        "lost": "The data of host3:7650 is lost: another, empty node answers there",
        "other_cluster": "the seed node host9:7650 belongs to another cluster (9)",
    }
    healthy_survey.nodes[2].member["kind"] = "learner"
    for node in healthy_survey.nodes:
        node.status["feature_level"] = 9
    advice = " ".join(finding.step for finding in checks.run_checks(healthy_survey))
    assert all(
        expected_text in advice for expected_text in ("is mounted", "seed_nodes", "promote", "hold-feature-level")
    )
    assert_no_destructive_advice(healthy_survey)


def test_just_exited_member_is_reported_as_down_not_as_misconfigured(healthy_survey):
    leader, exited_node = healthy_survey.nodes[:2]
    exited_node.member["client_addr"], exited_node.member["raft_addr"] = (f"127.0.0.1:{port}" for port in free_ports(2))
    leader.member["client_addr"] = leader.endpoint
    reachability = iter([True, False])

    def status(endpoint):
        if endpoint != leader.endpoint:
            raise NoConnection("refused")
        return leader.status | {"members": [leader.member, exited_node.member | {"reachable": next(reachability)}]}

    store = SimpleNamespace(status=status, diagnostics=lambda _: leader.diagnostics)
    (finding,) = availability.check_nodes(Surveyor(store, leader.endpoint).collect())
    assert finding.text.endswith("its client port and its Raft port refuse connections")


def test_doctor_warns_of_acknowledged_entries_lost_in_last_24_hours(healthy_survey):
    healthy_survey.nodes[0].diagnostics["lost_acks"] = [(90_000_000, 2, 5), (9_000, 3, 7), (2_000, 3, 9)]
    (finding,) = problems_and_warnings(healthy_survey)
    assert (finding.check, finding.level) == ("data loss", "warning")
    assert finding.text.startswith("host3:7750 lost log entries that it had acknowledged (up to index 9)")


def test_doctor_reports_log_conflict_until_member_serves_clients_again(healthy_survey):
    healthy_survey.nodes[1].diagnostics["history_conflicts"] = [(1_000, 3, 7)]
    assert not problems_and_warnings(healthy_survey)
    healthy_survey.nodes[2].status, healthy_survey.nodes[2].diagnostics = {}, {}
    (finding,) = [finding for finding in problems_and_warnings(healthy_survey) if finding.check == "data loss"]
    assert finding.level == "problem"
    assert "host3:7750 has exited because its log conflicts with the log of host2:7750 at entry 7" in finding.text
    assert "start the node with an empty directory" in finding.step
    assert [finding.step for finding in problems_and_warnings(healthy_survey) if finding.check == "nodes"] == [
        "leave it stopped until you have chosen a history"
    ]


def test_doctor_does_not_advise_wiping_a_majority_with_conflicting_logs(healthy_survey):
    healthy_survey.nodes[0].diagnostics["history_conflicts"] = [(1_000, 2, 7), (1_000, 3, 7)]
    for node in healthy_survey.nodes[1:]:
        node.status, node.diagnostics = {}, {}
    advice = [finding.step for finding in problems_and_warnings(healthy_survey) if finding.check == "data loss"]
    assert len(advice) == 2
    assert all("start the exited nodes" in step and "empty directory" not in step for step in advice)


def test_doctor_reports_unequal_or_unmet_history_retention(healthy_survey):
    leader, *followers = healthy_survey.nodes
    leader.status["history_retention_ms"] = 60_000
    (finding,) = problems_and_warnings(healthy_survey)
    assert "the nodes differ in history_retention_ms" in finding.text
    for node in followers:
        node.status["history_retention_ms"] = 60_000
    assert not problems_and_warnings(healthy_survey)
    leader.status["history_cut_short"] = True
    (finding,) = problems_and_warnings(healthy_survey)
    assert "because history_max_bytes is 128" in finding.text
    assert "raise history_max_bytes" in finding.step
    leader.status.update(memory_limit_bytes=256 << 20, memory_limit_source="cgroup", history_max_bytes=20 << 20)
    assert any("its memory limit caps that setting" in each.step for each in problems_and_warnings(healthy_survey))


@pytest.mark.parametrize(
    ("backup_at_ms", "expected_text"), [(1_000, "last successful backup is 5 s old"), (0, "found no earlier backup")]
)
def test_failed_backup_has_advice_and_age_of_last_success(healthy_survey, backup_at_ms, expected_text):
    diagnostics = healthy_survey.nodes[0].diagnostics
    diagnostics |= {"backup_ms": 1_000, "backup_at_ms": backup_at_ms, "backup_bytes": 9, "wall_ms": 6_000}
    diagnostics["backup_error"] = "Connection refused"
    (finding,) = checks.check_backups(healthy_survey)
    assert "failed: Connection refused" in finding.text
    assert expected_text in finding.text
    assert "check that backup_dir is reachable" in finding.advice


def test_node_behind_its_hung_disk_is_neither_current_nor_spare(healthy_survey):
    healthy_survey.nodes[1].status["blocked_by_disk"] = True
    texts = {result.check: result.text for result in checks.run_checks(healthy_survey)}
    assert "lag" not in texts
    assert texts["majority"].startswith("2 of 3")


@pytest.mark.parametrize(
    ("part", "faults", "expected_advice"),
    [
        ("status", [{"read_only": True}, {"lost_file": "log"}], "free disk space on host2:7750; keep host3:7750"),
        ("diagnostics", [{"sync_waits_ms": 9_000}] * 2, "check the disk of host2:7750"),
        ("diagnostics", [{"syncs": [(0, 1, 900, 900)]}] * 2, "check the disk of host3:7750"),
    ],
)
def test_outage_caused_by_disks_does_not_blame_the_network(healthy_survey, part, faults, expected_advice):
    for node, fault in zip(healthy_survey.nodes, [{}, *faults], strict=True):
        node.status |= {"role": "follower", "leader_id": 0, "missing": "host3:7650 (node 3)"}
        getattr(node, part).update(fault)
    findings = problems_and_warnings(healthy_survey)
    assert expected_advice in findings[0].step
    assert not re.search(r"network|to respond|\bstart (the|any)", str(findings))


def test_restart_after_space_was_freed_is_no_warning(healthy_survey):
    diagnostics = healthy_survey.nodes[1].diagnostics
    diagnostics |= {"restart_code": "space_available"}
    diagnostics |= {"restarts": 2, "restart_at_ms": diagnostics["wall_ms"]}
    assert [finding.level for finding in checks.check_restarts(healthy_survey)] == ["note"]


@pytest.mark.parametrize(
    ("previous_stop", "age_ms", "level"),
    [("", 0, "ok"), ("planned", 0, "note"), ("unplanned", 0, "warning"), ("unplanned", 900_000, "ok")],
)
def test_restart_of_whole_node_is_reported(healthy_survey, previous_stop, age_ms, level):
    diagnostics = healthy_survey.nodes[1].diagnostics
    diagnostics |= {"previous_stop": previous_stop, "started_at_ms": diagnostics["wall_ms"] - age_ms}
    assert [finding.level for finding in checks.check_restarts(healthy_survey)] == [level]


def test_node_without_start_time_is_not_said_to_have_kept_running(healthy_survey):
    healthy_survey.nodes[1].diagnostics.pop("started_at_ms", None)
    (finding,) = checks.check_restarts(healthy_survey)
    assert re.match("no known restarts.*host2:7750", finding.text)


@pytest.mark.parametrize(("boot_epoch", "level"), [(1, "ok"), (2, "note")])
def test_election_without_witness_is_reported_unless_cluster_is_new(healthy_survey, boot_epoch, level):
    healthy_survey.leader.status["boot_epoch"] = boot_epoch
    healthy_survey.leader.diagnostics |= election_report((5, 2, "found", "this node is the leader"))
    assert [finding.level for finding in checks.check_elections(healthy_survey)] == [level]


def test_rejected_access_key_is_not_reported_as_outage(healthy_survey):
    for node in healthy_survey.nodes:
        node.status, node.diagnostics, node.error = {}, {}, "no such key"
        node.has_rejected_key = node is not healthy_survey.nodes[0]
    assert [finding.check for finding in checks.run_checks(healthy_survey)] == ["access key"]
    with pytest.raises(Unauthenticated, match="no such key"):
        top.collect_load(None, healthy_survey)


def test_follower_in_a_long_pause_is_reported_as_late(healthy_survey):
    healthy_survey.nodes[0].diagnostics["round_trips"] = [(2, 1), (3, 900)]
    healthy_survey.nodes[2].member["reachable"] = False
    assert "host3:7750 responds to the leader too late" in str(problems_and_warnings(healthy_survey))


def test_delay_at_the_leader_names_it_and_not_the_mtu(healthy_survey):
    healthy_survey.nodes[0].diagnostics |= {"unresponsive_voters": [3], "round_trips": [(2, 300), (3, 2_900)]}
    findings = str(problems_and_warnings(healthy_survey))
    assert "all links of the leader host1:7750 are slow" in findings
    assert "MTU" not in findings


@pytest.mark.parametrize(
    ("spare_voters", "healthy_ids", "expected_text"),
    [
        (1, [1, 2, 3], "tolerates 1 failure"),
        (0, [1, 2, 3], "any failure stops writes"),
        (0, [1, 3], "one more failure stops writes -> bring host2:7750 back"),
        (-1, [1], "writes are slow or fail"),
    ],
)
def test_tolerated_failures_follow_the_leaders_count(healthy_survey, spare_voters, healthy_ids, expected_text):
    healthy_survey.nodes[0].status |= {"spare_voters": spare_voters, "healthy_voter_ids": healthy_ids}
    (finding,) = availability.check_quorum(healthy_survey)
    assert expected_text in f"{finding.text} -> {finding.advice}"


def test_level_that_accepts_no_writes_is_a_problem(healthy_survey):
    for node in healthy_survey.nodes:
        node.status |= {"feature_level": 8, "level_awaits": "the cause"}
    healthy_survey.nodes[0].status["version"] = "0.11.0"
    (finding,) = problems_and_warnings(healthy_survey)
    assert finding.step.endswith("the cause")
    assert (finding.level, "accepts no writes" in finding.text) == (checks.PROBLEM, True)


def test_exhausted_watches_are_a_problem_that_names_the_user(healthy_survey):
    healthy_survey.nodes[1].diagnostics |= {"watch_memory_bytes": 200 << 20, "watches_exhausted_by": "user a"}
    (finding,) = problems_and_warnings(healthy_survey)
    assert (finding.level, "user a has the most" in finding.text) == (checks.PROBLEM, True)


@pytest.mark.parametrize("port_state", [CONNECTION_REFUSED, UNREACHABLE])
@pytest.mark.parametrize(
    ("missing_count", "survivor_status", "names_recovery"),
    [(0, {}, False), (1, {}, False), (2, {}, True), (2, {"lost_file": "log"}, False), (2, {"leader_id": 2}, False)],
)
def test_recovery_is_named_last_and_only_without_quorum(
    healthy_survey, port_state, missing_count, survivor_status, names_recovery
):
    for node in healthy_survey.nodes:
        node.status |= {"role": "follower", "leader_id": 0}
        node.member["reachable"] = None
    healthy_survey.nodes[0].status |= survivor_status
    for node in healthy_survey.nodes[1 : 1 + missing_count]:
        make_unresponsive(node, port_state, raft_port=port_state)
    advice = " ".join(finding.step for finding in checks.run_checks(healthy_survey))
    for text in (advice, explain_missing_quorum(healthy_survey)):
        assert text.count("node recover") == names_recovery
        if names_recovery:
            assert re.search(
                r"start the voters that are down.*Only if .* permanently lost, use `danube-raft node", text
            )
