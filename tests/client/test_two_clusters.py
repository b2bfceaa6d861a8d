"""Given endpoints of two clusters, a store uses one cluster and never confuses the other with it."""

import time

import pytest

from danube_raft import MetadataStore, State, errors
from danube_raft.client.core import call, cluster, watch_protocol
from danube_raft.wire import client as wire
from danube_raft.wire.lineage import LINEAGE_COUNT
from tests.support.client.blocking_store import set_timeout
from tests.support.client.fake_node import CLUSTER_ID, NODE_ID, OK, TIMEOUT_S, FakeNode, put_event
from tests.support.nodes.real_node import until

# A store that misses a slow node in its first discovery would select the other cluster.
pytestmark = pytest.mark.usefixtures("long_attempt_timeout")

OTHER_CLUSTER_ID = CLUSTER_ID + LINEAGE_COUNT
STRANGER_ID = CLUSTER_ID + 1
RECOVERED_REVISION = 1_000


@pytest.fixture
def other_node():
    """A node of a recovery of the first cluster, which has no leader yet."""
    with FakeNode() as other_node:
        other_node.cluster_id, other_node.leader = OTHER_CLUSTER_ID, 0
        other_node.replaced_cluster_ids = (5, CLUSTER_ID)
        other_node.revision = RECOVERED_REVISION - 1
        other_node._put("/k", b'"other"', prev=False)
        yield other_node


@pytest.fixture
def store(node, other_node, open_store):
    """A store with endpoints of both clusters."""
    with open_store([node.endpoint, other_node.endpoint]) as store:
        yield store


def switch_clusters(node, other_node):
    """Stop the first cluster, and give the second cluster a leader."""
    node.close_port()
    other_node.set_leader(NODE_ID, 2)


def wait_for_subscription(node, watch):
    """Wait until the watch has subscribed at this node."""
    deadline = time.monotonic() + TIMEOUT_S
    while not node.streams:
        assert time.monotonic() < deadline
        watch.changes(timeout_ms=10)


def test_two_clusters_with_leaders_raise_cluster_id_mismatch(node, other_node, store):
    other_node.set_leader(NODE_ID, 2)
    expected = f"cluster {CLUSTER_ID} at {node.endpoint}; cluster {OTHER_CLUSTER_ID} at {other_node.endpoint}"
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
    assert {request[wire.OP] for request in node.requests + other_node.requests} == {"leadership_poll"}
    assert store.status(other_node.endpoint)["node_id"] == NODE_ID, "a single node can still be queried"
    other_node.set_leader(0, 3)
    assert store.put("/k", 1)


def test_client_switches_to_other_cluster_when_current_one_has_no_leader(node, other_node, store):
    for number in range(9):
        store.put("/k", number)
    switch_clusters(node, other_node)
    assert store.get("/k").value == "other"
    assert other_node.requests_for("get")[-1][wire.MIN_REVISION] == (OTHER_CLUSTER_ID, RECOVERED_REVISION), (
        "revisions of the old cluster are forgotten"
    )
    store.put("/k", "new")
    assert other_node.records["/k"][1] == b'"new"'


@pytest.mark.slow
def test_client_does_not_switch_to_other_cluster_that_has_no_leader(node, other_node, store, monkeypatch):
    # The last attempt has at least this long for its rejection. Without a response, a write would be Uncertain.
    monkeypatch.setattr(cluster, "RETRY_DELAY_MS", 600)
    store.put("/k", "mine")
    set_timeout(store, 2_000)
    node.close_port()
    for request in (lambda: store.get("/k"), lambda: store.put("/k", "lost")):
        with pytest.raises(errors.Rejected):
            request()
    assert other_node.records["/k"][1] == b'"other"'
    node.open_port()
    assert store.get("/k").value == "mine"


@pytest.mark.slow
def test_write_in_flight_is_uncertain_after_cluster_switch(node, other_node, store):
    store.get("/k")

    def stop_first_cluster(_):
        node._close_port()
        other_node.set_leader(NODE_ID, 2)

    node.script.append(stop_first_cluster)
    set_timeout(store, 1_000)
    with pytest.raises(errors.Uncertain):
        store.put("/k", "in flight")
    set_timeout(store, call.TIMEOUT_MS)
    assert other_node.records["/k"][1] == b'"other"'
    assert store.get("/k").value == "other"


def test_watch_fails_when_only_other_cluster_remains(node, other_node, store):
    with store.watch("/") as watch:
        wait_for_subscription(node, watch)
        switch_clusters(node, other_node)
        with pytest.raises(errors.ClusterIdMismatch, match="list and watch again"):
            next(watch)


def test_watch_skips_nodes_of_other_cluster(node, other_node, open_store):
    with (
        FakeNode() as second_node,
        open_store([node.endpoint, other_node.endpoint, second_node.endpoint]) as store,
        store.watch("/") as watch,
    ):
        wait_for_subscription(node, watch)
        node.close_port()
        wait_for_subscription(second_node, watch)
        assert other_node.requests_for("watch"), "the watch tried the other cluster's node"
        second_node.send_frame(wire.FRAME_EVENTS, (put_event("/a", b"1", 9),), 9, False)
        assert next(watch).key == "/a"


def test_listing_never_mixes_pages_of_two_clusters(node, other_node, store):
    """`list_and_watch` lists again; the other listings raise an error."""
    for number in range(5):
        store.put(f"/a/{number}", number)
        other_node._put(f"/a/{number}", b'"other"', prev=False)

    def stop_first_cluster(_):
        node._close_port()
        other_node.set_leader(NODE_ID, 2)

    node.script += [OK, stop_first_cluster]
    listing = store.list_and_watch("/a/")
    with listing.watch:
        assert [record.value for record in listing.records] == ["other"] * 5
    other_node.script += [OK, lambda _: other_node._close_port()]
    node.cluster_id, node.revision = OTHER_CLUSTER_ID + LINEAGE_COUNT, 2 * RECOVERED_REVISION
    node.replaced_cluster_ids = (OTHER_CLUSTER_ID, CLUSTER_ID)
    node.open_port()
    with pytest.raises(errors.ClusterIdMismatch, match="the client has switched to cluster"):
        store.get_prefix("/a/")


@pytest.mark.slow
@pytest.mark.parametrize("response_count", [0, 1])
def test_member_change_never_continues_in_other_cluster(node, other_node, store, response_count):
    """The first cluster stops either before or after its first response."""
    store.get("/k")

    def stop_first_cluster(_):
        node._close_port()
        other_node.set_leader(NODE_ID, 2)

    node.member_change_waits.extend([("fetches the log", 7, 700)] * 2)
    node.script += [OK] * response_count + [stop_first_cluster]
    set_timeout(store, 1_000)
    with pytest.raises(errors.Uncertain):
        store.remove_member("host1:7650")
    assert all(request[wire.MIN_REVISION][0] == CLUSTER_ID for request in other_node.requests_for("change_members"))


@pytest.mark.slow
def test_mirror_switches_from_leaderless_cluster_to_cluster_with_leader(node, other_node, monkeypatch):
    """A node of the old cluster remains beside the recovered cluster. Without a leader, it sends no progress marks."""
    monkeypatch.setattr(watch_protocol, "PROGRESS_TIMEOUT_MS", 50)
    node._put("/k", b'"old"', prev=False)
    with MetadataStore([node.endpoint, other_node.endpoint]) as store, store.mirror("/") as mirror:
        assert mirror["/k"].value == "old"
        node.sends_initial_progress = False
        node.set_leader(0, 2)
        other_node.set_leader(NODE_ID, 2)
        until(lambda: mirror["/k"].value == "other", "the records of the other cluster")


def replace_with_stranger(node):
    """Restart the node as an unrelated cluster, whose revision is not behind."""
    node.close_port()
    node.cluster_id = STRANGER_ID
    node.open_port()


def test_client_rejects_unrelated_cluster_and_returns_to_its_own(node, open_store):
    with open_store(node.endpoint) as store:
        store.put("/k", "mine")
        node.cluster_id = STRANGER_ID
        requests = [
            lambda: store.put("/k", "lost"),
            lambda: store.get("/k"),
            lambda: store.get("/k", consistency="stale"),
            lambda: store.list_and_watch("/"),
            lambda: store.lease_grant(1_000),
        ]
        for request in requests:
            with pytest.raises(errors.ClusterIdMismatch, match=f"{STRANGER_ID} at {node.endpoint}, which is not a rec"):
                request()
        node.cluster_id = CLUSTER_ID
        assert store.get("/k").value == "mine"


def test_client_does_not_follow_stranger_during_an_election(node, other_node, store):
    other_node.cluster_id, other_node.replaced_cluster_ids = STRANGER_ID, ()
    store.put("/k", "mine")
    node.set_leader(0, 2)
    other_node.set_leader(NODE_ID, 2)
    node.script.append(errors.NoLeader("electing"))
    with pytest.raises(errors.ClusterIdMismatch, match="volume is not mounted"):
        store.put("/k", "lost")

    node.set_leader(NODE_ID, 3)
    assert store.get("/k").value == "mine"
    assert other_node.records["/k"][1] == b'"other"'


def test_new_client_does_not_guess_between_leaderless_clusters(node, other_node, open_store):
    other_node.cluster_id = STRANGER_ID
    node.set_leader(0, 2)
    other_node.script.append(errors.NoLeader("electing"))
    with open_store([other_node.endpoint, node.endpoint]) as store:
        store.put("/k", "mine")
    assert node.records["/k"][1] == b'"mine"'


def test_client_does_not_return_to_replaced_cluster(node, other_node, store):
    store.put("/k", "old")
    switch_clusters(node, other_node)
    assert store.get("/k").value == "other"
    other_node.close_port()
    node.open_port()
    with pytest.raises(errors.ClusterIdMismatch, match="is not a recovery that replaces it"):
        store.get("/k")


def test_client_does_not_follow_recovery_with_lower_revision(node, other_node, store):
    node.revision = 2 * RECOVERED_REVISION
    store.put("/k", "mine")
    switch_clusters(node, other_node)
    with pytest.raises(errors.ClusterIdMismatch, match="is older than the data that the client has seen"):
        store.get("/k")


def test_client_does_not_follow_another_restore_of_its_backup(node, other_node, store):
    node.replaced_cluster_ids = other_node.replaced_cluster_ids = (CLUSTER_ID + 2 * LINEAGE_COUNT,)
    store.put("/k", "mine")
    switch_clusters(node, other_node)
    with pytest.raises(errors.ClusterIdMismatch, match="is not a recovery that replaces it"):
        store.get("/k")
    node.open_port()
    assert store.get("/k").value == "mine"


def test_client_follows_recovery_with_unrelated_id(node, other_node, store):
    """Release 0.11.0 gives a recovered cluster an unrelated ID."""
    other_node.cluster_id = STRANGER_ID
    store.put("/k", "old")
    switch_clusters(node, other_node)
    assert store.get("/k").value == "other"


@pytest.mark.slow
def test_mirror_keeps_its_records_beside_unrelated_cluster(node):
    node._put("/k", b'"mine"', prev=False)
    with MetadataStore(node.endpoint) as store, store.mirror("/") as mirror:
        own_records = node.records
        node.records = {}
        replace_with_stranger(node)
        until(lambda: mirror.state is State.SUSPENDED, "the mirror to be suspended")
        assert mirror["/k"].value == "mine"

        node.records = own_records
        node.cluster_id = CLUSTER_ID
        until(lambda: mirror.state is State.CONNECTED, "the mirror to reconnect")
        assert mirror["/k"].value == "mine"
