"""If a node cannot serve or lags, the store switches to another node, and never accepts a wrong response."""

import pytest

from danube_raft import MetadataStore, State, errors
from danube_raft.client.core import call, cluster, endpoints
from danube_raft.wire import client as wire
from tests.support.client.fake_node import CLUSTER_ID, MEMBER
from tests.support.nodes.real_node import until


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    """Prevent failovers that only a busy machine would cause."""
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 10_000)
    monkeypatch.setattr(endpoints, "CONNECT_TIMEOUT_MS", 10_000)
    monkeypatch.setattr(cluster, "POLL_TIMEOUT_MS", 10_000)


NO_SPACE_ERROR = errors.NoSpace("the disk is nearly full: delete keys, or make room on it")


@pytest.mark.usefixtures("disabled_hedging")
def test_write_skips_node_with_full_disk_and_applies_once(node, other_node, open_store, monkeypatch):
    monkeypatch.setattr(node, "_put", lambda *_: NO_SPACE_ERROR)
    with open_store([node.endpoint, other_node.endpoint]) as store:
        assert [store.put("/a", number).version for number in range(3)] == [1, 2, 3]
    assert len(node.requests_for("put")) == 1, "later writes start at the node that accepted the first write"
    assert [put[wire.SERIAL] for put in other_node.requests_for("put")] == [1, 2, 3]


@pytest.mark.usefixtures("disabled_hedging")
def test_write_raises_no_space_if_all_disks_are_full(node, other_node, open_store, monkeypatch):
    monkeypatch.setattr(node, "_put", lambda *_: NO_SPACE_ERROR)
    monkeypatch.setattr(other_node, "_put", lambda *_: NO_SPACE_ERROR)
    with (
        open_store([node.endpoint, other_node.endpoint]) as store,
        pytest.raises(errors.NoSpace, match="make room"),
    ):
        store.put("/a", 1)
    assert len(node.requests_for("put")) == len(other_node.requests_for("put")) == 1


@pytest.mark.usefixtures("disabled_hedging")
def test_new_store_does_not_read_from_partitioned_node(node, other_node, open_store):
    """The partitioned node would report that the key does not exist."""
    node.leader = 0
    other_node._put("/new", b"1", prev=False)
    with open_store([node.endpoint, other_node.endpoint]) as store:
        assert store.get("/new").value == 1
    assert not node.requests_for("get")


@pytest.mark.usefixtures("disabled_hedging")
def test_store_reads_from_most_up_to_date_node_if_there_is_no_leader(node, other_node, open_store):
    node.leader = other_node.leader = 0
    other_node._put("/new", b"1", prev=False)
    with open_store([node.endpoint, other_node.endpoint]) as store:
        assert store.get("/new")
    assert not node.requests_for("get")


def test_first_read_requires_newest_revision_of_any_endpoint(node, other_node, open_store):
    """The first node was frozen and has not detected its lag, so it must catch up before it responds."""
    other_node._put("/new", b"1", prev=False)
    with open_store([node.endpoint, other_node.endpoint]) as store:
        store.get("/new")
    assert [get[wire.MIN_REVISION] for get in node.requests_for("get")] == [(CLUSTER_ID, other_node.revision)]


@pytest.mark.usefixtures("disabled_hedging")
def test_member_discovery_moves_reads_off_partitioned_node(node, other_node, open_store, monkeypatch):
    with open_store([node.endpoint, other_node.endpoint]) as store:
        store.get("/new")
        store.get("/new")
        other_node._put("/new", b"1", prev=False)
        monkeypatch.setattr(node, "_members", lambda: ([MEMBER], False))
        store._endpoints._next_member_discovery_at = 1.0
        assert store.get("/new").value == 1


def test_mirror_survives_transient_permission_denial(node, monkeypatch):
    denial = errors.PermissionDenied("user b1 may not read /m/")
    with MetadataStore(node.endpoint) as store, store.mirror("/m/") as mirror:
        node.until(lambda: len(node.streams) == 1, "the watch")
        node.run_on_thread(lambda: node._put("/m/a", b"1", prev=False))
        (first_watch_id,) = node.streams
        node.fail_stream(denial)
        node.until(lambda: max(node.streams, default=0) > first_watch_id, "the next watch")
        assert list(mirror) == ["/m/a"]
        monkeypatch.setattr(node, "_range", lambda *_: denial)
        node.fail_stream(denial)
        until(lambda: mirror.state is State.LOST, "the failure of the mirror, because no node lists the records")
        with pytest.raises(errors.PermissionDenied):
            len(mirror)


def test_watch_fails_when_every_node_denies_it(node, other_node, open_store):
    denial = errors.PermissionDenied("user b1 may not read /m/")
    node.sends_initial_progress = other_node.sends_initial_progress = False
    with open_store([node.endpoint, other_node.endpoint]) as store, store.watch("/m/", from_revision=1) as watch:
        for denying_node in (node, other_node):
            while not denying_node.streams:
                watch.changes(timeout_ms=10)
            denying_node.fail_stream(denial)
        with pytest.raises(errors.PermissionDenied):
            next(watch)
