"""After unrecoverable data loss on a majority, no node mixes two histories."""

import pytest

from danube_raft.errors import HistoryConflict
from danube_raft.wire import peer
from danube_raft.wire.entry import HardState

from .cluster import Cluster

KEPT = 6
"""Node 1 has purged its log up to this entry. It was committed, and nodes 2 and 3 have lost it."""


def went_on_without(written):
    """Nodes 2 and 3 silently lose the entries from 3 on and then write new entries. Node 1, which has the old entries,
    returns.
    """
    cluster = Cluster(
        logs={1: [1, 1, 2, 2, 2, 2, 2, 2], 2: [1, 1], 3: [1, 1]},
        hard_states={1: HardState(2, 1), 2: HardState(3, 0), 3: HardState(3, 0)},
    )
    cluster.down.add(1)
    cluster.elect(2)
    for _ in range(written):
        cluster.propose(2, b"new")
    cluster.run(300)
    node = cluster.world.nodes[1]
    snapshot = node.point(KEPT)
    node.disk.snapshots.append(snapshot)
    node.disk.purge(snapshot)
    cluster.boot(1)
    return cluster


@pytest.mark.parametrize("written", [0, 1, 2, 3, 4, 20])
def test_a_node_whose_committed_entries_the_leader_lacks_stops(written):
    """This holds whether its log is longer or shorter. It must not acknowledge entries that it does not have."""
    cluster = went_on_without(written)
    assert cluster[1].commit_index == KEPT
    with pytest.raises(
        HistoryConflict,
        match=r"belongs to another history, and conflicts with the log of the leader \(node 2\)",
    ):
        cluster.run(3_000)
    cluster.down.add(1)
    assert cluster[1].commit_index == KEPT
    assert cluster[2].role == "leader"
    cluster.propose(2, b"later")
    cluster.run(300)
    assert cluster[2].commit_index == cluster[3].commit_index == cluster[2].last_index, "they go on"


@pytest.mark.parametrize("written", [0, 20], ids=["shorter", "longer"])
def test_what_it_has_committed_commits_nothing_at_a_leader_that_has_something_else_there(written):
    """It may report that before it has seen any of the leader's entries, because it replies to a heartbeat first."""
    cluster = went_on_without(0)
    cluster.down = {1, 3}
    before = cluster[2].commit_index
    for _ in range(written):
        cluster.propose(2, b"new")
    ((_, answer),) = cluster.hear(1, 2, cluster[2].term, peer.Heartbeat(1, before, 0, False))
    assert isinstance(answer, peer.HeartbeatReply)
    assert (answer.match_index, answer.match_term) == (KEPT, 2)
    cluster.hear(2, 1, cluster[2].term, answer)
    cluster.settle()
    assert (cluster[2].role, cluster[2].match_indexes[1]) == ("leader", 0)
    assert cluster[2].commit_index == before, "no majority has the new entries"


def test_entries_below_what_is_committed_are_acknowledged_and_no_more():
    """The committed entries after them have not been compared with the leader's log yet."""
    cluster = went_on_without(0)
    more = peer.AppendEntries(0, 0, 2, 0, tuple(cluster.world.nodes[2].disk.log[index] for index in (1, 2)))
    assert cluster.hear(1, 2, cluster[2].term, more) == [(cluster[2].term, peer.AppendReply(True, 2, 0, 0, True))]


def test_nothing_is_wrong_with_entries_before_what_is_purged_whose_terms_are_no_later():
    cluster = went_on_without(0)
    answers = cluster.hear(1, 3, 9, peer.AppendEntries(2, 1, 2, 0, ()))
    assert answers == []
    with pytest.raises(HistoryConflict, match="entry 4"):
        cluster.hear(1, 3, 9, peer.AppendEntries(4, 3, 4, 0, ()))


@pytest.mark.parametrize("index", [KEPT - 1, KEPT])
def test_the_entry_that_an_append_follows_on_must_be_the_committed_one(index):
    cluster = went_on_without(0)
    with pytest.raises(HistoryConflict, match=f"entry {index} of this node belongs to another history"):
        cluster.hear(1, 3, 9, peer.AppendEntries(index, 9, index, 0, ()))
