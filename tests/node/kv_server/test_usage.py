"""`usage`: load statistics by client and prefix, collected in bounded tables and only while a client polls them."""

import sys
from random import Random

import pytest

from danube_raft.errors import LeaseExists, PermissionDenied
from danube_raft.kv import limits
from danube_raft.node.handler import CLIENTS, INTERNAL_IDENTITY_PREFIX, SUPERUSER, Credentials, FromClient, pack_caller
from danube_raft.node.kv_server.clients import usage
from danube_raft.node.kv_server.reports.usage_service import USAGE_IDLE_TIMEOUT_MS
from danube_raft.wire.client import pack_request
from danube_raft.wire.limits import BACKUP_LEASE_ID, FIRST_MONITORING_REQUEST_ID
from tests.support.stepped.authenticated_kv import ADMIN, AuthenticatedKv
from tests.support.stepped.stepped_node import SteppedNode
from tests.support.suite.paused_collector import paused_collector


def etcd_envelope(name):
    """The envelope of a client of the etcd port."""
    return INTERNAL_IDENTITY_PREFIX, pack_caller(b"", name.encode()), b""


def read_usage(node):
    status, _, report = node.call("usage")
    assert status == 0
    return report


def table_rows(report, table, *columns):
    name = "host" if table == "clients" else "prefix"
    return {row[name]: tuple(row[column] for column in columns) for row in report[table]}


@pytest.fixture
def node():
    """A node that is collecting statistics."""
    node = SteppedNode()
    assert read_usage(node)["clients"] == ()
    return node


def test_load_is_counted_by_client_and_by_prefix(node):
    for number in range(3):
        node.send("put", f"/topics/a/{number}", bytes(1_000), envelope=etcd_envelope("writer"))
    node.settle()
    node.send("get", "/topics/a/0", envelope=etcd_envelope("reader"))
    node.send("get", "/brokers/1", 1_000_000, envelope=etcd_envelope("reader"))
    node.send("range", "", envelope=etcd_envelope("scanner"))
    node.send("watch", "/topics/", envelope=etcd_envelope("watcher"))
    node.settle()
    report, columns = read_usage(node), ("requests", "writes", "errors", "watches")
    assert table_rows(report, "clients", *columns) == {
        "writer": (3, 3, 0, 0),
        "reader": (2, 0, 1, 0),
        "scanner": (1, 0, 0, 0),
        "watcher": (1, 0, 0, 1),
    }
    assert table_rows(report, "prefixes", *columns) == {
        "/topics/a/": (4, 3, 0, 0),
        "/brokers/": (1, 0, 1, 0),
        usage.ALL_KEYS_ROW: (1, 0, 0, 0),
        "/topics/": (1, 0, 0, 1),
    }
    sizes = table_rows(report, "clients", "received_bytes", "sent_bytes")
    assert 3_000 < sizes["writer"][0] < 3_300
    assert 3_000 < sizes["scanner"][1] < 3_300


def test_usage_requests_are_not_counted(node):
    node.call("get", "/a")
    assert read_usage(node)["clients"] == read_usage(node)["clients"]


def test_polling_is_neither_load_nor_part_of_the_request_rate(node):
    def count_sampled_requests():
        node.advance(6_000)
        node.call("status")  # takes a sample
        return sum(row[1] for row in node.call("diagnostics")[2]["requests"])

    count_before = count_sampled_requests()
    for op in ("status", "members", "member_history", "whoami", "diagnostics"):
        node.call(op)
    assert read_usage(node)["clients"] == ()
    node.call("get", "/a")
    assert count_sampled_requests() == count_before + 1


def test_monitoring_request_id_hides_reads_but_not_writes(node):
    node._next_request = FIRST_MONITORING_REQUEST_ID
    for request in (("get", "/a/1"), ("watch", "/b/"), ("lease_list",), ("put", "/c/1", b"1")):
        node.send(*request)
    node.settle()
    assert table_rows(read_usage(node), "prefixes", "requests", "writes", "watches") == {"/c/": (1, 1, 0)}


def test_long_poll_is_counted_on_response_and_not_ranked_slow(node):
    node.send(
        "watch_poll", "/topics/", node.machine.revision, 60_000, envelope=etcd_envelope("poller"), timeout_ms=60_000
    )
    node.advance(3 * usage.WINDOW_MS)
    node.call("put", "/topics/a/1", bytes(1_000))
    report = read_usage(node)
    requests, sent_bytes = table_rows(report, "prefixes", "requests", "sent_bytes")["/topics/"]
    assert (requests, sent_bytes > 1_000) == (0, True)
    assert [(each["op"], each["key"]) for each in report["slowest"]] == [("put", "/topics/a/1")]


def test_usage_tables_are_bounded_and_totals_stay_correct(node, monkeypatch):
    for limit, value in (
        ("MAX_TABLE_ROWS", 10),
        ("REPORTED_ROWS", 2),
        ("MAX_CACHED_SENDERS", 50),
        ("MAX_SAMPLE_WEIGHT", 1),
    ):
        monkeypatch.setattr(usage, limit, value)
    for number in range(200):
        node.send("get", f"/{number}/a/b", envelope=etcd_envelope(f"host{number}"))
    node.settle()
    collector = node.kv.replica.replies.usage
    assert len(collector._window.clients) == len(collector._window.prefixes) == 2 * 10 + 1
    assert len(collector._senders) <= 50
    report = read_usage(node)
    for table in ("clients", "prefixes"):
        assert len(report[table]) <= 3 * 2 + 1
        assert sum(row["requests"] for row in report[table]) == 200
    assert len(report["slowest"]) == usage.MAX_SLOWEST_REQUESTS


def test_usage_statistics_keep_no_reference_to_message_envelope(node):
    """A client chooses its middle frame, which may have megabytes."""
    frame = bytes(1_000)
    initial_refcount = sys.getrefcount(frame)
    node.send("get", "/a", envelope=(b"client", frame, b""))
    node.settle()
    node.replies.clear()
    assert sys.getrefcount(frame) == initial_refcount


def test_usage_tracking_stops_when_statistics_are_no_longer_queried(node):
    node.advance(USAGE_IDLE_TIMEOUT_MS - 1)
    assert node.kv.replica.replies.usage is not None
    node.advance(1)
    node.call("get", "/a")
    assert node.kv.replica.replies.usage is None
    assert read_usage(node)["clients"] == ()


def test_usage_needs_admin_and_users_cannot_spoof_host(tmp_path):
    node = AuthenticatedKv(tmp_path)
    key = node.add_user("billing", write=("*",))
    for number, op in enumerate(("usage", "diagnostics"), 1):
        node.send_and_run(op, number, key=key)
        assert node.replies(number)[0][0] == PermissionDenied.code
    assert node.kv.replica.replies.usage is None
    node.send_and_run("usage", 3, key=ADMIN)
    node.receive(CLIENTS, FromClient((b"user", *etcd_envelope("innocent")[1:]), pack_request("get", 4, "/a"), key))
    node_key = node.kv.replica.identity.key
    certificate_envelope = (
        INTERNAL_IDENTITY_PREFIX,
        pack_caller(Credentials(False, name=b"billing").pack(), b"host7"),
        b"",
    )
    node.receive(CLIENTS, FromClient(certificate_envelope, pack_request("get", 5, "/a"), node_key))
    node.send_and_run("usage", 6, key=ADMIN)
    report = node.replies(6)[0][2]
    assert table_rows(report, "clients", "user", "is_etcd") == {
        "": ("billing (host)", False),
        "host7": ("billing", True),
    }


def test_backup_lease_conflict_is_not_counted_as_error(node):
    node.machine.feature_level = limits.FEATURE_LEVEL
    scheduler = b"backups", pack_caller(SUPERUSER), b""
    for envelope in (scheduler, scheduler, etcd_envelope("client")):
        node.send("lease_grant", 60_000, BACKUP_LEASE_ID, envelope=envelope)
    node.settle()
    assert [reply[2] for reply in node.replies[scheduler]] == [0, LeaseExists.code]
    assert node.kv.report(node.now)["request_errors"] == {"LeaseExists": 1}
    assert table_rows(read_usage(node), "clients", "errors") == {"": (0,), "client": (1,)}


# ---------------------------------------------------------------- sampling


def test_usage_counts_are_exact_at_low_request_rate_after_burst(node):
    for _ in range(2_000):
        node.send("get", "/burst/a")
    for _ in range(3):
        node.advance(usage.SAMPLING_PERIOD_MS)
        for number in range(15):
            node.send("get", f"/{number}/a")
    counts = table_rows(read_usage(node), "prefixes", "requests")
    assert [counts[f"/{number}/"] for number in range(15)] == [(3,)] * 15
    assert abs(counts["/burst/"][0] - 2_000) < usage.MAX_SAMPLE_WEIGHT


@pytest.mark.parametrize(
    "period", [2, 3, 16, usage.MAX_SAMPLE_WEIGHT - 1, usage.MAX_SAMPLE_WEIGHT, 2 * usage.MAX_SAMPLE_WEIGHT]
)
def test_sampling_is_unbiased_for_periodic_pattern(period):
    weights, sums = usage.sample_weights(Random(period)), [0] * period
    rounds = 10_000
    for _ in range(rounds):
        for position in range(period):
            sums[position] += next(weights)
    # A sum has a standard deviation of at most 8 % of `rounds`.
    assert all(abs(each - rounds) < 0.32 * rounds for each in sums)
    assert abs(sum(sums) - rounds * period) < usage.MAX_SAMPLE_WEIGHT


@pytest.mark.slow
def test_usage_sampling_counts_every_error_and_large_message(node):
    for number in range(4_000):
        node.send("put", "/hot/a" if number % 4 else "/warm/a", bytes(100), envelope=etcd_envelope("writer"))
        if number % 1_000 == 999:
            node.send("put", "/large/a", bytes(usage.LARGE_MESSAGE_BYTES), envelope=etcd_envelope("uploader"))
            node.settle()
            node.send("get", "/large/a", envelope=etcd_envelope("downloader"))
            node.send("get", "/future/a", 1_000_000, envelope=etcd_envelope("mistaken"))
    report = read_usage(node)
    prefixes = table_rows(report, "prefixes", "requests", "writes", "received_bytes")
    assert prefixes["/hot/"] == pytest.approx((3_000, 3_000, 3_000 * 125), rel=0.2)
    assert prefixes["/warm/"] == pytest.approx((1_000, 1_000, 1_000 * 125), rel=0.4)
    clients = table_rows(report, "clients", "writes", "errors", "sent_bytes")
    assert clients["uploader"][0] == clients["mistaken"][1] == 4
    assert clients["downloader"][2] == pytest.approx(4 * usage.LARGE_MESSAGE_BYTES, rel=0.01)


@paused_collector()
def count_calls_for_puts(node, count):
    """Count the node's function calls for `count` puts, sent in batches of 50 at 10,000 per second."""
    calls = 0

    def on_event(_frame, event, _argument):
        nonlocal calls
        calls += event in ("call", "c_call")

    for first in range(0, count, 50):
        for number in range(first, first + 50):
            node.send("put", f"/topics/{number % 50}/a", b"v", envelope=(b"%d" % (number % 300), b""))
        previous_profiler = sys.getprofile()
        sys.setprofile(on_event)
        try:
            node.advance(5)
        finally:
            sys.setprofile(previous_profiler)
    return calls


@pytest.mark.slow
def test_usage_counting_adds_few_function_calls_to_a_put(node):
    """Drawing the two weights and measuring the response are three cheap calls. The samples add the rest."""
    count = 5_000
    assert count_calls_for_puts(node, count) - count_calls_for_puts(SteppedNode(), count) < 7 * count
