"""Every check detects a violation of its rule. Each test builds a minimal violation of one rule from hand-written facts
or histories. The passing simulations cover what the checks must accept."""

import pytest

from danube_raft.client.core.watch_protocol import WatchOptions
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import tombstone
from danube_raft.kv.snapshot import FORMAT
from danube_raft.wire import codec, local, peer
from danube_raft.wire.arguments import USERS_PREFIX
from danube_raft.wire.client import DELETE_EVENT, FRAME_EVENTS, LINEARIZABLE
from danube_raft.wire.entry import (
    KIND_BATCH,
    KIND_CONFIGURATION,
    VOTER,
    Configuration,
    Entry,
    HardState,
    Member,
)
from danube_raft.wire.entry import pack_configuration as pack
from tests.simulator import async_store_workload
from tests.simulator.broker_workload import FENCED_PREFIX, LOCKS_PREFIX
from tests.simulator.checks import facts
from tests.simulator.checks.archive import EventArchive
from tests.simulator.checks.exactly_once import check_exactly_once
from tests.simulator.checks.expiries import check_expiries
from tests.simulator.checks.facts import (
    EntriesApplied,
    EntriesDelivered,
    OperationCompleted,
    PurgeIssued,
    SnapshotLoaded,
    SnapshotLoadRequested,
    Violation,
)
from tests.simulator.checks.feature_levels import check_feature_levels
from tests.simulator.checks.key_lifetimes import check_key_lifetimes
from tests.simulator.checks.leases import check_leases
from tests.simulator.checks.locks import check_locks
from tests.simulator.checks.mirrors import check_mirrors
from tests.simulator.checks.online import OnlineChecks
from tests.simulator.checks.prefixes import check_prefixes
from tests.simulator.checks.registers import check_registers
from tests.simulator.checks.removals import check_removals
from tests.simulator.checks.replay import check_reads, check_replicas, replay
from tests.simulator.checks.revisions import check_revisions
from tests.simulator.checks.revocation import check_revocations
from tests.simulator.checks.step_down import Timings
from tests.simulator.checks.transactions import check_transactions
from tests.simulator.checks.unique_ids import check_unique_ids
from tests.simulator.checks.watches import check_no_leaked_watches, check_watches
from tests.simulator.digest import state_digest
from tests.simulator.history import OK, REJECTED, UNCERTAIN, Operation, WatchHistory
from tests.simulator.revocation_workload import REVOKED_USER, REVOKED_USER_KEY_PREFIX
from tests.simulator.schedule import MS
from tests.support.histories.facts import entry, valid_stream
from tests.support.kv.payloads import payload


def completed_operation(
    kind, *args, result=(), revision=2, interval=(1, 2), outcome=OK, consistency=None, seen_revision=0, error=""
):
    operation = Operation(1, kind, args, consistency, interval[0])
    operation.seen_revision, operation.error, operation.attempts = seen_revision, error, 1
    return operation.complete(outcome, interval[1], result, revision)


# ---------------------------------------------------------------- online checks


def configuration_entry(index, term, voters, outgoing=()):
    """Return a configuration entry with these voters."""
    members = tuple(Member(node, VOTER, f"node{node}:1", f"node{node}:2") for node in voters)
    return entry(index, term)._replace(kind=KIND_CONFIGURATION, payload=pack(Configuration(members, outgoing)))


def create_disjoint_quorums(stream):
    """Give node 3 a configuration in which it can elect itself, while nodes 1 and 2 can elect another leader."""
    for node in (1, 2, 3):
        stream.write(node, *([ENTRY_2] if node == 3 else []), configuration_entry(3, 1, (1, 2, 3)))
    stream.write(3, configuration_entry(4, 2, (3,)))


def report_digest(stream, sha256, digest_index=2):
    """Node 1 reports a digest of its state in entry 3."""
    report_entry = entry(3, 1, payload("digest_report", digest_index, FORMAT, sha256, 1))._replace(origin=(1, 1, 3))
    stream.write(1, report_entry)
    stream.write(2, report_entry)
    stream.checks.report_fact(EntriesDelivered(1, (report_entry,)))


def snapshot_reported_event(index, chain=b"c"):
    return facts.SnapshotReported(1, local.SnapshotDone(index, 1, chain, 100, b"s", 0, b""))


def watch_frame_event(*keys_and_revisions, has_more=False):
    """Return a watch frame with a delete event for each (key, revision)."""
    events = tuple((DELETE_EVENT, (key, None, 0, revision, 0, 0, 0), None) for key, revision in keys_and_revisions)
    return facts.WatchFrameReceived(WATCH, (FRAME_EVENTS, events, keys_and_revisions[-1][1], has_more))


def ttl_key_read_event(*value, interval):
    return OperationCompleted(completed_operation("get", "/ttl/1", result=value or (None,), interval=interval))


WATCH = WatchHistory(1, WatchOptions(("/a/",)), 5)
WATCH_SUBSCRIBED_EVENT = facts.WatchSubscribed(WATCH, 5)
TTL_PUT = completed_operation("put_with_ttl", "/ttl/1", b"a", 10, result=(2, 1, None, False), interval=(1_000, 2_000))
REPEATED_TTL_PUT = completed_operation(
    "put_with_ttl", "/ttl/1", b"a", 10, result=(2, 1, None, False), interval=(3_000, 4_000)
)
TTL_CLEARING_PUT = completed_operation("put", "/ttl/1", b"b", result=(3, 2, None), interval=(3_000, 4_000))
ENTRY_2, ENTRY_3 = entry(2, 1, b"x"), entry(3, 1, b"y")


NODE_VIOLATIONS = {
    "both lead term 1": lambda stream: stream.role(2, "leader", 1, 2),
    "leads term 2 with the votes of 1 of 3": lambda stream: (
        stream.write(3, state=HardState(2, 3)),
        stream.role(3, "leader", 2, 3),
    ),
    "log matching": lambda stream: stream.write(3, entry(2, 1, b"other")),
    "leader completeness": lambda stream: stream.elect(3, 2, entry(2, 2)),
    "instead of 3": lambda stream: stream.checks.report_fact(EntriesDelivered(1, (ENTRY_2,))),
    "not in its own log": lambda stream: stream.checks.report_fact(EntriesDelivered(3, (entry(1, 1), ENTRY_2))),
    "ahead of its durable log": lambda stream: (
        stream.write(3, ENTRY_2, sync=False),
        stream.checks.report_fact(EntriesDelivered(3, (entry(1, 1), ENTRY_2))),
        stream.checks.report_fact(snapshot_reported_event(2)._replace(node=3)),
    ),
    "a power loss could undo": lambda stream: (
        stream.write(1, ENTRY_3),
        stream.write(2, ENTRY_3, sync=False),
        stream.checks.report_fact(facts.StateExposed(1, 3, 1)),
    ),
    "1 of 3 disks": lambda stream: (
        stream.write(1, ENTRY_3),
        stream.checks.report_fact(EntriesDelivered(1, (ENTRY_3,))),
    ),
    "too few disks are left": lambda stream: (
        stream.write(3, ENTRY_2),
        stream.write(2, truncate_from=2),
        stream.write(3, truncate_from=2),
    ),
    "by counting": lambda stream: (
        stream.write(1, ENTRY_3),
        stream.write(2, ENTRY_3),
        stream.elect(2, 2, entry(4, 2)),
        stream.send(2, 3, 2, peer.Heartbeat(1, 3, 0)),
    ),
    "may serve a read at 1": lambda stream: (
        stream.checks.report_fact(facts.ReadIndexRequested(3, 7)),
        stream.checks.report_fact(facts.ReadIndexReturned(3, 7, 1)),
    ),
    "replaces .term, vote.": lambda stream: stream.write(2, state=HardState(1, 3)),
    "term of node 1 goes back": lambda stream: stream.role(1, "follower", 0, 0),
    "applied index of node 1": lambda stream: stream.checks.report_fact(EntriesApplied(1, 1)),
    "commit index sent of node 1": lambda stream: stream.send(1, 3, 1, peer.Heartbeat(2, 1, 0)),
    "votes for 1 and 3": lambda stream: (
        stream.checks.report_fact(facts.NodeBooted(2, 2)),
        stream.send(2, 3, 1, peer.VoteReply(True)),
    ),
    "vote that is not durable": lambda stream: stream.send(3, 1, 2, peer.RequestVote(1, 1, False)),
    "acks index 2": lambda stream: stream.send(3, 1, 1, peer.AppendReply(True, 2, 0, 0, True)),
    "term that is not durable": lambda stream: stream.send(3, 2, 5, peer.AppendReply(True, 1, 0, 0, True)),
    "which allows disjoint quorums": lambda stream: stream.write(1, configuration_entry(3, 1, (1, 4, 5))),
    "two disjoint quorums": create_disjoint_quorums,
    "index 3 is not on the disks": lambda stream: (
        stream.write(1, configuration_entry(3, 1, (1, 2, 4), (1, 2, 3))),
        stream.write(1, configuration_entry(4, 1, (1, 2, 4))),
    ),
    "purges its log up to 2": lambda stream: stream.checks.report_fact(PurgeIssued(1, 2, ((2, 1),))),
    "no such snapshot": lambda stream: stream.checks.report_fact(facts.LogStartMoved(3, 2, 1, installed=True)),
    "and has applied 2": lambda stream: stream.checks.report_fact(snapshot_reported_event(3)),
    "a different snapshot": lambda stream: (
        stream.checks.report_fact(snapshot_reported_event(2)),
        stream.checks.report_fact(snapshot_reported_event(2, b"d")),
    ),
    "is already at 2": lambda stream: stream.checks.report_fact(SnapshotLoadRequested(1, 2, 1, installed=True)),
    "does not match the log": lambda stream: (
        stream.checks.report_fact(SnapshotLoadRequested(1, 2, 1, False)),
        stream.checks.report_fact(SnapshotLoaded(1, 2, state_digest(Machine()))),
    ),
    "a digest of 3 in entry 3": lambda stream: report_digest(stream, bytes(32), digest_index=3),
    "digest of 2 that does not match the log": lambda stream: report_digest(stream, bytes(32)),
    "discards a correct state": lambda stream: stream.checks.report_fact(facts.StateDiscarded(2)),
}


@pytest.mark.parametrize("violation", NODE_VIOLATIONS)
def test_online_checks_detect_violated_node_invariants(violation):
    with pytest.raises(Violation, match=violation):
        NODE_VIOLATIONS[violation](valid_stream())


CLIENT_VIOLATIONS = {
    "unexpected error": [
        OperationCompleted(completed_operation("put", "/k/0", b"a", outcome=REJECTED, error="Fatal: whatever"))
    ],
    "read an older revision": [
        OperationCompleted(completed_operation("get", "/k", result=(None,), revision=6, seen_revision=7))
    ],
    r"expired 0\.001 ms before": [OperationCompleted(TTL_PUT), ttl_key_read_event(interval=(9_000, 10_999))],
    "its TTL was cleared": [
        OperationCompleted(TTL_PUT),
        OperationCompleted(TTL_CLEARING_PUT),
        ttl_key_read_event(interval=(90_000, 90_001)),
    ],
    "recreated": [OperationCompleted(TTL_PUT), OperationCompleted(REPEATED_TTL_PUT)],
    "5 after 5 was complete": [WATCH_SUBSCRIBED_EVENT, watch_frame_event(("/a/1", 5)), watch_frame_event(("/a/2", 5))],
    "5 was incomplete": [
        WATCH_SUBSCRIBED_EVENT,
        watch_frame_event(("/a/1", 5), has_more=True),
        watch_frame_event(("/a/1", 6)),
    ],
    "no event": [facts.WatchEventsDelivered(WATCH, 5, ())],
    "goes back to 2": [facts.WatchProgressReported(WATCH, 5), facts.WatchProgressReported(WATCH, 2)],
}


@pytest.mark.parametrize("violation", CLIENT_VIOLATIONS)
def test_online_checks_detect_client_visible_violation(violation):
    checks = OnlineChecks((1, 2, 3))
    with pytest.raises(Violation, match=violation):
        for fact in CLIENT_VIOLATIONS[violation]:
            checks.report_fact(fact)


def lead_for_two_seconds(*, has_quorum_contact, has_pending_write, are_followers_linked=True):
    now = [0]
    report_fact = OnlineChecks((1, 2, 3), 0, Timings(lambda: now[0], 600, 50)).report_fact
    report_fact(facts.NodeBooted(1, 1))
    vote = local.Write(1, 0, (), HardState(1, 1))
    for fact in (
        facts.WriteIssued(1, vote),
        facts.WriteSynced(1, vote),
        facts.WriteIssued(2, vote),
        facts.WriteSynced(2, vote),
    ):
        report_fact(fact)
    report_fact(facts.RoleReported(1, local.Role("leader", 1, 1, 0, 0, 0)))
    if has_pending_write:
        report_fact(facts.WriteIssued(1, local.Write(2, 0, (), None)))
    for now[0] in range(0, 2_000 * MS, 50 * MS):
        for sender, other in ((2, 3), (3, 2)):
            if has_quorum_contact:
                header = peer.Header(77, sender, 1, 1, 1)
                report_fact(facts.MessageReceived(1, now[0], header, peer.HeartbeatReply(1, 0, 0, True)))
            if are_followers_linked:
                report_fact(facts.MessageReceived(other, now[0], peer.Header(77, sender, other, 1, 1), peer.Ping(-1)))
        report_fact(facts.MessageSent(peer.Header(77, 1, 2, 1, 1), peer.Heartbeat(1, 0, 0)))


@pytest.mark.parametrize(
    ("violation", "has_quorum_contact", "has_pending_write"),
    [("quorum was last heard", 0, 0), ("unfinished disk write", 1, 1)],
)
def test_step_down_check_detects_partitioned_or_stalled_leader(violation, has_quorum_contact, has_pending_write):
    with pytest.raises(Violation, match=f"1300 ms after .*{violation}"):
        lead_for_two_seconds(has_quorum_contact=has_quorum_contact, has_pending_write=has_pending_write)


def test_step_down_check_lets_a_stalled_leader_bridge_its_followers():
    lead_for_two_seconds(has_quorum_contact=True, has_pending_write=True, are_followers_linked=False)


# ---------------------------------------------------------------- history checks


def event_archive_from_commands(*payloads):
    """Return the archive of a log with these commands, stamped 100 ms apart."""
    archive = EventArchive()
    replay(
        [Entry(i, 1, KIND_BATCH, 100 * i, 0, (1, 1, i), command) for i, command in enumerate(payloads, start=1)],
        None,
        archive,
    )
    return archive


def archive_with_revisions(*revisions):
    archive = event_archive_from_commands()
    archive.events = [(f"/k/{revision}", b"", revision, revision, 1, 0, 0) for revision in revisions]
    return archive


PUT, DELETE = payload("put", "/k", b"a"), payload("delete", "/k")
LEASE_COMMANDS = (payload("lease_grant", 50), *(payload("put", key, b"", False, 1) for key in ("/a", "/b")))
LEASE_REVISIONS_AND_TIMES = [1, 1, 2, 3, 4], [0, 0, 0, 0, 50 * MS]
"""The revision and the commit time at each index of a log that starts with `LEASE_COMMANDS`."""
TTL_EXPIRY_EVENT_ARCHIVE = event_archive_from_commands(
    payload("put_with_ttl", "/ttl/1", b"a", 10), payload("expire", ((1, 0),))
)
LEASE_GRANT = completed_operation("lease_grant", 50, result=(1,), revision=1, interval=(5_000, 5_500))
LOCK_COMMANDS = (payload("lease_grant", 50), payload("lock", f"{LOCKS_PREFIX}a", 1))
LOCK_REQUEST = completed_operation("lock", f"{LOCKS_PREFIX}a", 1, 0, b"", result=(2, 0))
STALE_FENCING_TOKEN_COMMANDS = (
    *LOCK_COMMANDS,
    payload("delete", f"{LOCKS_PREFIX}a/1"),
    payload("put", f"{FENCED_PREFIX}a", b"2 x"),
)
DECREASING_TOKEN_COMMANDS = (
    payload("put", f"{async_store_workload.FENCED_PREFIX}a", b"3"),
    payload("put", f"{async_store_workload.FENCED_PREFIX}a", b"2"),
)
MOVE_KEY_TXN_AND_RESULT = (
    ((("exists", "/k", True),), (("delete", "/k"), ("put", "/new", b"2")), ()),
    (True, ((1, None), (3, 1, None))),
)
OVERLAPPING_ID_ALLOCATIONS = [
    completed_operation("allocate_id", "ids", 3, result=(1,)),
    completed_operation("allocate_id", "ids", 1, result=(3,), interval=(3, 4)),
]
WATCH_WITHOUT_EVENTS = WatchHistory(1, WatchOptions(("/k",)), 2)
WATCH_WITHOUT_EVENTS.revision = 2
READ_ONLY_USER_RECORD = (f"{USERS_PREFIX}{REVOKED_USER}", b'{"keys": {"1": "key"}, "write": false}', 2, 2, 1, 0, 0)


HISTORY_VIOLATIONS = {
    "not linearizable": lambda: check_registers(
        [
            completed_operation("put", "/k", b"a"),
            completed_operation("get", "/k", result=(None,), consistency=LINEARIZABLE, interval=(3, 4)),
        ]
    ),
    "acknowledged and lost": lambda: check_exactly_once(
        [completed_operation("put", "/k", b"a", result=(2, 1, None))], []
    ),
    "written 2 times": lambda: check_exactly_once(
        [completed_operation("put", "/k", b"a", outcome=UNCERTAIN)], event_archive_from_commands(PUT, PUT).events
    ),
    "no client wrote": lambda: check_exactly_once(
        [completed_operation("put", "/k", b"a", outcome=REJECTED)], event_archive_from_commands(PUT).events
    ),
    "moved 2 times": lambda: check_exactly_once(
        OVERLAPPING_ID_ALLOCATIONS[:1], event_archive_from_commands(*2 * (payload("allocate_id", "ids", 3),)).events
    ),
    "twice": lambda: check_unique_ids(OVERLAPPING_ID_ALLOCATIONS),
    "absent key": lambda: check_key_lifetimes([tombstone("/a", 4)]),
    "the key was": lambda: check_reads(
        [completed_operation("get", "/k", result=(None,))], event_archive_from_commands(PUT)
    ),
    "has applied 0": lambda: check_replicas({1: replay([])}, replay([entry(1, 1, PUT)])),
    "differs from the replayed log": lambda: check_replicas(
        {1: replay([entry(1, 1, DELETE)])}, replay([entry(1, 1, PUT)])
    ),
    "a gap: 4": lambda: check_revisions(archive_with_revisions(2, 4)),
    "more than one": lambda: check_revisions(archive_with_revisions(2, 2)),
    "has ": lambda: check_prefixes(
        [completed_operation("range", "/", None, None, None, False, False, False, result=((), None, 2, 0))],
        event_archive_from_commands(PUT),
    ),
    "unexplained removal of /k": lambda: check_removals([], event_archive_from_commands(PUT, DELETE)),
    "acknowledged but not applied": lambda: check_removals(
        [completed_operation("delete", "/k", result=(1, None), revision=3)], event_archive_from_commands(PUT, PUT)
    ),
    "more than one command": lambda: check_revisions(
        event_archive_from_commands(PUT, payload("txn", *MOVE_KEY_TXN_AND_RESULT[0]))
    ),
    "instead of": lambda: check_transactions(
        [completed_operation("txn", *MOVE_KEY_TXN_AND_RESULT[0], result=MOVE_KEY_TXN_AND_RESULT[1], revision=3)],
        event_archive_from_commands(PUT, DELETE, PUT),
    ),
    "ends lease 1 with": lambda: check_leases(
        [], event_archive_from_commands(*LEASE_COMMANDS, payload("delete", "/a")), *LEASE_REVISIONS_AND_TIMES, 0
    ),
    "ended 3.0 ms early": lambda: check_leases(
        [LEASE_GRANT],
        event_archive_from_commands(*LEASE_COMMANDS, payload("expire", ((1, 0),))),
        *LEASE_REVISIONS_AND_TIMES,
        0,
    ),
    "the queue was": lambda: check_locks(
        [completed_operation("lock", f"{LOCKS_PREFIX}a", 1, 0, b"", result=(3, 0))],
        event_archive_from_commands(*LOCK_COMMANDS),
    ),
    "written with token 2": lambda: check_locks(
        [LOCK_REQUEST], event_archive_from_commands(*STALE_FENCING_TOKEN_COMMANDS)
    ),
    "expired early": lambda: check_expiries([TTL_PUT], TTL_EXPIRY_EVENT_ARCHIVE, [1, 2, 3], [0, 1_500, 5_000], 0),
    "a former holder has written": lambda: check_mirrors([], event_archive_from_commands(*DECREASING_TOKEN_COMMANDS)),
    "while no key had write permission": lambda: check_revocations(
        [entry(1, 1, payload("put", f"{REVOKED_USER_KEY_PREFIX}1", b"v"))],
        [READ_ONLY_USER_RECORD, (f"{REVOKED_USER_KEY_PREFIX}1", b"v", 3, 3, 1, 0, 0)],
    ),
    "writes at feature level 1": lambda: check_feature_levels([entry(1, 1, payload("delete", "/a"))]),
    "a node of 0.11.0 cannot apply": lambda: check_feature_levels(
        [entry(1, 1, payload("raise_feature_level", 9)), entry(2, 1, codec.pack([("put", 0, 0, 0, "/a", b"", False)]))]
    ),
    "never delivered": lambda: check_watches([WATCH_WITHOUT_EVENTS], event_archive_from_commands(PUT)),
    "serves 3 watches over 2": lambda: check_no_leaked_watches(1, 3, 2),
}


@pytest.mark.parametrize("violation", HISTORY_VIOLATIONS)
def test_history_checks_detect_invalid_client_histories(violation):
    with pytest.raises(Violation, match=violation):
        HISTORY_VIOLATIONS[violation]()
