"""Leadership handles of both stores against a scripted node: pushed updates, bounded staleness and automatic
reconnection.
"""

import os
import threading
import time

import pytest

from danube_raft import AsyncMetadataStore, Leadership, LeadershipHandle, MetadataStore, errors
from danube_raft.client.aio import leadership
from danube_raft.client.aio.leadership import LONG_POLL_MS, STATE_VALIDITY_MS, AsyncLeadershipHandle
from danube_raft.wire import client as wire
from tests.support.client.fake_node import DROP, NODE_ID, FakeNode, reject_with
from tests.support.nodes.real_node import until

LIMIT_MS = 10_000
UNKNOWN_LEADERSHIP = Leadership(False, None, None, 0)


def set_poll_timing(monkeypatch, poll_ms, validity_ms):
    """Set how long a poll waits at the node, and how long its reply is valid."""
    monkeypatch.setattr(leadership, "LONG_POLL_MS", poll_ms)
    monkeypatch.setattr(leadership, "STATE_VALIDITY_MS", validity_ms)


async def test_cached_leader_becomes_unknown_three_seconds_after_last_poll(node, monkeypatch):
    """The view expires even if the event loop is blocked."""
    now = 100.0
    monkeypatch.setattr(leadership, "now_ms", lambda: now)
    async with AsyncMetadataStore(node.endpoint) as store, store.leadership() as view:
        await view.wait(LIMIT_MS, UNKNOWN_LEADERSHIP)
        now += STATE_VALIDITY_MS - 1
        assert view.state == Leadership(True, NODE_ID, NODE_ID, 1)
        now += 1
        assert view.state == Leadership(False, None, NODE_ID, 1)
    assert LONG_POLL_MS < STATE_VALIDITY_MS == 3_000


@pytest.fixture
def handle(store):
    """A leadership handle for the fake node."""
    with store.leadership() as handle:
        yield handle


def wait_for_state(handle, **expected):
    """Wait until the state has the expected field values, and return it."""
    deadline = time.monotonic() + LIMIT_MS / 1000
    state = handle.state
    while any(getattr(state, name) != value for name, value in expected.items()):
        assert time.monotonic() < deadline, f"{state} is not {expected}"
        state = handle.wait(100, state) or handle.state
    return state


def test_handle_receives_pushed_leader_changes(node, handle):
    assert wait_for_state(handle, is_leader=True) == Leadership(True, NODE_ID, NODE_ID, 1)
    assert (handle.is_leader, handle.current_leader, handle.node_id, handle.term) == (
        True,
        NODE_ID,
        NODE_ID,
        1,
    )
    node.until(lambda: node.requests_for("leadership_poll")[-1][wire.ARGS :] == (1, NODE_ID, LONG_POLL_MS))
    poll_count = len(node.requests_for("leadership_poll"))
    node.set_leader(7, 2)
    assert wait_for_state(handle, term=2) == Leadership(False, 7, NODE_ID, 2)
    node.set_leader(0, 3)
    assert wait_for_state(handle, term=3) == Leadership(False, None, NODE_ID, 3)
    assert len(node.requests_for("leadership_poll")) <= poll_count + 2, "changes are pushed, not polled for repeatedly"


def test_leadership_iterator_yields_current_state_and_changes_until_closed(node, threads):
    # `aio/test_store.py` tests the asyncio handle, which must be iterated in its own event loop.
    with MetadataStore(node.endpoint) as store:
        handle = store.leadership()
        wait_for_state(handle, is_leader=True)
        states = []
        state_received = threading.Semaphore(0)

        def follow():
            for state in handle.changes():
                states.append(state)
                state_received.release()

        follower = threads.submit(follow)
        for leader, term in ((0, 2), (7, 2), (NODE_ID, 4)):
            assert state_received.acquire(timeout=LIMIT_MS / 1000)
            node.set_leader(leader, term)
        assert state_received.acquire(timeout=LIMIT_MS / 1000)
        handle.close()
        follower.result(LIMIT_MS / 1000)
        assert [(state.current_leader, state.term) for state in states] == [
            (NODE_ID, 1), (None, 2), (7, 2), (NODE_ID, 4)
        ]  # fmt: skip


def test_wait_returns_none_on_timeout_and_close(handle, threads):
    wait_for_state(handle, is_leader=True)
    assert handle.wait(50) is None
    assert handle.wait(LIMIT_MS, UNKNOWN_LEADERSHIP) == handle.state, (
        "a state that already differs is returned immediately"
    )
    waiter = threads.submit(handle.wait)
    handle.close()
    handle.close()
    assert waiter.result(LIMIT_MS / 1000) is None
    assert not handle.is_leader, "a closed handle has no leader"
    assert handle.term == 1


@pytest.fixture
def disabled_timeouts(monkeypatch):
    """Disable the polling timers, so that only socket events can wake the handle."""
    set_poll_timing(monkeypatch, 600_000, 900_000)


@pytest.mark.usefixtures("disabled_timeouts")
def test_close_interrupts_long_poll(node, handle):
    wait_for_state(handle, is_leader=True)
    node.until(lambda: len(node.requests_for("leadership_poll")) == 2)
    started_at = time.monotonic()
    handle.close()
    assert time.monotonic() - started_at < LIMIT_MS / 1000


def test_closing_handle_interrupts_wait_for_unreachable_node(threads):
    with LeadershipHandle("127.0.0.1:1") as handle:
        waiter = threads.submit(handle.wait)
        assert handle.wait(300) is None
    assert waiter.result(LIMIT_MS / 1000) is None


@pytest.mark.usefixtures("disabled_timeouts")
def test_leadership_handle_reconnects_after_node_restart(node, handle):
    wait_for_state(handle, is_leader=True)
    node.close_port()
    assert wait_for_state(handle, is_leader=False) == Leadership(False, None, NODE_ID, 1)
    node.leader, node.term = NODE_ID, 5
    node.open_port()
    assert wait_for_state(handle, is_leader=True).term == 5


def test_leader_is_unknown_while_node_is_unresponsive(node, handle, monkeypatch):
    set_poll_timing(monkeypatch, 50, 150)
    wait_for_state(handle, is_leader=True)
    node.script += [DROP] * 10_000
    node.set_leader(NODE_ID, 2)
    wait_for_state(handle, is_leader=False)
    node.script.clear()
    wait_for_state(handle, is_leader=True)


def test_idle_leadership_handle_keeps_state_across_long_polls(node, handle, monkeypatch):
    set_poll_timing(monkeypatch, 20, STATE_VALIDITY_MS)
    state = wait_for_state(handle, is_leader=True)
    node.set_leader(NODE_ID, 2)
    state = wait_for_state(handle, term=2)
    node.until(lambda: len(node.requests_for("leadership_poll")) > 10)
    assert handle.state == state


def test_rejected_leadership_poll_is_retried(node, store):
    node.script += [reject_with(errors.Overloaded("full")), reject_with(errors.ProtocolVersion("unknown operation"))]
    with store.leadership() as handle:
        wait_for_state(handle, is_leader=True)
        assert len(node.requests_for("leadership_poll")) >= 3


def test_handle_retries_after_malformed_reply(node, store, monkeypatch):
    set_poll_timing(monkeypatch, 50, 150)
    node.script += [lambda _: b"\xc1\xc1", DROP]
    with store.leadership() as handle:
        wait_for_state(handle, is_leader=True)


def test_leadership_handle_polls_only_the_given_endpoint(node, store):
    with FakeNode() as other_node, store.leadership(other_node.endpoint) as handle:
        other_node.set_leader(8, 3)
        wait_for_state(handle, current_leader=8)
        assert not node.requests_for("leadership_poll")
    for endpoint in ("nonsense", "a:1,b:2", 7750):
        with pytest.raises(errors.InvalidArgument):
            store.leadership(endpoint)  # deliberately invalid


def test_closing_store_closes_its_handles(node, open_store):
    store = open_store(node.endpoint)
    handle = store.leadership()
    wait_for_state(handle, is_leader=True)
    store.close()
    assert not handle.is_leader
    with pytest.raises(errors.Rejected, match="closed"):
        store.leadership()


def test_standalone_handle_reports_leader_and_stops_thread_on_close(node):
    with LeadershipHandle(node.endpoint) as handle:
        wait_for_state(handle, is_leader=True)
        thread = handle._background_thread._thread
    assert not thread.is_alive()
    with pytest.raises(errors.InvalidArgument):
        LeadershipHandle("nonsense")


def test_leader_is_unknown_in_forked_child(handle, monkeypatch):
    wait_for_state(handle, is_leader=True)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        assert not handle.is_leader
        assert handle.current_leader is None
    assert handle.is_leader


def test_exception_in_leadership_poll_is_reported_and_wakes_waiters(store, monkeypatch, caplog):
    """Otherwise the bug would go unnoticed, and all waits would hang."""
    monkeypatch.setattr(AsyncLeadershipHandle, "_apply_poll_result", lambda _self, poll: 1 / 0)
    with store.leadership() as handle:
        assert handle.wait(LIMIT_MS, UNKNOWN_LEADERSHIP) is None
    until(lambda: "because of a bug" in caplog.text, "the log record")
