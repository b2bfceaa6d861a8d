"""Both stores against a scripted node: operations, outcomes, threads and closing."""

import contextvars
import os
import signal
import threading

import pytest

from danube_raft import MetadataStore, MetaOptions, Revision, errors
from danube_raft.client.core import call
from danube_raft.wire import client as wire
from danube_raft.wire import limits
from tests.support.client.blocking_store import is_closed, set_timeout
from tests.support.client.fake_node import DISCONNECT, DROP, HOLD, MEMBER, OK, reject_with

DEAD_ENDPOINT = "127.0.0.1:1"


def test_values_are_stored_as_canonical_json(node, store):
    result = store.put("/a", {"b": [1, None], "a": "ü"})
    assert (result.revision, result.version, result.previous) == (2, 1, None)
    assert node.records["/a"][1] == '{"a":"ü","b":[1,null]}'.encode()
    record = store.get("/a")
    assert (record.value, record.version, record.mod_revision) == ({"a": "ü", "b": [1, None]}, 1, 2)
    assert store.get("/missing") is None


def test_raw_store_keeps_bytes_unchanged(node, open_store):
    with open_store(node.endpoint, raw=True) as store:
        store.put("/a", b"\xff\x00")
        assert store.get("/a").value == b"\xff\x00"
        with pytest.raises(errors.InvalidArgument, match="must be bytes"):
            store.put("/a", "text")


def test_non_json_value_is_rejected_on_write_and_read(node, store, open_store):
    for value in (float("nan"), {1, 2}, object()):
        with pytest.raises(errors.InvalidArgument, match="JSON"):
            store.put("/a", value)
    assert not node.requests
    with open_store(node.endpoint, raw=True) as raw_store:
        raw_store.put("/a", b"\xff")
    record = store.get("/a")
    with pytest.raises(errors.InvalidArgument, match="raw=True"):
        record.value  # noqa: B018 -- reading it is what raises


def test_put_with_prev_option_returns_previous_record(store):
    store.put("/a", 1)
    previous = store.put("/a", 2, prev=True).previous
    assert previous.value == 1
    assert store.put("/a", 3, MetaOptions.WITH_PREV_KEY).previous is not None
    assert store.put_with_ttl("/a", 4, 500, prev=True).previous is not None


@pytest.mark.usefixtures("long_attempt_timeout")
def test_listing_pages_use_revision_of_first_page(node, store):
    for number in range(8):
        store.put(f"/t/{number}", number)
    assert [record.value for record in store.get_prefix("/t/")] == list(range(8))
    pages = node.requests_for("range")
    assert [page[wire.ARGS + 3] for page in pages] == [None, 9, 9]
    assert pages[0][wire.ARGS + 2] is None
    assert all(page[wire.ARGS + 2] for page in pages[1:])
    assert [len(page) for page in store.pages("/t/")] == [3, 3, 2]
    assert store.keys("/t/") == [f"/t/{number}" for number in range(8)]
    assert store.count("/t/") == 8
    assert store.get_children("/t") == store.get_childrens("/t") == store.keys("/t/")
    assert store.get_bulk("/t/")[3] == ("/t/3", b"3", 1)
    request_count = len(node.requests_for("range"))
    assert [record.value for record in store.get_prefix("/t/", limit=5)] == list(range(5))
    assert len(node.requests_for("range")) == request_count + 2, "no page beyond the limit is requested"
    assert len(store.get("/t/", MetaOptions.WITH_PREFIX)) == 8
    assert [record.key for record in store.range("/t/2", "/t/4")] == ["/t/2", "/t/3"]


@pytest.mark.usefixtures("long_attempt_timeout")
def test_stale_listing_waits_for_a_node_that_lags_its_first_page(node, store):
    """After a failover, a lagging node must catch up instead of raising FutureRevision."""
    for number in range(5):
        store.put(f"/t/{number}", number)
    node.script += [OK, reject_with(errors.FutureRevision("lags", 5))]
    assert len(store.get_prefix("/t/", consistency="stale")) == 5
    first, rejected, second = node.requests_for("range")
    assert first[wire.CONSISTENCY] == rejected[wire.CONSISTENCY] == "stale"
    assert second[wire.CONSISTENCY] in (None, "session")
    assert second[wire.MIN_REVISION] == (node.cluster_id, 6)


@pytest.mark.usefixtures("long_attempt_timeout")
def test_only_linearizable_snapshot_is_preceded_by_a_read(node, store):
    node._snapshot_take = lambda index: (index or 7, None)
    store.snapshot_take(consistency="linearizable")
    store.snapshot_take(7, consistency="linearizable")
    store.snapshot_take(consistency="stale")
    requests = [(request[wire.OP], request[wire.CONSISTENCY]) for request in node.requests]
    assert [request for request in requests if request[0] in ("range", "snapshot_take")] == [
        ("range", "linearizable"),
        ("snapshot_take", "linearizable"),
        ("snapshot_take", "stale"),
        ("snapshot_take", "stale"),
    ]


def test_compare_and_swap_accepts_value_revision_or_absence(store):
    first = store.compare_and_swap("/a", None, 1)
    assert first
    assert (first.swapped, first.version) == (True, 1)
    failed_swap = store.compare_and_swap("/a", None, 2)
    assert not failed_swap
    assert failed_swap.current.value == 1
    assert store.compare_and_swap("/a", 1, 2)
    assert store.compare_and_swap("/a", Revision(failed_swap.current.mod_revision + 1), None)
    assert not store.compare_and_swap("/a", None, 4), "None means that the key must not exist"


def test_delete_id_allocation_compact_and_status_return_expected_values(store):
    store.put("/a/1", 1)
    store.put("/a/2", 1)
    assert store.delete("/a/1") == 1
    assert store.delete("/a/1") == 0
    assert store.delete_prefix("/a/") == 1
    assert store.allocate_monotonic_id("ids") == 1
    assert store.allocate_monotonic_id("ids", 10) == 2
    assert store.allocate_monotonic_id("ids") == 12
    assert store.compact(3) == 3
    assert store.status()["role"] == "leader"
    assert store.members() == [MEMBER]


@pytest.mark.usefixtures("long_attempt_timeout")
def test_reads_carry_session_token_and_consistency(node, open_store):
    with open_store(node.endpoint, consistency="linearizable") as store:
        store.put("/a", 1)
        store.get("/a")
        store.get("/a", consistency="stale")
        first, second = node.requests_for("get")
        assert first[wire.MIN_REVISION] == (node.cluster_id, 2)
        assert (first[wire.CONSISTENCY], second[wire.CONSISTENCY]) == ("linearizable", "stale")


def test_write_with_lost_reply_is_retried_and_applied_once(node, store):
    def apply_without_reply(request):
        node._execute((), request)

    node.script.append(apply_without_reply)
    assert store.put("/a", 1).version == 1
    # A slow response causes further retries.
    first, second, *_ = node.requests_for("put")
    assert first[wire.CLIENT_ID : wire.SERIAL + 1] == second[wire.CLIENT_ID : wire.SERIAL + 1]
    assert first[wire.REQUEST_ID] != second[wire.REQUEST_ID]
    assert node.revision == 2


@pytest.mark.usefixtures("long_attempt_timeout")
def test_overloaded_node_is_retried_with_same_serial(node, store):
    node.script += [reject_with(errors.Overloaded("full")), reject_with(errors.NoLeader())]
    assert store.put("/a", 1).version == 1
    assert len({request[wire.SERIAL] for request in node.requests_for("put")}) == 1


@pytest.mark.slow
def test_late_reply_to_earlier_request_is_ignored(node, store, open_store, threads):
    node.script += [HOLD, *[DROP] * 9]
    with pytest.raises(errors.Timeout), open_store(node.endpoint, timeout_ms=600) as short_timeout_store:
        short_timeout_store.get("/a")
    node.script.clear()
    node.script += [HOLD]
    request_count = len(node.requests_for("get"))

    def release_late():
        node.until(lambda: len(node.requests_for("get")) >= request_count + 2)
        node.release()

    threads.submit(release_late)
    assert store.get("/a") is None  # the first reply arrives after the second attempt was sent
    store.put("/a", 1)
    assert store.get("/a").value == 1


def test_lost_connection_is_reopened(node, store):
    store.put("/a", 1)
    node.script.append(DISCONNECT)
    assert store.put("/a", 2).version == 2
    assert node.revision == 3


def test_unanswered_write_is_uncertain(node, open_store):
    node.script += [DROP] * 9
    with open_store(node.endpoint, timeout_ms=600) as store:
        with pytest.raises(errors.Uncertain) as caught:
            store.put("/a", 1)
        assert caught.value.details["serial"] == 1
        node.script.clear()
        set_timeout(store, 20_000)
        store.put("/a", 2)
        assert node.requests[-1][wire.SERIAL : wire.LOW_WATER + 1] == (2, 2)


def test_unreachable_cluster_raises_no_connection(open_store):
    with (
        open_store(DEAD_ENDPOINT, timeout_ms=300) as store,
        pytest.raises(errors.NoConnection, match="the request was not sent"),
    ):
        store.put("/a", 1)


@pytest.mark.usefixtures("long_attempt_timeout")
def test_timed_out_write_is_not_delivered_after_restart(node, open_store):
    with open_store(node.endpoint) as store:
        store.put("/a", 1)
        node.close_port()
        set_timeout(store, 200)
        with pytest.raises((errors.NoConnection, errors.Uncertain)):
            store.put("/a", 2)
        node.open_port()
        with open_store(node.endpoint) as other_store:
            other_store.put("/b", 1)
    assert [request[wire.ARGS] for request in node.requests_for("put")] == ["/a", "/b"]


def test_store_fails_over_from_dead_first_endpoint(node, open_store):
    with open_store(f"{DEAD_ENDPOINT},{node.endpoint}") as store:
        assert store.put("/a", 1).version == 1
        assert store._endpoints.preferred_index == 1


@pytest.mark.usefixtures("long_attempt_timeout")
def test_errors_reach_caller_with_details(node, store):
    node.script.append(reject_with(errors.Compacted("compacted at 7", 7)))
    with pytest.raises(errors.Compacted, match="compacted at 7") as caught:
        store.get("/a", revision=3)
    assert caught.value.details == 7
    node.script.append(reject_with(errors.StaleSerial("too old")))
    with pytest.raises(errors.Uncertain, match="too old"):
        store.put("/a", 1)


@pytest.mark.slow
def test_sixteen_threads_share_one_store(node, store, threads):

    def work(name):
        for number in range(1, 31):
            assert store.put(f"/threads/{name}", number).version == number
            assert store.get(f"/threads/{name}").value == number

    list(threads.map(work, range(16), timeout=30))
    assert len(store.keys("/threads/")) == 16
    puts = node.requests_for("put")
    assert sorted({put[wire.SERIAL] for put in puts}) == list(range(1, 481))
    assert all(put[wire.LOW_WATER] <= put[wire.SERIAL] for put in puts)
    if isinstance(store, MetadataStore):
        assert len(store._pool._idle_channels) <= 16


def _start_held_put(node, store, threads):
    """Start a put whose reply the node holds until `release`."""
    node.script.append(HOLD)
    write = threads.submit(store.put, "/stuck", 1)
    node.until(lambda: node.requests_for("put"))
    return write


def test_write_waits_for_oldest_in_flight_write_if_serial_window_is_full(node, open_store, monkeypatch, threads):
    """The node would reject such a write, and then also a retry of the oldest write."""
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 8)
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 20_000)
    with open_store(node.endpoint, timeout_ms=20_000) as store:
        held_put = _start_held_put(node, store, threads)
        for number in range(7):
            store.put("/a", number)
        blocked_put = threads.submit(store.put, "/far", 1)
        assert store.get("/a") is not None
        with pytest.raises(TimeoutError):
            blocked_put.result(0.1)
        assert len(node.requests_for("put")) == 8
        node.release()
        assert [write.result(10).version for write in (held_put, blocked_put)] == [1, 1]
    assert node.requests_for("put")[-1][wire.SERIAL : wire.LOW_WATER + 1] == (9, 9)


def test_invalid_write_releases_its_serial(node, open_store, monkeypatch):
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 2)
    with open_store(node.endpoint) as store:
        for _ in range(5):
            with pytest.raises(errors.KeyEmpty):
                store.put("", 1)
        assert store.put("/a", 1).version == 1


def test_write_without_free_serial_raises_overloaded(node, open_store, monkeypatch, threads):
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 1)
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 20_000)
    with open_store(node.endpoint, timeout_ms=20_000) as store:
        held_put = _start_held_put(node, store, threads)
        set_timeout(store, 50)
        with pytest.raises(errors.Overloaded, match="since the oldest one still in flight"):
            store.put("/a", 1)
        set_timeout(store, 20_000)
        node.release()
        held_put.result(10)
        assert store.put("/a", 2).version == 1


@pytest.mark.usefixtures("long_attempt_timeout")
def test_close_completes_requests_in_flight_and_rejects_new_ones(node, threads):
    store = MetadataStore(node.endpoint)
    node.script.append(HOLD)
    write = threads.submit(store.put, "/a", 1)
    node.until(lambda: node.requests_for("put"))
    store.close()
    store.close()
    node.release()
    assert write.result(10).version == 1
    with pytest.raises(errors.Rejected, match="closed"):
        store.get("/a")
    assert is_closed(store)


def test_store_rejects_requests_after_fork(store, monkeypatch):
    store.put("/a", 1)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        with pytest.raises(errors.Rejected, match="fork"):
            store.get("/a")
    assert store.get("/a") is not None


def test_close_in_forked_child_leaves_parents_watch_intact(node):
    """The child must neither wake the parent's watch nor wait for an inherited lock."""
    with MetadataStore(node.endpoint) as store, store.watch("/", from_revision=1) as watch:
        reader = threading.Thread(target=list, args=(watch,), daemon=True)
        reader.start()
        child = os.fork()
        if not child:
            try:
                signal.alarm(10)
                store.close()
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        watch.close()
        reader.join(10)
        assert not reader.is_alive()


def test_write_is_retried_after_malformed_reply(node, open_store):
    node.script += [lambda _: b"\xc1\xc1", lambda _: b"\x93\x01\x02\x03"]
    with open_store(node.endpoint) as store:
        assert store.put("/a", 1).version == 1


def test_status_queries_given_endpoint(node, open_store):
    with open_store(DEAD_ENDPOINT, timeout_ms=2_000) as store:
        assert store.status(node.endpoint)["node_id"] == 3


def test_thread_without_free_channel_raises_overloaded(node, monkeypatch, threads):
    monkeypatch.setattr("danube_raft.client.sync.pool.MAX_CHANNELS", 1)
    node.script += [DROP] * 30
    with MetadataStore(node.endpoint, timeout_ms=1_500) as store:
        first = threads.submit(store.get, "/a")
        node.until(lambda: node.requests_for("get"))
        store._timeout_ms = 50
        with pytest.raises(errors.Overloaded):
            store.get("/a")
        assert type(first.exception(10)) is errors.Timeout


def test_default_timeouts_match_protocol_specification(monkeypatch):
    monkeypatch.undo()
    assert (call.ATTEMPT_TIMEOUT_MS, call.TIMEOUT_MS) == (1_000, 5_000)


def test_callback_sees_context_variables_of_opening_thread(danube_store):
    tenant, seen_tenants = contextvars.ContextVar("tenant", default=None), []
    tenant.set("a")
    with danube_store.mirror("/a", on_change=lambda _: seen_tenants.append(tenant.get())):
        assert seen_tenants == ["a"]
