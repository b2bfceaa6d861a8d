"""The kv-server after a start: when it starts serving, and how it rejects requests until then."""

import gc

import pytest

from danube_raft.config import Config
from danube_raft.errors import NoLeader
from danube_raft.kv import history
from danube_raft.node.handler import FromClient, OpenPort
from danube_raft.node.kv_server.catch_up import FIRST_READ_INDEX_ID
from danube_raft.node.kv_server.data.batch import BYTES_PER_WORK
from danube_raft.node.kv_server.data.writes import MIN_VISITED_RECORDS_ESTIMATE
from danube_raft.node.kv_server.handler import APPLY_PROGRESS_INTERVAL_NS
from danube_raft.wire import local
from danube_raft.wire.client import pack_request
from danube_raft.wire.entry import KIND_NOOP, NO_ORIGIN, Entry
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import ENVELOPE, FOLLOWER, SteppedKv, batch, put
from tests.support.stepped.stepped_node import SteppedNode

NOOP = Entry(1, 1, KIND_NOOP, 0, 0, NO_ORIGIN, b"")


@pytest.fixture
def node(tmp_path):
    """A follower's kv-server after a restart."""
    node = SteppedKv(tmp_path, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    return node


def test_restarted_node_serves_after_applying_read_index(node):
    """If the term is unchanged, the log has many entries of that term, so applying the first proves nothing."""
    node.receive_from_consensus(FOLLOWER)
    node.send_and_run("get", 1, "/k")
    node.receive_from_consensus(local.ReadReady(FIRST_READ_INDEX_ID, 2))
    node.commit(NOOP)
    assert not node.kv.ready
    assert node.peek(OpenPort) == []
    assert node.replies(1)[0][0] == NoLeader.code
    node.commit(put(2, "/k"))
    assert node.kv.ready
    assert node.peek(OpenPort)
    node.send_and_run("get", 2, "/k")
    assert node.replies(2)[0][2][1] == b"v"


def test_stale_read_needs_no_leader_after_restart(node):
    """A stale read waits only for the entries that the node itself had recorded as committed."""
    node.receive_from_consensus(FOLLOWER._replace(leader_id=0, commit_index=2))
    node.commit(NOOP)
    node.send_and_run("get", 1, "/k", consistency="stale")
    assert node.replies(1)[0][0] == NoLeader.code, "an acknowledged write is missing"
    node.commit(put(2, "/k"))
    node.send_and_run("get", 2, "/k", consistency="stale")
    assert node.replies(2)[0][2][1] == b"v"
    node.send_and_run("get", 3, "/k")
    assert node.replies(3)[0][0] == NoLeader.code


def test_startup_read_index_is_retried_only_with_leader(node):
    node.now += 500
    node.tick()
    assert node.pop_sent(local.ReadIndex) == []
    node.receive_from_consensus(FOLLOWER)
    assert len(node.pop_sent(local.ReadIndex)) == 1
    node.receive_from_consensus(local.ReadReady(FIRST_READ_INDEX_ID, -1))
    for _ in ("no leader has confirmed it", "the reply was lost"):
        node.now = node.kv.next_timer()
        node.tick()
        assert len(node.pop_sent(local.ReadIndex)) == 1
    node.receive_from_consensus(FOLLOWER._replace(leader_id=0), local.ReadReady(FIRST_READ_INDEX_ID, -1))
    node.now += 1_000
    node.tick()
    assert node.pop_sent(local.ReadIndex) == []
    node.receive_from_consensus(FOLLOWER)
    (request,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(request.id, 1))
    assert not node.kv.ready
    node.commit(NOOP)
    assert node.kv.ready


def test_leaderless_node_opens_client_port_and_returns_no_leader_errors(node):
    assert node.peek(OpenPort) == []
    node.now += Config().election_max_ms
    node.tick()
    assert node.peek(OpenPort)
    node.send_and_run("get", 1, "/k")
    node.send_and_run("watch_poll", 2, "/", 0, 0)
    node.send_and_run("put", 3, "/k", b"v")
    assert [node.replies(request_id)[0][0] for request_id in (1, 2, 3)] == [NoLeader.code] * 3
    assert not node.kv.ready


def test_long_replay_reports_progress(node, monkeypatch):
    """Otherwise the watchdog would kill the process, and kill it again at the same entry after every restart."""
    reports = []
    times = iter(range(0, 1_000 * APPLY_PROGRESS_INTERVAL_NS, APPLY_PROGRESS_INTERVAL_NS // 4))
    monkeypatch.setattr(node.kv, "_stopwatch", lambda: next(times))
    monkeypatch.setattr(node.kv.snapshots.files, "report_progress", lambda: reports.append(node.machine.applied_index))
    node.commit(NOOP, *[put(index, "/k") for index in range(2, 15)])
    assert reports == [4, 8, 12]


def test_applying_large_entry_reports_progress_to_watchdog(node, monkeypatch):
    """This also holds for the first entry after a start, and for a state loaded from a snapshot."""
    monkeypatch.setattr(history, "PROGRESS_INTERVAL_KEYS", 2)
    reports = []
    times = iter(range(0, 1_000 * APPLY_PROGRESS_INTERVAL_NS, APPLY_PROGRESS_INTERVAL_NS // 4))
    monkeypatch.setattr(node.kv, "_stopwatch", lambda: next(times))
    node.commit(NOOP, *[put(index, f"/k{index}") for index in range(2, 26)])
    monkeypatch.setattr(
        node.kv.snapshots.files, "report_progress", lambda: reports.append(len(node.machine.history.records))
    )
    node.commit(batch(26, payload("delete_prefix", "/k")))
    assert reports == [16, 8, 0]


def test_client_messages_are_buffered_during_long_apply(node):
    """Buffered requests are served in order in the next iteration, which follows immediately.

    Excess messages stay with the sender.
    """
    node.receive_from_consensus(FOLLOWER, local.ReadReady(FIRST_READ_INDEX_ID, 0))
    unread_messages = [
        FromClient(ENVELOPE, pack_request("get", request_id, "/k", consistency="session")) for request_id in (1, 2)
    ]
    node.kv.postpone(lambda: (unread_messages.pop(0),) if unread_messages else None)
    assert not unread_messages
    assert node.kv.next_timer() <= node.now
    node.send("put", 3, "/k", b"v")
    node.tick()
    assert node.pop_sent(local.Propose)
    assert [reply[0] for request_id in (1, 2) for reply in node.replies(request_id)] == [0, 0]
    large_message = FromClient(ENVELOPE, b"x" * (node.kv.replica.config.waiting_max_bytes // 2))
    received = []
    node.kv.postpone(lambda: received.append(1) or (large_message,))
    assert len(received) == 2


def test_transactions_with_range_reads_are_batched_into_several_log_entries(node):
    """An entry is applied without interruption on every replica."""
    node.receive_from_consensus(FOLLOWER, local.ReadReady(FIRST_READ_INDEX_ID, 0))
    batch_bytes = node.kv.replica.config.batch_max_bytes
    for steps, fits_one_entry in (((("get", "/a"),), True), ((("range", "/"),), False)):
        for request_id in range(2 * batch_bytes // (BYTES_PER_WORK * MIN_VISITED_RECORDS_ESTIMATE)):
            node.send("txn", request_id + 1, (), steps)
        node.tick()
        assert (len(node.pop_sent(local.Propose)) == 1) is fits_one_entry


def test_serving_requests_creates_no_reference_cycles():
    """Only the garbage collector could free cycles, and it skips objects that have survived two collections."""
    node = SteppedNode()

    def serve(iteration):
        key, lease = f"/k{iteration}", node.call("lease_grant", 60_000)[2]
        steps = ("put", key, b"2"), ("get", key), ("range", "/", None, False), ("allocate_id", "n", 1)
        node.call("put", key, b"1", True, lease)
        assert node.call("txn", (("value", key, b"1"),), steps, (("delete", key),))[2]
        node.call("txn", (("exists", key, False),), (), (("delete_prefix", "/k"),))
        assert node.call("get", "no/such/operation", 1, 2, 3)[0] != 0
        node.call("range", "/", None, None, 10)
        node.call("lease_revoke", lease)

    serve(0)
    gc.collect()
    gc.disable()
    try:
        for iteration in range(1, 10):
            serve(iteration)
        assert gc.collect() == 0
    finally:
        gc.enable()


def test_startup_read_index_of_failed_leader_is_replaced(node):
    node.receive_from_consensus(FOLLOWER)
    (first_request,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(first_request.id, 5), FOLLOWER._replace(term=2))
    (second_request,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(first_request.id, 5), local.ReadReady(second_request.id, 1))
    node.commit(NOOP)
    assert node.kv.ready
