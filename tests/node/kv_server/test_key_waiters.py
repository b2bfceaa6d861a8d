"""Polls and lock requests are woken only by changes to their own keys."""

import pytest

from danube_raft.errors import Compacted
from danube_raft.node.kv_server.data import key_waiters
from tests.support.stepped.stepped_node import SteppedNode
from tests.support.suite.line_counter import count_executed_lines


def start_poll(node, prefix):
    request = node.send("watch_poll", prefix, node.kv.replica.machine.revision, 5_000)
    node.settle()
    return request


def poll_result(node, request):
    """(status, keys of the events, revision for the next poll)"""
    (reply,) = node.pop_replies(request)
    return reply[2], [event[1][0] for event in reply[7]], reply[8]


@pytest.mark.parametrize("max_events", [0, 100])
def test_watch_poll_ignores_compacted_events_of_other_keys(monkeypatch, max_events):
    monkeypatch.setattr(key_waiters, "MAX_EVENT_LOOKUPS", max_events)
    node = SteppedNode()
    matching_poll, idle_poll = start_poll(node, ("/a", "/c")), start_poll(node, "/idle")
    for _ in range(3):
        node.call("put", "/b", b"")
    node.call("compact", node.kv.replica.machine.revision)
    assert node.pop_replies(matching_poll) == []
    node.call("put", "/c/1", b"")
    node.settle()
    revision = node.kv.replica.machine.revision
    assert poll_result(node, matching_poll) == (0, ["/c/1"], revision)
    node.advance(5_000)
    assert poll_result(node, idle_poll) == (0, [], revision)


def test_watch_poll_fails_if_its_event_is_compacted_in_same_batch():
    node = SteppedNode()
    poll = start_poll(node, "/a")
    node.call("put", "/other", b"")  # The first entry retries all polls, to check their permissions.
    node.send("put", "/a", b"")
    node.send("compact", node.kv.replica.machine.revision + 1)
    node.settle()
    assert [reply[2] for reply in node.pop_replies(poll)] == [Compacted.code]


def test_cpu_work_per_write_is_independent_of_unrelated_watch_polls():
    def count_lines_run(size):
        node = SteppedNode()
        for number in range(size):
            node.send("watch_poll", f"/p/{number:04d}", node.kv.replica.machine.revision, 5_000)
        node.settle()
        node.call("put", "/warm", b"")
        return count_executed_lines(lambda: node.call("put", "/p/0001", b""))

    assert count_lines_run(300) < 1.2 * count_lines_run(30)


def test_cpu_work_of_unlock_is_independent_of_waiters_on_other_locks():
    def count_lines_run(size):
        node = SteppedNode()
        for lease in (1, 2):
            node.call("lease_grant", 60_000)
            requests = [node.send("lock", f"/locks/{number:04d}", lease, 10_000) for number in range(size)]
            node.settle()
        lines = count_executed_lines(lambda: (node.call("delete", "/locks/0000/1"), node.settle()))
        assert [len(node.pop_replies(request)) for request in requests[:2]] == [1, 0]
        return lines

    assert count_lines_run(300) < 1.2 * count_lines_run(30)


@pytest.mark.slow
@pytest.mark.parametrize(
    "operation",
    [
        ("put", "/new", b"", False, 1), ("get", "/k/0001"), ("delete", "/k/0001"), ("range", "/k/", 5),
        ("range", "/k/", None, None, None, False, True), ("range", "/k/", 5, None, 20), ("delete_prefix", "/k/0001"),
        ("lease_grant", 1_000), ("lease_keep_alive", (1,)), ("lease_time_to_live", 1, True), ("lease_revoke", 1),
        ("lock", "/lock", 1), ("watch_poll", "/k/0001", 1, 0),
    ],
    ids=lambda operation: operation[0],
)  # fmt: skip
def test_cpu_work_per_operation_is_independent_of_store_size(operation):
    def count_lines_run(size):
        node = SteppedNode()
        for number in range(size):
            node.send("lease_grant", 60_000)
            node.send("put", f"/k/{number:04d}", b"", False, number + 1)
            node.send("watch", f"/k/{number:04d}", None, 1 << 20)
        node.settle()
        # The first reader of past events sorts the index.
        node.call("watch_poll", "/k/0002", 1, 0)
        return count_executed_lines(lambda: node.call(*operation))

    assert count_lines_run(400) < 1.3 * count_lines_run(40)
