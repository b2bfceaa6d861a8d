"""Given endpoints of two clusters, a store uses one cluster and never confuses the other with it."""

import time

import pytest
from fake_node import CLUSTER_ID, NODE_ID, OK, TIMEOUT_S, FakeNode, put_event
from real_node import until

from danube_raft import MetadataStore, errors
from danube_raft.client.core import watch_protocol
from danube_raft.wire import client as wire

OTHER = CLUSTER_ID + 1


@pytest.fixture
def other():
    """A node of another cluster, which has no leader yet."""
    with FakeNode() as other:
        other.cluster_id, other.leader = OTHER, 0
        other._put("/k", b'"other"', prev=False)
        yield other


@pytest.fixture
def store(node, other, make):
    """A store with endpoints of both clusters."""
    with make([node.endpoint, other.endpoint], timeout_ms=1_000) as store:
        yield store


def succeed(node, other):
    """The first cluster stops, and the second one has a leader."""
    node.close_port()
    other.set_leader(NODE_ID, 2)


def serve(node, watch):
    """Wait until the watch is at this node."""
    deadline = time.monotonic() + TIMEOUT_S
    while not node.streams:
        assert time.monotonic() < deadline
        watch.changes(timeout_ms=10)


def test_if_two_clusters_have_leaders_every_request_names_the_endpoints_of_each(node, other, store):
    other.set_leader(NODE_ID, 2)
    expected = f"cluster {CLUSTER_ID} at {node.endpoint}; cluster {OTHER} at {other.endpoint}"
    requests = [
        lambda: store.put("/k", 1),
        lambda: store.get("/k"),
        lambda: store.get("/k", consistency="stale"),
        lambda: store.list_and_watch("/"),
        lambda: next(store.watch("/", from_revision=1)),
        store.members,
    ]
    for request in requests:
        with pytest.raises(errors.ClusterIdMismatch, match=expected):
            request()
    assert {request[wire.OP] for request in node.requests + other.requests} == {"leadership_poll"}
    assert store.status(other.endpoint)["node_id"] == NODE_ID, "to look at one node is still possible"
    other.set_leader(0, 3)
    assert store.put("/k", 1)


def test_the_store_changes_to_another_cluster_when_its_own_has_no_leader(node, other, store):
    for number in range(9):
        store.put("/k", number)
    succeed(node, other)
    assert store.get("/k").value == "other"
    assert other.requests_for("get")[-1][wire.MIN_REVISION] == (OTHER, 2), "revisions of the old one mean nothing here"
    store.put("/k", "new")
    assert other.records["/k"][1] == b'"new"'


def test_the_store_stays_with_its_cluster_while_no_other_has_a_leader(node, other, store):
    store.put("/k", "mine")
    node.close_port()
    for request in (lambda: store.get("/k"), lambda: store.put("/k", "lost")):
        with pytest.raises(errors.Rejected):
            request()
    assert other.records["/k"][1] == b'"other"'
    node.open_port()
    assert store.get("/k").value == "mine"


def test_a_write_in_flight_is_uncertain_and_not_made_in_the_other_cluster(node, other, store):
    store.get("/k")

    def stop(_):
        node._close_port()
        other.set_leader(NODE_ID, 2)

    node.script.append(stop)
    with pytest.raises(errors.Uncertain):
        store.put("/k", "in flight")
    assert other.records["/k"][1] == b'"other"'
    assert store.get("/k").value == "other"


def test_a_watch_ends_when_only_another_cluster_is_left(node, other, store):
    with store.watch("/") as watch:
        serve(node, watch)
        succeed(node, other)
        with pytest.raises(errors.ClusterIdMismatch, match="list and watch again"):
            next(watch)


def test_a_watch_passes_over_the_nodes_of_another_cluster(node, other, make):
    with (
        FakeNode() as second,
        make([node.endpoint, other.endpoint, second.endpoint]) as store,
        store.watch("/") as watch,
    ):
        serve(node, watch)
        node.close_port()
        serve(second, watch)
        assert other.requests_for("watch"), "it came by this one"
        second.send_frame(wire.FRAME_EVENTS, (put_event("/a", b"1", 9),), 9, False)
        assert next(watch).key == "/a"


def test_a_listing_never_has_pages_of_two_clusters(node, other, store):
    """`list_and_watch` lists again; the other listings raise an error."""
    for number in range(5):
        store.put(f"/a/{number}", number)
        other._put(f"/a/{number}", b'"other"', prev=False)

    def stop(_):
        node._close_port()
        other.set_leader(NODE_ID, 2)

    node.script += [OK, stop]
    listing = store.list_and_watch("/a/")
    with listing.watch:
        assert [record.value for record in listing.records] == ["other"] * 5
    other.script += [OK, lambda _: other._close_port()]
    node.open_port()
    with pytest.raises(errors.ClusterIdMismatch, match="the client has switched to cluster"):
        store.get_prefix("/a/")


@pytest.mark.parametrize("answers", [0, 1])
def test_a_change_of_the_members_never_continues_in_another_cluster(node, other, store, answers):
    """Whether its own cluster has stopped before its first answer or after it."""
    store.get("/k")

    def stop(_):
        node._close_port()
        other.set_leader(NODE_ID, 2)

    node.member_change_waits.extend([("fetches the log", 7, 700)] * 2)
    node.script += [OK] * answers + [stop]
    with pytest.raises(errors.Uncertain):
        store.remove_member("host1:7650")
    assert all(request[wire.MIN_REVISION][0] == CLUSTER_ID for request in other.requests_for("change_members"))


def test_a_mirror_leaves_a_cluster_without_a_leader_although_its_nodes_still_answer_reads(node, other, monkeypatch):
    """A node of the old cluster is left beside the recovered one.

    It sends no progress marks, since it has no leader.
    """
    monkeypatch.setattr(watch_protocol, "PROBE_TIMEOUT_MS", 50)
    node._put("/k", b'"old"', prev=False)
    with MetadataStore([node.endpoint, other.endpoint]) as store, store.mirror("/") as mirror:
        assert mirror["/k"].value == "old"
        node.sends_initial_progress = False
        node.set_leader(0, 2)
        other.set_leader(NODE_ID, 2)
        until(lambda: mirror["/k"].value == "other", "the records of the other cluster")
