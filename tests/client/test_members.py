"""Membership changes: the store retries its request until the leader reports that the change is complete."""

import asyncio

import pytest

from danube_raft import errors
from danube_raft.client.core import operation
from danube_raft.wire.client import ARGS
from danube_raft.wire.entry import MemberChangeRecord
from tests.support.client.fake_node import DROP, OK


@pytest.fixture(autouse=True)
def fast_change_polling(monkeypatch):
    """Poll a membership change without a noticeable delay."""
    monkeypatch.setattr(operation, "MEMBER_CHANGE_POLL_INTERVAL_MS", 1)


@pytest.mark.usefixtures("long_attempt_timeout")
def test_member_change_is_polled_until_done(store, node):
    node.member_change_waits.extend([("fetches the log", 7, 700), ("fetches the log", 1, 100)])
    progress_reports = []
    result = store.add_member("h:1", replace=9, progress=progress_reports.append)
    assert result == {"node_id": 3, "raft_addr": "host3:7650", "done": True, "kind": "voter"}
    assert [(report["waiting"], report["entries"], report["bytes"]) for report in progress_reports] == [
        ("fetches the log", 7, 700),
        ("fetches the log", 1, 100),
    ]
    assert [request[ARGS:] for request in node.requests_for("change_members")] == [
        ("add", "h:1", False, "9", False)
    ] * 3


@pytest.mark.usefixtures("long_attempt_timeout")
def test_async_progress_finishes_before_next_poll_and_raises_to_caller(store, node):
    node.member_change_waits.extend([("fetches the log", 7, 700), ("fetches the log", 1, 100)])
    poll_counts = []

    async def progress(report):
        await asyncio.to_thread(int)
        poll_counts.append(len(node.requests_for("change_members")))
        if report["entries"] == 1:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        store.add_member("h:1", progress=progress)
    assert poll_counts == [1, 2]


@pytest.mark.usefixtures("long_attempt_timeout")
def test_member_changes_accept_address_or_node_id(store, node):
    store.promote_member(9)
    store.demote_member("9", force=True)
    store.remove_member("h:1")
    store.transfer_leadership(9)
    assert [request[ARGS : ARGS + 2] for request in node.requests_for("change_members")] == [
        ("promote", "9"), ("demote", "9"), ("remove", "h:1"), ("transfer", "9"),
    ]  # fmt: skip


@pytest.mark.usefixtures("long_attempt_timeout")
def test_leadership_transfer_retry_keeps_target_chosen_by_leader(store, node):
    """The new leader gets the next request. Without a target, it would choose one and transfer leadership again."""
    node.member_change_waits.append(("host3:7650 to win its election", None, None))
    store.transfer_leadership()
    assert [request[ARGS + 1] for request in node.requests_for("change_members")] == ["", "3"]


@pytest.mark.usefixtures("long_attempt_timeout")
def test_removal_retry_names_the_node_id(store, node):
    """Another member may take the address, and a leader of 0.11.0 forgets a removed member's client address."""
    node.member_change_waits.append(("waiting for the change to be committed", None, None))
    store.remove_member("host3:7750")
    assert [request[ARGS + 1] for request in node.requests_for("change_members")] == ["host3:7750", "3"]


@pytest.mark.slow
def test_member_change_timeout_raises_uncertain_naming_what_it_waited_for(store, node):
    node.member_change_waits.extend([("it does not answer", None, None)] * 100_000)
    with pytest.raises(errors.Uncertain, match="not done within 800 ms: host3:7650: it does not answer"):
        store.add_member("h:1", timeout_ms=800)


@pytest.mark.slow
@pytest.mark.parametrize("error", [errors.Overloaded, errors.Timeout, errors.NotLeader])
def test_transient_poll_error_does_not_hide_what_change_waited_for(store, node, error):
    """The last poll may have so little time that the client itself raises Overloaded."""
    store.status()
    node.member_change_waits.append(("catching up", 7, 700))
    node.script.extend([OK, *[error("try again")] * 1_000])
    with pytest.raises(errors.Uncertain, match="not done within 1000 ms: host3:7650: catching up"):
        store.add_member("h:1", timeout_ms=1_000)


def test_member_change_without_response_is_uncertain(store, node):
    node.script.extend([DROP] * 100)
    with pytest.raises(errors.Uncertain, match="no response to change_members"):
        store.remove_member("h:1", timeout_ms=800)


def test_member_change_survives_leader_loss(node, open_store):
    node.member_change_waits.append(("fetches the log", 7, 700))
    node.script.extend([OK, DROP, DROP])
    with open_store(node.endpoint, timeout_ms=400) as store:
        assert store.add_member("h:1", timeout_ms=20_000)["done"]
    assert len(node.requests_for("change_members")) >= 4


@pytest.mark.usefixtures("long_attempt_timeout")
def test_member_change_raises_member_not_found_even_after_it_started(store, node):
    node.member_change_waits.append(("fetches the log", 7, 700))
    node.script.extend([OK, errors.MemberNotFound("h:1 is no member")])
    with pytest.raises(errors.MemberNotFound):
        store.promote_member("h:1")


def test_member_history_returns_member_change_records(store):
    assert store.member_history() == [MemberChangeRecord(1_700_000_000_000, "added", 3, "host3:7650", "members add")]


@pytest.mark.parametrize("error", [errors.Rejected, errors.MembersChanging, errors.InvalidArgument])
@pytest.mark.usefixtures("long_attempt_timeout")
def test_member_change_rejected_after_it_started_is_uncertain(store, node, error):
    """For example, the new member was added, and the leader rejects the removal of the member that it replaces."""
    node.member_change_waits.append(("catching up", 7, 700))
    node.script.extend([OK, error("2 of 2 voters must be reachable")])
    with pytest.raises(errors.Uncertain, match=r"outcome .* is unknown.*: 2 of 2 voters"):
        store.add_member("h:1", replace="h:2")


@pytest.mark.usefixtures("long_attempt_timeout")
def test_member_change_rejected_after_lost_attempt_is_uncertain(store, node):
    node.script.extend([errors.Uncertain("no response"), errors.MembersChanging("in progress")])
    with pytest.raises(errors.Uncertain, match=r"outcome .* is unknown.*: in progress"):
        store.remove_member("h:1")


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ([OK], errors.MemberExists),
        ([errors.Uncertain("no response"), OK], errors.Uncertain),
        ([OK, errors.Uncertain("no response"), OK], errors.Uncertain),
    ],
)
@pytest.mark.usefixtures("long_attempt_timeout")
def test_add_member_rejected_before_any_change_raises_definite_error(store, node, monkeypatch, script, error):
    pending_progress = {"node_id": 0, "raft_addr": "h:1", "done": False, "waiting": "waiting for it to respond"}
    monkeypatch.setattr(type(node), "_change_members", lambda *_: (pending_progress,))
    node.script.extend([*script, errors.MemberExists("another cluster")])
    with pytest.raises(error, match="another cluster"):
        store.add_member("h:1")
