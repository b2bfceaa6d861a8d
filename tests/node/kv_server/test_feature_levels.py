"""A cluster reaches its feature level before it is ready or writable, and `auth_enable` waits for all members."""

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
    RISE_RETRY_MS,
)
from danube_raft.wire import local
from danube_raft.wire.arguments import HOLD_FEATURE_LEVEL_KEY
from danube_raft.wire.commands import NAME
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from tests.support.kv.payloads import payload, unpack_commands
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_kv import FOLLOWER, NO_AUTOMATIC_SNAPSHOTS, SteppedKv, batch, members

ANONYMOUS_CLIENT = (b"etcd", pack_caller(Credentials(True).pack()), b"")
ADD_ROOT = ("user_create", "root", None, bytes(32)), ("user_grant_role", "root", "root")


class Follower(SteppedKv):
    """Node 1 of a new cluster."""

    def __init__(self, directory, feature_level=1):
        super().__init__(directory, NO_AUTOMATIC_SNAPSHOTS, feature_level=feature_level)
        self.serve()
        self.commit(members(1, 1, 2, 3))

    def lead(self):
        self.receive_from_consensus(self.kv.replica.role._replace(role="leader", leader_id=1))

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


# ---------------------------------------------------------------- the lowest level


@pytest.mark.parametrize("level", range(1, MIN_FEATURE_LEVEL))
def test_node_below_lowest_level_serves_only_reads(tmp_path, level):
    node = Follower(tmp_path, level)
    node.write("put", "/a", b"1")
    node.advance(2 * MAX_NEW_CLUSTER_AGE_MS)
    node.commit_proposals()
    node.send_and_run("get", 1, "/a")
    node.send_and_run("put", 2, "/a", b"2")
    node.send_and_run("put", 3, "/a", b"2", envelope=ANONYMOUS_CLIENT)
    node.send_and_run("delete", 4, "/danube-raft/users/a")
    assert [node.replies(number)[0][0] for number in (1, 2, 4)] == [0, errors.NoLeader.code, errors.NoLeader.code]
    assert f"rises from {level} to 9" in node.replies(2)[0][2]
    assert node.replies(3)[0][0] != 0
    assert (node.commit_proposals(), node.kv.ready) == ([], False)


@pytest.mark.parametrize("level", range(1, MIN_FEATURE_LEVEL))
def test_only_leader_raises_a_low_level_without_reports_and_despite_a_hold(tmp_path, level):
    node = Follower(tmp_path, level)
    node.write("put", HOLD_FEATURE_LEVEL_KEY, b"1")
    node.advance(RISE_RETRY_MS)
    assert "raise_feature_level" not in node.commit_proposals()
    assert HOLD_FEATURE_LEVEL_KEY in node.kv.report(node.now)["level_awaits"]
    node.lead()
    node.commit_proposals()
    node.report_digest({2: FEATURE_LEVEL, 3: FEATURE_LEVEL})
    node.commit_proposals()
    assert (node.machine.feature_level, node.kv.ready) == (MIN_FEATURE_LEVEL, True)


def test_keys_that_block_the_rise_can_be_deleted(tmp_path):
    node = Follower(tmp_path)
    for key in ("/danube-raft/users/a", "/danube-raft/counters/b", "/c"):
        node.write("put", key, b"1")
    node.lead()
    node.send_and_run("delete", 1, "/c")
    node.send_and_run("delete_prefix", 2, "/")
    assert [node.replies(number)[0][0] for number in (1, 2)] == [errors.NoLeader.code] * 2
    assert "(2 left; save them with `danube-raft export`" in node.replies(1)[0][2]
    node.send_and_run("delete", 3, "/danube-raft/users/a")
    assert "raise_feature_level" not in node.commit_proposals()
    node.send_and_run("delete_prefix", 4, "/danube-raft/counters/")
    node.commit_proposals()
    assert (node.machine.feature_level, list(node.machine.history.records)) == (MIN_FEATURE_LEVEL, ["/c"])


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
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, feature_level=1)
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


@pytest.mark.parametrize(
    "keep_level",
    [
        lambda node: node.report_digest({2: MIN_FEATURE_LEVEL}),
        lambda node: node.report_digest({2: MIN_FEATURE_LEVEL - 1}),
        lambda node: node.write("put", HOLD_FEATURE_LEVEL_KEY, b"1"),
        lambda node: node.commit(batch(2, b"")._replace(stamp_ms=MAX_NEW_CLUSTER_AGE_MS)),
    ],
    ids=["member of 0.11.0", "member of 0.10.0", "level held", "rolling upgrade"],
)
def test_node_is_ready_at_lowest_level_if_level_cannot_be_raised_soon(tmp_path, keep_level):
    node = Follower(tmp_path, MIN_FEATURE_LEVEL)
    assert not node.kv.ready
    keep_level(node)
    assert node.kv.ready


def test_readiness_wait_times_out_and_names_failed_member(tmp_path, caplog):
    node = Follower(tmp_path, MIN_FEATURE_LEVEL)
    node.report_digest({2: FEATURE_LEVEL})
    node.commit_proposals()
    assert (node.kv.ready, node.kv.report(node.now)["level_awaits"]) == (False, "h3:1 (node 3)")
    node.advance(MAX_READINESS_WAIT_MS)
    assert node.kv.ready
    assert "no report from h3:1 (node 3)" in caplog.text


# ---------------------------------------------------------------- auth_enable


@pytest.mark.parametrize("outcome", ["confirms", "is replaced"])
def test_auth_enable_waits_until_every_member_confirms_feature_level(tmp_path, outcome):
    node = Follower(tmp_path)
    for write in (("raise_feature_level", 2), ("raise_feature_level", MIN_FEATURE_LEVEL), *ADD_ROOT):
        node.write(*write)
    assert "confirm_feature_level" in node.commit_proposals()
    node.write("confirm_feature_level", node_id=2)
    assert "waiting for h3:1 (node 3) to confirm feature level 9" in node.enable_auth(1)
    assert not node.machine.users.accounts.is_enabled
    if outcome == "confirms":
        node.write("confirm_feature_level", node_id=3)
    else:
        node.commit(members(node.machine.applied_index + 1, 1, 2, 4))
    assert not node.enable_auth(2)
    assert node.machine.users.accounts.is_enabled
