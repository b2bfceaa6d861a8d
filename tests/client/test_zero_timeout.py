"""With a timeout of 0, a call returns what is available without blocking."""

import asyncio

import pytest

from danube_raft import AsyncMetadataStore, Leadership, errors
from danube_raft.wire import client as wire
from tests.support.client.fake_node import put_event
from tests.support.nodes.real_node import until

LIMIT_S = 20


@pytest.mark.usefixtures("long_attempt_timeout")
def test_watch_with_zero_timeout_returns_available_events(node, open_store):
    """A timeout of 0 still receives the frames that have arrived."""
    with open_store(node.endpoint) as store, store.watch("/", from_revision=2) as watch:
        assert watch.changes(timeout_ms=0) == []
        node.until(lambda: node.streams, "the watch")
        assert watch.changes(timeout_ms=0) == []
        node.send_frame(wire.FRAME_EVENTS, (put_event("/a", b"1", 2), put_event("/b", b"1", 2)), 2, False)
        assert [event.key for event in until(lambda: watch.changes(timeout_ms=0), "the events")] == [
            "/a",
            "/b",
        ]
        assert watch.revision == 2


@pytest.mark.usefixtures("long_attempt_timeout")
def test_first_poll_of_watch_returns_existing_events(danube_store):
    with danube_store.watch("/a") as watch:
        result = danube_store.put("/a", 1)
        assert [event.revision for event in watch.changes(timeout_ms=0)] == [result.revision]


async def test_polling_watch_yields_to_other_tasks(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store, store.watch("/a") as watch:
        await watch.changes(timeout_ms=0)
        write = asyncio.create_task(store.put("/a", 1))
        # This loop would never see the event if it starved the other task.
        for _ in range(1_000_000):
            if changes := await watch.changes(timeout_ms=0):
                break
        assert changes[0].revision == (await write).revision


def test_mirror_wait_with_zero_timeout_eventually_reaches_revision(danube_store):
    with danube_store.mirror("/m/") as mirror:
        result = danube_store.put("/elsewhere", 1)

        def has_reached_revision():
            try:
                mirror.wait(result.revision, timeout_ms=0)
            except errors.Timeout:
                return False
            return True

        until(has_reached_revision, "the revision", 2)


def test_lock_with_zero_wait_acquires_or_times_out(danube_store):
    with danube_store.lock("/l", wait_ms=0) as lock:
        with pytest.raises(errors.Timeout, match="/l was not free"), danube_store.lock("/l", wait_ms=0):
            pass
        with (
            pytest.raises(errors.Timeout, match="/l was not free"),
            danube_store.election("/l").campaign("b2", wait_ms=0),
        ):
            pass
        lock.check()
    with danube_store.election("/l").campaign("b2", wait_ms=0):
        pass


def test_leadership_wait_with_zero_timeout_reports_change(node, open_store):
    with open_store(node.endpoint) as store, store.leadership() as leadership:
        known_state = leadership.wait(LIMIT_S * 1_000, Leadership(False, None, None, 0))
        assert leadership.wait(0, known_state) is None
        node.set_leader(8, 2)
        assert until(lambda: leadership.wait(0, known_state), "the leader change").current_leader == 8
