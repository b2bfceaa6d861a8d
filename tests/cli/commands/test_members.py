"""`members` lists the members, shows their history, and waits for membership changes."""

import sys

import pytest

from danube_raft import MetadataStore, errors
from danube_raft.client.core import operation
from danube_raft.wire.client import ARGS
from tests.support.client.fake_node import MEMBER
from tests.support.nodes.real_cluster import RealCluster


@pytest.fixture(autouse=True)
def fast_change_polling(monkeypatch):
    """Poll a membership change without a delay."""
    monkeypatch.setattr(operation, "MEMBER_CHANGE_POLL_INTERVAL_MS", 1)


def test_first_column_of_members_table_is_raft_address(run_fake):
    result = run_fake("members")
    header, row = result.out.splitlines()
    assert header.startswith("RAFT ADDR   NODE ID")
    assert row.split()[:2] == ["host3:7650", "3"]
    assert result.err == ""
    assert run_fake("members", "-o", "json").json == [{**MEMBER, "version": None}]


def test_members_lists_the_version_of_each_node_or_unknown(run_fake, node, monkeypatch):
    """The version is unknown for a node that is down."""
    rows = [
        {**MEMBER, "node_id": node_id, "client_addr": each, "reachable": each == node.endpoint}
        for node_id, each in enumerate((node.endpoint, "127.0.0.1:1"), 3)
    ]
    monkeypatch.setattr(node, "_members", lambda: (rows, True))
    monkeypatch.setattr(node, "_status", lambda *_: ({"node_id": 3, "role": "leader", "version": "7.8.9"},))
    assert [row["version"] for row in run_fake("members", "-o", "json").json] == ["7.8.9", None]
    assert [row.split()[-1] for row in run_fake("members").out.splitlines()] == ["VERSION", "7.8.9", "unknown"]
    assert [row.split()[-1] for row in run_fake("node", "status").out.splitlines()] == ["VERSION", "7.8.9"]


def test_member_list_from_non_leader_prints_warning(run_fake, node, monkeypatch):
    monkeypatch.setattr(node, "_members", lambda: ([{**MEMBER, "match_index": None}], False))
    result = run_fake("members")
    assert result.code == 0
    assert "host3:7650" in result.out
    assert result.err.startswith("warning: the leader did not respond")


def test_member_history_lists_time_action_address_id_and_reason(run_fake):
    header, row = run_fake("members", "--history").out.splitlines()
    assert header.split() == ["TIME", "ACTION", "RAFT", "ADDR", "NODE", "ID", "REASON"]
    assert row.split() == ["2023-11-14T22:13:20Z", "added", "host3:7650", "3", "members", "add"]
    (change,) = run_fake("members", "--history", "-o", "json").json
    assert (change["wall_ms"], change["raft_addr"]) == (1_700_000_000_000, "host3:7650")


@pytest.mark.parametrize(
    ("arguments", "expected_request", "outcome"),
    [
        (("add", "h:1"), ("add", "h:1", False, "", False), "is a voter now"),
        (("add", "h:1", "--learner", "--replace", "7"), ("add", "h:1", True, "7", False), "is a learner now"),
        (("promote", "h:1"), ("promote", "h:1", False, "", False), "is a voter now"),
        (("demote", "3"), ("demote", "3", False, "", False), "is a learner now"),
        (("remove", "3", "--force"), ("remove", "3", False, "", True), "was removed"),
        (("transfer",), ("transfer", "", False, "", False), "is the leader now"),
        (("transfer", "h:1"), ("transfer", "h:1", False, "", False), "is the leader now"),
    ],
)
def test_membership_change_prints_one_result_line(run_fake, node, arguments, expected_request, outcome):
    result = run_fake("members", *arguments)
    assert (result.code, result.out, result.err) == (0, f"host3:7650 (node 3) {outcome}\n", "")
    assert [request[ARGS:] for request in node.requests_for("change_members")] == [expected_request]
    assert run_fake("members", *arguments, "-o", "json").json == {"raft_addr": "host3:7650", "node_id": 3}


WAITS = [
    ("fetches a snapshot", None, 3 << 20),
    ("fetches the log", 1_500, 2 << 20),
    ("fetches the log", 0, 0),
]


def test_pending_membership_change_prints_progress_updates_to_stderr(run_fake, node):
    node.member_change_waits.extend(WAITS)
    result = run_fake("members", "add", "h:1")
    assert result.out == "host3:7650 (node 3) is a voter now\n"
    assert result.err.splitlines() == [
        "host3:7650 (node 3): fetches a snapshot, 3.0 MiB remaining",
        "host3:7650 (node 3): fetches the log, 1,500 entries remaining, 2.0 MiB remaining",
    ]


def test_terminal_progress_uses_one_line_and_is_cleared(run_fake, node, monkeypatch):
    node.member_change_waits.extend(WAITS)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "12")
    result = run_fake("members", "add", "h:1")
    clear = "\r\x1b[K"
    assert result.err == f"{clear}host3:7650 {clear}host3:7650 {clear}host3:7650 {clear}"


@pytest.mark.parametrize(("node_id", "delay_ms", "warning_count"), [(0, 0, 1), (0, 600_000, 0), (4, 0, 0)])
def test_add_of_silent_address_names_causes_once(run_fake, node, monkeypatch, node_id, delay_ms, warning_count):
    waiting = {"node_id": node_id, "raft_addr": "h:1", "done": False, "waiting": "x", "entries": None, "bytes": None}
    responses = iter([waiting, waiting, waiting | {"done": True, "kind": "voter"}])
    monkeypatch.setattr(node, "_change_members", lambda *_: (next(responses),))
    monkeypatch.setattr("danube_raft_cli.commands.members.NO_RESPONSE_WARNING_MS", delay_ms)
    result = run_fake("members", "add", "h:1")
    assert (result.code, result.err.count("raft_listen resolves to")) == (0, warning_count)


def test_membership_change_timeout_reports_what_it_waited_for(run_fake, node):
    node.member_change_waits.extend([("it does not answer", None, None)] * 10_000)
    result = run_fake("members", "--timeout", "1s", "add", "h:1")
    assert (result.code, result.out) == (5, "")
    assert "error: Uncertain: membership change not done within 1000 ms: host3:7650: it does not answer. " in result.err


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.Rejected("would leave 1 healthy voter of 2; --force does it all the same"), 1),
        (errors.MemberNotFound("h:1 is no member"), 1),
        (errors.MembersChanging("h:2 is being added"), 1),
        (errors.InvalidArgument("h:1 is a client address"), 2),
    ],
)
def test_rejected_membership_change_is_not_retried(run_fake, node, error, code):
    node.script.append(error)
    result = run_fake("members", "remove", "h:1")
    assert (result.code, result.out) == (code, "")
    assert result.err == f"error: {type(error).__name__}: {error.message}\n"


def test_empty_node_argument_is_usage_error(run_fake, node):
    """An unset variable of a script must not make the leader choose."""
    for arguments in (["transfer", ""], ["remove", ""], ["add", ""], ["add", "h:1", "--replace", ""]):
        assert run_fake("members", *arguments).code == 2, arguments
    assert node.requests == []


def test_options_of_members_command_apply_to_its_subcommand(run, node):
    result = run("members", "--endpoints", node.endpoint, "-o", "json", "promote", "h:1")
    assert result.json["node_id"] == 3
    assert node.requests_for("members") == [], "the member list was not requested"


def test_remove_after_quorum_loss_names_recovery_last(run, tmp_path, monkeypatch):
    with RealCluster(tmp_path) as cluster:
        cluster.await_converged()
        survivor, *lost_nodes = cluster.nodes
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", survivor.endpoint)
        for node in lost_nodes:
            node.kill_supervisor()
        cluster.until(lambda: cluster.await_status(survivor)["leader_id"] == 0, "the survivor to have no leader")
        queried_endpoints = []
        query_status = MetadataStore.status

        def record_query(store, endpoint):
            queried_endpoints.append(endpoint)
            return query_status(store, endpoint)

        monkeypatch.setattr(MetadataStore, "status", record_query)
        result = run("members", "remove", lost_nodes[0].raft_endpoint, "--timeout", "1s")
    assert queried_endpoints == [survivor.endpoint], "a query of a closed port only delays the error"
    assert result.code == 4
    assert result.err.startswith("error: NoLeader: cannot change the membership without a quorum: 1 of 3 voters")
    assert (
        result.err.index("start the voters") < result.err.index("permanently lost") < result.err.index("node recover")
    )
