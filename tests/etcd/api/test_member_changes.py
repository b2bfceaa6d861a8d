"""An error of a membership change on the etcd port means that nothing changed, or says that the outcome is unknown."""

import random

import pytest

from danube_raft import errors
from danube_raft.etcd.api import cluster, messages
from danube_raft.etcd.api.records import EtcdError, translate_error
from danube_raft.etcd.grpc.call import Status
from danube_raft.wire.cluster_operations import ChangeEtcdMembersOp, StatusOp
from tests.etcd.api.calls import call
from tests.etcd.api.fake_link import error_reply, reply
from tests.etcd.api.gateway import reported_leader
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, RealNode, until

CALLS = {
    "add": (cluster.add_member, {"peerURLs": ["http://h:1"]}),
    "remove": (cluster.remove_member, {"ID": 4}),
    "promote": (cluster.promote_member, {"ID": 4}),
    "update": (cluster.update_member, {"ID": 4, "peerURLs": ["http://h:1"]}),
}
ETCDCTL_TIMEOUT_MS = 5_000


def progress_reply(node_id, entries=None):
    return reply({"node_id": node_id, "done": False, "waiting": "a reason", "entries": entries})


NO_RESPONSE, STARTED, LAGGING, DONE = (
    progress_reply(0),
    progress_reply(4),
    progress_reply(4, 9_000),
    reply({"done": True}),
)
UNCERTAIN = error_reply(errors.Uncertain)
REJECTIONS = [error_reply(each) for each in (errors.NoLeader, errors.MembersChanging, errors.Rejected)]


@pytest.fixture
def run_change(monkeypatch):
    """Runs a call in virtual time against scripted replies, of which the last repeats.

    Returns the error or None, the replies that were used, and the duration in milliseconds.
    """

    def run(action, script, timeout_ms=ETCDCTL_TIMEOUT_MS, members=None):
        now_ms, used_replies = 0, []
        status = reply({"state_bytes": 0, "etcd_members": ()})
        monkeypatch.setattr(cluster, "monotonic", lambda: now_ms / 1_000)
        service, fields = CALLS[action]
        procedure = service(timeout_ms, getattr(messages, f"Member{action.title()}Request")(**fields))
        try:
            node_request = next(procedure)
            while True:
                if isinstance(node_request.operation, ChangeEtcdMembersOp):
                    response = script[min(len(used_replies), len(script) - 1)]
                    used_replies.append(response)
                elif isinstance(node_request.operation, StatusOp):
                    response = (used_replies and members) or status
                elif node_request.consistency:
                    response = reply()
                else:
                    response = reply(1, 2, "")
                    now_ms += node_request.operation.wait_ms
                node_request = procedure.throw(translate_error(response)) if response[2] else procedure.send(response)
        except StopIteration:
            return None, used_replies, now_ms
        except EtcdError as error:
            return error, used_replies, now_ms

    return run


def is_outcome_unknown(error):
    return error.status == Status.UNAVAILABLE and "is unknown" in error.text


def test_member_add_waits_for_node_that_is_still_starting(run_change):
    assert run_change("add", [NO_RESPONSE, STARTED, *[NO_RESPONSE] * 30, DONE])[0] is None


def test_promote_waits_for_the_learner_after_a_long_election(run_change):
    error, _, duration_ms = run_change("promote", [*[error_reply(errors.NoLeader)] * 50, LAGGING, DONE])
    assert (error, duration_ms > 1_000 * cluster.NODE_WAIT_TIMEOUT_S) == (None, True)


@pytest.mark.parametrize("action", CALLS)
@pytest.mark.parametrize(
    "state", [STARTED, UNCERTAIN, error_reply(errors.NoLeader), error_reply(errors.MembersChanging)]
)
@pytest.mark.parametrize(("timeout_ms", "expected_ms"), [(50, 50), (1_000, 1_000), (ETCDCTL_TIMEOUT_MS, 4_500)])
def test_unfinished_member_change_uses_its_deadline(run_change, action, state, timeout_ms, expected_ms):
    assert run_change(action, [state], timeout_ms)[2] == pytest.approx(expected_ms, abs=2)


@pytest.mark.parametrize(
    ("state", "timeout_ms", "expected_ms"),
    [(STARTED, 90_000, 89_500), (STARTED, 0, 59_500), (error_reply(errors.NoLeader), 90_000, 7_000)],
)
def test_long_member_change_ends_early_only_without_a_leader(run_change, state, timeout_ms, expected_ms):
    assert run_change("add", [state], timeout_ms)[2] == pytest.approx(expected_ms, abs=100)


def test_member_add_that_commits_at_once_needs_no_long_deadline(run_change):
    error, _, duration_ms = run_change("add", [STARTED, STARTED, DONE], 20)
    assert (error, duration_ms < 10) == (None, True)


@pytest.mark.parametrize("timeout_ms", [0, 1_000, ETCDCTL_TIMEOUT_MS])
def test_member_change_that_cannot_start_fails_before_client_timeout(run_change, timeout_ms):
    error, _, duration_ms = run_change("promote", [LAGGING], timeout_ms)
    assert (error.status, "in sync with leader" in error.text) == (Status.FAILED_PRECONDITION, True)
    assert duration_ms < (timeout_ms or ETCDCTL_TIMEOUT_MS)


@pytest.mark.parametrize("action", CALLS)
def test_failed_member_list_after_member_change_reports_unknown_outcome(run_change, action):
    assert is_outcome_unknown(run_change(action, [DONE], members=error_reply(errors.NoLeader))[0])


@pytest.mark.parametrize("action", CALLS)
def test_member_change_error_says_outcome_unknown_iff_it_may_have_started(run_change, action):
    no_effect_replies = [*REJECTIONS, *[LAGGING] * (action == "promote")]
    rng, outcomes = random.Random(action), set()
    for _ in range(200):
        script = rng.choices([*no_effect_replies, *no_effect_replies, STARTED, UNCERTAIN, DONE], k=rng.randrange(1, 5))
        error, used_replies, duration_ms = run_change(action, script)
        assert duration_ms < ETCDCTL_TIMEOUT_MS
        assert (error is None) == (used_replies[-1] is DONE)
        if error is not None:
            assert is_outcome_unknown(error) == any(each not in no_effect_replies for each in used_replies), (
                used_replies
            )
        outcomes.add(error and is_outcome_unknown(error))
    assert outcomes == {None, False, True}


@pytest.mark.process
def test_node_is_added_promoted_and_removed_while_leader_via_etcd_api(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    first_node, new_node = RealNode(tmp_path / "first", etcd_listen=address), RealNode(tmp_path / "new")
    first_node.environment["DANUBE_RAFT_SEED_NODES"] = first_node.raft_endpoint
    with first_node:
        first_node.stop()
        for node in (first_node, new_node):
            node.environment["DANUBE_RAFT_SEED_NODES"] = f"{first_node.raft_endpoint},{new_node.raft_endpoint}"
        first_node.start()
        until(lambda: reported_leader(address), "the port", START_S)
        try:
            new_node.spawn()
            until(lambda: new_node.count_in_log("members add"), "the new node to find the cluster", START_S)
            request = {"peerURLs": [f"http://{new_node.raft_endpoint}"], "isLearner": True}
            member = int(retry_until_known(address, "Cluster/MemberAdd", request)["member"]["ID"])
            until(
                lambda: all("name" in each for each in call(address, "Cluster/MemberList", {})["members"]),
                "the join",
                START_S,
            )
            members = retry_until_known(address, "Cluster/MemberPromote", {"ID": member})["members"]
            assert [each.get("isLearner") for each in members] == [None, None]
            retry_until_known(address, "Maintenance/MoveLeader", {"targetID": member})
            assert len(retry_until_known(address, "Cluster/MemberRemove", {"ID": member})["members"]) == 1
        finally:
            new_node.__exit__(None, None, None)


def retry_until_known(address, method, request):
    """Repeat a change while its outcome is unknown or a new leader is not ready. Any other error fails the test."""

    def attempt():
        response = call(address, method, request)
        assert "code" not in response or response["code"] == Status.UNAVAILABLE, response
        return "code" not in response and [response]  # the response of MoveLeader is empty

    return until(attempt, method, START_S)[0]
