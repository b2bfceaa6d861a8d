"""Replication: its cost, its recovery time, and its flow-control windows.

The dominant cost is per message, so the tests count messages. While a cluster settles, time advances only for deferred
commit notifications, so nothing that happens in `settle` depends on a heartbeat.
"""

import random
from collections import Counter

import pytest

from danube_raft.config import Config
from danube_raft.raft.leader import MAX_SEND_DELAY_MS
from danube_raft.raft.output import Rejection
from danube_raft.wire import peer
from danube_raft.wire.entry import ENTRY_OVERHEAD_BYTES
from tests.support.suite.seeds import series

from .cluster import Cluster, entry
from .world import voters

HEARTBEAT_MS = Config().heartbeat_ms


def cluster_with_leader(**settings):
    """Node 1 of three leads term 2; entry 2 is its no-op, committed everywhere."""
    cluster = Cluster(3, **settings)
    cluster.elect(1)
    cluster.run(2 * HEARTBEAT_MS)
    cluster.pop_sent()
    return cluster


def count_by_type(cluster):
    return dict(Counter(type(message).__name__ for message in cluster.pop_sent()))


# ---------------------------------------------------------------- messages


@pytest.mark.parametrize("proposals", [1, 64])
def test_batch_of_proposals_costs_five_messages(proposals):
    """One follower gets the entries immediately and the commit index later, without replying. The other gets both
    together.
    """
    cluster = cluster_with_leader()
    node = cluster.world.nodes[1]
    for seq in range(proposals):
        assert node.core.propose((1, 1, seq), b"x", 0, cluster.now) is None
    cluster.process_output(node)
    cluster.settle()
    assert cluster[3].commit_index == 2 + proposals
    assert count_by_type(cluster) == {"AppendEntries": 3, "AppendReply": 2}


def test_commit_index_is_sent_at_once_only_to_node_with_waiting_clients():
    """The others learn it with the next entries, or a few ms later."""
    cluster = cluster_with_leader()
    leader = cluster.world.nodes[1]
    assert leader.core.propose((2, 1, 1), b"of a client of node 2", 0, cluster.now) is None
    cluster.process_output(leader)
    while cluster.step_once():
        pass
    assert [cluster[node].commit_index for node in (1, 2, 3)] == [3, 3, 2]
    assert leader.core.next_tick_at() == cluster.now + MAX_SEND_DELAY_MS
    cluster.settle()
    assert cluster[3].commit_index == 3
    assert leader.core.next_tick_at() > cluster.now + MAX_SEND_DELAY_MS


def append_sizes_to(cluster, node):
    """The number of entries in each AppendEntries to this node."""
    return [
        len(message.entries)
        for header, message in cluster.sent
        if header.receiver == node and isinstance(message, peer.AppendEntries) and message.entries
    ]


def test_follower_outside_quorum_gets_batched_entries():
    cluster = cluster_with_leader()
    for _ in range(3):
        cluster.propose(1)
        while cluster.step_once():
            pass
    assert cluster[1].commit_index == 5
    assert (append_sizes_to(cluster, 2), append_sizes_to(cluster, 3)) == ([1, 1, 1], [])
    cluster.settle()
    assert append_sizes_to(cluster, 3) == [3]
    assert cluster[3].commit_index == 5


def test_appends_to_slow_follower_stay_deferred_after_it_catches_up():
    cluster = cluster_with_leader()
    cluster.stalled_disks = {2}
    cluster.propose(1)
    cluster.run(30)
    cluster.stalled_disks.clear()
    cluster.run(30)
    assert [cluster[node].log.durable_index for node in (1, 2, 3)] == [3, 3, 3]
    cluster.pop_sent()
    cluster.propose(1)
    assert (append_sizes_to(cluster, 2), append_sizes_to(cluster, 3)) == ([], [1])


def test_follower_with_waiting_clients_gets_entries_immediately():
    cluster = cluster_with_leader()
    leader = cluster.world.nodes[1]
    assert leader.core.propose((3, 1, 1), b"of a client of node 3", 0, cluster.now) is None
    cluster.process_output(leader)
    assert append_sizes_to(cluster, 3) == [1]


def test_commit_index_is_not_deferred_for_follower_with_waiting_clients():
    cluster = cluster_with_leader()
    leader = cluster.world.nodes[1]
    for seq, origin in enumerate((1, 3, 1)):
        assert leader.core.propose((origin, 1, seq), b"x", 0, cluster.now) is None
        cluster.process_output(leader)
    while cluster.step_once():
        pass
    assert cluster[3].commit_index >= 4


def test_leader_switches_immediate_appends_from_slow_to_fast_follower():
    """One entry is delayed by 5 ms. After that, the slow follower is the deferred peer."""
    cluster = cluster_with_leader()
    cluster.stalled_disks = {2}
    cluster.propose(1)
    while cluster.step_once():
        pass
    assert cluster[1].commit_index == 2
    cluster.settle()
    assert cluster[1].commit_index == 3
    started_at = cluster.now
    for _ in range(5):
        cluster.propose(1)
        while cluster.step_once():
            pass
    assert (cluster[1].commit_index, cluster.now) == (8, started_at)


def test_forwarded_read_gets_commit_index_immediately():
    cluster = cluster_with_leader()
    cluster.propose(1)
    while cluster.step_once():
        pass
    assert cluster[3].commit_index == 2
    leader = cluster.world.nodes[1]
    leader.core.read_index((3, 1, 1), cluster.now)
    cluster.process_output(leader)
    while cluster.step_once():
        pass
    assert cluster[3].commit_index == 3


def test_commit_index_is_piggybacked_under_load():
    """While the leader has entries to send, it sends no separate message for the commit index."""
    cluster = cluster_with_leader()
    node = cluster.world.nodes[1]
    for seq in range(50):
        # The acks of the previous entries arrive in the same iteration as the next proposal.
        messages, cluster.world.inflight = cluster.world.inflight, []
        for header, message in messages:
            cluster.world.deliver(header, message)
            if header.receiver != 1:
                cluster.process_output(cluster.world.nodes[header.receiver])
                cluster.sync(header.receiver)
        assert node.core.propose((1, 1, seq), b"x", 0, cluster.now) is None
        while node.disk.pending:
            node.sync()
        cluster.process_output(node)
    sent = [sent_message for sent_message in cluster.pop_sent() if isinstance(sent_message, peer.AppendEntries)]
    assert all(sent_message.entries for sent_message in sent)
    assert cluster[1].commit_index > 45


def test_read_round_costs_one_heartbeat_per_follower():
    """One heartbeat and reply per follower, however many reads are waiting. Periodic heartbeats continue as well."""
    cluster = cluster_with_leader()
    node = cluster.world.nodes[1]
    for counter in range(100):
        node.core.read_index((1, 1, counter), cluster.now)
    cluster.process_output(node)
    cluster.settle()
    assert len(node.read_results) == 100
    assert count_by_type(cluster) == {"Heartbeat": 2, "HeartbeatReply": 2}


def test_empty_append_is_acked_only_if_it_advances_match_index():
    """Only once: it shows a restarted follower that its log matches. Later ones only carry the commit index."""
    cluster = Cluster(3, logs={1: [1, 2, 2]})
    empty_append = peer.AppendEntries(3, 2, 3, 0, ())
    assert cluster.inject(1, 2, 2, empty_append) == [(2, peer.AppendReply(True, 3, 0, 0, True))]
    assert cluster.inject(1, 2, 2, empty_append) == []
    assert cluster.inject(1, 2, 2, peer.AppendEntries(4, 2, 3, 0, ())) == [(2, peer.AppendReply(False, 4, 3, 2, True))]


def test_idle_cluster_sends_only_heartbeats():
    """Two messages and their replies per heartbeat, and nothing else."""
    cluster = cluster_with_leader()
    cluster.run(10 * HEARTBEAT_MS)
    assert count_by_type(cluster) == {"Heartbeat": 20, "HeartbeatReply": 20}


# ---------------------------------------------------------------- recovery


def test_new_leader_pipelines_after_one_probe_per_peer():
    """No heartbeat is needed between the first ack and a full window."""
    cluster = Cluster(3)
    cluster.elect(1)
    assert set(cluster[1].leadership.progress_states.values()) == {"replicate"}
    before = cluster.now
    for _ in range(20):
        cluster.propose(1)
    assert (
        sum(
            isinstance(sent_message, peer.AppendEntries) and len(sent_message.entries) == 1
            for sent_message in cluster.pop_sent()
        )
        >= 20
    )
    cluster.settle()
    assert (cluster[3].commit_index, cluster.now) == (22, before + MAX_SEND_DELAY_MS)


@pytest.mark.parametrize("lost_message", ["entries", "ack", "commit", "probe"])
def test_lost_message_is_recovered_within_one_heartbeat(lost_message):
    """No later message was sent that would have revealed the gap."""
    cluster = Cluster(3)
    if lost_message == "probe":
        cluster.fire_timer(1)
        for _ in range(4):
            cluster.deliver()
            for node in (1, 2, 3):
                cluster.sync(node)
        assert cluster[1].role == "leader"
        cluster.world.inflight = [
            (sent_header, sent_message)
            for sent_header, sent_message in cluster.world.inflight
            if sent_header.receiver != 3
        ]
    else:
        cluster.elect(1)
        cluster.run(2 * HEARTBEAT_MS)
        cluster.propose(1)
        if lost_message == "commit":
            cluster.deliver()
            for node in (1, 2, 3):
                cluster.sync(node)
            cluster.deliver()
        cluster.cut_links = {(1, 3)} if lost_message != "ack" else {(3, 1)}
    cluster.settle()
    cluster.cut_links.clear()
    cluster.run(HEARTBEAT_MS)
    last = cluster[1].log.last_index
    assert (cluster[3].commit_index, cluster[1].leadership.match_indexes[3]) == (last, last)


@pytest.mark.parametrize("after_ms", [0, 10, 50, 90])
def test_unreachable_peer_recovers_within_two_heartbeats(after_ms):
    """This holds whenever the send fails within the heartbeat interval."""
    cluster = cluster_with_leader()
    cluster.run(after_ms)
    cluster.propose(1)
    cluster.world.inflight = [
        (sent_header, sent_message) for sent_header, sent_message in cluster.world.inflight if sent_header.receiver != 3
    ]
    cluster[1].report_unreachable(3, cluster.now)
    cluster.process_output(cluster.world.nodes[1])
    assert cluster[1].leadership.progress_states[3] == "probe"
    cluster.run(2 * HEARTBEAT_MS)
    assert (cluster[1].leadership.progress_states[3], cluster[3].commit_index) == ("replicate", 3)


def test_follower_catches_up_after_losing_unsynced_entries():
    """Entries that it had not fsynced were never acknowledged. A heartbeat reveals its position, and round trips do the
    rest.
    """
    cluster = cluster_with_leader(inflight_max_messages=4, append_max_bytes=200)
    cluster.stalled_disks = {3}
    for _ in range(30):
        cluster.propose(1)
        cluster.settle()
    cluster.stalled_disks = set()
    cluster.boot(3)
    assert cluster[3].log.last_index == 2
    cluster.run(2 * HEARTBEAT_MS)
    assert (cluster[3].commit_index, cluster[1].leadership.progress_states[3]) == (32, "replicate")


@pytest.mark.slow
def test_lagging_follower_is_streamed_from_disk_at_full_window():
    """Entries that are not in memory are sent one chunk per disk read, not one per heartbeat or round trip."""
    cluster = cluster_with_leader(log_cache_bytes=500, append_max_bytes=300, inflight_max_messages=8)
    cluster.isolate(3)
    for _ in range(200):
        cluster.propose(1)
        cluster.settle()
    cluster.cut_links.clear()
    cluster.run(HEARTBEAT_MS)
    cluster.pop_sent()
    assert cluster[3].commit_index == 202, "one heartbeat detects the gap, and catching up needs no further timer"
    cluster.isolate(3)
    for _ in range(200):
        cluster.propose(1)
        cluster.settle()
    cluster.cut_links = {(3, 1)}
    node = cluster.world.nodes[1]
    node.core.report_unreachable(3, cluster.now)
    cluster.cut_links.clear()
    cluster.run(HEARTBEAT_MS // 2)
    cluster.inject(1, 3, 2, peer.AppendReply(False, node.core.leadership.peers[3].next_index - 1, 202, 2, True))
    cluster.pop_sent()
    cluster.inject(1, 3, 2, peer.HeartbeatReply(0, 202, 2, True))
    while node.log_reads:
        node.serve_log_read()
        cluster.process_output(node)
    streamed_messages = [
        sent_message
        for sent_header, sent_message in cluster.sent
        if sent_header.receiver == 3 and isinstance(sent_message, peer.AppendEntries)
    ]
    assert [(sent_message.prev_index, len(sent_message.entries)) for sent_message in streamed_messages] == [
        (index, 4) for index in range(202, 202 + 8 * 4, 4)
    ], "eight messages left before the first ack"


# ---------------------------------------------------------------- windows


def test_inflight_window_is_limited_in_bytes():
    """Two entries fill it, however many messages are allowed; an ack opens it again."""
    cluster = cluster_with_leader(inflight_max_bytes=200)
    cluster.isolate(1)
    for _ in range(5):
        cluster.propose(1, bytes(100 - ENTRY_OVERHEAD_BYTES))
    cluster.settle()
    entries = [
        len(sent_message.entries)
        for sent_header, sent_message in cluster.sent
        if sent_header.receiver == 2 and isinstance(sent_message, peer.AppendEntries)
    ]
    assert entries == [1, 1]
    [(_, message)] = cluster.inject(1, 2, 2, peer.AppendReply(True, 4, 0, 0, True))
    assert isinstance(message, peer.AppendEntries)
    assert len(message.entries) == 3


def test_follower_drops_appends_while_too_many_bytes_await_fsync():
    """The follower's memory stays bounded while its disk is slow. It does not reply, and the leader resends."""
    cluster = Cluster(3, unacked_write_max_bytes=200)
    cluster.stalled_disks = {1}
    entries = tuple(entry(index, 2) for index in range(2, 6))
    cluster.inject(1, 2, 2, peer.AppendEntries(1, 1, 1, 0, entries))
    next_append = peer.AppendEntries(5, 2, 1, 0, (entry(6, 2),))
    assert cluster.inject(1, 2, 2, next_append) == []
    assert (cluster[1].log.last_index, cluster[1].leader_id) == (5, 2)
    cluster.stalled_disks = set()
    cluster.sync(1)
    assert cluster.inject(1, 2, 2, next_append) == [(2, peer.AppendReply(True, 6, 0, 0, True))]


def test_passive_peer_counts_for_no_quorum():
    """A passive peer counts neither for commits, even with its earlier acks, nor for reads or CheckQuorum."""
    cluster = cluster_with_leader()
    cluster.isolate(1)
    cluster.stalled_disks = {1}
    cluster.propose(1)
    cluster.read(1, 1)
    cluster.inject(1, 2, 2, peer.AppendReply(True, 3, 0, 0, True))
    cluster.inject(1, 2, 2, peer.HeartbeatReply(1, 2, 2, False))
    cluster.inject(1, 3, 2, peer.AppendReply(True, 3, 0, 0, True))
    assert (cluster[1].commit_index, cluster.read_result(1, 1)) == (2, None), (
        "only node 3 counts while the leader's disk is stalled"
    )
    cluster.stalled_disks = set()
    cluster.sync(1)
    assert cluster[1].commit_index == 3, "node 3 and the leader"
    started_at = cluster.now
    while cluster[1].role == "leader":
        cluster.inject(1, 2, 2, peer.HeartbeatReply(1, 2, 2, False))
        cluster.run(HEARTBEAT_MS)
        assert cluster.now - started_at <= Config().election_max_ms + 2 * HEARTBEAT_MS
    assert cluster.read_result(1, 1) == -1


@pytest.mark.parametrize("idle", [True, False])
def test_lost_acknowledged_entries_are_reported_and_resent(idle):
    """A follower loses entries that its mark did not cover yet, and keeps its term and ID.

    There is no storm of probes, it does not count for entries that it lacks, and the next failure loses nothing.
    """
    cluster = cluster_with_leader()
    for _ in range(6):
        cluster.propose(1)
    cluster.settle()
    node = cluster.world.nodes[2]
    assert node.disk.last_index == cluster[1].commit_index == 8
    cluster.down_nodes = {2}
    node.disk.log = {index: entry for index, entry in node.disk.log.items() if index <= 5}
    assert node.disk.hard_state.term == cluster[1].term
    if not idle:
        cluster[1].report_unreachable(2, cluster.now)
        cluster.propose(1)
    cluster.boot(2)
    cluster.pop_sent()
    cluster.run(3 * HEARTBEAT_MS)
    assert count_by_type(cluster)["AppendEntries"] <= 8
    assert node.lost_acks == []
    assert cluster.world.nodes[1].lost_acks == [(2, 8)]
    assert cluster[2].log.last_index == node.disk.last_index == cluster[1].log.last_index
    assert cluster[1].leadership.match_indexes[2] == cluster[1].log.last_index
    cluster.down_nodes = {3}
    cluster.propose(1)
    cluster.settle()
    assert cluster[1].commit_index == cluster[1].log.last_index, "with node 2"


def test_lost_acknowledged_entry_does_not_count_for_commit():
    cluster = cluster_with_leader()
    cluster.stalled_disks = {1, 3}
    cluster.propose(1)
    cluster.settle()
    assert cluster[1].leadership.match_indexes == {2: 3, 3: 2}
    assert cluster.inject(1, 2, 2, peer.AppendReply(False, 3, 2, 2, True)) != []
    assert cluster[1].leadership.match_indexes[2] == 0
    cluster.stalled_disks = {3}
    cluster.sync(1)
    assert cluster[1].commit_index == 2, "the leader alone has it"
    cluster.run(2 * HEARTBEAT_MS)
    assert cluster[1].commit_index == 3


def test_new_leader_counts_inherited_entries_toward_uncommitted_limit():
    """Otherwise each leader change would allow another full window of entries that cannot be committed."""
    cluster = cluster_with_leader(uncommitted_max_bytes=1_000)
    cluster.stalled_disks = {2, 3}
    payload = bytes(300 - ENTRY_OVERHEAD_BYTES)
    for _ in range(3):
        cluster.propose(1, payload)
    cluster.settle()
    assert cluster[1].propose((1, 1, 9), payload, 0, cluster.now) == Rejection("overloaded", 0)
    assert cluster[2].log.last_index == 5
    cluster.down_nodes = {1}
    cluster.world.now += 2_000
    cluster.stalled_disks = set()
    cluster.sync(2)
    cluster.fire_timer(2)
    for _ in range(6):
        cluster.deliver()
        cluster.sync(2)
        cluster.sync(3)
        if cluster[2].role == "leader":
            break
    assert (cluster[2].role, cluster[2].commit_index) == ("leader", 2)
    assert cluster[2].propose((2, 1, 1), payload, 0, cluster.now) == Rejection("overloaded", 0)
    cluster.settle()
    assert cluster[2].commit_index == 6
    cluster.propose(2, payload)


def test_uncommitted_byte_count_is_updated_on_truncation_and_commit():
    """The count of a follower follows its log."""
    cluster = Cluster(3)
    uncommitted = cluster[1]._state.uncommitted
    cluster.inject(1, 2, 2, peer.AppendEntries(1, 1, 1, 0, (entry(2, 2, b"12"), entry(3, 2, b"3"))))
    assert uncommitted.size_bytes == 3 + 2 * ENTRY_OVERHEAD_BYTES
    cluster.inject(1, 3, 3, peer.AppendEntries(2, 2, 1, 0, (entry(3, 3, b"1234"),)))
    assert uncommitted.size_bytes == 6 + 2 * ENTRY_OVERHEAD_BYTES
    cluster.inject(1, 3, 3, peer.Heartbeat(0, 3, 0))
    assert uncommitted.size_bytes == 0


def test_peer_that_needs_snapshot_gets_only_heartbeats():
    """Nothing can be sent yet. Heartbeats continue, the peer's messages do not crash the leader, and the others
    commit.
    """
    cluster = Cluster(3, logs={1: [1, 1, 1, 1], 2: [1, 1, 1, 1], 3: [1]})
    node = cluster.world.nodes[1]
    node.disk.purged = (3, 1)
    node.disk.snapshot_configuration = ((1, node.disk.log[1].payload),)
    for index in (1, 2, 3):
        del node.disk.log[index]
    cluster.boot(1)
    cluster.elect(1)
    assert cluster[1].leadership.progress_states == {2: "replicate", 3: "snapshot"}
    cluster.pop_sent()
    for _ in range(5):
        cluster.propose(1)
        cluster.read(1, cluster.now)
        cluster[1].report_unreachable(3, cluster.now)
        cluster.inject(1, 3, 2, peer.AppendReply(False, 4, 1, 1, True))
        cluster.run(HEARTBEAT_MS)
    sent = [sent_message for sent_header, sent_message in cluster.sent if sent_header.receiver == 3]
    assert any(isinstance(sent_message, peer.Heartbeat) for sent_message in sent)
    assert not any(isinstance(sent_message, peer.AppendEntries) for sent_message in sent)
    assert (cluster[1].role, cluster[2].commit_index) == ("leader", cluster[1].log.last_index)
    # It got the state in another way: it is probed and replicated to again.
    cluster.inject(1, 3, 2, peer.HeartbeatReply(0, 3, 1, True))
    assert cluster[1].leadership.progress_states[3] != "snapshot"


# ---------------------------------------------------------------- time


def test_new_leader_continues_cluster_time_of_predecessor():
    """Cluster time arrives with heartbeats and entries, never goes backward, and stops while there is no leader."""
    cluster = cluster_with_leader()
    cluster.run(5_000)
    follower_time = cluster[2].cluster_time(cluster.now)
    assert follower_time > 5_000 - HEARTBEAT_MS
    cluster.propose(1)
    cluster.settle()
    stamp = cluster[1].cluster_time(cluster.now)
    assert (
        stamp
        == cluster.world.nodes[2].delivered[-1].stamp_ms + MAX_SEND_DELAY_MS
        == cluster[2].cluster_time(cluster.now)
    )
    cluster.down_nodes = {1}
    cluster.world.now += 10_000
    assert cluster[2].cluster_time(cluster.now) == stamp
    cluster.elect(2)
    assert stamp <= cluster.world.nodes[2].delivered[-1].stamp_ms <= stamp + 100
    started_at = cluster[2].cluster_time(cluster.now)
    cluster.run(1_000)
    assert cluster[2].cluster_time(cluster.now) == started_at + 1_000


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [True, False], ids=["fresh", "after a power loss"])
@pytest.mark.parametrize("size", [3, 5])
def test_simultaneous_start_elects_leader_quickly(size, is_new):
    """etcd#15784: whatever they draw, one election timeout and a few retries are enough."""
    config = Config()
    nodes = range(1, size + 1)
    for seed in series(20, long=300):
        cluster = Cluster(
            logs={node: [] if is_new else [1, 4] for node in nodes},
            configuration=voters(nodes),
            random_source=lambda node, seed=seed: random.Random(100 * seed + node),
        )
        for node in nodes if is_new else ():
            cluster[node].bootstrap(voters(nodes), 0, 0)
            cluster.process_output(cluster.world.nodes[node])
        limit = 1_000 if is_new else config.election_max_ms + 1_000
        while not any(cluster[node].role == "leader" for node in nodes):
            cluster.run(10)
            assert cluster.now < limit, seed
        cluster.run(2_000)
        assert len(cluster.leaders) == 1, "the first leader stays in office"


def test_is_waiting_for_peers_only_while_commit_needs_a_follower_ack():
    cluster = cluster_with_leader()
    cluster.stalled_disks = {1}
    assert not cluster[1].leadership.is_waiting_for_peers, "no write is in flight"
    cluster.propose(1)
    assert cluster[1].leadership.is_waiting_for_peers
    while cluster.step_once():
        pass
    assert not cluster[1].leadership.is_waiting_for_peers, "node 2 has the entry, so the local write commits it"
    cluster.settle()
    assert cluster[1].commit_index == 3
    assert not cluster[1].leadership.is_waiting_for_peers, "no peer is awaited any more"
    sole_voter = Cluster(1)
    sole_voter.settle()
    sole_voter.stalled_disks = {1}
    sole_voter.propose(1)
    assert not sole_voter[1].leadership.is_waiting_for_peers


def test_is_waiting_for_peers_is_false_while_leader_reads_log_from_disk():
    """The only other node that is up needs entries which are no longer in memory."""
    cluster = cluster_with_leader(log_cache_bytes=500)
    cluster.isolate(3)
    for _ in range(50):
        cluster.propose(1)
        cluster.settle()
    cluster.down_nodes, cluster.stalled_disks = {2}, {1}
    cluster.propose(1)
    node = cluster.world.nodes[1]
    node.core.report_unreachable(3, cluster.now)
    assert node.core.leadership.is_waiting_for_peers
    cluster.inject(1, 3, 2, peer.AppendReply(False, node.core.leadership.peers[3].next_index - 1, 2, 2, True))
    cluster.inject(1, 3, 2, peer.HeartbeatReply(0, 2, 2, True))
    cluster.flush_deferred()
    assert node.log_reads
    assert not node.core.leadership.is_waiting_for_peers
