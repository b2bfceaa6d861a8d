"""Under any read load, the kv-server's event-loop iterations stay short and no client starves."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.errors import Overloaded, Timeout
from danube_raft.node.handler import CLIENTS, KV, ClientDisconnected, FromClient
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.wire.client import pack_request
from tests.support.stepped.stepped_kv import SteppedKv
from tests.support.stepped.stepped_node import ENVELOPE, SteppedNode

OTHER_ENVELOPE = (b"other", b"")


def pack_session_read(*arguments, **header):
    """A linearizable read would reach the queue only after its round."""
    return pack_request(*arguments, consistency="session", **header)


def node_with_keys(records, size=10, **settings):
    node = SteppedNode(replace(Config(), **settings))
    for number in range(records):
        node.call("put", f"/k{number:04}", b"v" * size)
    return node


def send_body(node, envelope, *requests):
    node.kv.receive(CLIENTS, FromClient(envelope, b"".join(requests)), node.now)


def iterations_until_idle(node):
    initial_iterations = node.kv.replica.iterations
    node.settle()
    return node.kv.replica.iterations - initial_iterations


def test_rejected_transactions_consume_read_budget_of_loop_iteration(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    for number in (1, 2):
        node.send("read_txn", number, (), (("range", "/", None, False, None, None, 99),))
    assert node.kv.reads.report()["reads_pending"] == 1


def test_overloaded_node_serves_reads_while_their_responses_can_still_arrive():
    node = node_with_keys(1, size=30_000, turn_reply_max_bytes=1 << 16)
    slack_ms = []
    for _ in range(300):
        node.now += 2
        send_body(node, ENVELOPE, *[pack_session_read("get", node.now + 200, "/k0000", timeout_ms=200)] * 10)
        node.step(KV)
        slack_ms += [reply[1] - node.now for reply in node.replies.pop(ENVELOPE) if reply[2] == 0]
    assert len(slack_ms) >= 300
    assert min(slack_ms) >= 20


def test_reads_beyond_budget_are_deferred_in_order():
    """A rejection would not help, because the retries would be rejected too."""
    node = node_with_keys(1, size=300_000, turn_reply_max_bytes=1 << 20)
    send_body(node, ENVELOPE, *[pack_session_read("get", number, "/k0000") for number in range(50)])
    assert iterations_until_idle(node) >= 25
    assert [reply[1:3] for reply in node.replies.pop(ENVELOPE)] == [(number, 0) for number in range(50)]


@pytest.mark.parametrize(
    ("op", "arguments"),
    [("txn", ((), (("get", "/k0000"),))), ("compare_and_swap", ("/k0000", b"other", b""))],
)
def test_large_write_responses_are_deferred_in_order(op, arguments):
    """Otherwise one frame of small requests could make a node encode a gigabyte at once."""
    node = node_with_keys(1, size=300_000, turn_reply_max_bytes=1 << 20)
    send_body(node, ENVELOPE, *[pack_session_read(op, number, *arguments) for number in range(50)])
    assert iterations_until_idle(node) >= 25
    assert [reply[1:3] for reply in node.replies.pop(ENVELOPE)] == [(number, 0) for number in range(50)]


def test_deferred_write_responses_are_bounded():
    """A write completes when it is applied.

    If only writes were counted, responses could pile up behind a slow reader.
    """
    node = node_with_keys(1, size=300_000, turn_reply_max_bytes=1 << 20, waiting_max_commands=40)
    request = pack_session_read("txn", 1, (), (("get", "/k0000"),))
    pending_counts = []
    for _ in range(20):
        send_body(node, ENVELOPE, *[request] * 5)
        for name in node.handlers:
            node.step(name)
        pending_counts.append(node.kv.report(node.now)["reads_pending"])
    node.settle()
    assert 5 < max(pending_counts) < 25
    assert {reply[2] for reply in node.replies.pop(ENVELOPE)} == {0, Overloaded.code}


def test_completed_write_does_not_count_as_pending_read():
    """Otherwise one transaction would make the node reject all later transactions of its connection for seconds."""
    node = node_with_keys(1, waiting_max_commands=2)
    for _ in range(3):
        send_body(node, ENVELOPE, pack_session_read("txn", 1, (), (("get", "/k0000"),)))
        node.settle()
    assert [reply[2] for reply in node.replies.pop(ENVELOPE)] == [0, 0, 0]


def test_single_read_overtakes_backlog_of_another_client():
    node = node_with_keys(100, turn_work_max=500)
    send_body(node, ENVELOPE, *[pack_session_read("range", number, "/") for number in range(50)])
    send_body(node, OTHER_ENVELOPE, pack_session_read("get", 1, "/k0001"))
    for _ in range(2):
        node.step(KV)
    assert [reply[1:3] for reply in node.replies[OTHER_ENVELOPE]] == [(1, 0)]
    assert len(node.replies[ENVELOPE]) < 10
    node.settle()
    assert len(node.replies[ENVELOPE]) == 50


@pytest.mark.parametrize(("get_count", "range_count"), [(0, 60), (500, 100)])
def test_scans_end_an_iteration_early_unless_it_is_long_anyway(get_count, range_count):
    node = node_with_keys(100)
    send_body(node, ENVELOPE, *[pack_session_read("get", number, "/k0000") for number in range(get_count)])
    send_body(node, OTHER_ENVELOPE, *[pack_session_read("range", number, "/") for number in range(100)])
    node.step(KV)
    assert len(node.replies[OTHER_ENVELOPE]) == range_count


def test_first_get_overtakes_the_first_scans_of_many_connections():
    node = node_with_keys(100, turn_work_max=500)
    for number in range(50):
        send_body(node, (b"%d" % number, b""), pack_session_read("range", 1, "/"))
    send_body(node, OTHER_ENVELOPE, pack_session_read("get", 1, "/k0001"))
    for _ in range(2):
        node.step(KV)
    assert OTHER_ENVELOPE in node.replies


def test_users_get_equal_shares_and_divide_them_among_connections():
    node, served = node_with_keys(0), []
    read_queue = node.kv._read_queue
    senders = [("many", number) for number in range(10) for _ in range(50)] + [("one", 10)] * 50 + [("many", 11)]
    for key, number in senders:
        request = ClientRequest((1, "get", *[None] * 7), (b"%d" % number, b""), 10, 0, user=key, connection=number)
        read_queue.add(request, lambda request, _: served.append(int(request.envelope[0])))
    node.settle()
    assert served[:40].count(10) == 20
    assert 11 in served[:24]


def test_queued_reads_of_closed_connection_are_dropped():
    """Otherwise a client that opens and closes connections could use up the budget of every iteration."""
    node = node_with_keys(100, turn_work_max=500)
    requests = [pack_session_read("range", number, "/") for number in range(50)]
    send_body(node, ENVELOPE, *requests)
    node.kv.receive(CLIENTS, ClientDisconnected(ENVELOPE[0]), node.now)
    assert iterations_until_idle(node) < 5
    send_body(node, ENVELOPE, *requests)
    node.replies.clear()
    node.settle()
    assert len(node.replies[ENVELOPE]) == 50


@pytest.mark.slow
def test_long_scan_at_past_revision_spans_several_loop_iterations():
    """The read has to skip ten thousand keys that did not exist at that revision."""
    node = node_with_keys(1, turn_work_max=10_000)
    revision = node.machine.revision
    for start in range(0, 21_000, 500):
        numbers = range(start, start + 500)
        send_body(node, ENVELOPE, *[pack_session_read("put", number, f"/a{number:05}", b"") for number in numbers])
        node.settle()
    node.replies.clear()
    send_body(node, ENVELOPE, pack_session_read("range", 1, "/", None, None, revision))
    iterations = 0
    while not node.replies.get(ENVELOPE):
        node.step(KV)
        iterations += 1
    assert iterations == 3
    ((_, _, status, *_, records, token, page_revision, count),) = node.replies[ENVELOPE]
    assert (status, [record[0] for record in records], token, page_revision, count) == (
        0,
        ["/k0000"],
        None,
        revision,
        1,
    )


def test_queued_read_times_out_at_deadline():
    node = node_with_keys(100, turn_work_max=100)
    send_body(node, ENVELOPE, *[pack_session_read("range", number, "/", timeout_ms=100) for number in range(10)])
    node.step(KV)
    node.now += 200
    node.settle()
    codes = [reply[2] for reply in node.replies[ENVELOPE]]
    assert codes[0] == 0
    assert codes[-1] == Timeout.code


def test_one_client_is_limited_to_quarter_of_read_queue():
    node = node_with_keys(100, turn_work_max=100, waiting_max_commands=40)
    send_body(node, ENVELOPE, *[pack_session_read("range", number, "/") for number in range(20)])
    send_body(node, OTHER_ENVELOPE, *[pack_session_read("range", number, "/") for number in range(5)])
    node.settle()
    assert [reply[2] for reply in node.replies[ENVELOPE]].count(Overloaded.code) == 9
    assert [reply[2] for reply in node.replies[OTHER_ENVELOPE]] == [0] * 5


def test_watch_polls_count_against_per_iteration_read_budget():
    node = node_with_keys(100, turn_work_max=1_000)
    send_body(node, ENVELOPE, *[pack_session_read("watch_poll", number, "/none", 1) for number in range(50)])
    assert iterations_until_idle(node) >= 10
    assert [reply[2] for reply in node.replies[ENVELOPE]] == [0] * 50


def test_concurrent_admin_queries_share_one_consensus_request():
    """If each response scanned all pending requests, 10,000 of them would stall the node for seconds."""
    node = node_with_keys(0)
    for op, message_name in (("status", "StatusRequest"), ("members", "LeaderRequest")):
        node.sent.clear()
        node.replies.clear()
        send_body(node, ENVELOPE, *[pack_session_read(op, number) for number in range(1_000)])
        node.settle()
        assert [reply[2] for reply in node.replies[ENVELOPE]] == [0] * 1_000
        assert {kind.__name__: count for kind, count in node.sent.items()}[message_name] == 1


def test_owners_are_counted_once_while_reads_move_between_queues():
    node, rng = node_with_keys(0, waiting_max_commands=40, turn_work_max=100), random.Random(0)
    limit = node.kv._read_queue.limit

    def send_reads(count):
        for _ in range(count):
            request = pack_request("get", 1, "/k", consistency=rng.choice(("stale", "linearizable")))
            send_body(node, (b"%d" % rng.randrange(9), b""), request)

    send_reads(30)
    usage = limit.usage_by_owner
    for _ in range(20):
        node.step(KV)
        send_reads(5)
        assert limit.usage_by_owner is usage
        owners = Counter(request.owner for queue in limit.queues for request in queue.waiters())
        assert {owner: count for owner, (count, _) in usage.items()} == owners
    node.settle()
    assert not limit.usage_by_owner
