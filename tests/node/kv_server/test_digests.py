"""Digests: which state the kv-server hashes, when it reports, and what it does once its state has diverged."""

import hashlib
from dataclasses import replace
from functools import partial

import pytest

from danube_raft.config import Config
from danube_raft.errors import Corrupt, NoLeader, Overloaded, StateLost
from danube_raft.kv import limits
from danube_raft.kv.digests import MAX_RETAINED_DIGESTS
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.snapshot import FORMAT
from danube_raft.node.kv_server.background.job_worker import JobFailure, Worker
from danube_raft.node.kv_server.background.jobs import Job
from danube_raft.node.kv_server.catch_up import FIRST_READ_INDEX_ID
from danube_raft.node.kv_server.cluster.digests import DigestService
from danube_raft.node.kv_server.cluster.level_raiser import MAX_NEW_CLUSTER_AGE_MS
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.wire import local
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.commands import ARGUMENTS, NAME, pack_batch
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.kv.payloads import command, payload, unpack_commands
from tests.support.stepped.stepped_kv import FOLLOWER, SteppedKv, batch, machine_after, members, plant_snapshot, puts

CONFIG = Config(digest_ms=0, snapshot_log_bytes=1 << 30, takes_early_snapshots=False)
LEADER = local.Role("leader", 1, 1, 0, 0, 0)
MAJORITY_HASH, DIVERGED_HASH = bytes(32), bytes(31) + b"\1"


def digest_entry(index):
    return batch(index, payload("digest"))


def report_entry(index, node_id, sha256, digest_index, version=FORMAT, feature_level=1):
    """Node 1 is the node under test. It has created one batch in each of these tests."""
    seq = 1 if node_id == 1 else index
    return batch(index, payload("digest_report", digest_index, version, sha256, feature_level), (node_id, 1, seq))


def state_hash(machine):
    return hashlib.sha256(encode_snapshot(machine)).digest()


def take_proposed_commands(node):
    """Take the (operation, arguments…) that the node has proposed on its own behalf."""
    commands = [
        command_fields
        for proposal in node.pop_sent(local.Propose)
        for command_fields in unpack_commands(proposal.payload)
        if command_fields
    ]
    return [(command_fields[NAME], *command_fields[ARGUMENTS:]) for command_fields in commands]


def serving_node(directory, config=CONFIG, voters=(1, 2, 3), feature_level=FEATURE_LEVEL):
    """A node that has caught up, and applied entry 1 with the members."""
    node = SteppedKv(directory, config, feature_level=feature_level)
    node.serve()
    node.commit(members(1, *voters))
    return node


def digest_service(node):
    (instance,) = (service for service in node.kv._services if isinstance(service, DigestService))
    return instance


def status(node):
    return node.kv.report(node.now)


# ---------------------------------------------------------------- hashing


def test_digest_covers_all_commands_of_the_entry_that_requests_it(tmp_path):
    """The digest covers later commands of the same entry, and nothing from the next entry."""
    node = serving_node(tmp_path)
    requesting_entry = batch(6, pack_batch((command("put", "/a", b"1"), command("digest"), command("put", "/b", b"2"))))
    node.commit(*puts(2, 5), requesting_entry, *puts(7, 9))
    node.advance(20)
    assert take_proposed_commands(node) == [
        (
            "digest_report",
            6,
            FORMAT,
            state_hash(machine_after(members(1, 1, 2, 3), *puts(2, 5), requesting_entry)),
            limits.FEATURE_LEVEL,
        )
    ]
    assert status(node)["digests"] == 1


def test_digest_is_skipped_before_catch_up(tmp_path):
    """The node may be replaying old digest requests."""
    node = SteppedKv(tmp_path, CONFIG)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(members(1, 1, 2, 3), digest_entry(2))
    node.advance(20)
    assert take_proposed_commands(node) == []
    node.commit(report_entry(3, 2, MAJORITY_HASH, 2), report_entry(4, 3, MAJORITY_HASH, 2))


def test_digest_is_skipped_while_another_is_computed(tmp_path):
    node = serving_node(tmp_path)
    node.commit(digest_entry(2), digest_entry(3))
    node.advance(20)
    assert [index for _, index, *_ in take_proposed_commands(node)] == [2]
    node.commit(digest_entry(4))
    node.advance(20)
    assert [index for _, index, *_ in take_proposed_commands(node)] == [4]


def test_requests_during_a_hash_share_the_next_digest(tmp_path):
    """The digest in progress lacks entry 3. Starting another at once would evict it before any node has hashed it."""
    node = serving_node(tmp_path)
    node.commit(digest_entry(2), *puts(3, 3))
    for request_id in (8, 9):
        node.send_and_run("digest", request_id)
    assert node.replies(8) == take_proposed_commands(node) == []
    node.advance(20)
    (proposal,) = node.pop_sent(local.Propose)
    node.commit(batch(4, proposal.payload, (1, 1, 1)))
    assert [(code, index) for each in (8, 9) for code, _, index in node.replies(each)] == [(STATUS_OK, 4)] * 2
    assert status(node)["request_errors"] == {}


@pytest.mark.slow
def test_digest_request_is_rejected_while_obsolete_digest_runs(tmp_path):
    class StuckWorker(Worker):
        def poll(self):
            return None

    node = serving_node(tmp_path)
    node.kv.jobs._create_job = partial(Job, start_worker=StuckWorker)
    node.commit(digest_entry(2))
    plant_snapshot(tmp_path, machine_after(members(1, 1, 2, 3), *puts(2, 9)))
    node.receive_from_consensus(local.SnapshotInstalled(9, 1))
    node.send_and_run("digest", 8)
    node.advance(MAX_REQUEST_DURATION_MS)
    ((code, _, message, *_),) = node.replies(8)
    assert code == Overloaded.code
    assert "digest at index 2 has not finished" in message


def test_digest_runs_while_snapshot_is_written(tmp_path):
    node = serving_node(tmp_path)
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    node.commit(digest_entry(2))
    node.advance(20)
    assert node.kv.snapshots.is_busy
    assert [command[:2] for command in take_proposed_commands(node)] == [("digest_report", 2)]


def test_digest_outside_retention_window_is_logged_and_reports_only_the_level(tmp_path, caplog):
    node = serving_node(tmp_path)
    node.commit(*[digest_entry(2 + offset) for offset in range(MAX_RETAINED_DIGESTS + 1)])
    node.advance(20)
    assert "the digest at index 2 cannot be compared" in caplog.text
    (proposal,) = node.pop_sent(local.Propose)
    node.commit(batch(3 + MAX_RETAINED_DIGESTS, proposal.payload, (1, 1, proposal.seq)))
    assert not node.machine.digests.reports_at(2)
    assert node.machine.digests.supported_level(2, (1,)) == limits.FEATURE_LEVEL


def test_failed_digest_job_is_logged_and_sends_no_digest_report(tmp_path, caplog):
    class FailingWorker(Worker):
        def poll(self):
            return JobFailure("no thread can be started")

    node = serving_node(tmp_path)
    node.kv.jobs._create_job = partial(Job, start_worker=FailingWorker)
    node.commit(digest_entry(2))
    node.advance(20)
    assert take_proposed_commands(node) == []
    assert "failed to compute the digest at index 2: no thread can be started" in caplog.text
    assert status(node)["digests_failed"] == 1


class EndlessJob(Job):
    def step(self):
        return False


def test_hash_job_fails_after_timeout(tmp_path):
    node = serving_node(tmp_path, replace(CONFIG, snapshot_max_ms=5_000))
    node.kv.jobs._create_job = EndlessJob
    node.commit(digest_entry(2))
    node.advance(4_990)
    assert status(node)["digests_failed"] == 0
    node.advance(20)
    assert status(node)["digests_failed"] == 1


def test_hash_of_replaced_state_is_not_reported(tmp_path):
    node = serving_node(tmp_path)
    node.commit(digest_entry(2))
    machine = machine_after(members(1, 1, 2, 3), *puts(2, 9))
    plant_snapshot(tmp_path, machine)
    node.receive_from_consensus(local.SnapshotInstalled(9, 1))
    node.advance(20)
    assert take_proposed_commands(node) == []
    node.commit(report_entry(10, 2, MAJORITY_HASH, 2), report_entry(11, 3, MAJORITY_HASH, 2))


# ---------------------------------------------------------------- requesting


def test_leader_requests_one_digest_per_interval(tmp_path):
    node = serving_node(tmp_path, replace(CONFIG, digest_ms=10_000))
    node.machine.feature_level = limits.FEATURE_LEVEL
    node.advance(15_000)
    assert take_proposed_commands(node) == [], "a follower requests no digest"
    node.receive_from_consensus(LEADER)
    assert take_proposed_commands(node) == [("digest",)]
    node.advance(400)
    assert take_proposed_commands(node) == [], "a digest request is in flight"
    node.commit(batch(2, payload("digest"), (1, 1, 1)))
    node.advance(20)
    assert [op for op, *_ in take_proposed_commands(node)] == ["digest_report"]
    node.commit(batch(3, b"", (1, 1, 2)))
    node.advance(9_900)
    assert take_proposed_commands(node) == []
    node.advance(200)
    assert take_proposed_commands(node) == [("digest",)]


def test_only_new_cluster_requests_digest_immediately(tmp_path):
    """A new cluster's first digest shows what all members support. An older cluster gets time to roll back."""
    node = serving_node(tmp_path, replace(CONFIG, digest_ms=600_000), feature_level=9)
    node.receive_from_consensus(LEADER)
    node.advance(1_000)
    assert ("digest",) in take_proposed_commands(node)
    old_cluster_node = serving_node(tmp_path / "old", replace(CONFIG, digest_ms=600_000), feature_level=9)
    old_cluster_node.commit(batch(2, b"")._replace(stamp_ms=MAX_NEW_CLUSTER_AGE_MS))
    old_cluster_node.receive_from_consensus(LEADER)
    old_cluster_node.advance(100_000)
    assert take_proposed_commands(old_cluster_node) == []


def test_new_cluster_requests_no_digest_while_hashing(tmp_path):
    """Otherwise the level would not rise in the first minute, because only the most recent digests can be compared."""
    node = serving_node(tmp_path, replace(CONFIG, digest_ms=600_000), feature_level=9)
    node.kv.jobs._create_job = EndlessJob
    node.receive_from_consensus(LEADER)
    assert take_proposed_commands(node) == [("digest",)]
    node.commit(batch(2, payload("digest"), (1, 1, 1)))
    node.advance(5_000)
    assert take_proposed_commands(node) == []


def test_manual_digest_restarts_digest_interval(tmp_path):
    node = serving_node(tmp_path, replace(CONFIG, digest_ms=10_000))
    node.machine.feature_level = limits.FEATURE_LEVEL
    node.receive_from_consensus(LEADER)
    node.advance(9_000)
    node.commit(digest_entry(2))
    node.advance(400)
    take_proposed_commands(node)
    node.commit(batch(3, b"", (1, 1, 1)))
    node.advance(9_000)
    assert take_proposed_commands(node) == []


def test_zero_interval_disables_periodic_digests(tmp_path):
    node = serving_node(tmp_path)
    node.commit(batch(2, b"")._replace(stamp_ms=MAX_NEW_CLUSTER_AGE_MS))
    node.receive_from_consensus(LEADER)
    node.advance(10_000_000)
    assert take_proposed_commands(node) == []


# ---------------------------------------------------------------- comparing


def test_status_shows_no_divergence_when_all_replica_digests_match(tmp_path, caplog):
    node = serving_node(tmp_path)
    node.commit(digest_entry(2))
    node.advance(20)
    expected_hash = state_hash(machine_after(members(1, 1, 2, 3), digest_entry(2)))
    node.commit(
        report_entry(3, 2, expected_hash, 2), report_entry(4, 3, expected_hash, 2), report_entry(5, 1, expected_hash, 2)
    )
    assert status(node)["digest_difference"] == ""
    assert status(node)["digest_index"] == 2
    assert "differ" not in caplog.text
    node.send_and_run("digest_reports", 9)
    (reply,) = node.replies(9)
    assert reply[0] == STATUS_OK
    assert reply[2:] == (2, tuple((node_id, FORMAT, expected_hash) for node_id in (1, 2, 3)))


def test_leader_raises_feature_level_once_all_members_support_it(tmp_path):
    """This completes a rolling upgrade. Before that, a new command would make the replicas diverge."""

    def commit_proposal(index):
        (proposal,) = node.pop_sent(local.Propose)
        node.commit(batch(index, proposal.payload, (1, 1, proposal.seq)))

    node = serving_node(tmp_path, feature_level=9)
    node.machine.cluster_ms = MAX_NEW_CLUSTER_AGE_MS
    for index, role, level_of_node_3 in ((2, FOLLOWER, 10), (6, LEADER, 9), (10, LEADER, 10)):
        node.receive_from_consensus(role)
        node.commit(digest_entry(index))
        expected_hash = state_hash(node.machine)
        node.advance(20)
        commit_proposal(index + 1)
        node.commit(report_entry(index + 2, 2, expected_hash, index, feature_level=10))
        assert not node.pop_sent(local.Propose), "node 3 has not reported"
        node.commit(report_entry(index + 3, 3, expected_hash, index, feature_level=level_of_node_3))
    assert node.machine.feature_level == 9
    commit_proposal(14)
    assert node.machine.feature_level == 10
    node.commit(digest_entry(15))
    expected_hash = state_hash(node.machine)
    node.advance(20)
    commit_proposal(16)
    node.commit(*(report_entry(15 + reporter, reporter, expected_hash, 15, feature_level=10) for reporter in (2, 3)))
    assert not node.pop_sent(local.Propose), "the level is raised already"


@pytest.mark.parametrize("skipped_count", [1, MAX_RETAINED_DIGESTS + 1])
def test_level_rises_although_a_member_skips_every_digest(tmp_path, skipped_count):
    """Node 2 hashes the first digest and node 3 the second, while the leader requests further digests."""
    node = serving_node(tmp_path, feature_level=9)
    node.machine.cluster_ms = MAX_NEW_CLUSTER_AGE_MS
    node.receive_from_consensus(LEADER)
    index = 3 + skipped_count
    node.commit(*map(digest_entry, range(2, index)))
    node.advance(20)
    (proposal,) = node.pop_sent(local.Propose)
    node.commit(batch(index, proposal.payload, (1, 1, proposal.seq)))
    node.commit(report_entry(index + 1, 2, MAJORITY_HASH, 2, feature_level=10))
    assert take_proposed_commands(node) == []
    node.commit(report_entry(index + 2, 3, MAJORITY_HASH, 3, feature_level=10))
    assert take_proposed_commands(node) == [("raise_feature_level", 10)]


def test_diverged_peer_is_named_in_status_and_log(tmp_path, caplog):
    node = serving_node(tmp_path)
    node.commit(digest_entry(2))
    expected_hash = state_hash(node.machine)
    node.advance(20)
    node.commit(report_entry(3, 1, expected_hash, 2), report_entry(4, 3, DIVERGED_HASH, 2))
    assert status(node)["digest_difference"] == "", "a majority may still agree"
    node.commit(report_entry(5, 2, expected_hash, 2))
    assert "h3:1 (node 3) differs from the majority" in status(node)["digest_difference"]
    assert caplog.text.count("h3:1 (node 3) differs from the majority") == 1
    node.commit(digest_entry(6))
    expected_hash = state_hash(node.machine)
    node.advance(20)
    node.commit(report_entry(7, 3, expected_hash, 6), report_entry(8, 2, expected_hash, 6))
    assert status(node)["digest_difference"] == ""


def test_mismatch_without_majority_warns_and_keeps_serving(tmp_path, caplog):
    node = serving_node(tmp_path, voters=(1, 2))
    node.commit(digest_entry(2))
    node.advance(20)
    node.commit(report_entry(3, 1, MAJORITY_HASH, 2), report_entry(4, 2, DIVERGED_HASH, 2))
    assert "no majority of voters agrees" in status(node)["digest_difference"]
    assert "no majority of voters agrees" in caplog.text
    node.send_and_run("get", 9, "/a")
    assert node.replies(9)[0][0] == STATUS_OK


def test_digest_mismatch_without_majority_shows_in_status_at_next_digest(tmp_path):
    node = serving_node(tmp_path)
    node.commit(digest_entry(2))
    node.advance(20)
    node.commit(report_entry(3, 1, MAJORITY_HASH, 2), report_entry(4, 2, DIVERGED_HASH, 2))
    assert status(node)["digest_difference"] == ""
    node.commit(digest_entry(5))
    assert "no majority" in status(node)["digest_difference"]


def test_digest_shared_by_less_than_majority_marks_no_node_diverged(tmp_path):
    """Two of five nodes may diverge."""
    node = serving_node(tmp_path, voters=(1, 2, 3, 4, 5))
    node.commit(digest_entry(2))
    node.advance(20)
    node.commit(
        report_entry(3, 1, DIVERGED_HASH, 2), report_entry(4, 2, MAJORITY_HASH, 2), report_entry(5, 3, MAJORITY_HASH, 2)
    )
    node.send_and_run("get", 9, "/a", consistency="stale")
    assert node.replies(9)[0][0] == STATUS_OK


def test_late_digest_report_detects_divergence_after_newer_digest(tmp_path):
    """A node whose hash takes longer than the time between two digests skips every other one."""
    node = serving_node(tmp_path)
    node.commit(digest_entry(2), digest_entry(3))
    node.commit(*(report_entry(4 + offset, 2 + offset % 2, MAJORITY_HASH, 2 + offset // 2) for offset in range(4)))
    node.advance(20)
    with pytest.raises(StateLost, match="at index 2 "):
        node.commit(report_entry(8, 1, DIVERGED_HASH, 2))


# ---------------------------------------------------------------- diverged


def node_about_to_diverge(directory):
    """Return a node with a snapshot, and the entry that will reveal that its state has diverged."""
    node = serving_node(directory / "snapshots")
    node.commit(*puts(2, 11))
    node.take_snapshot()
    node.commit(digest_entry(12))
    node.advance(20)
    node.commit(report_entry(13, 2, MAJORITY_HASH, 12), report_entry(14, 3, MAJORITY_HASH, 12))
    return node, report_entry(15, 1, DIVERGED_HASH, 12)


def test_diverged_node_exits_without_sending_responses(tmp_path):
    """The node has reported its hash, so that the other nodes can identify it."""
    node, diverging_report = node_about_to_diverge(tmp_path)
    assert [op for op, *_ in take_proposed_commands(node)] == ["digest_report"]
    node.send_and_run("watch", 5, "/")
    node.sent.clear()
    node.send("get", 9, "/k2", consistency="stale")
    with pytest.raises(StateLost, match="its digest at index 12 differs from the majority of voters"):
        node.commit(diverging_report)
    assert node.sent == []


def restart_after_divergence(tmp_path):
    node, diverging_report = node_about_to_diverge(tmp_path)
    assert node.stored_snapshots() == [(11, 1)]
    with pytest.raises(StateLost):
        node.commit(diverging_report)
    return SteppedKv(tmp_path / "snapshots", CONFIG, boot_epoch=2)


def file_names(directory):
    return sorted(path.name for path in directory.iterdir())


def snapshot_name(index):
    return SnapshotMeta(index, 1, 0).name


def test_diverged_node_offers_no_snapshot_after_restart(tmp_path):
    """The files stay in place, because they are needed if the node turns out to have another history."""
    (candidates,) = restart_after_divergence(tmp_path).pop_sent(local.SnapshotsFound)
    assert candidates.points == ()
    assert candidates.diverged_index > 11
    assert file_names(tmp_path / "snapshots") == [snapshot_name(11), f"diverged-{candidates.diverged_index}"]


def test_leader_snapshot_replaces_diverged_snapshots(tmp_path):
    node = restart_after_divergence(tmp_path)
    plant_snapshot(tmp_path / "snapshots", machine_after(members(1, 1, 2, 3), *puts(2, 20)))
    node.receive_from_consensus(local.SnapshotInstalled(20, 1))
    assert file_names(tmp_path / "set-aside" / "snapshots") == [snapshot_name(11)]
    restarted_node = SteppedKv(tmp_path / "snapshots", CONFIG, boot_epoch=3)
    assert restarted_node.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((20, 1),))]


def test_node_stays_down_if_divergence_cannot_be_recorded(tmp_path):
    """A restart would serve the diverged state again."""
    node, diverging_report = node_about_to_diverge(tmp_path)
    (tmp_path / "snapshots").rename(tmp_path / "unmounted")
    with pytest.raises(Corrupt, match=r"cannot record a diverged state in .*Move the data directory away"):
        node.commit(diverging_report)


# ---------------------------------------------------------------- without a state


@pytest.mark.parametrize("op", ["get", "watch", "put"])
def test_node_without_state_rejects_requests_until_loaded(tmp_path, op):
    node = SteppedKv(tmp_path, CONFIG)
    args = ("/k2", b"v") if op == "put" else ("/k2",)
    node.send_and_run(op, 9, *args)
    ((code, _, message, *_),) = node.replies(9)
    assert code == NoLeader.code
    assert "try another node" in message
    leader_state = machine_after(members(1, 1, 2, 3), *puts(2, 14))
    plant_snapshot(tmp_path, leader_state)
    node.receive_from_consensus(local.SnapshotInstalled(14, 1))
    assert node.pop_sent(local.Applied) == [local.Applied(14, FEATURE_LEVEL)]
    assert encode_snapshot(node.machine) == encode_snapshot(leader_state)
    node.receive_from_consensus(FOLLOWER, local.ReadReady(FIRST_READ_INDEX_ID, 14))
    node.send_and_run("get", 10, "/k2", consistency="stale")
    assert node.replies(10)[0][0] == STATUS_OK


def test_snapshot_request_is_ignored_if_index_is_covered_or_unapplied(tmp_path):
    node = serving_node(tmp_path)
    node.commit(*puts(2, 11))
    node.take_snapshot()
    node.receive_from_consensus(local.RequestSnapshot(11))
    assert node.pop_sent(local.GetChain) == [], "a snapshot already covers the index"
    node.receive_from_consensus(local.RequestSnapshot(13))
    assert node.pop_sent(local.GetChain) == [], "the index is not applied yet"
    node.commit(*puts(12, 13))
    node.receive_from_consensus(local.RequestSnapshot(13))
    assert node.pop_sent(local.GetChain) == [local.GetChain(13)]


# ---------------------------------------------------------------- reports from before a restart


def test_digest_report_from_before_restart_does_not_mark_node_diverged(tmp_path):
    """The node diverged at index 2, and restarts from the leader's snapshot at 3. The reports follow in the log."""
    machine = machine_after(members(1, 1, 2, 3), digest_entry(2), *puts(3, 3))
    plant_snapshot(tmp_path, machine)
    node = SteppedKv(tmp_path, CONFIG, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(3, 1))
    node.commit(
        report_entry(4, 1, DIVERGED_HASH, 2), report_entry(5, 2, MAJORITY_HASH, 2), report_entry(6, 3, MAJORITY_HASH, 2)
    )
