"""A new cluster reaches its feature level before it is ready, and `auth_enable` waits for all members to confirm it."""

from dataclasses import replace

import pytest

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.snapshot import FORMAT
from danube_raft.node.handler import Credentials, pack_caller
from danube_raft.node.kv_server.cluster.level_raiser import (
    FOLLOWER_DIGEST_INTERVAL_MS,
    MAX_NEW_CLUSTER_AGE_MS,
    MAX_READINESS_WAIT_MS,
)
from danube_raft.wire import local
from danube_raft.wire.arguments import HOLD_FEATURE_LEVEL_KEY
from danube_raft.wire.commands import NAME
from tests.support.kv.payloads import payload, unpack_commands
from tests.support.stepped.authenticated_kv import AuthenticatedKv
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_kv import FOLLOWER, NO_AUTOMATIC_SNAPSHOTS, SteppedKv, batch, members

ANONYMOUS_CLIENT = (b"etcd", pack_caller(Credentials(True).pack()), b"")
ADD_ROOT = ("user_create", "root", None, bytes(32)), ("user_grant_role", "root", "root")


class Follower(SteppedKv):
    """Node 1 of a new cluster, at feature level 1."""

    def __init__(self, directory, node_ids=(1, 2, 3)):
        super().__init__(directory, NO_AUTOMATIC_SNAPSHOTS)
        self.serve()
        self.commit(members(1, *node_ids))

    def write(self, op, *arguments, node_id=2):
        index = self.machine.applied_index + 1
        self.commit(batch(index, payload(op, *arguments), (node_id, 1, index)))
        return index

    def report_digest(self, levels):
        """Commit a digest, and a report with a feature level from each of these other nodes."""
        index = self.write("digest")
        for node_id, level in levels.items():
            self.write("digest_report", index, FORMAT + node_id, bytes(32), level, node_id=node_id)
        self.advance(20)

    def commit_proposal(self, proposal):
        self.commit(batch(self.machine.applied_index + 1, proposal.payload, (1, 1, proposal.seq)))

    def commit_proposals(self):
        """Commit all that this node proposes, and return the operations."""
        operations = []
        while proposals := self.pop_sent(local.Propose):
            for proposal in proposals:
                operations += [command[NAME] for command in unpack_commands(proposal.payload)]
                self.commit_proposal(proposal)
        return operations

    def enable_auth(self, number):
        """Return the message of the rejection, or "" if the request has succeeded."""
        self.send_and_run("auth_enable", number)
        self.commit_proposals()
        ((status, _, *fields),) = self.replies(number)
        assert status in (0, errors.Timeout.code)
        return fields[0] if status else ""


def follower_raised_from_level_2(directory, level):
    node = Follower(directory)
    for write in (("raise_feature_level", 2), ("raise_feature_level", level), *ADD_ROOT):
        node.write(*write)
    node.commit_proposals()
    return node


# ---------------------------------------------------------------- readiness


@pytest.mark.parametrize("digest_ms", [0, Config().digest_ms])
def test_new_cluster_is_not_ready_below_latest_level(digest_ms):
    config = replace(Config(), digest_ms=digest_ms)
    cluster = SteppedCluster([MemoryNode(number, config, 1_000) for number in (1, 2, 3)], 1_000)
    while not all(node.kv.ready for node in cluster.running_nodes()):
        assert cluster.now < 10_000
        cluster.now += not cluster.step()
        assert all(node.machine.feature_level == FEATURE_LEVEL for node in cluster.running_nodes() if node.kv.ready)


def test_leader_retries_digest_that_was_skipped_while_catching_up(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS)
    node.receive_from_consensus(local.LoadSnapshot(0, 0), FOLLOWER._replace(role="leader", leader_id=1))
    node.commit(members(1, 1))
    (skipped_proposal,) = node.pop_sent(local.Propose)
    node.commit(batch(2, skipped_proposal.payload, (1, 1, skipped_proposal.seq)))
    node.tick()
    (repeated_proposal,) = node.pop_sent(local.Propose)
    assert [command[NAME] for command in unpack_commands(repeated_proposal.payload)] == ["digest"]


def test_follower_requests_a_digest_if_the_leader_does_not(tmp_path):
    node = Follower(tmp_path)
    node.receive_from_consensus(node.kv.replica.role)
    node.advance(FOLLOWER_DIGEST_INTERVAL_MS)
    assert node.commit_proposals()[0] == "digest"


def test_node_is_ready_once_feature_level_reaches_oldest_members_maximum(tmp_path):
    node = Follower(tmp_path)
    node.report_digest({2: 3, 3: 2})
    assert not node.kv.ready
    node.write("raise_feature_level", 2)
    assert node.kv.ready


@pytest.mark.parametrize(
    "keep_level_1",
    [
        lambda node: node.report_digest({2: 1}),
        lambda node: node.write("put", HOLD_FEATURE_LEVEL_KEY, b"1"),
        lambda node: node.write("put", "/danube-raft/counters/wait", b"1"),
        lambda node: node.commit(batch(2, b"")._replace(stamp_ms=MAX_NEW_CLUSTER_AGE_MS)),
    ],
    ids=["member of 0.1.0", "level held", "keys in reserved prefix", "rolling upgrade"],
)
def test_node_is_ready_at_level_1_if_level_cannot_be_raised_soon(tmp_path, keep_level_1):
    node = Follower(tmp_path)
    assert not node.kv.ready
    keep_level_1(node)
    assert node.kv.ready


def test_readiness_wait_times_out_and_names_failed_member(tmp_path, caplog):
    node = Follower(tmp_path)
    node.report_digest({2: FEATURE_LEVEL})
    node.commit_proposals()
    assert (node.kv.ready, node.kv.report(node.now)["level_awaits"]) == (False, "h3:1 (node 3)")
    node.advance(MAX_READINESS_WAIT_MS)
    assert node.kv.ready
    assert "no report from h3:1 (node 3)" in caplog.text


# ---------------------------------------------------------------- auth_enable


@pytest.mark.parametrize("outcome", ["confirms", "is replaced"])
def test_auth_enable_waits_until_every_member_confirms_feature_level(tmp_path, outcome):
    node = follower_raised_from_level_2(tmp_path, 4)
    node.write("confirm_feature_level", node_id=2)
    assert "waiting for h3:1 (node 3) to confirm feature level 4" in node.enable_auth(1)
    assert not node.machine.users.accounts.is_enabled
    if outcome == "confirms":
        node.write("confirm_feature_level", node_id=3)
    else:
        node.commit(members(node.machine.applied_index + 1, 1, 2, 4))
    assert not node.enable_auth(2)
    assert node.machine.users.accounts.is_enabled


def test_auth_enable_at_level_3_ignores_earlier_digest_reports(tmp_path):
    node = Follower(tmp_path)
    node.write("raise_feature_level", 2)
    earlier_digest = node.write("digest")
    for write in (("raise_feature_level", 3), *ADD_ROOT):
        node.write(*write)
    node.write("digest_report", earlier_digest, FORMAT, bytes(32), 3, node_id=3)
    node.advance(20)
    node.commit_proposals()
    assert "h1:1 (node 1), h2:1 (node 2), h3:1 (node 3)" in node.enable_auth(1)
    assert node.machine.digests.requested_index > earlier_digest
    node.report_digest({2: 3})
    node.commit_proposals()
    assert "waiting for h3:1 (node 3) to" in node.enable_auth(2)
    node.report_digest({3: 3})
    assert not node.enable_auth(3)


def test_node_proposes_confirmation_when_feature_level_rises_from_3_to_4(tmp_path):
    node = follower_raised_from_level_2(tmp_path, 3)
    node.write("raise_feature_level", 4)
    assert "confirm_feature_level" in node.commit_proposals()
    assert node.machine.unconfirmed_members == {2, 3}


def test_auth_enable_waits_for_member_that_missed_two_level_raises(tmp_path):
    node = Follower(tmp_path)
    first_digest, second_digest = 3, 8
    # Node 3 is partitioned before the rise to level 3, and node 2 is upgraded after it.
    log = (
        (2, "raise_feature_level", 2),
        (2, "digest"),
        (1, "digest_report", first_digest, FORMAT, bytes(32), 4),
        (2, "digest_report", first_digest, FORMAT, bytes(32), 3),
        (3, "digest_report", first_digest, FORMAT, bytes(32), 4),
        (2, "raise_feature_level", 3),
        (2, "digest"),
        (2, "digest_report", second_digest, FORMAT, bytes(32), 4),
    )
    node.receive_from_consensus(node.kv.replica.role._replace(role="leader", leader_id=1))
    # The new leader replays the entries of an earlier boot epoch, and then processes the reports.
    node.commit(*(batch(index, payload(*write), (sender, 0, index)) for index, (sender, *write) in enumerate(log, 2)))
    assert "raise_feature_level" in node.commit_proposals()
    for write in (("confirm_feature_level",), *ADD_ROOT):
        node.write(*write)
    node.advance(200)
    node.commit_proposals()
    assert "waiting for h3:1 (node 3) to confirm feature level 4" in node.enable_auth(1)


@pytest.mark.parametrize(("level", "confirmation"), [(3, "digest_report"), (4, "confirm_feature_level")])
def test_node_confirms_level_only_after_its_anonymous_writes_commit(tmp_path, level, confirmation):
    node = Follower(tmp_path)
    node.write("raise_feature_level", 2)
    node.send_and_run("put", 1, "/a", b"1", envelope=ANONYMOUS_CLIENT)
    (delayed_proposal,) = node.pop_sent(local.Propose)
    node.write("raise_feature_level", level)
    node.report_digest({})
    assert not any(confirmation.encode() in proposal.payload for proposal in node.pop_sent(local.Propose))
    node.commit_proposal(delayed_proposal)
    node.report_digest({})
    assert confirmation in node.commit_proposals()


@pytest.mark.parametrize("command", [("put", "/a", b"1"), ("quota_set", 1 << 30)])
def test_joining_node_rejects_anonymous_writes_below_level_3(tmp_path, command):
    node = Follower(tmp_path, node_ids=(2, 3))
    node.write("raise_feature_level", 2)
    node.send_and_run(command[0], 1, *command[1:], envelope=ANONYMOUS_CLIENT)
    assert [status for status, *_ in node.replies(1)] == [errors.NoLeader.code]


# ---------------------------------------------------------------- leases below level 4


@pytest.mark.parametrize("level", [2, 3])
@pytest.mark.parametrize("command", [("lease_keep_alive", (1,)), ("lease_revoke", 1), ("lease_time_to_live", 1, True)])
def test_lease_key_permissions_are_checked_on_receipt_below_feature_level_4(tmp_path, level, command):
    node = AuthenticatedKv(tmp_path)
    node.machine.set_feature_level(level)
    key = node.add_user("app", write=("/a",))
    node.send_and_run("lease_grant", 1, 60_000, key=key)
    node.send_and_run("lock", 2, "/a/lock", 1, key=key)
    node.settle()
    for number, path, status in ((3, "/b", errors.PermissionDenied.code), (4, "/a", 0)):
        node.write("user_set", "app", (), (path,))
        node.send_and_run(command[0], number, *command[1:], key=key)
        node.settle()
        assert node.replies(number)[0][0] == status
