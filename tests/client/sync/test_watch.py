"""Watches of both stores, over real sockets against a scripted node: they resume after failures, close on request, and
never hang.
"""

import pytest
from blocking_store import is_closed
from fake_node import put_event

from danube_raft import errors
from danube_raft.client.core import watch_protocol
from danube_raft.wire import client as wire

LIMIT_MS = 10_000
LIMIT_S = LIMIT_MS / 1_000


def push(node, revision, times=1):
    """One event to the newest watch."""
    event = put_event(f"/a/{revision}", str(revision).encode(), revision)
    node.send_frame(wire.FRAME_EVENTS, (event,), revision, False, times=times)


def take(watch, count):
    """The revisions of the next events."""
    found = []
    while len(found) < count:
        events = watch.changes(LIMIT_MS)
        assert events, f"only {found} came"
        found += [event.revision for event in events]
    return found


def opened(node, watch, count=1):
    """Let the watch subscribe; nothing has happened yet."""
    while len(node.requests_for("watch")) < count:
        assert watch.changes(20) == []


@pytest.fixture
def patient(monkeypatch):
    """No timer helps: what happens must be noticed when it happens."""
    monkeypatch.setattr(watch_protocol, "PROBE_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(watch_protocol, "PROBE_INTERVAL_MS", 600_000)


def test_it_begins_after_the_revision_at_which_it_was_opened(node, store):
    store.put("/a/0", 0)
    with store.watch("/a/") as watch:
        assert watch.revision == 2
        opened(node, watch)
        assert node.requests_for("watch")[0][wire.ARGS :][:2] == (("/a/",), 3)
        push(node, 3)
        event = next(watch)
        assert (event.kind, event.key, event.value, event.revision) == ("put", "/a/3", 3, 3)
        assert watch.revision == 3
    assert node.until(lambda: node.requests_for("watch_cancel"))


def test_the_options_go_to_the_node(node, store):
    with store.watch(["/a", "/b"], from_revision=4, prev=True, keys_only=True, puts=False, latest=True) as watch:
        opened(node, watch)
        prefixes, start, _, *flags = node.requests_for("watch")[0][wire.ARGS :]
        assert (prefixes, start, flags) == (("/a", "/b"), 4, [True, True, False, True, True])


@pytest.mark.usefixtures("patient")
def test_a_lost_connection_is_resumed_from_the_next_revision(node, store, threads):
    with store.watch("/a/", from_revision=2) as watch:
        opened(node, watch)
        push(node, 2)
        push(node, 3, times=2)
        assert take(watch, 2) == [2, 3]
        node.close_port()
        node.open_port()
        taken = threads.submit(take, watch, 2)
        node.until(lambda: len(node.requests_for("watch")) == 2, "a second subscription")
        assert node.requests_for("watch")[1][wire.ARGS + 1] == 4
        push(node, 3)
        push(node, 4)
        push(node, 5)
        assert taken.result(LIMIT_S) == [4, 5]


def test_it_moves_to_another_endpoint(node, other, make, threads):
    endpoints = f"{node.endpoint},{other.endpoint}"
    with make(endpoints) as store, store.watch("/a/", from_revision=2) as watch:
        opened(node, watch)
        push(node, 2)
        assert take(watch, 1) == [2]
        node.close_port()
        taken = threads.submit(take, watch, 1)
        other.until(lambda: other.requests_for("watch"), "a subscription at the other node")
        assert other.requests_for("watch")[0][wire.ARGS + 1] == 3
        push(other, 3)
        assert taken.result(LIMIT_S) == [3]
        node.open_port()


def test_a_node_that_falls_silent_is_left(node, other, monkeypatch, make, threads):
    monkeypatch.setattr(watch_protocol, "PROBE_TIMEOUT_MS", 60)
    node.sends_initial_progress = False
    endpoints = f"{node.endpoint},{other.endpoint}"
    with make(endpoints) as store, store.watch("/a/", from_revision=2) as watch:
        taken = threads.submit(take, watch, 1)
        other.until(lambda: other.requests_for("watch"))
        monkeypatch.setattr(watch_protocol, "PROBE_TIMEOUT_MS", 10_000)
        other.until(lambda: other.streams)
        push(other, 2)
        assert taken.result(LIMIT_S) == [2]


def test_a_watch_waits_for_a_node_that_is_not_there_yet(node, make, threads):
    node.close_port()
    with make(node.endpoint) as store, store.watch("/a/", from_revision=2) as watch:
        assert watch.changes(50) == []
        assert not watch.connected
        node.open_port()
        taken = threads.submit(take, watch, 1)
        node.until(lambda: node.requests_for("watch"))
        push(node, 2)
        assert taken.result(LIMIT_S) == [2]


def test_compacted_is_raised_with_its_revision(node, store):
    with store.watch("/a/", from_revision=2) as watch:
        opened(node, watch)
        push(node, 2)
        node.fail_stream(errors.Compacted("gone", 30))
        assert next(watch).revision == 2
        with pytest.raises(errors.Compacted) as caught:
            next(watch)
        assert caught.value.details == 30


@pytest.mark.usefixtures("patient")
def test_close_from_another_thread_ends_the_iteration(node, store, threads):
    watch = store.watch("/a/", from_revision=2)
    taken = threads.submit(list, watch)
    node.until(lambda: node.requests_for("watch"))
    watch.close()
    watch.close()
    assert taken.result(LIMIT_S) == []
    assert list(watch) == []


def test_closing_the_store_ends_its_watches(node, make, threads):
    store = make(node.endpoint)
    seen = [threads.submit(list, store.watch("/a/", from_revision=2)) for _ in range(3)]
    node.until(lambda: len(node.requests_for("watch")) == 3)
    store.close()
    assert [each.result(LIMIT_S) for each in seen] == [[]] * 3
    assert is_closed(store)


def test_a_watch_closes_while_no_node_can_be_reached(make, threads):
    with make("127.0.0.1:1") as store:
        watch = store.watch("/a/", from_revision=2)
        taken = threads.submit(list, watch)
        watch.close()
        assert taken.result(LIMIT_S) == []


def test_events_of_one_revision_come_together(node, store):
    with store.watch("/a/", from_revision=2) as watch:
        opened(node, watch)
        first, second, third = (put_event(f"/a/{key}", b"1", 2) for key in "123")
        node.send_frame(wire.FRAME_EVENTS, (first, second), 2, True)
        assert watch.changes(50) == []
        node.send_frame(wire.FRAME_EVENTS, (third,), 2, False)
        assert next(watch).key == "/a/1"
        assert watch.revision == 1, "the revision counts when all of it was handed out"
        assert [event.key for event in watch.changes()] == ["/a/2", "/a/3"]
        assert watch.revision == 2


def test_credit_is_sent_as_events_are_taken(node, store, monkeypatch):
    monkeypatch.setattr(watch_protocol, "WATCH_CREDIT_BYTES", 200)
    with store.watch("/a/", from_revision=2) as watch:
        opened(node, watch)
        for revision in range(2, 8):
            push(node, revision)
        assert take(watch, 6) == list(range(2, 8))
        node.until(lambda: sum(r[wire.ARGS + 1] for r in node.requests_for("watch_credit")) >= 100)


def test_list_and_watch_leaves_nothing_between(node, store):
    for number in range(5):
        store.put(f"/a/{number}", number)
    listing = store.list_and_watch("/a/")
    with listing.watch as watch:
        assert [record.value for record in listing.records] == list(range(5))
        assert listing.revision == 6
        opened(node, watch)
        assert node.requests_for("watch")[0][wire.ARGS + 1] == 7


def test_a_watch_that_finds_another_cluster_says_so(node, store):
    store.put("/a/0", 0)
    with store.watch("/a/") as watch:
        opened(node, watch)
        node.cluster_id += 1
        node.close_port()
        node.open_port()
        with pytest.raises(errors.ClusterIdMismatch):
            take(watch, 1)
