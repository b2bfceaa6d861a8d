"""Snapshots for clients: which entries they cover, how they are downloaded, and the response for a replaced snapshot."""

import itertools
from dataclasses import replace

import pytest
from stepped_kv import FOLLOWER, NO_AUTOMATIC_SNAPSHOTS, SteppedKv, chain, puts

from danube_raft.errors import DiskFailed, NoLeader, NoSpace
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.wire import local

NUMBERS = itertools.count(100)


def ask(node, op, *args):
    """Return the only response as (status, revision, result…)."""
    number = next(NUMBERS)
    node.send_and_run(op, number, *args)
    (reply,) = node.replies(number)
    return reply


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS)
    node.serve()
    node.commit(*puts(1, 10))
    return node


def test_one_is_made_that_reaches_what_was_applied_when_it_was_asked_for(node):
    assert ask(node, "snapshot_take")[0::2] == (0, 10)
    assert ask(node, "snapshot_take", 10)[2:] == (10, None)
    done = node.complete_snapshot()
    index, found = ask(node, "snapshot_take", 10)[2:]
    assert (index, found) == (10, (10, 1, done.size_bytes, done.sha256))
    assert ask(node, "snapshot_take")[3] == found, "nothing was applied since"


def test_asking_again_and_again_makes_no_second_one(node):
    """Under load, a snapshot in progress always lacks the newest entries."""
    ask(node, "snapshot_take")
    node.commit(*puts(11, 12))
    for _ in range(3):
        assert ask(node, "snapshot_take", 10)[3] is None
    node.complete_snapshot()
    assert ask(node, "snapshot_take", 10)[3][0] == 10
    node.advance(5_000)
    assert node.pop_sent(local.GetChain) == []


def test_asking_again_does_not_shorten_the_pause_after_a_failure(node, monkeypatch):
    """A waiting client polls five times per second, and each poll would fill the disk."""

    def refuse(*_):
        raise DiskFailed("no space left on device")

    monkeypatch.setattr(node.store, "writer", refuse)
    ask(node, "snapshot_take")
    (asked,) = node.pop_sent(local.GetChain)
    node.receive_from_consensus(local.Chain(asked.index, 1, chain(asked.index)))
    node.advance(20)
    assert node.kv.report(node.now)["snapshots_failed"] == 1
    monkeypatch.undo()
    for _ in range(3):
        assert ask(node, "snapshot_take", 10)[3] is None
        node.advance(200)
    assert node.pop_sent(local.GetChain) == []
    node.advance(NO_AUTOMATIC_SNAPSHOTS.snapshot_backoff_max_ms)
    assert node.complete_snapshot().index == 10


def test_where_the_disk_was_found_full_what_is_there_is_handed_out_and_no_other_is_made(node, tmp_path):
    ask(node, "snapshot_take")
    done = node.complete_snapshot()
    node.kv.close()
    full = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, boot_epoch=2, read_only=True)
    full.serve(done.index, done.term)
    assert ask(full, "snapshot_take")[3][0] == done.index
    full.commit(*puts(11, 12))
    assert ask(full, "snapshot_take")[0] == NoSpace.code


def test_one_that_was_begun_earlier_does_not_do(node):
    """It lacks the writes that were acknowledged since."""
    ask(node, "snapshot_take")
    node.commit(*puts(11, 12))
    assert ask(node, "snapshot_take")[2:] == (12, None)
    assert node.complete_snapshot().index == 10
    assert ask(node, "snapshot_take", 10)[3][0] == 10
    assert ask(node, "snapshot_take", 12)[2:] == (12, None)
    assert node.complete_snapshot().index == 12
    assert ask(node, "snapshot_take", 12)[3][0] == 12


def test_a_node_that_has_not_applied_that_much_makes_none_for_it(node):
    """It may have restarted between two requests."""
    assert ask(node, "snapshot_take", 99)[2:] == (99, None)
    node.advance(100)
    assert node.pop_sent(local.GetChain) == []


def test_a_node_that_does_not_know_how_old_its_state_is_takes_none(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS)
    node.receive_from_consensus(local.LoadSnapshot(0, 0), FOLLOWER)
    node.commit(*puts(1, 3))
    assert ask(node, "snapshot_take")[0] == NoLeader.code


def test_its_chunks_are_the_file(node, tmp_path):
    ask(node, "snapshot_take")
    done = node.complete_snapshot()
    data, chunk = b"", b"-"
    while chunk:
        status, _, chunk = ask(node, "snapshot_chunk", done.index, done.term, len(data), 100)
        assert status == 0
        assert len(chunk) <= 100
        data += chunk
    path = tmp_path / SnapshotMeta(done.index, done.term, 0).name
    assert data == path.read_bytes()
    assert len(data) == done.size_bytes


def test_no_chunk_is_larger_than_an_answer_may_be(tmp_path):
    node = SteppedKv(tmp_path, replace(NO_AUTOMATIC_SNAPSHOTS, page_max_bytes=1_024))
    node.serve()
    node.commit(*puts(1, 30))
    ask(node, "snapshot_take")
    done = node.complete_snapshot()
    assert len(ask(node, "snapshot_chunk", done.index, done.term, 0)[2]) == 1_024


def test_one_that_was_replaced_or_never_existed_has_no_chunks(node):
    """The client restarts the download with a newer snapshot."""
    assert ask(node, "snapshot_chunk", 20, 1, 0)[2] is None
    for last in (10, 20, 30):
        node.commit(*puts(last + 1, last + 10))
        ask(node, "snapshot_take")
        node.complete_snapshot()
    assert ask(node, "snapshot_chunk", 20, 1, 0)[2] is None
    assert ask(node, "snapshot_chunk", 30, 1, 0)[2], "the one before the newest is kept"


def test_one_that_cannot_be_read_is_an_error_and_not_the_end_of_the_node(node, tmp_path):
    ask(node, "snapshot_take")
    done = node.complete_snapshot()
    (tmp_path / SnapshotMeta(done.index, done.term, 0).name).unlink()
    assert ask(node, "snapshot_chunk", done.index, done.term, 0)[0] == DiskFailed.code
    assert ask(node, "get", "/k1")[0] == 0
