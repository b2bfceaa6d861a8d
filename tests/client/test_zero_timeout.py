"""With a timeout of 0, a call returns what is available without blocking."""

import asyncio
import itertools

import pytest

from danube_raft import AsyncMetadataStore, Leadership, errors
from danube_raft.client.core import watch_connection
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.client.core.watch_connection import WatchConnection
from danube_raft.client.core.watch_protocol import WatchOptions, WatchProtocol
from danube_raft.client.value import JSON
from danube_raft.wire import client as wire
from danube_raft.wire import codec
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


class LeaderlessLink:
    """A connection to a node that has no leader."""

    endpoint, is_connected, is_lost = "a:1", True, False

    def __init__(self, protocol):
        self._protocol = protocol

    def send(self, _):
        return True

    def receive(self):
        header = (wire.VERSION, self._protocol._watch_id, errors.NoLeader.code, 7, 1, 1, 1)
        return codec.pack((*header, "no leader", None))

    def close(self):
        """Do nothing, because the stub has no sockets."""


def test_rejected_watch_does_not_busy_loop(monkeypatch):
    """The clock is frozen, so a busy loop until the connect timeout would never end."""
    monkeypatch.setattr(watch_connection, "now_ms", lambda: 5_000.0)
    protocol = WatchProtocol(ClientSession(), JSON, WatchOptions(("/",)), 2, 0, 5_000.0)
    watch = WatchConnection(lambda _: LeaderlessLink(protocol), protocol, Endpoints(("a:1",)))
    assert len(list(itertools.islice(watch.changes(0, None), 100))) < 10


class SlowLink:
    """A connection to a distant node."""

    endpoint, is_connected, is_lost = "a:1", False, False

    def __init__(self):
        self.sent = []

    def send(self, body):
        self.sent.append(body)
        return True

    def close(self):
        """Do nothing, because the stub has no sockets."""


def test_interrupted_watch_poll_does_not_restart_connection_attempt():
    """Otherwise a mirror would stall while an application writes often and waits for each write."""
    links = []

    def connect(_):
        links.append(SlowLink())
        return links[-1]

    protocol = WatchProtocol(ClientSession(), JSON, WatchOptions(("/",)), 2, 0, 0.0)
    watch = WatchConnection(connect, protocol, Endpoints(("a:1", "b:1")))
    for _ in range(3):
        steps = watch.changes(None, None)
        next(steps)
        steps.close()
    links[0].is_connected = True
    next(watch.changes(None, None))
    assert [len(link.sent) for link in links] == [1]
