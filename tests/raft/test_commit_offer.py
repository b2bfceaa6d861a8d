"""When a follower commits by the leader's offer, and how linearizable reads account for that."""

import pytest

from danube_raft.raft.leader import MAX_SEND_DELAY_MS
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, Configuration

from .cluster import Cluster, cluster_with_leader, entry, forward_read
from .world import CLUSTER_ID, voters


def forward_write(cluster, sender):
    """Node 1 appends a batch of `sender`. Returns its index."""
    assert cluster[1].propose((sender, 1, cluster[1].log.last_index), b"x", 0, cluster.now) is None
    cluster.process_output(cluster.world.nodes[1])
    return cluster[1].log.last_index


def step_until_idle(cluster):
    while cluster.step_once():
        pass


def mute(cluster, *node_ids):
    """Node 1 receives nothing from these nodes."""
    cluster.cut_links |= {(node_id, 1) for node_id in node_ids}


def offers(cluster):
    """The receiver and index of each offer that was sent."""
    return [
        (header.receiver, message.offer_index)
        for header, message in cluster.sent
        if isinstance(message, peer.AppendEntries) and message.offer_index
    ]


def append_entries(prev_index, prev_term, *entries, offer_index=0):
    return peer.AppendEntries(prev_index, prev_term, 0, 0, entries, 0, offer_index)


def commit_at_follower_only(cluster):
    """Node 2 commits a write whose acks never reach the leader. Returns its index."""
    mute(cluster, 2, 3)
    index = forward_write(cluster, 2)
    step_until_idle(cluster)
    assert cluster[1].commit_index < index == cluster[2].commit_index
    cluster.cut_links.clear()
    return index


def test_follower_applies_its_write_before_leader_receives_any_ack():
    cluster = cluster_with_leader()
    index = commit_at_follower_only(cluster)
    assert cluster.world.nodes[2].delivered[-1].index == index
    assert offers(cluster) == [(2, index)]


def test_write_at_leader_causes_no_offer():
    cluster = cluster_with_leader()
    mute(cluster, 2, 3)
    cluster.propose(1)
    cluster.settle()
    assert offers(cluster) == []


@pytest.mark.parametrize("slow_node_id", [1, 2])
def test_follower_commits_only_after_both_copies_are_durable(slow_node_id):
    cluster = cluster_with_leader()
    mute(cluster, 2, 3)
    cluster.stalled_disks.add(slow_node_id)
    index = forward_write(cluster, 2)
    step_until_idle(cluster)
    assert cluster[2].commit_index < index
    cluster.stalled_disks.clear()
    step_until_idle(cluster)
    assert cluster[2].commit_index == index


def test_offer_stops_at_durable_index_of_leader():
    cluster = cluster_with_leader()
    mute(cluster, 2, 3)
    index = forward_write(cluster, 2)
    cluster.sync(1)
    cluster.stalled_disks.add(1)
    forward_write(cluster, 2)
    step_until_idle(cluster)
    assert cluster[2].commit_index == index < cluster[2].log.durable_index


def test_leader_awaits_its_disk_only_if_an_offer_depends_on_it():
    cluster = cluster_with_leader()
    cluster.propose(1)
    assert cluster[1].leadership.is_waiting_for_peers
    forward_write(cluster, 2)
    assert not cluster[1].leadership.is_waiting_for_peers


def test_offer_with_five_voters_needs_ack_of_another_follower():
    cluster = cluster_with_leader(5)
    mute(cluster, 2, 3, 4, 5)
    index = forward_write(cluster, 2)
    cluster.settle()
    assert offers(cluster) == []
    cluster.cut_links.remove((3, 1))
    cluster.fire_timer(1)
    step_until_idle(cluster)
    assert cluster[1].commit_index < index == cluster[2].commit_index


def test_copy_of_learner_completes_no_quorum():
    *others, last = voters((1, 2, 3, 4)).members
    cluster = cluster_with_leader(4, Configuration((*others, last._replace(kind=LEARNER))))
    mute(cluster, 2, 3)
    index = forward_write(cluster, 4)
    cluster.settle()
    assert cluster[4].commit_index < index == cluster[4].log.durable_index


def test_no_offer_while_configuration_is_uncommitted():
    cluster = cluster_with_leader()
    mute(cluster, 2, 3)
    assert cluster[1].change_membership(voters((1, 2)), 0, cluster.now) is None
    index = forward_write(cluster, 2)
    cluster.settle()
    assert cluster[2].log.durable_index == index
    assert offers(cluster) == []


def test_offer_does_not_commit_entry_of_older_term():
    cluster = Cluster(logs={1: [1], 2: [1, 2], 3: [1]})
    cluster.stalled_disks.add(2)
    cluster.inject(2, 1, 4, append_entries(2, 2, entry(3, 4), offer_index=3))
    assert cluster[2].commit_index == 0
    cluster.stalled_disks.clear()
    cluster.sync(2)
    assert cluster[2].commit_index == 3


def test_offer_does_not_cover_entries_that_were_not_compared():
    cluster = Cluster(logs={1: [1], 2: [1, 2, 2], 3: [1]})
    cluster.inject(2, 1, 2, append_entries(2, 2, offer_index=3))
    assert cluster[2].commit_index == 2


def cluster_with_unused_offer():
    """Node 2 has entry 2 of term 2 and an offer for it, but the entry is not durable."""
    cluster = Cluster()
    cluster.stalled_disks.add(2)
    cluster.inject(2, 1, 2, append_entries(1, 1, entry(2, 2), offer_index=2))
    return cluster


@pytest.mark.parametrize("has_campaigned", [False, True])
def test_offer_is_void_in_later_term(has_campaigned):
    cluster = cluster_with_unused_offer()
    if has_campaigned:
        cluster.inject(2, 1, 2, peer.TimeoutNow())
    cluster.inject(2, 3, 3, append_entries(1, 1, entry(2, 3)))
    cluster.stalled_disks.clear()
    cluster.sync(2)
    assert (cluster[2].log.durable_index, cluster[2].commit_index) == (2, 0)


def test_offer_is_void_once_history_check_restarts():
    cluster = cluster_with_unused_offer()
    cluster[2].follow_unverified(peer.Header(CLUSTER_ID, 1, 2, 2, 1), append_entries(2, 2), cluster.now)
    cluster.stalled_disks.clear()
    cluster.inject(2, 1, 2, append_entries(2, 2))
    assert (cluster[2].log.durable_index, cluster[2].commit_index) == (2, 0)


def test_read_at_leader_covers_write_that_only_follower_committed():
    cluster = cluster_with_leader()
    index = commit_at_follower_only(cluster)
    cluster.read(1, 1)
    step_until_idle(cluster)
    assert cluster.read_result(1, 1) == index


def test_forwarded_read_covers_write_that_only_follower_committed():
    cluster = cluster_with_leader()
    index = commit_at_follower_only(cluster)
    mute(cluster, 2, 3)
    assert forward_read(cluster, 3) == index
    step_until_idle(cluster)
    assert cluster[1].commit_index < index == cluster[3].commit_index, "the reader gets an offer too"


def test_next_leader_has_write_that_only_follower_committed():
    cluster = cluster_with_leader()
    cluster.cut_links.add((1, 3))
    index = commit_at_follower_only(cluster)
    term = cluster[2].term
    cluster.down_nodes.add(1)
    cluster.run(3_000)
    assert cluster[2].role == "leader"
    assert cluster[3].commit_index > index
    assert cluster[3].log.term_at(index) == term


def test_follower_that_discards_offer_gets_commit_index_soon():
    cluster = cluster_with_leader()
    index = forward_write(cluster, 2)
    cluster.sync(1)
    cluster.world.inflight = [(header, message._replace(offer_index=0)) for header, message in cluster.world.inflight]
    deadline = cluster.now + MAX_SEND_DELAY_MS
    cluster.settle()
    assert cluster[2].commit_index == index
    assert cluster.now <= deadline
