"""Watches of both stores, over real sockets against a scripted node: they resume after failures, close on request, and
never hang.
"""

import pytest

from danube_raft import errors
from danube_raft.client.core import watch_protocol
from danube_raft.wire import client as wire
from tests.support.client.blocking_store import is_closed
from tests.support.client.fake_node import put_event

LIMIT_MS = 10_000
LIMIT_S = LIMIT_MS / 1_000


def push_event(node, revision, times=1):
    """Send one event to the newest watch."""
    event = put_event(f"/a/{revision}", str(revision).encode(), revision)
    node.send_frame(wire.FRAME_EVENTS, (event,), revision, False, times=times)


def read_revisions(watch, count):
    """Read `count` events, and return their revisions."""
    revisions = []
    while len(revisions) < count:
        events = watch.changes(LIMIT_MS)
        assert events, f"only {revisions} came"
        revisions += [event.revision for event in events]
    return revisions


def wait_for_subscription(node, watch, count=1):
    """Poll the watch until the node has received `count` subscriptions."""
    while len(node.requests_for("watch")) < count:
        assert watch.changes(20) == []


@pytest.fixture
def disabled_timeouts(monkeypatch):
    """Disable the watch's timers, so that only socket events can wake it."""
    monkeypatch.setattr(watch_protocol, "PROGRESS_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(watch_protocol, "PROGRESS_INTERVAL_MS", 600_000)


def test_watch_by_default_delivers_only_events_after_its_creation(node, store):
    store.put("/a/0", 0)
    with store.watch("/a/") as watch:
        assert watch.revision == 2
        wait_for_subscription(node, watch)
        assert node.requests_for("watch")[0][wire.ARGS :][:2] == (("/a/",), 3)
        push_event(node, 3)
        event = next(watch)
        assert (event.kind, event.key, event.value, event.revision) == ("put", "/a/3", 3, 3)
        assert watch.revision == 3
    assert node.until(lambda: node.requests_for("watch_cancel"))


def test_watch_options_are_sent_to_node(node, store):
    with store.watch(["/a", "/b"], from_revision=4, prev=True, keys_only=True, puts=False, latest=True) as watch:
        wait_for_subscription(node, watch)
        prefixes, start, _, *flags = node.requests_for("watch")[0][wire.ARGS :]
        assert (prefixes, start, flags) == (("/a", "/b"), 4, [True, True, False, True, True])


@pytest.mark.usefixtures("disabled_timeouts")
def test_watch_resumes_at_next_revision_after_disconnect(node, store, threads):
    with store.watch("/a/", from_revision=2) as watch:
        wait_for_subscription(node, watch)
        push_event(node, 2)
        push_event(node, 3, times=2)
        assert read_revisions(watch, 2) == [2, 3]
        node.close_port()
        node.open_port()
        reader = threads.submit(read_revisions, watch, 2)
        node.until(lambda: len(node.requests_for("watch")) == 2, "a second subscription")
        assert node.requests_for("watch")[1][wire.ARGS + 1] == 4
        push_event(node, 3)
        push_event(node, 4)
        push_event(node, 5)
        assert reader.result(LIMIT_S) == [4, 5]


@pytest.mark.usefixtures("long_attempt_timeout")
def test_watch_fails_over_to_other_endpoint(node, other_node, open_store, threads):
    endpoints = f"{node.endpoint},{other_node.endpoint}"
    with open_store(endpoints) as store, store.watch("/a/", from_revision=2) as watch:
        wait_for_subscription(node, watch)
        push_event(node, 2)
        assert read_revisions(watch, 1) == [2]
        node.close_port()
        reader = threads.submit(read_revisions, watch, 1)
        other_node.until(lambda: other_node.requests_for("watch"), "a subscription at the other node")
        assert other_node.requests_for("watch")[0][wire.ARGS + 1] == 3
        push_event(other_node, 3)
        assert reader.result(LIMIT_S) == [3]
        node.open_port()


def test_watch_fails_over_from_unresponsive_node(node, other_node, monkeypatch, open_store):
    """A slow response may make the watch leave the other node too, so that node sends the event to every watch."""
    monkeypatch.setattr(watch_protocol, "PROGRESS_TIMEOUT_MS", 60)
    node.sends_initial_progress = False
    frame = (wire.FRAME_EVENTS, (put_event("/a/2", b"2", 2),), 2, False)
    monkeypatch.setattr(other_node, "_watch", lambda op, *_: frame if op == "watch" else None)
    endpoints = f"{node.endpoint},{other_node.endpoint}"
    with open_store(endpoints) as store, store.watch("/a/", from_revision=2) as watch:
        assert read_revisions(watch, 1) == [2]


def test_watch_waits_for_node_that_starts_later(node, open_store, threads):
    node.close_port()
    with open_store(node.endpoint) as store, store.watch("/a/", from_revision=2) as watch:
        assert watch.changes(50) == []
        assert not watch.connected
        node.open_port()
        reader = threads.submit(read_revisions, watch, 1)
        node.until(lambda: node.requests_for("watch"))
        push_event(node, 2)
        assert reader.result(LIMIT_S) == [2]


def test_watch_raises_compacted_with_compaction_revision(node, store):
    with store.watch("/a/", from_revision=2) as watch:
        wait_for_subscription(node, watch)
        push_event(node, 2)
        node.fail_stream(errors.Compacted("gone", 30))
        assert next(watch).revision == 2
        with pytest.raises(errors.Compacted) as caught:
            next(watch)
        assert caught.value.details == 30


@pytest.mark.usefixtures("disabled_timeouts")
def test_close_from_another_thread_ends_the_iteration(node, store, threads):
    watch = store.watch("/a/", from_revision=2)
    reader = threads.submit(list, watch)
    node.until(lambda: node.requests_for("watch"))
    watch.close()
    watch.close()
    assert reader.result(LIMIT_S) == []
    assert list(watch) == []


def test_closing_store_closes_its_watches(node, open_store, threads):
    store = open_store(node.endpoint)
    readers = [threads.submit(list, store.watch("/a/", from_revision=2)) for _ in range(3)]
    node.until(lambda: len(node.requests_for("watch")) == 3)
    store.close()
    assert [reader.result(LIMIT_S) for reader in readers] == [[]] * 3
    assert is_closed(store)


def test_watch_closes_without_reachable_node(open_store, threads):
    with open_store("127.0.0.1:1") as store:
        watch = store.watch("/a/", from_revision=2)
        reader = threads.submit(list, watch)
        watch.close()
        assert reader.result(LIMIT_S) == []


def test_watch_delivers_only_complete_revisions(node, store):
    with store.watch("/a/", from_revision=2) as watch:
        wait_for_subscription(node, watch)
        first, second, third = (put_event(f"/a/{key}", b"1", 2) for key in "123")
        node.send_frame(wire.FRAME_EVENTS, (first, second), 2, True)
        assert watch.changes(50) == []
        node.send_frame(wire.FRAME_EVENTS, (third,), 2, False)
        assert next(watch).key == "/a/1"
        assert watch.revision == 1, "the revision advances only after all its events are delivered"
        assert [event.key for event in watch.changes()] == ["/a/2", "/a/3"]
        assert watch.revision == 2


def test_watch_returns_flow_control_credit_as_events_are_consumed(node, store, monkeypatch):
    monkeypatch.setattr(watch_protocol, "WATCH_CREDIT_BYTES", 200)
    with store.watch("/a/", from_revision=2) as watch:
        wait_for_subscription(node, watch)
        for revision in range(2, 8):
            push_event(node, revision)
        assert read_revisions(watch, 6) == list(range(2, 8))
        node.until(lambda: sum(request[wire.ARGS + 1] for request in node.requests_for("watch_credit")) >= 100)


def test_list_and_watch_has_no_gap(node, store):
    for number in range(5):
        store.put(f"/a/{number}", number)
    listing = store.list_and_watch("/a/")
    with listing.watch as watch:
        assert [record.value for record in listing.records] == list(range(5))
        assert listing.revision == 6
        wait_for_subscription(node, watch)
        assert node.requests_for("watch")[0][wire.ARGS + 1] == 7


def test_watch_raises_cluster_id_mismatch_on_replaced_cluster(node, store):
    store.put("/a/0", 0)
    with store.watch("/a/") as watch:
        wait_for_subscription(node, watch)
        node.cluster_id += 1
        node.close_port()
        node.open_port()
        with pytest.raises(errors.ClusterIdMismatch):
            read_revisions(watch, 1)
