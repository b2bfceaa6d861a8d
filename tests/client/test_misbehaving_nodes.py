"""If a node cannot serve or lags, the store switches to another node, and never accepts a wrong response."""

import pytest
from fake_node import CLUSTER_ID, MEMBER
from real_node import until

from danube_raft import MetadataStore, State, errors
from danube_raft.client.core import call, cluster, endpoints
from danube_raft.wire import client as wire


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """On a busy machine, a node must not be passed over because it is slow."""
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 10_000)
    monkeypatch.setattr(endpoints, "CONNECT_TIMEOUT_MS", 10_000)
    monkeypatch.setattr(cluster, "POLL_TIMEOUT_MS", 10_000)


FULL = errors.NoSpace("the disk is nearly full: delete keys, or make room on it")


def test_a_write_goes_past_a_node_with_a_full_disk_and_happens_once(node, other, make, monkeypatch):
    monkeypatch.setattr(node, "_put", lambda *_: FULL)
    with make([node.endpoint, other.endpoint]) as store:
        assert [store.put("/a", number).version for number in range(3)] == [1, 2, 3]
    assert len(node.requests_for("put")) == 1, "later writes begin at the node that took the first one"
    assert [put[wire.SERIAL] for put in other.requests_for("put")] == [1, 2, 3]


def test_if_every_disk_is_full_the_error_says_so(node, other, make, monkeypatch):
    monkeypatch.setattr(node, "_put", lambda *_: FULL)
    monkeypatch.setattr(other, "_put", lambda *_: FULL)
    with (
        make([node.endpoint, other.endpoint]) as store,
        pytest.raises(errors.NoSpace, match="make room"),
    ):
        store.put("/a", 1)
    assert len(node.requests_for("put")) == len(other.requests_for("put")) == 1


def test_a_new_store_does_not_read_from_a_node_that_was_cut_off(node, other, make):
    """It said that a key did not exist."""
    node.leader = 0
    other._put("/new", b"1", prev=False)
    with make([node.endpoint, other.endpoint]) as store:
        assert store.get("/new").value == 1
    assert not node.requests_for("get")


def test_without_a_leader_a_new_store_reads_from_the_node_with_the_newest_data(node, other, make):
    node.leader = other.leader = 0
    other._put("/new", b"1", prev=False)
    with make([node.endpoint, other.endpoint]) as store:
        assert store.get("/new")
    assert not node.requests_for("get")


def test_the_first_read_shows_what_any_endpoint_has_already(node, other, make):
    """The first one was frozen until now, and does not know yet that it lags.

    So it has to catch up before it answers.
    """
    other._put("/new", b"1", prev=False)
    with make([node.endpoint, other.endpoint]) as store:
        store.get("/new")
    assert [get[wire.MIN_REVISION] for get in node.requests_for("get")] == [(CLUSTER_ID, other.revision)]


def test_a_store_in_use_leaves_a_node_that_was_cut_off(node, other, make, monkeypatch):
    with make([node.endpoint, other.endpoint]) as store:
        store.get("/new")
        store.get("/new")
        other._put("/new", b"1", prev=False)
        monkeypatch.setattr(node, "_members", lambda: ([MEMBER], False))
        store._endpoints._next_discovery_at = 1.0
        assert store.get("/new").value == 1


def test_a_mirror_outlasts_a_node_that_does_not_know_its_rights_yet(node, monkeypatch):
    denied = errors.PermissionDenied("user b1 may not read /m/")
    with MetadataStore(node.endpoint) as store, store.mirror("/m/") as mirror:
        node.until(lambda: len(node.streams) == 1, "the watch")
        node.run_on_thread(lambda: node._put("/m/a", b"1", prev=False))
        (first,) = node.streams
        node.fail_stream(denied)
        node.until(lambda: max(node.streams, default=0) > first, "the next watch")
        assert list(mirror) == ["/m/a"]
        monkeypatch.setattr(node, "_range", lambda *_: denied)
        node.fail_stream(denied)
        until(lambda: mirror.state is State.LOST, "its end, since no node lists the records")
        with pytest.raises(errors.PermissionDenied):
            len(mirror)


def test_a_watch_ends_when_every_node_denies_it(node, other, make):
    denied = errors.PermissionDenied("user b1 may not read /m/")
    node.sends_initial_progress = other.sends_initial_progress = False
    with make([node.endpoint, other.endpoint]) as store, store.watch("/m/", from_revision=1) as watch:
        for each in (node, other):
            while not each.streams:
                watch.changes(timeout_ms=10)
            each.fail_stream(denied)
        with pytest.raises(errors.PermissionDenied):
            next(watch)
