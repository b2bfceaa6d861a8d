"""An error of a membership change on the etcd port means that nothing changed, or says that the outcome is unknown."""

import random

import pytest
from ports import free_ports
from real_node import START_S, RealNode, until

from danube_raft import errors
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import cluster, messages
from danube_raft.node.etcd.records import EtcdError, translate_error
from danube_raft.wire.cluster_operations import ChangeMembersOp, MembersOp
from tests.etcd.calls import call
from tests.etcd.gateway import leader_of
from tests.etcd.test_guards import failure
from tests.etcd.test_port import reply

CALLS = {
    "add": (cluster.add_member, {"peerURLs": ["http://h:1"]}),
    "remove": (cluster.remove_member, {"ID": 4}),
    "promote": (cluster.promote_member, {"ID": 4}),
}
ETCDCTL_TIMEOUT_MS = 5_000


def waiting(node_id, entries=None):
    return reply({"node_id": node_id, "done": False, "waiting": "a reason", "entries": entries})


SILENT, STARTED, LAGGING, DONE = waiting(0), waiting(4), waiting(4, 9_000), reply({"done": True})
LOST = failure(errors.Uncertain)
REJECTIONS = [failure(each) for each in (errors.NoLeader, errors.MembersChanging, errors.Rejected)]


@pytest.fixture
def change(monkeypatch):
    """Runs a call in virtual time against scripted replies, of which the last repeats.

    Returns the error or None, the replies that were used, and the duration in milliseconds.
    """

    def run(action, script, timeout_ms=ETCDCTL_TIMEOUT_MS, members=None):
        now_ms, used = 0, []
        monkeypatch.setattr(cluster, "monotonic", lambda: now_ms / 1_000)
        service, fields = CALLS[action]
        plan = service(timeout_ms, getattr(messages, f"Member{action.title()}Request")(**fields))
        try:
            ask = next(plan)
            while True:
                if isinstance(ask.operation, ChangeMembersOp):
                    response = script[min(len(used), len(script) - 1)]
                    used.append(response)
                elif isinstance(ask.operation, MembersOp):
                    response = members or reply(())
                else:
                    response = reply(1, 2, "")
                    now_ms += ask.operation.wait_ms
                ask = plan.throw(translate_error(response)) if response[2] else plan.send(response)
        except StopIteration:
            return None, used, now_ms
        except EtcdError as error:
            return error, used, now_ms

    return run


def is_unknown(error):
    return error.status == Status.UNAVAILABLE and "is unknown" in error.text


def test_add_waits_for_an_invited_node_that_is_starting(change):
    assert change("add", [SILENT, STARTED, *[SILENT] * 30, DONE])[0] is None


def test_promote_waits_for_the_learner_after_a_long_election(change):
    election = [failure(errors.NoLeader)] * round(1_000 * cluster.START_WAIT_S / cluster.PAUSE_MS + 1)
    assert change("promote", [*election, LAGGING, DONE])[0] is None


@pytest.mark.parametrize(
    ("action", "state", "text"),
    [("add", SILENT, "no node responds"), ("promote", LAGGING, "in sync with leader")],
)
@pytest.mark.parametrize("timeout_ms", [0, 1_000, ETCDCTL_TIMEOUT_MS])
def test_change_that_never_started_is_rejected_in_time(change, action, state, text, timeout_ms):
    error, _, duration_ms = change(action, [state], timeout_ms)
    assert (error.status, text in error.text) == (Status.FAILED_PRECONDITION, True)
    assert duration_ms < (timeout_ms or ETCDCTL_TIMEOUT_MS)


@pytest.mark.parametrize("action", CALLS)
def test_failed_listing_after_the_change_is_no_rejection(change, action):
    assert is_unknown(change(action, [DONE], members=failure(errors.NoLeader))[0])


@pytest.mark.parametrize("action", CALLS)
def test_error_is_definite_only_if_no_request_had_an_effect(change, action):
    harmless = [*REJECTIONS, *{"add": [SILENT], "remove": [], "promote": [LAGGING]}[action]]
    rng, outcomes = random.Random(action), set()
    for _ in range(200):
        script = rng.choices([*harmless, *harmless, STARTED, LOST, DONE], k=rng.randrange(1, 5))
        error, used, duration_ms = change(action, script)
        assert duration_ms < ETCDCTL_TIMEOUT_MS
        assert (error is None) == (used[-1] is DONE)
        if error is not None:
            assert is_unknown(error) == any(each not in harmless for each in used), used
        outcomes.add(error and is_unknown(error))
    assert outcomes == {None, False, True}


@pytest.mark.process
def test_real_node_is_added_promoted_and_removed_as_leader(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    first, new = RealNode(tmp_path / "first", etcd_listen=address), RealNode(tmp_path / "new")
    first.environment["DANUBE_RAFT_SEED_NODES"] = first.raft_endpoint
    with first:
        first.stop()
        for node in (first, new):
            node.environment["DANUBE_RAFT_SEED_NODES"] = f"{first.raft_endpoint},{new.raft_endpoint}"
        first.start()
        until(lambda: leader_of(address), "the port", START_S)
        try:
            new.spawn()
            until(lambda: new.count_in_log("members add"), "the new node to find the cluster", START_S)
            request = {"peerURLs": [f"http://{new.raft_endpoint}"], "isLearner": True}
            member = int(until_known(address, "Cluster/MemberAdd", request)["member"]["ID"])
            promoted = until_known(address, "Cluster/MemberPromote", {"ID": member})["members"]
            assert [each.get("isLearner") for each in promoted] == [None, None]
            until_known(address, "Maintenance/MoveLeader", {"targetID": member})
            assert len(until_known(address, "Cluster/MemberRemove", {"ID": member})["members"]) == 1
        finally:
            new.__exit__(None, None, None)


def until_known(address, method, request):
    """Repeat a change while its outcome is unknown or a new leader is not ready. Any other error fails the test."""

    def attempt():
        response = call(address, method, request)
        assert "code" not in response or response["code"] == Status.UNAVAILABLE, response
        return "code" not in response and response

    return until(attempt, method, START_S)
