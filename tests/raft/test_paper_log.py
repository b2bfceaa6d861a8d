"""Claims of the Raft paper (extended version) about the log, one test each.

They cover §5.3 (replication), §5.4 (safety), §5.5 (crashes), §8 (clients), and the rules of Figure 2 that no other test
covers. An entry counts as durable from its fsync on. As in §10.2.1 of the Raft dissertation, the leader writes its own
log in parallel with its followers. Figures 7 and 8 also exist as step-by-step scripts.

Snapshots (§7) are tested in test_snapshots.py. The unique serial numbers of §8 belong to the state machine.
The fuzzer checks State Machine Safety (§5.4.3).
"""

from itertools import permutations

import pytest

from danube_raft.config import Config
from danube_raft.wire import local, peer
from danube_raft.wire.entry import KIND_NOOP, HardState

from .cluster import Cluster, entry

CONFIG = Config()


def append(prev, *terms, commit=0):
    """Entries of these terms after `prev`, (index, term)."""
    entries = tuple(entry(prev[0] + offset, term) for offset, term in enumerate(terms, 1))
    return peer.AppendEntries(*prev, commit, 0, entries)


def ack(match_index):
    return peer.AppendReply(True, match_index, 0, 0, True)


def cluster_with_leader(size=3, **settings):
    """Node 1 leads term 2; entry 2 is its no-op, committed everywhere."""
    cluster = Cluster(size, **settings)
    cluster.elect(1)
    cluster.run(200)
    cluster.pop_sent()
    assert {cluster[node].commit_index for node in range(1, size + 1)} == {2}
    return cluster


# ---------------------------------------------------------------- §5.3 replication


def test_entry_is_sent_to_quorum_and_committed():
    """§5.3: with the leader's own log that is three of five; the slow ones change nothing."""
    cluster = cluster_with_leader(5)
    cluster.stalled_disks = {4, 5}
    cluster.propose(1, b"a")
    assert [len(message.entries) for message in cluster.pop_sent() if isinstance(message, peer.AppendEntries)] == [
        1,
        1,
    ]
    cluster.settle()
    assert [cluster[node].commit_index for node in (1, 2)] == [3, 3]
    assert cluster.world.nodes[1].delivered[-1].payload == cluster.world.nodes[2].delivered[-1].payload == b"a"


def test_minority_commits_nothing():
    """§5.3: two of five, however long it takes."""
    cluster = cluster_with_leader(5)
    cluster.isolate(1, 2)
    cluster.propose(1)
    cluster.settle()
    assert cluster[2].log.last_index == 3
    assert cluster[1].commit_index == cluster[2].commit_index == 2


def test_followers_commit_entry_while_leader_disk_is_slow():
    """Thesis §10.2.1: its own copy counts when it is durable, and not before."""
    cluster = cluster_with_leader()
    cluster.stalled_disks = {1, 3}
    cluster.propose(1)
    cluster.settle()
    assert cluster[1].commit_index == 2, "node 2 alone"
    cluster.stalled_disks = {1}
    cluster.settle()
    assert cluster[1].commit_index == 3
    assert cluster.world.nodes[1].delivered[-1].index == 3, "applied before it is durable here"


def test_followers_apply_entries_without_waiting_for_heartbeat():
    """§5.3: "Once a follower learns that a log entry is committed, it applies the entry": no heartbeat is needed."""
    cluster = cluster_with_leader()
    cluster.propose(1)
    cluster.settle()
    assert [cluster[node].log.applied_index for node in (1, 2, 3)] == [3, 3, 3]


def test_entries_are_resent_until_follower_has_them():
    """§5.3: "the leader retries AppendEntries RPCs indefinitely … until all followers eventually store all"."""
    cluster = cluster_with_leader()
    cluster.isolate(3)
    for _ in range(200):
        cluster.propose(1)
        cluster.settle()
    cluster.run(20_000)
    cluster.cut_links.clear()
    cluster.run(1_000)
    assert cluster.terms(3) == cluster.terms(1)
    assert cluster[3].log.applied_index == 202


@pytest.mark.parametrize(
    ("prev", "matches"),
    [((0, 0), True), ((2, 1), True), ((4, 3), True), ((5, 3), False), ((4, 2), False), ((2, 2), False)],
    ids=str,
)
def test_append_requires_matching_previous_entry(prev, matches):
    """§5.3, Figure 2 "AppendEntries" rule 2: the consistency check, on index and term."""
    cluster = Cluster(3, logs={1: [1, 1, 3, 3]})
    [(_, reply)] = cluster.inject(1, 2, 4, append(prev, 4))
    assert isinstance(reply, peer.AppendReply)
    assert reply.success == matches
    assert reply.match_index == (prev[0] + 1 if matches else prev[0])
    log = [1, 1, 3, 3]
    assert cluster.terms(1) == ([*log[: prev[0]], 4] if matches else log)


def test_conflicting_suffix_is_replaced_in_one_write():
    """§5.3, Figure 2 "AppendEntries" rules 3 and 4: from the first entry that conflicts on, in one write."""
    cluster = Cluster(3, logs={1: [1, 1, 2, 2, 2]})
    node = cluster.world.nodes[1]
    cluster.stalled_disks = {1}
    cluster.inject(1, 2, 4, append((1, 1), 1, 2, 4))
    [write] = node.disk.pending
    assert isinstance(write, local.Write)
    assert (write.truncate_from, [log_entry.index for log_entry in write.entries]) == (4, [4])
    assert write.hard_state == HardState(4, 0)
    assert cluster.terms(1) == [1, 1, 2, 4]


def test_late_or_duplicate_append_truncates_nothing():
    """§5.3, §5.5: "if an existing entry conflicts": entries beyond a shorter message are kept, as is their ack."""
    cluster = Cluster(3)
    early, late = append((1, 1), 2), append((2, 2), 2, 2)
    assert cluster.inject(1, 2, 2, early) == [(2, ack(2))]
    assert cluster.inject(1, 2, 2, late) == [(2, ack(4))]
    for message, match_index in ((early, 2), (late, 4), (early, 2)):
        assert cluster.inject(1, 2, 2, message) == [(2, ack(match_index))]
    cluster.inject(1, 2, 2, append((1, 1)))
    assert cluster.terms(1) == [1, 2, 2, 2]
    cluster.boot(1)  # a restart resets the verified index
    cluster.inject(1, 2, 2, early)
    assert cluster.terms(1) == [1, 2, 2, 2]
    assert cluster[1].log.durable_index == 4


def test_late_or_duplicate_ack_never_lowers_match_index():
    """§5.5, Figure 2 "matchIndex increases monotonically": under reordering too."""
    cluster = cluster_with_leader()
    cluster.isolate(1)
    for _ in range(3):
        cluster.propose(1)
    cluster.sync(1)
    for match_index in (5, 3, 5, 2):
        cluster.inject(1, 2, 2, ack(match_index))
        assert (cluster[1].leadership.match_indexes[2], cluster[1].commit_index) == (5, 5)
    cluster.inject(1, 2, 2, peer.AppendReply(False, 4, 1, 1, True))
    assert (cluster[1].leadership.match_indexes[2], cluster[1].leadership.progress_states[2]) == (5, "replicate")


def test_leader_never_overwrites_its_own_entries():
    """§5.3, Figure 3 "Leader Append-Only": whatever the followers have."""
    cluster = Cluster(3, logs={1: [1, 2, 2, 5], 2: [1, 4, 4, 4, 4], 3: [1]}, hard_states={3: HardState(5, 0)})
    cluster.elect(1)
    assert cluster.terms(1) == [1, 2, 2, 5, 6]
    assert cluster.terms(2) == cluster.terms(3) == cluster.terms(1)


def test_probing_takes_one_rejection_per_conflicting_term():
    """§5.3: "one AppendEntries RPC will be required for each term with conflicting entries"."""
    leader_log, follower_log = [1] + [2] * 300 + [9], [1] + [3] * 100 + [4] * 100 + [5] * 100
    cluster = Cluster(3, logs={1: leader_log, 2: follower_log, 3: [1]}, hard_states={3: HardState(9, 0)})
    cluster.elect(1)
    assert cluster.terms(2) == [*leader_log, 10]
    rejections = [
        sent_message
        for sent_message in cluster.pop_sent()
        if isinstance(sent_message, peer.AppendReply) and not sent_message.success
    ]
    assert len(rejections) <= 2 * 3


@pytest.mark.slow
def test_logs_sharing_an_entry_share_all_earlier_entries():
    """§5.3, Figure 3 "Log Matching": after changes of leader that leave uncommitted tails behind."""
    cluster = Cluster(3)
    for leader, isolated in ((1, 3), (2, 1), (3, 2), (1, 2)) * 3:
        cluster.cut_links.clear()
        cluster.run(4_000)
        if cluster[leader].role != "leader":
            cluster.world.now += 2_000
            cluster.elect(leader)
        cluster.isolate(leader)
        cluster.propose(leader, b"lost?")
        cluster.settle()
        cluster.cut_links.clear()
        cluster.isolate(isolated)
        cluster.run(3_000)
        logs = [cluster.world.nodes[node].disk.log for node in (1, 2, 3)]
        for a, b in permutations(logs, 2):
            last = max(i for i in a if i in b and a[i].term == b[i].term)
            assert all(a[i] == b[i] for i in range(1, last + 1))


def test_follower_commits_only_up_to_last_matched_entry():
    """§5.3, Figure 2 "AppendEntries" rule 5: "index of last new entry", not the end of its own log."""
    cluster = Cluster(3, logs={1: [1, 2, 3, 3]})
    cluster.inject(1, 2, 4, append((1, 1), commit=4))
    assert cluster[1].commit_index == 1
    cluster.inject(1, 2, 4, peer.Heartbeat(0, 4, 0))
    assert cluster[1].commit_index == 1
    cluster.inject(1, 2, 4, append((1, 1), 2, commit=1))
    cluster.inject(1, 2, 4, peer.Heartbeat(0, 4, 0))
    assert cluster[1].commit_index == 2
    cluster.inject(1, 2, 4, append((1, 1), 2, commit=1))
    assert cluster[1].commit_index == 2, "the commit index never decreases"


# ---------------------------------------------------------------- §5.4 safety


def test_older_term_entry_is_not_committed_by_counting_replicas():
    """§5.4.2, Figure 8: only an entry of the leader's own term is; then the older ones are, with it."""
    terms = {node: HardState(3, 0) for node in (1, 2, 3, 4, 5)}
    logs = {1: [1, 2], 2: [1, 2], 3: [1], 4: [1], 5: [1, 3]}
    cluster = Cluster(5, logs=logs, hard_states=terms)
    cluster.fire_timer(1)
    for voter in (2, 3):
        cluster.inject(1, voter, 3, peer.PreVoteReply(4, True))
    for voter in (2, 3):
        cluster.inject(1, voter, 4, peer.VoteReply(True))
    assert (cluster[1].role, cluster.terms(1)) == ("leader", [1, 2, 4])
    for node in (2, 3):
        cluster.inject(1, node, 4, ack(2))
    assert cluster[1].commit_index == 0, "entry 2 of term 2 is on three of five"
    cluster.inject(1, 2, 4, ack(3))
    assert cluster[1].commit_index == 0, "entry 3 of term 4 is on two"
    cluster.inject(1, 3, 4, ack(3))
    assert cluster[1].commit_index == 3


def test_elected_leader_has_every_committed_entry():
    """§5.4.3, Figure 3 "Leader Completeness": two of three nodes hold an entry; the third campaigns first, and
    loses.
    """
    for writer, lagging in permutations((1, 2, 3), 2):
        cluster = Cluster(3)
        cluster.elect(writer)
        cluster.isolate(lagging)
        cluster.propose(writer, b"kept")
        cluster.settle()
        assert cluster[writer].commit_index == 3
        cluster.down_nodes = {writer}
        cluster.cut_links.clear()
        cluster.world.now += 1_500
        for _ in range(5):
            cluster.fire_timer(lagging)
            cluster.settle()
            assert cluster[lagging].role != "leader"
        cluster.run(4_000)
        [survivor] = {1, 2, 3} - {writer, lagging}
        assert cluster[survivor].role == "leader"
        assert [log_entry.payload for log_entry in cluster.world.nodes[lagging].delivered].count(b"kept") == 1


# ---------------------------------------------------------------- §5.5 crashes


@pytest.mark.parametrize("has_acked", [False, True], ids=["before its ack", "after its ack"])
def test_crashed_follower_catches_up_without_duplicates(has_acked):
    """§5.5: the leader sends again; what the follower has already is acknowledged again, not appended twice."""
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    if has_acked:
        cluster.deliver()
        cluster.sync(3)
        cluster.cut_links = {(3, 1)}
        cluster.settle()
        cluster.cut_links.clear()
    else:
        cluster.down_nodes = {3}
        cluster.settle()
    cluster.boot(3)
    assert cluster[3].log.last_index == (3 if has_acked else 2)
    cluster.run(300)
    assert cluster[1].leadership.match_indexes[3] == 3
    assert [log_entry.payload for log_entry in cluster.world.nodes[3].delivered].count(b"a") == 1
    assert cluster[3].log.applied_index == 3


def test_committed_entries_survive_crash_of_all_nodes():
    """§5.5, §5.1: what a majority had synced is on a majority after the restart."""
    cluster = cluster_with_leader()
    for number in range(10):
        cluster.propose(1, b"%d" % number)
        cluster.settle()
    cluster.stalled_disks = {1, 2, 3}
    cluster.propose(1, b"never synced")
    cluster.stalled_disks = set()
    for node in (1, 2, 3):
        cluster.boot(node)
    cluster.world.inflight.clear()
    cluster.run(5_000)
    payloads = [[log_entry.payload for log_entry in cluster.world.nodes[node].delivered] for node in (1, 2, 3)]
    assert payloads[0] == payloads[1] == payloads[2]
    assert payloads[0][2:12] == [b"%d" % number for number in range(10)]


def test_paused_leader_commits_no_entry_and_confirms_no_read():
    """§5.5, §8: it wakes up in its old term; it commits and confirms nothing, and follows the new leader."""
    cluster = cluster_with_leader()
    cluster.down_nodes = {1}
    cluster.run(6_000)
    assert "leader" in (cluster[2].role, cluster[3].role)
    cluster.down_nodes = set()
    assert cluster[1].role == "leader"
    time_ms = cluster[1].cluster_time(cluster.now)
    cluster.propose(1, b"too late")
    cluster.read(1, 1)
    cluster.settle()
    assert (cluster[1].role, cluster.read_result(1, 1)) == ("follower", -1)
    assert all(
        log_entry.payload != b"too late" for node in (1, 2, 3) for log_entry in cluster.world.nodes[node].delivered
    )
    assert time_ms < 6_000, "its cluster time did not run while it was paused"


# ---------------------------------------------------------------- §8 clients


def test_new_leader_appends_no_op():
    """§8: without it, it could not know what its predecessors had committed."""
    cluster = Cluster(3)
    cluster.fire_timer(1)
    cluster.settle()
    entries = [
        sent_message.entries
        for sent_message in cluster.pop_sent()
        if isinstance(sent_message, peer.AppendEntries) and sent_message.entries
    ]
    assert [(log_entry.kind, log_entry.term, log_entry.index) for log_entry in entries[0]] == [(KIND_NOOP, 2, 2)]
    assert cluster[1].commit_index == 2


def test_read_waits_for_first_commit_of_term():
    """§8 "must have the latest information on which entries are committed": then it gets at least the no-op's index."""
    cluster = Cluster(3)
    cluster.stalled_disks = {2, 3}
    cluster.fire_timer(1)
    for voter in (2, 3):
        cluster.inject(1, voter, 1, peer.PreVoteReply(2, True))
        cluster.inject(1, voter, 2, peer.VoteReply(True))
    cluster.settle()
    cluster.read(1, 1)
    cluster.settle()
    cluster.inject(1, 2, 2, peer.HeartbeatReply(1, 1, 2, True))
    assert cluster.read_result(1, 1) is None
    cluster.stalled_disks = set()
    cluster.run(200)
    assert cluster.read_result(1, 1) == 2


def test_read_needs_quorum_of_replies_to_heartbeats_sent_after_it():
    """§8 "exchange heartbeat messages with a majority of the cluster before responding".

    Otherwise a deposed leader that has not noticed yet would serve stale reads.
    """
    cluster = cluster_with_leader()
    cluster.isolate(1)
    cluster.run(1_900)
    cluster.read(1, 1)
    cluster.settle()
    assert (cluster[1].role, cluster.read_result(1, 1)) == ("leader", None)
    cluster.inject(1, 2, 2, peer.HeartbeatReply(0, 2, 2, True))
    assert cluster.read_result(1, 1) is None, "the reply is to a heartbeat from before the read"
    cluster.inject(1, 2, 2, peer.HeartbeatReply(1, 2, 2, True))
    assert cluster.read_result(1, 1) == 2


def test_read_does_not_join_read_index_round_in_flight():
    """More may have been committed since, by this leader or by the next one."""
    cluster = cluster_with_leader()
    cluster.isolate(1)
    cluster.read(1, 1)
    cluster.read(1, 2)
    cluster.inject(1, 2, 2, peer.HeartbeatReply(1, 2, 2, True))
    assert (cluster.read_result(1, 1), cluster.read_result(1, 2)) == (2, None)
    cluster.inject(1, 2, 2, peer.HeartbeatReply(2, 2, 2, True))
    assert cluster.read_result(1, 2) == 2


def test_follower_rejects_reads_and_proposals():
    """§8: the node "will reject the client's request and supply information about the most recent leader"."""
    cluster = cluster_with_leader()
    cluster.read(2, 1)
    assert cluster.read_result(2, 1) == -1
    rejection = cluster[2].propose((2, 1, 1), b"", 0, cluster.now)
    assert rejection is not None
    assert (rejection.reason, rejection.hint) == ("not-leader", 1)


# ---------------------------------------------------------------- Figure 2, the rest


def test_committed_entries_are_applied_once_in_order():
    """Figure 2 "All Servers": "apply log[lastApplied]"; `Node` checks that no index is skipped or repeated."""
    cluster = cluster_with_leader(unapplied_max_bytes=200)
    for number in range(30):
        cluster.propose(1, b"%d" % number)
    cluster.run(300)
    for node in (1, 2, 3):
        assert [log_entry.index for log_entry in cluster.world.nodes[node].delivered] == list(range(1, 33))


def test_new_leader_probes_from_end_of_own_log():
    """Figure 2 "Volatile state on leaders": nextIndex = last + 1, matchIndex = 0, so its no-op is the probe."""
    cluster = Cluster(3, logs={1: [1, 1, 1], 2: [1, 1, 1], 3: [1, 1, 1]})
    cluster.stalled_disks = {2, 3}
    cluster.fire_timer(1)
    for voter in (2, 3):
        cluster.inject(1, voter, 1, peer.PreVoteReply(2, True))
        cluster.inject(1, voter, 2, peer.VoteReply(True))
    assert cluster[1].leadership.match_indexes == {2: 0, 3: 0}
    probes = [sent_message for sent_message in cluster.pop_sent() if isinstance(sent_message, peer.AppendEntries)]
    assert [(sent_message.prev_index, len(sent_message.entries)) for sent_message in probes] == [(3, 1), (3, 1)]
