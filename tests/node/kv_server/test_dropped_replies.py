"""A client learns of each response that its full send queue has dropped."""

import pytest

from danube_raft.errors import Overloaded, Uncertain
from danube_raft.node.handler import CLIENTS, ClientQueueFull
from danube_raft.node.kv_server.clients.dropped_replies import REPORT_INTERVAL_MS
from danube_raft.wire import codec
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from tests.support.stepped.stepped_node import ENVELOPE, SteppedNode


def drop_replies(node):
    """Drop all replies but the error that closes a watch, whose loss must be reported in the same iteration."""
    body = b"".join(codec.pack(reply) for reply in node.replies.pop(ENVELOPE) if reply[2] != Overloaded.code)
    node.kv.receive(CLIENTS, ClientQueueFull(ENVELOPE[0], [(ENVELOPE, body)]), node.now)
    node.advance(REPORT_INTERVAL_MS)


@pytest.mark.parametrize("drop_count", [1, 3])
def test_dropped_responses_of_requests_but_not_of_streams_become_uncertain(drop_count):
    node = SteppedNode()
    node.call("put", "/k", b"v")
    request_ids = [node.send("get", "/k"), node.send("put", "/k", b"w")]
    node.send("watch", ("/",))
    node.send("watch_heartbeat")
    node.advance(1_000)
    assert {reply[2] for reply in node.replies[ENVELOPE]} == {0}
    for _ in range(drop_count):
        drop_replies(node)
    node.advance(2_000)
    assert [reply[1] for reply in node.replies[ENVELOPE] if reply[2] == Uncertain.code] == request_ids


def test_reports_end_if_the_client_never_reads():
    node = SteppedNode()
    node.send("get", "/k")
    node.settle()
    for _ in range(MAX_REQUEST_DURATION_MS // REPORT_INTERVAL_MS + 1):
        assert node.replies[ENVELOPE]
        drop_replies(node)
    assert not node.replies.get(ENVELOPE)
