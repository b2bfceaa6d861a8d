"""A client's large compaction is applied in paced steps."""

import pytest

from danube_raft.errors import Compacted, FutureRevision, NoLeader, Timeout, Uncertain
from danube_raft.kv import history
from danube_raft.wire import local
from danube_raft.wire.commands import ANONYMOUS, SESSION
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from tests.support.kv.payloads import payload, unpack_commands
from tests.support.stepped.stepped_kv import CLUSTER_ID, FOLLOWER, NO_AUTOMATIC_SNAPSHOTS, SteppedKv, batch

STEP_EVENTS = 5
LATENCY_MS = 10
REVISION = 21
SERIAL = {"client_id": 9, "serial": 1}


class Follower(SteppedKv):
    """A follower with one event in each revision up to `REVISION`. The test commits its proposals."""

    def __init__(self, directory):
        super().__init__(directory, NO_AUTOMATIC_SNAPSHOTS, digest_ms=0)
        self.serve()
        for number in range(REVISION - 1):
            self.apply("put", f"/k{number % 3}", b"")
        self.commands = []

    @property
    def compaction_revision(self):
        return self.machine.history.compaction_revision

    def apply(self, *request):
        """Apply a write from another node."""
        self.commit(batch(self.machine.applied_index + 1, payload(*request)))

    def commit_proposals(self):
        self.advance(LATENCY_MS)
        for proposal in self.pop_sent(local.Propose):
            self.commands += unpack_commands(proposal.payload)
            self.commit(batch(self.machine.applied_index + 1, proposal.payload, (1, 1, proposal.seq)))

    def finish(self):
        """Commit proposals for a while, and return the compaction revisions on the way."""
        revisions = {}
        for _ in range(30):
            self.commit_proposals()
            revisions[self.compaction_revision] = None
        return list(revisions)

    def statuses(self, request_id):
        return [status for status, *_ in self.replies(request_id)]


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "MAX_EVENTS_PER_COMPACTION", STEP_EVENTS)
    return Follower(tmp_path)


def test_large_compaction_pauses_between_steps_and_responds_after_the_last(node):
    node.send_and_run("compact", 1, 20, True)
    node.commit_proposals()
    node.advance(LATENCY_MS)
    assert not node.pop_sent(local.Propose)
    assert not node.replies(1)
    assert node.compaction_revision == 6
    assert node.finish() == [11, 16, 20]
    assert node.replies(1) == [(0, REVISION, 20)]


def test_future_revision_compacts_nothing(node):
    node.send_and_run("compact", 1, REVISION + 1)
    assert node.finish() == [0]
    assert node.statuses(1) == [FutureRevision.code]


def test_lagging_node_catches_up_and_then_compacts_in_steps(node):
    node.send_and_run("compact", 1, REVISION + 1)
    node.apply("put", "/k", b"")
    assert node.finish() == [0, 6, 11, 16, 21, 22]
    assert node.statuses(1) == [0]


def test_compaction_behind_the_session_horizon_compacts_nothing(node):
    node.machine.sessions.expired.horizon = REVISION
    node.send_and_run("compact", 1, 20, low_water=1, min_revision=(CLUSTER_ID, 1), **SERIAL)
    assert node.finish() == [0]
    assert node.statuses(1) == [Timeout.code]


def test_lagging_node_checks_the_horizon_after_it_has_caught_up(node):
    node.send_and_run("compact", 1, REVISION + 1, low_water=1, min_revision=(CLUSTER_ID, 1), **SERIAL)
    node.apply("put", "/k0", b"")
    node.machine.sessions.expired.horizon = REVISION
    assert node.finish() == [0]
    assert node.statuses(1) == [Timeout.code]


def test_retry_of_rejected_compaction_compacts_nothing(node):
    node.send_and_run("compact", 1, REVISION + 1, **SERIAL)
    node.finish()
    node.apply("put", "/k", b"")
    node.send_and_run("compact", 2, REVISION + 1, **SERIAL)
    assert node.finish() == [0]
    assert node.statuses(2) == [FutureRevision.code]


@pytest.mark.parametrize(("header", "second_status"), [({}, Compacted.code), (SERIAL, 0)])
def test_second_strict_compaction_fails_unless_it_is_a_retry(node, header, second_status):
    node.send("compact", 1, 20, True, **header)
    node.send_and_run("compact", 2, 20, True, **header)
    node.finish()
    assert node.statuses(1) + node.statuses(2) == [0, second_status]


def test_compaction_that_overtakes_a_step_does_not_fail_the_request(node):
    node.send_and_run("compact", 1, 20)
    node.apply("compact", 8)
    assert node.finish() == [8, 13, 18, 20]
    assert node.statuses(1) == [0]


def test_started_compaction_is_uncertain_at_its_deadline_and_continues(node):
    node.send_and_run("compact", 1, 20, timeout_ms=2 * LATENCY_MS)
    assert node.finish()[-1] == 20
    assert node.statuses(1) == [Uncertain.code]


def test_compaction_without_a_leader_is_rejected_and_never_starts(node):
    node.receive_from_consensus(FOLLOWER._replace(leader_id=0))
    node.send_and_run("compact", 1, 20, timeout_ms=100)
    node.advance(100)
    node.receive_from_consensus(FOLLOWER)
    assert node.finish() == [0]
    assert node.statuses(1) == [NoLeader.code]


def test_compaction_continues_under_a_new_leader(node):
    node.send_and_run("compact", 1, 20, True)
    for term in range(2, 6):
        node.pop_sent(local.Propose)
        node.receive_from_consensus(FOLLOWER._replace(term=term, leader_id=0))
        node.advance(100)
        node.receive_from_consensus(FOLLOWER._replace(term=term, leader_id=term))
        node.commit_proposals()  # the loss check
        node.commit_proposals()
    assert node.replies(1) == [(0, REVISION, 20)]


def test_lost_step_does_not_block_later_compactions(node):
    node.send_and_run("compact", 1, 20)
    node.advance(MAX_REQUEST_DURATION_MS)
    node.pop_sent(local.Propose)
    node.send_and_run("compact", 2, 20)
    node.finish()
    assert node.statuses(1) + node.statuses(2) == [Uncertain.code, 0]


def test_shutdown_makes_started_compaction_uncertain(node):
    node.send_and_run("compact", 1, 20)
    node.kv.can_exit(node.now)
    node.tick()
    assert node.statuses(1) == [Uncertain.code]


def test_compaction_stops_when_its_sender_loses_the_permission(node):
    node.send_and_run("compact", 1, 20, key=ANONYMOUS)
    node.commit_proposals()
    assert [command[SESSION] for command in node.commands if command[0] == "compact"] == [(ANONYMOUS, 0)]
    del node.machine.users.by_key[ANONYMOUS]
    assert node.finish() == [6]
    assert node.statuses(1) == [Uncertain.code]
