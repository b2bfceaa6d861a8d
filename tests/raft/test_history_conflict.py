"""After unrecoverable data loss on a majority, no node mixes two histories."""

import pytest

from danube_raft.errors import HistoryConflict
from danube_raft.wire import peer
from danube_raft.wire.entry import HardState

from .cluster import Cluster

PURGED_INDEX = 6
"""Node 1 has purged its log up to this entry. It was committed, and nodes 2 and 3 have lost it."""


def cluster_after_majority_loss(new_entry_count):
    """Nodes 2 and 3 silently lose the entries from 3 on and then write new entries. Node 1, which has the old entries,
    returns.
    """
    cluster = Cluster(
        logs={1: [1, 1, 2, 2, 2, 2, 2, 2], 2: [1, 1], 3: [1, 1]},
        hard_states={1: HardState(2, 1), 2: HardState(3, 0), 3: HardState(3, 0)},
    )
    cluster.down_nodes.add(1)
    cluster.elect(2)
    for _ in range(new_entry_count):
        cluster.propose(2, b"new")
    cluster.run(300)
    node = cluster.world.nodes[1]
    snapshot = node.snapshot_at(PURGED_INDEX)
    node.disk.snapshots.append(snapshot)
    node.disk.purge(snapshot)
    cluster.boot(1)
    return cluster


@pytest.mark.parametrize("new_entry_count", [0, 1, 2, 3, 4, 20])
def test_node_stops_if_leader_lacks_its_committed_entries(new_entry_count):
    """This holds whether its log is longer or shorter. It must not acknowledge entries that it does not have."""
    cluster = cluster_after_majority_loss(new_entry_count)
    assert cluster[1].commit_index == PURGED_INDEX
    with pytest.raises(
        HistoryConflict,
        match=r"belongs to another history, and conflicts with the log of the leader \(node 2\)",
    ):
        cluster.run(3_000)
    cluster.down_nodes.add(1)
    assert cluster[1].commit_index == PURGED_INDEX
    assert cluster[2].role == "leader"
    cluster.propose(2, b"later")
    cluster.run(300)
    assert cluster[2].commit_index == cluster[3].commit_index == cluster[2].log.last_index, "the other nodes continue"


@pytest.mark.parametrize("new_entry_count", [0, 20], ids=["shorter", "longer"])
def test_match_index_from_divergent_log_does_not_advance_commit(new_entry_count):
    """A follower may report its match index in a heartbeat reply, before it has seen any entry of the leader."""
    cluster = cluster_after_majority_loss(0)
    cluster.down_nodes = {1, 3}
    before = cluster[2].commit_index
    for _ in range(new_entry_count):
        cluster.propose(2, b"new")
    ((_, reply),) = cluster.inject(1, 2, cluster[2].term, peer.Heartbeat(1, before, 0, False))
    assert isinstance(reply, peer.HeartbeatReply)
    assert (reply.match_index, reply.match_term) == (PURGED_INDEX, 2)
    cluster.inject(2, 1, cluster[2].term, reply)
    cluster.settle()
    assert (cluster[2].role, cluster[2].leadership.match_indexes[1]) == ("leader", 0)
    assert cluster[2].commit_index == before, "no majority has the new entries"


def test_reply_to_append_below_commit_index_acks_only_the_sent_entries():
    """The committed entries after them have not been compared with the leader's log yet."""
    cluster = cluster_after_majority_loss(0)
    append = peer.AppendEntries(0, 0, 2, 0, tuple(cluster.world.nodes[2].disk.log[index] for index in (1, 2)))
    assert cluster.inject(1, 2, cluster[2].term, append) == [(cluster[2].term, peer.AppendReply(True, 2, 0, 0, True))]


def test_append_at_purged_index_raises_history_conflict_only_for_higher_term():
    cluster = cluster_after_majority_loss(0)
    replies = cluster.inject(1, 3, 9, peer.AppendEntries(2, 1, 2, 0, ()))
    assert replies == []
    with pytest.raises(HistoryConflict, match="entry 4"):
        cluster.inject(1, 3, 9, peer.AppendEntries(4, 3, 4, 0, ()))


@pytest.mark.parametrize("index", [PURGED_INDEX - 1, PURGED_INDEX])
def test_prev_term_mismatch_at_committed_index_raises_conflict(index):
    cluster = cluster_after_majority_loss(0)
    with pytest.raises(HistoryConflict, match=f"entry {index} of this node belongs to another history"):
        cluster.inject(1, 3, 9, peer.AppendEntries(index, 9, index, 0, ()))
