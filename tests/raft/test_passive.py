"""A node with a full disk grants no votes, acknowledges nothing, writes nothing, and exposes only committed entries."""

from danube_raft.node.consensus.faults.disk_space import read_only_index
from danube_raft.raft.core import Core
from danube_raft.wire import peer

from .cluster import Cluster, entry
from .script import FixedRandom
from .world import CLUSTER_ID


def restart_as_passive(cluster, node_id):
    """Restart a node as passive."""
    node = cluster.world.nodes[node_id]
    cluster.boot(node_id)
    for leftovers in (node.disk.pending, node.log_reads, node.delivered):
        leftovers.clear()
    node.core = Core(node_id, node.core._state.config, node.disk.recovered(), FixedRandom(node_id), cluster.now, True)
    node.load()
    cluster.process_output(node)
    return node


def cluster_with_leader(size=3):
    cluster = Cluster(size)
    cluster.elect(1)
    for _ in range(3):
        cluster.propose(1)
    cluster.run(200)
    return cluster


def test_passive_node_learns_commit_index_but_appends_nothing():
    cluster = cluster_with_leader()
    last = cluster[3].log.last_index
    restart_as_passive(cluster, 3)
    assert read_only_index(cluster[3]) == -1, "it has not heard from a leader yet"
    cluster.propose(1)
    cluster.run(500)
    assert (cluster[3].log.last_index, cluster[3].commit_index) == (last, last)
    assert read_only_index(cluster[3]) == last
    assert cluster[1].commit_index == last + 1, "the two others are a quorum"
    assert not cluster.world.nodes[3].disk.pending


def test_passive_node_counts_for_no_quorum():
    cluster = cluster_with_leader()
    restart_as_passive(cluster, 3)
    cluster.down_nodes.add(2)
    commit = cluster[1].commit_index
    cluster.propose(1)
    cluster.read(1, 1)
    cluster.run(500)
    assert cluster[1].commit_index == commit
    assert cluster.read_result(1, 1) is None
    cluster.run(3_000)
    assert cluster[1].role != "leader", "check-quorum"
    assert not [to for to, role in ((2, cluster[2].role), (3, cluster[3].role)) if role == "leader"]


def test_passive_node_neither_votes_nor_campaigns():
    cluster = cluster_with_leader()
    node = restart_as_passive(cluster, 3)
    term = cluster[1].term
    replies = cluster.inject(3, 2, term + 5, peer.RequestVote(99, 99, True))
    assert [message for _, message in replies] == [peer.VoteReply(False)]
    replies = cluster.inject(3, 2, term + 5, peer.RequestPreVote(term + 9, 99, 99))
    assert [message for _, message in replies] == [peer.PreVoteReply(term + 9, False)]
    cluster.inject(3, 1, term + 5, peer.TimeoutNow())
    cluster.world.now += 10_000
    node.core.tick(cluster.now)
    assert node.core.role == "follower"
    assert node.core.take_output().write is None


def test_passive_node_never_applies_conflicting_log_suffix():
    """The other nodes may have overwritten the entry. Being durable here does not make it committed."""
    cluster = Cluster(3, logs={1: [1, 1, 3, 3], 2: [1, 1, 3, 3], 3: [1, 1, 2, 2, 2]})
    cluster.isolate(3)
    cluster.elect(1)
    node = restart_as_passive(cluster, 3)
    cluster.cut_links.clear()
    cluster.run(1_000)
    assert [log_entry.term for log_entry in node.delivered] == [1, 1]
    assert cluster.terms(3) == [1, 1, 2, 2, 2]
    assert read_only_index(cluster[3]) == -1


def test_passive_node_commits_only_entries_known_to_match_leader():
    cluster = cluster_with_leader()
    node = restart_as_passive(cluster, 3)
    term, last = cluster[1].term, cluster[3].log.last_index
    cluster.inject(3, 1, term, peer.Heartbeat(0, last, 0))
    assert node.core.commit_index == 0
    cluster.inject(3, 1, term, peer.AppendEntries(1, 1, last, 0, (entry(2, term),)))
    assert node.core.commit_index == 2
    node.core.step(peer.Header(CLUSTER_ID, 1, 3, term, 1), peer.Heartbeat(0, last, 0), cluster.now)
    assert node.core.commit_index == 2


def test_passive_sole_voter_commits_its_whole_log():
    """No other node could ever lead, so no other node can have overwritten its log."""
    cluster = Cluster(1)
    cluster.settle()
    cluster.propose(1)
    cluster.settle()
    last = cluster[1].log.last_index
    node = restart_as_passive(cluster, 1)
    cluster.settle()
    assert (read_only_index(cluster[1]), cluster[1].role) == (last, "follower")
    assert node.delivered[-1].index == last


def test_passive_node_with_other_voters_confirms_no_read():
    cluster = cluster_with_leader()
    core = restart_as_passive(cluster, 3).core
    core.read_index((3, 1, 1), cluster.now)
    assert core._state.read_results == [((3, 1, 1), -1)]
