"""Properties that scripts express poorly: dispatch table completeness, log terms, membership by index, rejections."""

import random
import time
import tracemalloc

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.raft.cluster_clock import ClusterClock
from danube_raft.raft.core import Core
from danube_raft.raft.dispatch import MESSAGE_HANDLERS, RAFT_MESSAGES, TICK_HANDLERS
from danube_raft.raft.log import CACHED_ENTRY_OVERHEAD_BYTES, Log
from danube_raft.raft.membership import Membership
from danube_raft.raft.output import Rejection
from danube_raft.wire import local, peer
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    KIND_NOOP,
    LEARNER,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    HardState,
    Member,
    pack_configuration,
)

from .world import CLUSTER_ID, voters

EMPTY = local.Recovered(HardState(), 0, 0, 0, 0, (), (), 1)


def entry(index, term, payload=b""):
    return Entry(index, term, KIND_NOOP, 0, 0, NO_ORIGIN, payload)


def sole_leader(config=None):
    """A sole voter that leads term 2, all durable and applied."""
    core = Core(1, config or Config(), EMPTY, random.Random(1), 0)
    core.bootstrap(voters((1,)), 0, 0)
    core.on_state_loaded(0, 0)
    while (write := core.take_output().write) is not None:
        core.on_durable(write.seq, 0)
    core.on_applied(core.commit_index)
    assert core.role == "leader"
    return core


def test_every_role_has_handler_for_every_message():
    """A missing cell would raise KeyError when that message arrives."""
    assert set(MESSAGE_HANDLERS) == set(TICK_HANDLERS)
    for row in MESSAGE_HANDLERS.values():
        assert set(row) == RAFT_MESSAGES


def test_misrouted_messages_are_ignored():
    """Late or misrouted messages change nothing, not even the term (etcd#17813)."""
    core = sole_leader()
    vote = peer.RequestVote(99, 99, False)
    for sender, receiver in ((2, 3), (1, 1)):
        core.step(peer.Header(CLUSTER_ID, sender, receiver, 50, 1), vote, 0)
    core.step(peer.Header(CLUSTER_ID, 2, 1, 50, 1), peer.ForwardReadIndex((2, 1, 1)), 0)
    assert (core.role, core.term) == ("leader", 2)
    follower = Core(1, Config(), EMPTY, random.Random(1), 0)
    follower.step(peer.Header(CLUSTER_ID, 2, 3, 50, 1), vote, 0)
    follower.step(peer.Header(CLUSTER_ID, 2, 3, 50, 1), peer.Heartbeat(0, 0, 0), 0)
    assert (follower.term, follower._state.vote, follower.leader_id) == (0, 0, 0)


def test_second_leader_in_same_term_raises_assertion():
    """Such a message must stop the node."""
    core = sole_leader()
    with pytest.raises(AssertionError, match="also leads term 2"):
        core.step(peer.Header(CLUSTER_ID, 2, 1, 2, 1), peer.Heartbeat(0, 0, 0), 0)


def test_rejected_proposal_names_the_leader():
    """A follower names the leader, and a node without a leader reports that."""
    core = Core(1, Config(), EMPTY, random.Random(1), 0)
    core.bootstrap(voters((1, 2, 3)), 0, 0)
    assert core.propose(NO_ORIGIN, b"", 0, 0) == Rejection("no-leader", 0)
    core.step(peer.Header(CLUSTER_ID, 2, 1, 5, 1), peer.Heartbeat(0, 0, 0), 0)
    assert core.propose(NO_ORIGIN, b"", 0, 0) == Rejection("not-leader", 2)


def test_heartbeat_commits_only_entries_known_to_match_leader():
    """After a restart a follower's log may differ from the leader's, whatever commit index it receives."""
    recovered = EMPTY._replace(hard_state=HardState(2, 0), last_index=5, runs=((1, 1), (4, 2)))
    core = Core(1, Config(), recovered, random.Random(1), 0)
    header = peer.Header(CLUSTER_ID, 2, 1, 3, 1)
    core.step(header, peer.Heartbeat(0, 5, 0), 0)
    assert core.commit_index == 0
    core.step(header, peer.AppendEntries(4, 2, 5, 0, ()), 0)
    assert core.commit_index == 4


def test_append_below_purged_index_is_not_a_conflict():
    """A message that starts below the purged index is not a conflict (openraft 71a290cd)."""
    recovered = EMPTY._replace(hard_state=HardState(2, 0), purged_index=5, purged_term=2, last_index=5)
    core = Core(1, Config(), recovered, random.Random(1), 0)
    entries = tuple(entry(index, 2) for index in range(3, 8))
    core.step(peer.Header(CLUSTER_ID, 2, 1, 2, 1), peer.AppendEntries(2, 1, 5, 0, entries), 0)
    write = core.take_output().write
    assert write is not None
    assert (write.truncate_from, write.entries) == (0, entries[3:])
    core.on_durable(write.seq, 0)
    assert core.take_output().messages[0].message == peer.AppendReply(True, 7, 0, 0, True)


def test_truncation_restores_previous_configuration():
    """A configuration takes effect when appended. If another leader truncates it, the previous one applies again."""
    core = Core(1, Config(), EMPTY, random.Random(1), 0)
    core.bootstrap(voters((1, 2, 3)), 0, 0)
    change = entry(2, 1)._replace(kind=KIND_CONFIGURATION, payload=pack_configuration(voters((1, 2))))
    core.step(peer.Header(CLUSTER_ID, 2, 1, 1, 1), peer.AppendEntries(1, 1, 0, 0, (change,)), 0)
    assert core.configuration == voters((1, 2))
    core.step(peer.Header(CLUSTER_ID, 3, 1, 2, 1), peer.AppendEntries(1, 1, 0, 0, (entry(2, 2),)), 0)
    assert core.configuration == voters((1, 2, 3))


def test_vote_request_is_ignored_while_leader_is_active():
    """A partitioned or removed node cannot depose a leader with a higher term."""
    core = Core(1, Config(), EMPTY, random.Random(1), 0)
    core.step(peer.Header(CLUSTER_ID, 2, 1, 5, 1), peer.Heartbeat(0, 0, 0), 100)
    request = peer.RequestVote(9, 5, False)
    core.step(peer.Header(CLUSTER_ID, 3, 1, 6, 1), request, 1_099)
    assert (core.term, core._state.vote, core.leader_id) == (5, 0, 2)
    core.step(peer.Header(CLUSTER_ID, 3, 1, 6, 1), request, 1_100)
    assert (core.term, core._state.vote, core.leader_id) == (6, 3, 0)


def test_fsync_ack_for_unknown_log_write_raises_assertion():
    """An ack for a write of another boot must not make anything durable."""
    core = sole_leader()
    with pytest.raises(AssertionError):
        core.on_durable(99, 0)


def test_late_fsync_ack_does_not_mark_overwritten_entries_durable():
    """The ABA race within one iteration: the old write's ack arrives before the truncating write is issued."""
    core = Core(1, Config(), EMPTY, random.Random(1), 0)
    core.bootstrap(voters((1, 2, 3)), 0, 0)
    core.step(peer.Header(CLUSTER_ID, 2, 1, 2, 1), peer.AppendEntries(1, 1, 1, 0, (entry(2, 2), entry(3, 2))), 0)
    first = core.take_output().write
    assert first is not None
    core.step(peer.Header(CLUSTER_ID, 3, 1, 3, 1), peer.AppendEntries(1, 1, 1, 0, (entry(2, 3),)), 0)
    core.on_durable(first.seq, 0)
    assert (core.log.last_index, core.log.durable_index) == (2, 1)
    output = core.take_output()
    assert not output.messages, "nothing is acknowledged yet"
    assert output.write is not None
    core.on_durable(output.write.seq, 0)
    assert core.log.durable_index == 2
    assert [outgoing.message for outgoing in core.take_output().messages] == [peer.AppendReply(True, 2, 0, 0, True)]


def test_learner_does_not_campaign_after_timeout():
    """A learner whose leader times out forgets that leader, but does not request votes."""
    core = Core(1, Config(), EMPTY, random.Random(1), 0)
    core.bootstrap(Configuration((Member(1, LEARNER, "a", "b"), Member(2, VOTER, "c", "d"))), 0, 0)
    core.on_state_loaded(0, 0)
    core.step(peer.Header(CLUSTER_ID, 2, 1, 5, 1), peer.Heartbeat(0, 0, 0), 0)
    assert core.leader_id == 2
    core.tick(10_000)
    assert (core.role, core.leader_id, core.next_tick_at()) == ("follower", 0, NEVER)
    core.step(peer.Header(CLUSTER_ID, 2, 1, 5, 1), peer.Heartbeat(0, 0, 0), 10_000)
    assert core.next_tick_at() != NEVER


def test_log_terms_match_reference_model():
    """Runs, truncation and the hint search, checked against a naive implementation."""
    rng = random.Random(7)
    for _ in range(300):
        recovered = EMPTY._replace(purged_index=3, purged_term=2, last_index=3)
        log, terms = Log(recovered, 1 << 20), {3: 2}
        for _ in range(rng.randrange(1, 30)):
            if log.last_index > 3 and rng.random() < 0.2:
                first = rng.randint(4, log.last_index)
                log.truncate(first)
                terms = {index: term for index, term in terms.items() if index < first}
            log.append(entry(log.last_index + 1, log.last_term + rng.choice((0, 0, 1, 2))))
            terms[log.last_index] = log.last_term
        assert {index: log.term(index) for index in range(3, log.last_index + 1)} == terms
        for index in range(3, log.last_index + 3):
            for term in range(log.last_term + 2):
                candidates = [i for i, t in terms.items() if i <= index and t <= term]
                assert log.find_conflict_by_term(index, term) == max(candidates, default=3)


def test_log_probing_skips_one_conflicting_term_per_rejection():
    leader_log, follower_log = Log(EMPTY, 1 << 20), Log(EMPTY, 1 << 20)
    for log, terms in ((leader_log, (1, 1, 2, 2, 2, 5, 5, 5)), (follower_log, (1, 1, 2, 3, 3, 3, 4))):
        for index, term in enumerate(terms, 1):
            log.append(entry(index, term))
    probes = [(8, 5)]
    while not follower_log.matches(*probes[-1]):
        hint = follower_log.find_conflict_by_term(*probes[-1])
        probe_index = leader_log.find_conflict_by_term(hint, follower_log.term(hint))
        probes.append((probe_index, leader_log.term(probe_index)))
    assert probes == [(8, 5), (5, 2), (3, 2)]


def test_log_cache_of_small_entries_fits_its_memory_limit():
    log = Log(EMPTY, 1 << 20)
    tracemalloc.start()
    try:
        for index in range(1, 20_000):
            large = (1 << 40) + index
            log.append(Entry(index, 1, 1, large + 1, large + 2, (large << 20, 1, index + 1), bytes(30)))
            log.evict(durable_index=index)
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 1 << 19 < used_bytes <= 1 << 20


def test_log_cache_evicts_only_durable_entries():
    """Entries that are not yet durable are never evicted. The others are evicted oldest first."""
    log = Log(EMPTY, 3 * (36 + CACHED_ENTRY_OVERHEAD_BYTES))
    for index in range(1, 11):
        log.append(entry(index, 1, bytes(36)))
    log.evict(durable_index=4)
    assert (log.first_cached_index, log.get(4), log.get(5)) == (5, None, entry(5, 1, bytes(36)))
    log.evict(durable_index=10)
    assert log.first_cached_index == 8
    log.request_read(2, 50)
    log.request_read(2, 50)
    assert log.read_requests == [local.ReadLog(2, 7, 50)]
    assert log.complete_read(2, (entry(2, 1), entry(3, 9))) == (entry(2, 1),), "a mismatching entry is dropped"


def test_configuration_applies_on_append_and_reverts_on_truncation():
    """A configuration takes effect on append and is reverted by truncation (cowsql/raft#150)."""
    membership = Membership(((1, pack_configuration(voters((1, 2, 3)))),))
    membership.append(5, voters((2, 3)))
    assert membership.voters == (2, 3)
    assert membership.can_campaign(1, commit_index=4), "the configuration without it may never be committed"
    assert not membership.can_campaign(1, commit_index=5)
    membership.append(7, Configuration(voters((2, 3, 4)).members, outgoing=(2, 3)))
    assert membership.peer_ids(2) == (3, 4)
    membership.truncate(6)
    assert (membership.voters, membership.outgoing) == ((2, 3), ())
    membership.truncate(1)
    assert membership.configuration == Configuration()
    assert not membership.can_campaign(1, 0)


def test_cluster_time_advances_only_while_leading():
    clock = ClusterClock(100, 1_000)
    assert clock.read(5) == 100
    clock.observe(3, 150)
    clock.observe(3, 90)
    clock.start(4, 120, 10)
    assert [clock.read(now) for now in (10, 500, 1_500, 2_501, 2_502)] == [150, 640, 1_640, 1_640, 1_641]
    clock.stop()
    assert clock.read(9_000) == 1_641


def test_new_leader_resumes_cluster_time_from_highest_term_leader():
    """A partitioned former leader is ahead of the leader that grants leases, so continuing from its time would expire
    them early.

    Stamps along a log must still never decrease.
    """
    for was_leader in (False, True):
        clock = ClusterClock(100, 1_000)
        if was_leader:
            clock.start(5, 0, 0)
            clock.read(900)
            clock.stop()
        else:
            clock.observe(5, 1_000)
        assert clock.read(1_000) == 1_000
        clock.observe(6, 400)
        clock.start(7, 0, 2_000)
        assert clock.read(2_050) == 450
        clock.stop()
        clock.observe(8, 300)
        clock.start(9, 350, 3_000)
        assert clock.read(3_000) == 350


def test_wall_clock_does_not_affect_cluster_time():
    """Otherwise leases would expire whenever a leader's wall clock is set."""
    core = sole_leader()
    core.propose((1, 1, 1), b"v", 1_700_000_000_000, 40)
    write = core.take_output().write
    assert write is not None
    (entry,) = write.entries
    assert (entry.stamp_ms, entry.wall_ms) == (40, 1_700_000_000_000)
    assert core.cluster_time(40) == 40


def test_proposal_stays_within_cpu_budget():
    """Propose, durable, committed, applied for one voter: the aim is 15 µs; 5 times that is a regression."""
    core = sole_leader()
    payload = bytes(1_000_000)
    count, costs_us = 200, []
    for batch in range(50):
        started_at = time.thread_time()
        for now in range(batch * count + 1, (batch + 1) * count + 1):
            core.propose((1, 1, now), payload, 0, now)
            write = core.take_output().write
            assert write is not None
            core.on_durable(write.seq, now)
            core.on_applied(core.take_output().committed[-1].index)
        costs_us.append((time.thread_time() - started_at) / count * 1e6)
    # A garbage collection or a busy host only adds time. A cost that grows with the log shows after the first batches.
    cost_us = min(costs_us[10:])
    print(f"{cost_us:.1f} µs per proposal")
    assert cost_us < 75


def test_node_without_configuration_votes_but_never_campaigns():
    """A node without a configuration replies, but never campaigns."""
    core = Core(7, Config(), EMPTY, random.Random(1), 0)
    core.on_state_loaded(0, 0)
    core.tick(5_000)
    assert (core.role, core.next_tick_at()) == ("follower", NEVER)
    core.step(peer.Header(CLUSTER_ID, 1, 7, 3, 1), peer.RequestVote(5, 2, False), 5_000)
    output = core.take_output()
    assert output.write is not None
    assert not output.messages
    core.on_durable(output.write.seq, 5_000)
    assert [outgoing.message for outgoing in core.take_output().messages] == [peer.VoteReply(True)]
