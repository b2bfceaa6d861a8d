"""The kv-server and digests: which state it hashes, when it reports, and what it does once its own state has diverged."""

import hashlib
from dataclasses import replace
from functools import partial

import pytest
from kv_snapshots import encode_snapshot
from payloads import command, payload
from stepped_kv import FOLLOWER, SteppedKv, batch, machine_after, members, plant_snapshot, puts

from danube_raft.config import Config
from danube_raft.errors import Corrupt, NoLeader, Overloaded, StateLost
from danube_raft.kv import limits
from danube_raft.kv.digests import MAX_RETAINED_DIGESTS
from danube_raft.kv.snapshot import FORMAT
from danube_raft.node.kv_server.admission import FIRST_ROUND_ID
from danube_raft.node.kv_server.digests import DIGEST_CHILD, DigestService, hash_state
from danube_raft.node.kv_server.level_raiser import NEW_CLUSTER_MS
from danube_raft.node.system.forked_job import JobFailure, SlicedJob
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.wire import local
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.commands import ARGUMENTS, NAME, pack_batch, unpack_batch

CONFIG = replace(Config(), digest_ms=0, snapshot_log_bytes=1 << 30)
LEADER = local.Role("leader", 1, 1, 0, 0, 0)
RIGHT, WRONG = bytes(32), bytes(31) + b"\1"


def digest(index):
    return batch(index, payload("digest"))


def report(index, node_id, sha256, of, version=FORMAT, feature_level=1):
    """Node 1 is the node under test. It has created one batch in each of these tests."""
    seq = 1 if node_id == 1 else index
    return batch(index, payload("digest_report", of, version, sha256, feature_level), (node_id, 1, seq))


def sha(machine):
    return hashlib.sha256(encode_snapshot(machine)).digest()


def proposed(node):
    """Take the (operation, arguments…) that the node has proposed on its own behalf."""
    commands = [each for proposal in node.pop_sent(local.Propose) for each in unpack_batch(proposal.payload) if each]
    return [(each[NAME], *each[ARGUMENTS:]) for each in commands]


def serving(directory, config=CONFIG, voters=(1, 2, 3)):
    """A node that has caught up, and applied entry 1 with the members."""
    node = SteppedKv(directory, config)
    node.serve()
    node.commit(members(1, *voters))
    return node


def digests(node):
    (found,) = (service for service in node.kv._services if isinstance(service, DigestService))
    return found


def status(node):
    return node.kv.report(node.now)


# ---------------------------------------------------------------- hashing


def test_the_hash_is_of_the_state_behind_the_whole_entry_that_asks(tmp_path):
    """The digest covers later commands of the same entry, and nothing from the next entry."""
    node = serving(tmp_path)
    asks = batch(6, pack_batch((command("put", "/a", b"1"), command("digest"), command("put", "/b", b"2"))))
    node.commit(*puts(2, 5), asks, *puts(7, 9))
    node.advance(20)
    assert proposed(node) == [
        ("digest_report", 6, FORMAT, sha(machine_after(members(1, 1, 2, 3), *puts(2, 5), asks)), limits.FEATURE_LEVEL)
    ]
    assert status(node)["digests"] == 1


def test_a_node_that_has_not_caught_up_leaves_it_out(tmp_path):
    """The node may be replaying old digest requests."""
    node = SteppedKv(tmp_path, CONFIG)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(members(1, 1, 2, 3), digest(2))
    node.advance(20)
    assert proposed(node) == []
    node.commit(report(3, 2, RIGHT, 2), report(4, 3, RIGHT, 2))


def test_one_at_a_time(tmp_path):
    node = serving(tmp_path)
    node.commit(digest(2), digest(3))
    node.advance(20)
    assert [index for _, index, *_ in proposed(node)] == [2]
    node.commit(digest(4))
    node.advance(20)
    assert [index for _, index, *_ in proposed(node)] == [4]


def test_a_request_during_a_digest_joins_it(tmp_path):
    """Otherwise frequent requests would evict each index before any node has hashed it."""
    node = serving(tmp_path)
    node.commit(digest(2))
    node.send_and_run("digest", 8)
    ((code, _, index),) = node.replies(8)
    assert (code, index) == (STATUS_OK, 2)
    assert proposed(node) == []
    assert status(node)["request_errors"] == {}
    node.advance(20)
    proposed(node)
    node.commit(batch(3, b"", (1, 1, 1)))
    node.send_and_run("digest", 9)
    assert proposed(node) == [("digest",)]


def test_a_request_does_not_join_the_digest_of_a_replaced_state(tmp_path):
    class Unkillable(SlicedJob):
        def poll(self):
            return None

    node = serving(tmp_path)
    digests(node)._worker._start_job = Unkillable
    node.commit(digest(2))
    plant_snapshot(tmp_path, machine_after(members(1, 1, 2, 3), *puts(2, 9)))
    node.receive_from_consensus(local.SnapshotInstalled(9, 1))
    node.send_and_run("digest", 8)
    ((code, _, message, *_),) = node.replies(8)
    assert code == Overloaded.code
    assert "digest at index 2 has not finished" in message


def test_a_digest_runs_while_a_snapshot_is_written(tmp_path):
    node = serving(tmp_path)
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    node.commit(digest(2))
    node.advance(20)
    assert node.kv.snapshots.is_busy
    assert [command[:2] for command in proposed(node)] == [("digest_report", 2)]


def test_a_hash_of_an_index_that_is_forgotten_is_told_to_people_alone(tmp_path, caplog):
    node = serving(tmp_path)
    node.commit(*[digest(2 + more) for more in range(MAX_RETAINED_DIGESTS + 1)])
    node.advance(20)
    assert proposed(node) == []
    assert "the digest at index 2 cannot be compared" in caplog.text


def test_a_hash_that_fails_is_told_and_not_reported(tmp_path, caplog):
    class Failing(SlicedJob):
        def poll(self):
            return JobFailure("no process can be started")

    node = serving(tmp_path)
    digests(node)._worker._start_job = Failing
    node.commit(digest(2))
    node.advance(20)
    assert proposed(node) == []
    assert "failed to compute the digest at index 2: no process can be started" in caplog.text
    assert status(node)["digests_failed"] == 1


def test_one_that_does_not_end_is_given_up(tmp_path):
    class Endless(SlicedJob):
        def poll(self):
            return self._outcome

    node = serving(tmp_path, replace(CONFIG, snapshot_max_ms=5_000))
    digests(node)._worker._start_job = Endless
    node.commit(digest(2))
    node.advance(4_990)
    assert status(node)["digests_failed"] == 0
    node.advance(20)
    assert status(node)["digests_failed"] == 1


def test_the_hash_of_a_state_that_was_replaced_says_nothing(tmp_path):
    node = serving(tmp_path)
    node.commit(digest(2))
    machine = machine_after(members(1, 1, 2, 3), *puts(2, 9))
    plant_snapshot(tmp_path, machine)
    node.receive_from_consensus(local.SnapshotInstalled(9, 1))
    node.advance(20)
    assert proposed(node) == []
    node.commit(report(10, 2, RIGHT, 2), report(11, 3, RIGHT, 2))


# ---------------------------------------------------------------- asking


def test_the_leader_asks_so_often_and_once(tmp_path):
    node = serving(tmp_path, replace(CONFIG, digest_ms=10_000))
    node.machine.feature_level = limits.FEATURE_LEVEL
    node.advance(15_000)
    assert proposed(node) == [], "it does not lead"
    node.receive_from_consensus(LEADER)
    assert proposed(node) == [("digest",)]
    node.advance(400)
    assert proposed(node) == [], "one is in flight"
    node.commit(batch(2, payload("digest"), (1, 1, 1)))
    node.advance(20)
    assert [op for op, *_ in proposed(node)] == ["digest_report"]
    node.commit(batch(3, b"", (1, 1, 2)))
    node.advance(9_900)
    assert proposed(node) == []
    node.advance(200)
    assert proposed(node) == [("digest",)]


def test_a_new_cluster_does_not_wait_for_its_feature_level(tmp_path):
    """A new cluster's first digest shows what all members support. An older cluster gets time to roll back."""
    node = serving(tmp_path, replace(CONFIG, digest_ms=600_000))
    node.receive_from_consensus(LEADER)
    node.advance(1_000)
    assert ("digest",) in proposed(node)
    old = serving(tmp_path / "old", replace(CONFIG, digest_ms=600_000))
    old.commit(batch(2, b"")._replace(stamp_ms=NEW_CLUSTER_MS))
    old.receive_from_consensus(LEADER)
    old.advance(100_000)
    assert proposed(old) == []


def test_a_new_cluster_with_a_large_state_makes_one_digest_at_a_time(tmp_path):
    """Otherwise the level would not rise in the first minute, because only the most recent digests can be compared."""
    node = serving(tmp_path, replace(CONFIG, digest_ms=600_000))
    digests(node)._worker._start_job = partial(
        SlicedJob, encode=lambda _: iter(lambda: b"endless", b""), poll_interval_ms=10
    )
    node.receive_from_consensus(LEADER)
    assert proposed(node) == [("digest",)]
    node.commit(batch(2, payload("digest"), (1, 1, 1)))
    node.advance(5_000)
    assert proposed(node) == []


def test_one_that_an_operator_asked_for_counts(tmp_path):
    node = serving(tmp_path, replace(CONFIG, digest_ms=10_000))
    node.machine.feature_level = limits.FEATURE_LEVEL
    node.receive_from_consensus(LEADER)
    node.advance(9_000)
    node.commit(digest(2))
    node.advance(400)
    proposed(node)
    node.commit(batch(3, b"", (1, 1, 1)))
    node.advance(9_000)
    assert proposed(node) == []


def test_never_is_a_time_too(tmp_path):
    node = serving(tmp_path)
    node.commit(batch(2, b"")._replace(stamp_ms=NEW_CLUSTER_MS))
    node.receive_from_consensus(LEADER)
    node.advance(10_000_000)
    assert proposed(node) == []


# ---------------------------------------------------------------- comparing


def test_all_alike_is_nothing_to_speak_of(tmp_path, caplog):
    node = serving(tmp_path)
    node.commit(digest(2))
    node.advance(20)
    right = sha(machine_after(members(1, 1, 2, 3), digest(2)))
    node.commit(report(3, 2, right, 2), report(4, 3, right, 2), report(5, 1, right, 2))
    assert status(node)["digest_difference"] == ""
    assert status(node)["digest_index"] == 2
    assert "differ" not in caplog.text
    node.send_and_run("digest_reports", 9)
    (reply,) = node.replies(9)
    assert reply[0] == STATUS_OK
    assert reply[2:] == (2, tuple((node_id, FORMAT, right) for node_id in (1, 2, 3)))


def test_the_leader_raises_the_feature_level_once_all_members_support_it(tmp_path, monkeypatch):
    """This completes a rolling upgrade. Before that, a new command would make the replicas diverge."""

    def commit_own(index):
        (own,) = node.pop_sent(local.Propose)
        node.commit(batch(index, own.payload, (1, 1, own.seq)))

    monkeypatch.setattr(limits, "FEATURE_LEVEL", 2)
    node = serving(tmp_path)
    node.machine.cluster_ms = NEW_CLUSTER_MS
    for index, role, level_of_node_3 in ((2, FOLLOWER, 2), (6, LEADER, 1), (10, LEADER, 2)):
        node.receive_from_consensus(role)
        node.commit(digest(index))
        right = sha(node.machine)
        node.advance(20)
        commit_own(index + 1)
        node.commit(report(index + 2, 2, right, index, feature_level=2))
        assert not node.pop_sent(local.Propose), "node 3 has not reported"
        node.commit(report(index + 3, 3, right, index, feature_level=level_of_node_3))
    assert node.machine.feature_level == 1
    commit_own(14)
    assert node.machine.feature_level == 2
    node.commit(digest(15))
    right = sha(node.machine)
    node.advance(20)
    commit_own(16)
    node.commit(*(report(15 + who, who, right, 15, feature_level=2) for who in (2, 3)))
    assert not node.pop_sent(local.Propose), "the level is raised already"


def test_another_node_that_has_diverged_is_named(tmp_path, caplog):
    node = serving(tmp_path)
    node.commit(digest(2))
    right = sha(node.machine)
    node.advance(20)
    node.commit(report(3, 1, right, 2), report(4, 3, WRONG, 2))
    assert status(node)["digest_difference"] == "", "a majority may still come"
    node.commit(report(5, 2, right, 2))
    assert "h3:1 (node 3) differs from the majority" in status(node)["digest_difference"]
    assert caplog.text.count("h3:1 (node 3) differs from the majority") == 1
    node.commit(digest(6))
    right = sha(node.machine)
    node.advance(20)
    node.commit(report(7, 3, right, 6), report(8, 2, right, 6))
    assert status(node)["digest_difference"] == ""


def test_without_a_majority_everybody_warns_and_goes_on(tmp_path, caplog):
    node = serving(tmp_path, voters=(1, 2))
    node.commit(digest(2))
    node.advance(20)
    node.commit(report(3, 1, RIGHT, 2), report(4, 2, WRONG, 2))
    assert "no majority of voters agrees" in status(node)["digest_difference"]
    assert "no majority of voters agrees" in caplog.text
    node.send_and_run("get", 9, "/a")
    assert node.replies(9)[0][0] == STATUS_OK


def test_a_difference_with_one_that_is_down_is_told_at_the_next_digest(tmp_path):
    node = serving(tmp_path)
    node.commit(digest(2))
    node.advance(20)
    node.commit(report(3, 1, RIGHT, 2), report(4, 2, WRONG, 2))
    assert status(node)["digest_difference"] == ""
    node.commit(digest(5))
    assert "no majority" in status(node)["digest_difference"]


def test_the_most_are_no_majority(tmp_path):
    """Two of five nodes may diverge."""
    node = serving(tmp_path, voters=(1, 2, 3, 4, 5))
    node.commit(digest(2))
    node.advance(20)
    node.commit(report(3, 1, WRONG, 2), report(4, 2, RIGHT, 2), report(5, 3, RIGHT, 2))
    node.send_and_run("get", 9, "/a", consistency="stale")
    assert node.replies(9)[0][0] == STATUS_OK


def test_a_late_hash_is_compared_although_others_have_gone_on(tmp_path):
    """A node whose hash takes longer than the time between two digests skips every other one."""
    node = serving(tmp_path)
    node.commit(digest(2), digest(3))
    node.commit(*(report(4 + place, 2 + place % 2, RIGHT, 2 + place // 2) for place in range(4)))
    node.advance(20)
    with pytest.raises(StateLost, match="at index 2 "):
        node.commit(report(8, 1, WRONG, 2))


# ---------------------------------------------------------------- diverged


def shown(directory):
    """Return a node with a snapshot, and the entry that will reveal that its state has diverged."""
    node = serving(directory / "snapshots")
    node.commit(*puts(2, 11))
    node.take_snapshot()
    node.commit(digest(12))
    node.advance(20)
    node.commit(report(13, 2, RIGHT, 12), report(14, 3, RIGHT, 12))
    return node, report(15, 1, WRONG, 12)


def test_a_diverged_node_ends_before_anything_more_leaves_it(tmp_path):
    """The node has reported its hash, so that the other nodes can identify it."""
    node, last = shown(tmp_path)
    assert [op for op, *_ in proposed(node)] == ["digest_report"]
    node.send_and_run("watch", 5, "/")
    node.sent.clear()
    node.send("get", 9, "/k2", consistency="stale")
    with pytest.raises(StateLost, match="its digest at index 12 differs from the majority of voters"):
        node.commit(last)
    assert node.sent == []


def restart_after_divergence(tmp_path):
    node, last = shown(tmp_path)
    assert node.stored_snapshots() == [(11, 1)]
    with pytest.raises(StateLost):
        node.commit(last)
    return SteppedKv(tmp_path / "snapshots", CONFIG, boot_epoch=2)


def file_names(directory):
    return sorted(path.name for path in directory.iterdir())


def node_name(index):
    return SnapshotMeta(index, 1, 0).name


def test_diverged_node_offers_no_snapshot_after_restart(tmp_path):
    """The files stay in place, because they are needed if the node turns out to have another history."""
    (found,) = restart_after_divergence(tmp_path).pop_sent(local.SnapshotsFound)
    assert found.points == ()
    assert found.diverged_index > 11
    assert file_names(tmp_path / "snapshots") == [node_name(11), f"diverged-{found.diverged_index}"]


def test_leader_snapshot_replaces_diverged_snapshots(tmp_path):
    node = restart_after_divergence(tmp_path)
    plant_snapshot(tmp_path / "snapshots", machine_after(members(1, 1, 2, 3), *puts(2, 20)))
    node.receive_from_consensus(local.SnapshotInstalled(20, 1))
    assert file_names(tmp_path / "set-aside" / "snapshots") == [node_name(11)]
    again = SteppedKv(tmp_path / "snapshots", CONFIG, boot_epoch=3)
    assert again.pop_sent(local.SnapshotsFound) == [local.SnapshotsFound(((20, 1),))]


def test_node_stays_down_if_divergence_cannot_be_recorded(tmp_path):
    """A restart would serve the diverged state again."""
    node, last = shown(tmp_path)
    (tmp_path / "snapshots").rename(tmp_path / "unmounted")
    with pytest.raises(Corrupt, match=r"cannot record a diverged state in .*Move the data directory away"):
        node.commit(last)


# ---------------------------------------------------------------- without a state


@pytest.mark.parametrize("op", ["get", "watch", "put"])
def test_a_node_without_a_state_sends_clients_elsewhere_until_it_has_loaded_one(tmp_path, op):
    node = SteppedKv(tmp_path, CONFIG)
    args = ("/k2", b"v") if op == "put" else ("/k2",)
    node.send_and_run(op, 9, *args)
    ((code, _, message, *_),) = node.replies(9)
    assert code == NoLeader.code
    assert "try another node" in message
    right = machine_after(members(1, 1, 2, 3), *puts(2, 14))
    plant_snapshot(tmp_path, right)
    node.receive_from_consensus(local.SnapshotInstalled(14, 1))
    assert node.pop_sent(local.Applied) == [local.Applied(14)]
    assert encode_snapshot(node.machine) == encode_snapshot(right)
    node.receive_from_consensus(FOLLOWER, local.ReadReady(FIRST_ROUND_ID, 14))
    node.send_and_run("get", 10, "/k2", consistency="stale")
    assert node.replies(10)[0][0] == STATUS_OK


def test_the_leader_makes_one_that_a_follower_needs(tmp_path):
    node = serving(tmp_path)
    node.commit(*puts(2, 11))
    node.take_snapshot()
    node.receive_from_consensus(local.RequestSnapshot(11))
    assert node.pop_sent(local.GetChain) == [], "there is one"
    node.receive_from_consensus(local.RequestSnapshot(13))
    assert node.pop_sent(local.GetChain) == [], "nor can there be one yet"
    node.commit(*puts(12, 13))
    node.receive_from_consensus(local.RequestSnapshot(13))
    assert node.pop_sent(local.GetChain) == [local.GetChain(13)]


# ---------------------------------------------------------------- reports of before


def test_what_an_earlier_start_of_this_node_has_reported_accuses_nobody(tmp_path):
    """The node diverged at index 2, and restarts from the leader's snapshot at 3. The reports follow in the log."""
    machine = machine_after(members(1, 1, 2, 3), digest(2), *puts(3, 3))
    plant_snapshot(tmp_path, machine)
    node = SteppedKv(tmp_path, CONFIG, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(3, 1))
    node.commit(report(4, 1, WRONG, 2), report(5, 2, RIGHT, 2), report(6, 3, RIGHT, 2))


def test_slices_hash_what_was_there_when_they_began():
    machine = machine_after(*puts(1, 50))
    job = SlicedJob(DIGEST_CHILD, partial(hash_state, machine))
    job.send_input(b"go")
    for entry in puts(51, 60):
        machine.apply(entry)
    while (found := job.poll()) is None:
        pass
    assert found == sha(machine_after(*puts(1, 50)))
