"""An error of a membership change on the etcd port means that nothing changed, or says that the outcome is unknown."""

import random

import pytest

from danube_raft import errors
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import cluster, messages
from danube_raft.node.etcd.records import EtcdError, refusal_of
from tests.etcd.test_guards import failure
from tests.etcd.test_port import reply

CALLS = {
    "add": (cluster.add, {"peerURLs": ["http://h:1"]}),
    "remove": (cluster.remove, {"ID": 4}),
    "promote": (cluster.promote, {"ID": 4}),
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
                if ask.op == "change_members":
                    response = script[min(len(used), len(script) - 1)]
                    used.append(response)
                elif ask.op == "members":
                    response = members or reply(())
                else:
                    response = reply(1, 2, "")
                    now_ms += sum(ask.arguments[2:])
                ask = plan.throw(refusal_of(response)) if response[2] else plan.send(response)
        except StopIteration:
            return None, used, now_ms
        except EtcdError as error:
            return error, used, now_ms

    return run


def is_unknown(error):
    return error.status == Status.UNAVAILABLE and "is unknown" in error.text


def test_add_waits_for_an_invited_node_that_is_starting(change):
    assert change("add", [SILENT, STARTED, *[SILENT] * 30, DONE])[0] is None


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
