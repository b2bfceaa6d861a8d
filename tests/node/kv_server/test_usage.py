"""`usage`: load statistics by client and prefix, collected in bounded tables and only while a client polls them."""

import sys
from random import Random

import pytest
from authenticated_kv import ADMIN, AuthenticatedKv
from stepped_node import SteppedNode

from danube_raft.errors import LeaseExists, PermissionDenied
from danube_raft.kv import limits
from danube_raft.node.handler import CLIENTS, SUPERUSER, Credentials, FromClient, pack_caller
from danube_raft.node.kv_server import usage
from danube_raft.node.kv_server.admin import USAGE_IDLE_MS
from danube_raft.node.supervisor.backups import BACKUP_LEASE_ID
from danube_raft.wire.client import pack_request


def host(name):
    """The envelope of a client of the etcd port."""
    return b"etcd", pack_caller(b"", name.encode()), b""


def look(node):
    status, _, found = node.call("usage")
    assert status == 0
    return found


def rows(found, table, *figures):
    name = "host" if table == "clients" else "prefix"
    return {row[name]: tuple(row[figure] for figure in figures) for row in found[table]}


@pytest.fixture
def node():
    """A node that is collecting statistics."""
    node = SteppedNode()
    assert look(node)["clients"] == ()
    return node


def test_load_is_counted_by_client_and_by_prefix(node):
    for number in range(3):
        node.send("put", f"/topics/a/{number}", bytes(1_000), envelope=host("writer"))
    node.settle()
    node.send("get", "/topics/a/0", envelope=host("reader"))
    node.send("get", "/brokers/1", 1_000_000, envelope=host("reader"))
    node.send("range", "", envelope=host("scanner"))
    node.send("watch", "/topics/", envelope=host("watcher"))
    node.settle()
    found, figures = look(node), ("requests", "writes", "errors", "watches")
    assert rows(found, "clients", *figures) == {
        "writer": (3, 3, 0, 0),
        "reader": (2, 0, 1, 0),
        "scanner": (1, 0, 0, 0),
        "watcher": (1, 0, 0, 1),
    }
    assert rows(found, "prefixes", *figures) == {
        "/topics/a/": (4, 3, 0, 0),
        "/brokers/": (1, 0, 1, 0),
        usage.ALL_KEYS: (1, 0, 0, 0),
        "/topics/": (1, 0, 0, 1),
    }
    sizes = rows(found, "clients", "received_bytes", "sent_bytes")
    assert 3_000 < sizes["writer"][0] < 3_300
    assert 3_000 < sizes["scanner"][1] < 3_300


def test_looking_is_no_load(node):
    node.call("get", "/a")
    assert look(node)["clients"] == look(node)["clients"]


def test_a_late_answer_counts_when_it_leaves_and_waiting_is_not_slow(node):
    node.send("watch_poll", "/topics/", node.machine.revision, 60_000, envelope=host("poller"), timeout_ms=60_000)
    node.advance(3 * usage.WINDOW_MS)
    node.call("put", "/topics/a/1", bytes(1_000))
    found = look(node)
    requests, sent_bytes = rows(found, "prefixes", "requests", "sent_bytes")["/topics/"]
    assert (requests, sent_bytes > 1_000) == (0, True)
    assert [(each["op"], each["key"]) for each in found["slowest"]] == [("put", "/topics/a/1")]


def test_the_tables_are_bounded_and_their_sums_are_right(node, monkeypatch):
    for limit, value in (("ROWS_MAX", 10), ("REPORTED_ROWS", 2), ("CONNECTIONS_MAX", 50), ("WEIGHT_MAX", 1)):
        monkeypatch.setattr(usage, limit, value)
    for number in range(200):
        node.send("get", f"/{number}/a/b", envelope=host(f"host{number}"))
    node.settle()
    counting = node.kv.replica.replies.usage
    assert len(counting._window.clients) == len(counting._window.prefixes) == 2 * 10 + 1
    assert len(counting._senders) <= 50
    found = look(node)
    for table in ("clients", "prefixes"):
        assert len(found[table]) <= 3 * 2 + 1
        assert sum(row["requests"] for row in found[table]) == 200
    assert len(found["slowest"]) == usage.SLOWEST_COUNT


def test_no_envelope_is_kept(node):
    """A client chooses its middle frame, which may have megabytes."""
    frame = bytes(1_000)
    before = sys.getrefcount(frame)
    node.send("get", "/a", envelope=(b"client", frame, b""))
    node.settle()
    node.replies.clear()
    assert sys.getrefcount(frame) == before


def test_the_node_stops_counting_when_nobody_looks(node):
    node.advance(USAGE_IDLE_MS - 1)
    assert node.kv.replica.replies.usage is not None
    node.advance(1)
    node.call("get", "/a")
    assert node.kv.replica.replies.usage is None
    assert look(node)["clients"] == ()


def test_only_admins_look_and_no_user_passes_for_another_host(tmp_path):
    node = AuthenticatedKv(tmp_path)
    key = node.add_user("billing", write=("*",))
    for number, op in enumerate(("usage", "diagnostics"), 1):
        node.send_and_run(op, number, key=key)
        assert node.replies(number)[0][0] == PermissionDenied.code
    assert node.kv.replica.replies.usage is None
    node.send_and_run("usage", 3, key=ADMIN)
    node.receive(CLIENTS, FromClient(host("innocent"), pack_request("get", 4, "/a"), key))
    own = node.kv.replica.identity.key
    certified = b"etcd", pack_caller(Credentials(False, name=b"billing").pack(), b"host7"), b""
    node.receive(CLIENTS, FromClient(certified, pack_request("get", 5, "/a"), own))
    node.send_and_run("usage", 6, key=ADMIN)
    found = node.replies(6)[0][2]
    assert rows(found, "clients", "user", "is_etcd") == {
        "": ("billing (host)", False),
        "host7": ("billing", True),
    }


def test_losing_the_race_for_the_backup_lease_is_not_an_error(node):
    node.machine.feature_level = limits.FEATURE_LEVEL
    scheduler = b"backups", pack_caller(SUPERUSER), b""
    for envelope in (scheduler, scheduler, host("client")):
        node.send("lease_grant", 60_000, BACKUP_LEASE_ID, envelope=envelope)
    node.settle()
    assert [reply[2] for reply in node.replies[scheduler]] == [0, LeaseExists.code]
    assert node.kv.report(node.now)["request_errors"] == {"LeaseExists": 1}
    assert rows(look(node), "clients", "errors") == {"": (0,), "client": (1,)}


# ---------------------------------------------------------------- sampling


def test_counts_are_exact_at_a_low_rate_also_after_a_burst(node):
    for _ in range(2_000):
        node.send("get", "/burst/a")
    for _ in range(3):
        node.advance(usage.PERIOD_MS)
        for number in range(15):
            node.send("get", f"/{number}/a")
    counts = rows(look(node), "prefixes", "requests")
    assert [counts[f"/{number}/"] for number in range(15)] == [(3,)] * 15
    assert abs(counts["/burst/"][0] - 2_000) < usage.WEIGHT_MAX


@pytest.mark.parametrize("period", [2, 3, 16, usage.WEIGHT_MAX - 1, usage.WEIGHT_MAX, 2 * usage.WEIGHT_MAX])
def test_every_position_of_a_periodic_pattern_gets_its_share(period):
    weights, sums = usage.sample_weights(Random(period)), [0] * period
    rounds = 10_000
    for _ in range(rounds):
        for position in range(period):
            sums[position] += next(weights)
    # A sum has a standard deviation of at most 8 % of `rounds`.
    assert all(abs(each - rounds) < 0.32 * rounds for each in sums)
    assert abs(sum(sums) - rounds * period) < usage.WEIGHT_MAX


def test_a_high_rate_is_estimated_and_rare_errors_and_large_messages_are_exact(node):
    for number in range(4_000):
        node.send("put", "/hot/a" if number % 4 else "/warm/a", bytes(100), envelope=host("writer"))
        if number % 1_000 == 999:
            node.send("put", "/large/a", bytes(usage.LARGE_BYTES), envelope=host("uploader"))
            node.settle()
            node.send("get", "/large/a", envelope=host("downloader"))
            node.send("get", "/future/a", 1_000_000, envelope=host("mistaken"))
    found = look(node)
    prefixes = rows(found, "prefixes", "requests", "writes", "received_bytes")
    assert prefixes["/hot/"] == pytest.approx((3_000, 3_000, 3_000 * 125), rel=0.2)
    assert prefixes["/warm/"] == pytest.approx((1_000, 1_000, 1_000 * 125), rel=0.4)
    clients = rows(found, "clients", "writes", "errors", "sent_bytes")
    assert clients["uploader"][0] == clients["mistaken"][1] == 4
    assert clients["downloader"][2] == pytest.approx(4 * usage.LARGE_BYTES, rel=0.01)


def calls_for_puts(node, count):
    """The number of function calls that the kv-server and its peers make for `count` puts, in batches of 50 at 10,000 per second."""
    calls = 0

    def on_event(_frame, event, _argument):
        nonlocal calls
        calls += event in ("call", "c_call")

    for first in range(0, count, 50):
        for number in range(first, first + 50):
            node.send("put", f"/topics/{number % 50}/a", b"v", envelope=(b"%d" % (number % 300), b""))
        before = sys.getprofile()
        sys.setprofile(on_event)
        try:
            node.advance(5)
        finally:
            sys.setprofile(before)
    return calls


def test_counting_adds_few_function_calls_to_a_put(node):
    """Drawing the two weights and measuring the response are three cheap calls. The samples add the rest."""
    count = 5_000
    assert calls_for_puts(node, count) - calls_for_puts(SteppedNode(), count) < 6 * count
