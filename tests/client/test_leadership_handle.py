"""Leadership handles of both stores against a scripted node: pushed updates, bounded staleness and automatic
reconnection.
"""

import os
import threading
import time

import pytest
from fake_node import DROP, NODE_ID, FakeNode, reject_with

from danube_raft import Leadership, LeadershipHandle, MetadataStore, errors
from danube_raft.client.aio import leadership as async_leadership
from danube_raft.client.core import leader_view
from danube_raft.client.core.call import Call
from danube_raft.client.core.leader_view import LONG_POLL_MS, VALIDITY_MS, LeaderView
from danube_raft.client.core.link import OwnerProcess
from danube_raft.client.core.session import ClientSession
from danube_raft.client.sync import leadership
from danube_raft.wire import client as wire

LIMIT_MS = 10_000
NOBODY = Leadership(False, None, None, 0)


def polling(monkeypatch, poll_ms, hold_ms):
    """How long a poll waits at the node, and how long an answer holds."""
    monkeypatch.setattr(leader_view, "LONG_POLL_MS", poll_ms)
    for module in (leader_view, async_leadership, leadership):
        monkeypatch.setattr(module, "VALIDITY_MS", hold_ms)


def test_an_answer_holds_for_three_seconds_and_no_longer(monkeypatch):
    """Also when the thread that polls is stuck."""
    now = 100.0
    monkeypatch.setattr(leader_view, "now_ms", lambda: now)
    seen = LeaderView("a:1", OwnerProcess())
    poll = Call(ClientSession(), *seen._build_poll(), now, VALIDITY_MS, single_attempt=True)
    assert poll.next_attempt(now) is not None
    poll.on_sent(now)
    poll.receive((wire.VERSION, poll._current_request_id, 0, 9, NODE_ID, 7, 4, NODE_ID, 7, "leader"), now)
    seen._apply_poll(poll)
    now += VALIDITY_MS - 1
    assert seen.state == Leadership(True, NODE_ID, NODE_ID, 7)
    now += 1
    assert seen.state == Leadership(False, None, NODE_ID, 7)
    assert LONG_POLL_MS < VALIDITY_MS == 3_000


@pytest.fixture
def handle(store):
    """Attached to the fake node."""
    with store.leadership() as handle:
        yield handle


def reached(handle, **wanted):
    """The state, once it is as wanted."""
    deadline = time.monotonic() + LIMIT_MS / 1000
    state = handle.state
    while any(getattr(state, name) != value for name, value in wanted.items()):
        assert time.monotonic() < deadline, f"{state} is not {wanted}"
        state = handle.wait(100, state) or handle.state
    return state


def test_it_knows_and_is_told(node, handle):
    assert reached(handle, is_leader=True) == Leadership(True, NODE_ID, NODE_ID, 1)
    assert (handle.is_leader, handle.current_leader, handle.node_id, handle.term) == (
        True,
        NODE_ID,
        NODE_ID,
        1,
    )
    node.until(lambda: node.requests_for("leadership_poll")[-1][wire.ARGS :] == (1, NODE_ID, LONG_POLL_MS))
    asked = len(node.requests_for("leadership_poll"))
    node.set_leader(7, 2)
    assert reached(handle, term=2) == Leadership(False, 7, NODE_ID, 2)
    node.set_leader(0, 3)
    assert reached(handle, term=3) == Leadership(False, None, NODE_ID, 3)
    assert len(node.requests_for("leadership_poll")) <= asked + 2, "pushed, not asked for again and again"


def test_changes_begin_with_what_is_and_end_with_the_handle(node, threads):
    # Of the asynchronous one: in `aio/test_store.py`, as iterating from outside its loop is not what it is for.
    with MetadataStore(node.endpoint) as store:
        handle = store.leadership()
        reached(handle, is_leader=True)
        seen = []
        news = threading.Semaphore(0)

        def follow():
            for state in handle.changes():
                seen.append(state)
                news.release()

        following = threads.submit(follow)
        for leader, term in ((0, 2), (7, 2), (NODE_ID, 4)):
            assert news.acquire(timeout=LIMIT_MS / 1000)
            node.set_leader(leader, term)
        assert news.acquire(timeout=LIMIT_MS / 1000)
        handle.close()
        following.result(LIMIT_MS / 1000)
        assert [(state.current_leader, state.term) for state in seen] == [
            (NODE_ID, 1), (None, 2), (7, 2), (NODE_ID, 4)
        ]  # fmt: skip


def test_waiting_ends_in_time_and_with_the_handle(handle, threads):
    reached(handle, is_leader=True)
    assert handle.wait(50) is None
    assert handle.wait(LIMIT_MS, NOBODY) == handle.state, "what is known already is not waited for"
    waiting = threads.submit(handle.wait)
    handle.close()
    handle.close()
    assert waiting.result(LIMIT_MS / 1000) is None
    assert not handle.is_leader, "nobody polls any more"
    assert handle.term == 1


@pytest.fixture
def patient(monkeypatch):
    """No timer helps: what happens must be noticed when it happens."""
    polling(monkeypatch, 600_000, 900_000)


@pytest.mark.usefixtures("patient")
def test_the_end_waits_for_no_timer(node, handle):
    reached(handle, is_leader=True)
    node.until(lambda: len(node.requests_for("leadership_poll")) == 2)
    started = time.monotonic()
    handle.close()
    assert time.monotonic() - started < LIMIT_MS / 1000


def test_waiting_for_a_node_that_was_never_there_ends_with_the_handle(threads):
    with LeadershipHandle("127.0.0.1:1") as handle:
        waiting = threads.submit(handle.wait)
        assert handle.wait(300) is None
    assert waiting.result(LIMIT_MS / 1000) is None


@pytest.mark.usefixtures("patient")
def test_a_node_that_goes_and_comes_back(node, handle):
    reached(handle, is_leader=True)
    node.close_port()
    assert reached(handle, is_leader=False) == Leadership(False, None, NODE_ID, 1)
    node.leader, node.term = NODE_ID, 5
    node.open_port()
    assert reached(handle, is_leader=True).term == 5


def test_a_node_that_falls_silent_leads_no_longer(node, handle, monkeypatch):
    polling(monkeypatch, 50, 150)
    reached(handle, is_leader=True)
    node.script += [DROP] * 10_000
    node.set_leader(NODE_ID, 2)
    reached(handle, is_leader=False)
    node.script.clear()
    reached(handle, is_leader=True)


def test_an_idle_handle_stays_sure_over_many_polls(node, handle, monkeypatch):
    polling(monkeypatch, 20, VALIDITY_MS)
    state = reached(handle, is_leader=True)
    node.set_leader(NODE_ID, 2)
    state = reached(handle, term=2)
    node.until(lambda: len(node.requests_for("leadership_poll")) > 10)
    assert handle.state == state


def test_a_refusal_is_asked_again_and_leaves_the_question_open(node, store):
    node.script += [reject_with(errors.Overloaded("full")), reject_with(errors.ProtocolVersion("unknown operation"))]
    with store.leadership() as handle:
        reached(handle, is_leader=True)
        assert len(node.requests_for("leadership_poll")) >= 3


def test_rubbish_is_as_good_as_silence(node, store, monkeypatch):
    polling(monkeypatch, 50, 150)
    node.script += [lambda _: b"\xc1\xc1", DROP]
    with store.leadership() as handle:
        reached(handle, is_leader=True)


def test_it_is_attached_to_one_endpoint(node, store):
    with FakeNode() as other, store.leadership(other.endpoint) as handle:
        other.set_leader(8, 3)
        reached(handle, current_leader=8)
        assert not node.requests_for("leadership_poll")
    for endpoint in ("nonsense", "a:1,b:2", 7750):
        with pytest.raises(errors.InvalidArgument):
            store.leadership(endpoint)  # that is what is tested


def test_closing_the_store_ends_its_handles(node, make):
    store = make(node.endpoint)
    handle = store.leadership()
    reached(handle, is_leader=True)
    store.close()
    assert not handle.is_leader
    with pytest.raises(errors.Rejected, match="closed"):
        store.leadership()


def test_a_handle_of_its_own_needs_no_store(node):
    with LeadershipHandle(node.endpoint) as handle:
        reached(handle, is_leader=True)
        thread = handle._poller._thread
    assert not thread.is_alive()
    with pytest.raises(errors.InvalidArgument):
        LeadershipHandle("nonsense")


def test_nobody_leads_in_a_child_that_was_forked(handle, monkeypatch):
    reached(handle, is_leader=True)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        assert not handle.is_leader
        assert handle.current_leader is None
    assert handle.is_leader


def test_a_bug_in_the_polls_is_reported_and_ends_the_waits(store, monkeypatch, caplog):
    """Otherwise nobody would notice it, and all waits would last for ever."""
    printed = []
    monkeypatch.setattr(threading, "excepthook", lambda failure: printed.append(failure.exc_type))
    monkeypatch.setattr(LeaderView, "_apply_poll", lambda _self, poll: 1 / 0)
    with store.leadership() as handle:
        assert handle.wait(LIMIT_MS, NOBODY) is None
    assert printed == [ZeroDivisionError] or "because of a bug" in caplog.text
