"""The findings of `doctor` for members that it queries over a peer link."""

import pytest

from danube_raft_cli.diagnostics.availability import check_nodes, check_quorum
from danube_raft_cli.diagnostics.finding import OK, PROBLEM, WARNING, Finding
from danube_raft_cli.diagnostics.local_advice import _ETCD_EQUIVALENTS, adapt_advice
from danube_raft_cli.diagnostics.survey import CONNECTION_REFUSED, PORT_OPEN, UNREACHABLE, Survey, SurveyedNode
from danube_raft_cli.etcd_command.flags import FLAGS


def member(node_id, reachable, **fields):
    row = {"node_id": node_id, "raft_addr": f"host{node_id}:2380", "client_addr": "", "kind": "voter"}
    return SurveyedNode("unix:/data/run/clients", row | {"reachable": reachable}, **fields)


def survey_with_third_member(reachable, **fields):
    status = {"leader_id": 1, "term": 2}
    leader, follower = member(1, True, status=status | {"role": "leader"}), member(2, True, status=status)
    return Survey([leader, follower, member(3, reachable, **fields)])


@pytest.mark.parametrize(
    ("reachable", "fields", "level", "text", "quorum_level"),
    [
        (True, {"raft_port_state": PORT_OPEN}, WARNING, "was not checked: it participates in Raft", OK),
        (True, {"error": "admin permission is required"}, WARNING, "was not checked: admin permission", OK),
        (False, {"raft_port_state": PORT_OPEN}, PROBLEM, "may be starting, hung, or unable to reach", WARNING),
        (False, {"raft_port_state": CONNECTION_REFUSED}, PROBLEM, "its Raft port refuses connections", WARNING),
        (False, {"raft_port_state": UNREACHABLE}, PROBLEM, "its host is down or unreachable", WARNING),
    ],
)
def test_silent_member_is_a_problem_only_if_the_leader_lost_it(reachable, fields, level, text, quorum_level):
    survey = survey_with_third_member(reachable, **fields)
    (finding,) = check_nodes(survey)
    assert (finding.level, finding.text.startswith("host3:2380 "), text in finding.text) == (level, True, True)
    assert [finding.level for finding in check_quorum(survey)] == [quorum_level]


def test_partitioned_node_does_not_report_its_peers_as_down():
    peers = [member(node_id, None, raft_port_state=UNREACHABLE) for node_id in (2, 3)]
    (finding,) = check_quorum(Survey([member(1, True, status={"leader_id": 0}), *peers]))
    assert "the state of 2 more is unknown" in finding.text


@pytest.mark.parametrize(
    ("advice", "adapted_advice"),
    [
        ("run `danube-raft compact`", "run `danube-raft compact --data-dir '/my data'`"),
        ("run `danube-raft doctor` on its host", "run `danube-raft doctor --data-dir DIR` on its host"),
        ("run `danube-raft node recover` on it", "run `danube-raft node recover` on it"),
        ("update seed_nodes", "update seed_nodes (with etcd's flags, seed_nodes is --initial-cluster)"),
    ],
)
def test_advice_names_the_data_directory_and_etcd_flags(advice, adapted_advice):
    assert adapt_advice(Finding(WARNING, "text", advice), "/my data").advice == adapted_advice


def test_flags_in_advice_determine_their_settings():
    flag_by_setting = {setting: text[2:] for setting, text in _ETCD_EQUIVALENTS.items() if text.startswith("--")}
    assert flag_by_setting
    assert [FLAGS[name].setting for name in flag_by_setting.values()] == list(flag_by_setting)
