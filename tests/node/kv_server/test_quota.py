"""The setting `quota_bytes`: when a node stores it as the cluster's quota, and when it warns instead."""

import logging

import pytest

from danube_raft.config import Config, load
from danube_raft.errors import ConfigInvalid
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.node.kv_server.cluster.quota import CHECK_INTERVAL_MS
from danube_raft.wire import local
from danube_raft.wire.commands import NAME
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from tests.support.kv.payloads import payload, unpack_commands
from tests.support.stepped.stepped_kv import NO_AUTOMATIC_SNAPSHOTS, SteppedKv, batch, members
from tests.support.stepped.stepped_node import SteppedNode

MIB = 1 << 20


class Member(SteppedKv):
    """Node 1 of a cluster of two."""

    def __init__(self, directory, quota_bytes, **settings):
        super().__init__(directory, NO_AUTOMATIC_SNAPSHOTS, quota_bytes=quota_bytes, **settings)
        self.serve()
        self.commit(members(1, 1, 2))

    def write(self, op, *arguments):
        index = self.machine.applied_index + 1
        self.commit(batch(index, payload(op, *arguments), (2, 0, index)))

    def commit_proposals(self):
        """Commit all that this node proposes within one check interval, and return the operations."""
        self.advance(CHECK_INTERVAL_MS)
        operations = []
        while proposals := self.pop_sent(local.Propose):
            for proposal in proposals:
                operations += [command[NAME] for command in unpack_commands(proposal.payload)]
                self.commit(batch(self.machine.applied_index + 1, proposal.payload, (1, 1, proposal.seq)))
        return operations


def quota_warnings(caplog):
    return [
        record.message for record in caplog.records if record.levelno == logging.WARNING and "quota" in record.message
    ]


def test_setting_is_stored_once_after_the_rise_of_the_level(tmp_path, caplog):
    node = Member(tmp_path, 16 << 30, feature_level=4)
    assert "quota_init" not in node.commit_proposals()
    node.write("raise_feature_level", FEATURE_LEVEL)
    assert "quota_init" in node.commit_proposals()
    assert "quota_init" not in node.commit_proposals()
    assert (node.machine.quota_bytes, quota_warnings(caplog)) == (16 << 30, [])


def test_node_is_not_ready_until_its_setting_is_stored(tmp_path):
    node = Member(tmp_path, 5 * MIB)
    assert not node.kv.ready
    node.commit_proposals()
    assert node.kv.ready


def test_lost_proposal_of_the_setting_is_retried(tmp_path):
    node = Member(tmp_path, 5 * MIB)
    for _ in range(MAX_REQUEST_DURATION_MS // CHECK_INTERVAL_MS + 2):
        node.advance(CHECK_INTERVAL_MS)
    node.pop_sent(local.Propose)
    assert "quota_init" in node.commit_proposals()


def test_differing_setting_warns_once_for_each_stored_quota(tmp_path, caplog):
    node = Member(tmp_path, 5 * MIB)
    node.write("quota_init", 7 * MIB)
    for quota_bytes, warning_count in ((7 * MIB, 1), (7 * MIB, 1), (5 * MIB, 1), (9 * MIB, 2)):
        node.commit_proposals()
        node.write("quota_set", quota_bytes)
        node.commit_proposals()
        assert (node.machine.quota_bytes, len(quota_warnings(caplog))) == (quota_bytes, warning_count)
    assert f"quota_bytes ({5 * MIB}) has no effect" in quota_warnings(caplog)[0]
    assert f"; set `quota_bytes: {7 * MIB}` in the node's configuration, or remove" in quota_warnings(caplog)[0]


@pytest.mark.parametrize("stored_bytes", [2 * MIB, 5 * MIB, 7 * MIB])
def test_set_quota_at_start_replaces_the_quota_only_once(tmp_path, stored_bytes):
    node = Member(tmp_path, 5 * MIB, feature_level=4, set_quota_at_start=True)
    node.write("quota_init", stored_bytes)
    node.write("raise_feature_level", FEATURE_LEVEL)
    assert ("quota_set" in node.commit_proposals()) == (stored_bytes != 5 * MIB)
    assert node.machine.quota_bytes == 5 * MIB
    node.write("quota_set", 9 * MIB)
    node.advance(2 * MAX_REQUEST_DURATION_MS)
    assert "quota_set" not in node.commit_proposals()
    assert node.machine.quota_bytes == 9 * MIB


def test_node_without_the_setting_neither_proposes_nor_warns(tmp_path, caplog):
    node = Member(tmp_path, 0)
    assert "quota_init" not in node.commit_proposals()
    node.write("quota_set", MIB)
    node.commit_proposals()
    assert not quota_warnings(caplog)


@pytest.mark.parametrize("value", ["1", "1023KiB", "1025GiB", "-1"])
def test_setting_outside_the_range_is_rejected(value):
    with pytest.raises(ConfigInvalid, match="quota_bytes"):
        load(None, {"quota_bytes": value})


def test_lowering_the_quota_keeps_the_history_after_a_compaction():
    node = SteppedNode(Config())
    node.advance(3_000)
    revisions = [node.call("put", "/k", bytes(MIB // 2))[1] for _ in range(4)]
    assert node.call("compact", revisions[0])[0] == node.call("quota_set", MIB)[0] == 0
    assert node.call("delete", "/k")[0] == 0
    node.advance(3_000)
    assert node.machine.is_full
    assert node.machine.history.compaction_revision == revisions[0]
