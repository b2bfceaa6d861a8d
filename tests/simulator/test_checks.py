"""Every check can fail. Each test builds a minimal violation of one rule from hand-written facts or histories. The
passing simulations cover what the checks must accept.
"""

import pytest
from facts import entry, valid_stream
from payloads import payload

from danube_raft.client.core.watch_protocol import WatchOptions
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import tombstone
from danube_raft.kv.snapshot import FORMAT
from danube_raft.wire import local, peer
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
from tests.simulator import keepers
from tests.simulator.brokers import FENCED, LOCKS
from tests.simulator.checks import facts
from tests.simulator.checks.all import Checks
from tests.simulator.checks.archive import Archive
from tests.simulator.checks.deletes import check_lives
from tests.simulator.checks.expiries import check_expiries
from tests.simulator.checks.facts import Applied, Delivered, Ended, Loaded, LoadTold, PurgeIssued, Violation
from tests.simulator.checks.leadership_ends import Timings
from tests.simulator.checks.leases import check_leases
from tests.simulator.checks.levels import check_levels
from tests.simulator.checks.locks import check_locks
from tests.simulator.checks.mirrors import check_mirrors
from tests.simulator.checks.once import check_once
from tests.simulator.checks.prefixes import check_prefixes
from tests.simulator.checks.registers import check_registers
from tests.simulator.checks.removals import check_removals
from tests.simulator.checks.replay import check_reads, check_replicas, replay
from tests.simulator.checks.revisions import check_revisions
from tests.simulator.checks.rights import check_rights
from tests.simulator.checks.transactions import check_transactions
from tests.simulator.checks.unique_ids import check_unique_ids
from tests.simulator.checks.watches import check_fed, check_watches
from tests.simulator.digest import digest
from tests.simulator.history import OK, REJECTED, UNCERTAIN, Operation, WatchLog
from tests.simulator.holders import HELD, USER
from tests.simulator.schedule import MS


def done(kind, *args, result=(), revision=2, at=(1, 2), outcome=OK, level=None, seen=0, error=""):
    operation = Operation(1, kind, args, level, at[0])
    operation.seen_before, operation.error, operation.attempts = seen, error, 1
    return operation.end(outcome, at[1], result, revision)


# ---------------------------------------------------------------- while a cluster runs


def voting(index, term, voters, outgoing=()):
    """An entry that says who votes from then on."""
    members = tuple(Member(node, VOTER, f"node{node}:1", f"node{node}:2") for node in voters)
    return entry(index, term)._replace(kind=KIND_CONFIGURATION, payload=pack(Configuration(members, outgoing)))


def split(stream):
    """Node 3 can elect itself, and the others can elect one of them."""
    for node in (1, 2, 3):
        stream.write(node, *([X] if node == 3 else []), voting(3, 1, (1, 2, 3)))
    stream.write(3, voting(4, 2, (3,)))


def report(stream, sha256, of=2):
    """Node 1 reports a digest of its state in entry 3."""
    made = entry(3, 1, payload("digest_report", of, FORMAT, sha256, 1))._replace(origin=(1, 1, 3))
    stream.write(1, made)
    stream.write(2, made)
    stream.checks.tell(Delivered(1, (made,)))


def snapshot(index, chain=b"c"):
    return facts.SnapshotTold(1, local.SnapshotDone(index, 1, chain, 100, b"s", 0, b""))


def frame(*named, more=False):
    """What a node sends to the watch: deletes of (key, revision)."""
    events = tuple((DELETE_EVENT, (key, None, 0, revision, 0, 0, 0), None) for key, revision in named)
    return facts.Framed(WATCH, (FRAME_EVENTS, events, named[-1][1], more))


def got(*value, at):
    return Ended(done("get", "/ttl/1", result=value or (None,), at=at))


WATCH = WatchLog(1, WatchOptions(("/a/",)), 5)
SUBSCRIBED = facts.Subscribed(WATCH, 5)
GRANT = done("put_with_ttl", "/ttl/1", b"a", 10, result=(2, 1, None, False), at=(1_000, 2_000))
AGAIN = done("put_with_ttl", "/ttl/1", b"a", 10, result=(2, 1, None, False), at=(3_000, 4_000))
CLEARED = done("put", "/ttl/1", b"b", result=(3, 2, None), at=(3_000, 4_000))
X, Y = entry(2, 1, b"x"), entry(3, 1, b"y")


BY_NODES = {
    "both lead term 1": lambda s: s.role(2, "leader", 1, 2),
    "leads term 2 with the votes of 1 of 3": lambda s: (s.write(3, state=HardState(2, 3)), s.role(3, "leader", 2, 3)),
    "log matching": lambda s: s.write(3, entry(2, 1, b"other")),
    "leader completeness": lambda s: s.elect(3, 2, entry(2, 2)),
    "instead of 3": lambda s: s.checks.tell(Delivered(1, (X,))),
    "not on its own disk": lambda s: (s.write(3, X, sync=False), s.checks.tell(Delivered(3, (entry(1, 1), X)))),
    "1 of 3 disks": lambda s: (s.write(1, Y), s.checks.tell(Delivered(1, (Y,)))),
    "too few disks are left": lambda s: (s.write(3, X), s.write(2, truncate_from=2), s.write(3, truncate_from=2)),
    "by counting": lambda s: (s.write(1, Y), s.write(2, Y), s.elect(2, 2, entry(4, 2)), s.send(2, 3, 2, peer.Heartbeat(1, 3, 0))),
    "may serve a read at 1": lambda s: (s.checks.tell(facts.ReadAsked(3, 7)), s.checks.tell(facts.ReadAnswered(3, 7, 1))),
    "replaces .term, vote.": lambda s: s.write(2, state=HardState(1, 3)),
    "term of node 1 goes back": lambda s: s.role(1, "follower", 0, 0),
    "applied index of node 1": lambda s: s.checks.tell(Applied(1, 1)),
    "commit index sent of node 1": lambda s: s.send(1, 3, 1, peer.Heartbeat(2, 1, 0)),
    "votes for 1 and 3": lambda s: (s.checks.tell(facts.Booted(2, 2)), s.send(2, 3, 1, peer.VoteReply(True))),
    "vote that is not durable": lambda s: s.send(3, 1, 2, peer.RequestVote(1, 1, False)),
    "acks index 2": lambda s: s.send(3, 1, 1, peer.AppendReply(True, 2, 0, 0, True)),
    "term that is not durable": lambda s: s.send(3, 2, 5, peer.AppendReply(True, 1, 0, 0, True)),
    "which allows disjoint quorums": lambda s: s.write(1, voting(3, 1, (1, 4, 5))),
    "two disjoint quorums": split,
    "index 3 is not on the disks": lambda s: (s.write(1, voting(3, 1, (1, 2, 4), (1, 2, 3))), s.write(1, voting(4, 1, (1, 2, 4)))),
    "purges its log up to 2": lambda s: s.checks.tell(PurgeIssued(1, 2, ((2, 1),))),
    "no such snapshot": lambda s: s.checks.tell(facts.Begun(3, 2, 1, installed=True)),
    "and has applied 2": lambda s: s.checks.tell(snapshot(3)),
    "a different snapshot": lambda s: (s.checks.tell(snapshot(2)), s.checks.tell(snapshot(2, b"d"))),
    "is already at 2": lambda s: s.checks.tell(LoadTold(1, 2, 1, installed=True)),
    "does not match the log": lambda s: (s.checks.tell(LoadTold(1, 2, 1, False)), s.checks.tell(Loaded(1, 2, digest(Machine())))),
    "a digest of 3 in entry 3": lambda s: report(s, bytes(32), of=3),
    "digest of 2 that does not match the log": lambda s: report(s, bytes(32)),
    "discards a correct state": lambda s: s.checks.tell(facts.StateGivenUp(2)),
}  # fmt: skip


@pytest.mark.parametrize("violation", BY_NODES)
def test_what_nodes_may_not_do(violation):
    with pytest.raises(Violation, match=violation):
        BY_NODES[violation](valid_stream())


BY_CLIENTS = {
    "unexpected error": [Ended(done("put", "/k/0", b"a", outcome=REJECTED, error="Fatal: whatever"))],
    "read an older revision": [Ended(done("get", "/k", result=(None,), revision=6, seen=7))],
    r"gone 0\.001 ms before": [Ended(GRANT), got(at=(9_000, 10_999))],
    "its TTL was cleared": [Ended(GRANT), Ended(CLEARED), got(at=(90_000, 90_001))],
    "recreated": [Ended(GRANT), Ended(AGAIN)],
    "5 after 5 was complete": [SUBSCRIBED, frame(("/a/1", 5)), frame(("/a/2", 5))],
    "5 was incomplete": [SUBSCRIBED, frame(("/a/1", 5), more=True), frame(("/a/1", 6))],
    "no event": [facts.HandedOut(WATCH, 5, ())],
    "goes back to 2": [facts.Marked(WATCH, 5), facts.Marked(WATCH, 2)],
}  # fmt: skip


@pytest.mark.parametrize("violation", BY_CLIENTS)
def test_what_clients_may_not_see(violation):
    checks = Checks((1, 2, 3))
    with pytest.raises(Violation, match=violation):
        for fact in BY_CLIENTS[violation]:
            checks.tell(fact)


@pytest.mark.parametrize(
    ("violation", "hears", "writes"), [("quorum was last heard", 0, 0), ("unfinished disk write", 1, 1)]
)
def test_a_leader_that_is_cut_off_or_has_a_dead_disk_ends(violation, hears, writes):
    now = [0]
    tell = Checks((1, 2, 3), 0, Timings(lambda: now[0], 600, 50)).tell
    tell(facts.Booted(1, 1))
    vote = local.Write(1, 0, (), HardState(1, 1))
    for fact in (facts.Issued(1, vote), facts.Synced(1, vote), facts.Issued(2, vote), facts.Synced(2, vote)):
        tell(fact)
    tell(facts.Told(1, local.Role("leader", 1, 1, 0, 0, 0)))
    if writes:
        tell(facts.Issued(1, local.Write(2, 0, (), None)))
    with pytest.raises(Violation, match=f"1300 ms after .*{violation}"):
        for now[0] in range(0, 2_000 * MS, 50 * MS):
            if hears:
                tell(facts.Received(1, now[0], peer.Header(77, 2, 1, 1, 1), peer.HeartbeatReply(1, 0, 0, True)))
            tell(facts.Sent(peer.Header(77, 1, 2, 1, 1), peer.Heartbeat(1, 0, 0)))


# ---------------------------------------------------------------- when it is over


def log(*payloads):
    """What these commands make, 100 ms apart."""
    made = Archive()
    replay(
        [Entry(i, 1, KIND_BATCH, 100 * i, 0, (1, 1, i), each) for i, each in enumerate(payloads, start=1)],
        None,
        made,
    )
    return made


def events(*revisions):
    made = log()
    made.events = [(f"/k/{revision}", b"", revision, revision, 1, 0, 0) for revision in revisions]
    return made


PUT, DELETE = payload("put", "/k", b"a"), payload("delete", "/k")
LEASE = (payload("lease_grant", 50), *(payload("put", key, b"", False, 1) for key in ("/a", "/b")))
TIMES = [1, 1, 2, 3, 4], [0, 0, 0, 0, 50 * MS]
"""By index of the log of a lease: revision and time."""
EXPIRING = log(payload("put_with_ttl", "/ttl/1", b"a", 10), payload("expire", ((1, 0),)))
GRANTED = done("lease_grant", 50, result=(1,), revision=1, at=(5_000, 5_500))
LOCKED = (payload("lease_grant", 50), payload("lock", f"{LOCKS}a", 1))
LOCK = done("lock", f"{LOCKS}a", 1, 0, b"", result=(2, 0))
WRONG_TOKEN = (*LOCKED, payload("delete", f"{LOCKS}a/1"), payload("put", f"{FENCED}a", b"2 x"))
TOKENS = (payload("put", f"{keepers.FENCED}a", b"3"), payload("put", f"{keepers.FENCED}a", b"2"))
MOVE = (
    ((("exists", "/k", True),), (("delete", "/k"), ("put", "/new", b"2")), ()),
    (True, ((1, None), (3, 1, None))),
)
IDS = [done("allocate_id", "ids", 3, result=(1,)), done("allocate_id", "ids", 1, result=(3,), at=(3, 4))]
SILENT = WatchLog(1, WatchOptions(("/k",)), 2)
SILENT.revision = 2
READER = (f"{USERS_PREFIX}{USER}", b'{"keys": {"1": "key"}, "write": false}', 2, 2, 1, 0, 0)


BY_HISTORIES = {
    "not linearizable": lambda: check_registers([done("put", "/k", b"a"), done("get", "/k", result=(None,), level=LINEARIZABLE, at=(3, 4))]),
    "acknowledged and lost": lambda: check_once([done("put", "/k", b"a", result=(2, 1, None))], []),
    "written 2 times": lambda: check_once([done("put", "/k", b"a", outcome=UNCERTAIN)], log(PUT, PUT).events),
    "no client wrote": lambda: check_once([done("put", "/k", b"a", outcome=REJECTED)], log(PUT).events),
    "moved 2 times": lambda: check_once(IDS[:1], log(*2 * (payload("allocate_id", "ids", 3),)).events),
    "twice": lambda: check_unique_ids(IDS),
    "absent key": lambda: check_lives([tombstone("/a", 4)]),
    "the key was": lambda: check_reads([done("get", "/k", result=(None,))], log(PUT)),
    "has applied 0": lambda: check_replicas({1: replay([])}, replay([entry(1, 1, PUT)])),
    "differs from the replayed log": lambda: check_replicas({1: replay([entry(1, 1, DELETE)])}, replay([entry(1, 1, PUT)])),
    "a gap: 4": lambda: check_revisions(events(2, 4)),
    "more than one": lambda: check_revisions(events(2, 2)),
    "has ": lambda: check_prefixes([done("range", "/", None, None, None, False, False, False, result=((), None, 2, 0))], log(PUT)),
    "unexplained removal of /k": lambda: check_removals([], log(PUT, DELETE)),
    "acknowledged but not applied": lambda: check_removals([done("delete", "/k", result=(1, None), revision=3)], log(PUT, PUT)),
    "more than one command": lambda: check_revisions(log(PUT, payload("txn", *MOVE[0]))),
    "instead of": lambda: check_transactions([done("txn", *MOVE[0], result=MOVE[1], revision=3)], log(PUT, DELETE, PUT)),
    "ends lease 1 with": lambda: check_leases([], log(*LEASE, payload("delete", "/a")), *TIMES, 0),
    "ended 3.0 ms early": lambda: check_leases([GRANTED], log(*LEASE, payload("expire", ((1, 0),))), *TIMES, 0),
    "the queue was": lambda: check_locks([done("lock", f"{LOCKS}a", 1, 0, b"", result=(3, 0))], log(*LOCKED)),
    "written with token 2": lambda: check_locks([LOCK], log(*WRONG_TOKEN)),
    "expired early": lambda: check_expiries([GRANT], EXPIRING, [1, 2, 3], [0, 1_500, 5_000], 0),
    "a former holder has written": lambda: check_mirrors([], log(*TOKENS)),
    "while no key had write permission": lambda: check_rights([entry(1, 1, payload("put", f"{HELD}1", b"v"))], [READER, (f"{HELD}1", b"v", 3, 3, 1, 0, 0)]),
    "a node of 0.1.0 cannot apply": lambda: check_levels([entry(1, 1, payload("txn", (), (("delete_range", "/a"),), ()))]),
    "never delivered": lambda: check_watches([SILENT], log(PUT)),
    "serves 3 watches over 2": lambda: check_fed(1, 3, 2),
}  # fmt: skip


@pytest.mark.parametrize("violation", BY_HISTORIES)
def test_what_a_history_may_not_hold(violation):
    with pytest.raises(Violation, match=violation):
        BY_HISTORIES[violation]()
