"""Both stores against a scripted node: operations, outcomes, threads and closing."""

import contextvars
import os
import signal
import threading

import pytest
from blocking_store import is_closed, set_timeout
from fake_node import DISCONNECT, DROP, HOLD, MEMBER, reject_with

from danube_raft import MetadataStore, MetaOptions, Revision, errors
from danube_raft.client.core import call
from danube_raft.wire import client as wire
from danube_raft.wire import limits

NOWHERE = "127.0.0.1:1"


def test_values_are_json_in_one_spelling(node, store):
    written = store.put("/a", {"b": [1, None], "a": "ü"})
    assert (written.revision, written.version, written.previous) == (2, 1, None)
    assert node.records["/a"][1] == '{"a":"ü","b":[1,null]}'.encode()
    record = store.get("/a")
    assert (record.value, record.version, record.mod_revision) == ({"a": "ü", "b": [1, None]}, 1, 2)
    assert store.get("/missing") is None


def test_raw_stores_bytes_as_they_are(node, make):
    with make(node.endpoint, raw=True) as store:
        store.put("/a", b"\xff\x00")
        assert store.get("/a").value == b"\xff\x00"
        with pytest.raises(errors.InvalidArgument, match="must be bytes"):
            store.put("/a", "text")


def test_what_is_no_json_is_refused_both_ways(node, store, make):
    for value in (float("nan"), {1, 2}, object()):
        with pytest.raises(errors.InvalidArgument, match="JSON"):
            store.put("/a", value)
    assert not node.requests
    with make(node.endpoint, raw=True) as other:
        other.put("/a", b"\xff")
    record = store.get("/a")
    with pytest.raises(errors.InvalidArgument, match="raw=True"):
        record.value  # noqa: B018 -- reading it is what raises


def test_a_put_returns_the_record_before_it_when_asked(store):
    store.put("/a", 1)
    previous = store.put("/a", 2, prev=True).previous
    assert previous.value == 1
    assert store.put("/a", 3, MetaOptions.WITH_PREV_KEY).previous is not None
    assert store.put_with_ttl("/a", 4, 500, prev=True).previous is not None


def test_listings_are_paged_at_the_revision_of_their_first_page(node, store):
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
    before = len(node.requests_for("range"))
    assert [record.value for record in store.get_prefix("/t/", limit=5)] == list(range(5))
    assert len(node.requests_for("range")) == before + 2, "nothing is asked for beyond the limit"
    assert len(store.get("/t/", MetaOptions.WITH_PREFIX)) == 8
    assert [r.key for r in store.range("/t/2", "/t/4")] == ["/t/2", "/t/3"]


def test_the_pages_after_the_first_are_waited_for_by_a_node_that_is_behind(node, store):
    """With `stale` a listing that went on at another node ended with FutureRevision, about a revision that nobody had asked
    for."""
    for number in range(5):
        store.put(f"/t/{number}", number)
    assert len(store.get_prefix("/t/", consistency="stale")) == 5
    first, second = node.requests_for("range")
    assert first[wire.CONSISTENCY] == "stale"
    assert second[wire.CONSISTENCY] in (None, "session")
    assert second[wire.MIN_REVISION] == (node.cluster_id, 6)


def test_compare_and_swap_takes_a_value_a_revision_or_absent(store):
    first = store.compare_and_swap("/a", None, 1)
    assert first
    assert (first.swapped, first.version) == (True, 1)
    failed = store.compare_and_swap("/a", None, 2)
    assert not failed
    assert failed.current.value == 1
    assert store.compare_and_swap("/a", 1, 2)
    assert store.compare_and_swap("/a", Revision(failed.current.mod_revision + 1), None)
    assert not store.compare_and_swap("/a", None, 4), "None is no value: the key must not exist"


def test_small_operations(store):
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


def test_reads_carry_what_this_client_has_seen_and_the_level_asked_for(node, make):
    with make(node.endpoint, consistency="linearizable") as store:
        store.put("/a", 1)
        store.get("/a")
        store.get("/a", consistency="stale")
        first, second = node.requests_for("get")
        assert first[wire.MIN_REVISION] == (node.cluster_id, 2)
        assert (first[wire.CONSISTENCY], second[wire.CONSISTENCY]) == ("linearizable", "stale")


def test_a_lost_answer_is_asked_again_and_applied_once(node, store):
    def applied_but_mute(request):
        node._execute((), request)

    node.script.append(applied_but_mute)
    assert store.put("/a", 1).version == 1
    first, second = node.requests_for("put")
    assert first[wire.CLIENT_ID : wire.SERIAL + 1] == second[wire.CLIENT_ID : wire.SERIAL + 1]
    assert first[wire.REQUEST_ID] != second[wire.REQUEST_ID]
    assert node.revision == 2


def test_an_overloaded_node_is_asked_again(node, store):
    node.script += [reject_with(errors.Overloaded("full")), reject_with(errors.NoLeader())]
    assert store.put("/a", 1).version == 1
    assert len({request[wire.SERIAL] for request in node.requests_for("put")}) == 1


def test_a_late_answer_of_an_earlier_request_is_ignored(node, store, make, threads):
    node.script += [HOLD, DROP]
    with pytest.raises(errors.Timeout), make(node.endpoint, timeout_ms=150) as hasty:
        hasty.get("/a")
    node.script.clear()
    node.script += [HOLD]
    before = len(node.requests_for("get"))

    def release_late():
        node.until(lambda: len(node.requests_for("get")) >= before + 2)
        node.release()

    threads.submit(release_late)
    assert store.get("/a") is None  # its first answer comes after the second attempt was sent
    store.put("/a", 1)
    assert store.get("/a").value == 1


def test_a_lost_connection_is_opened_again(node, store):
    store.put("/a", 1)
    node.script.append(DISCONNECT)
    assert store.put("/a", 2).version == 2
    assert node.revision == 3


def test_a_write_that_is_never_answered_is_uncertain(node, make):
    node.script += [DROP] * 9
    with make(node.endpoint, timeout_ms=600) as store:
        with pytest.raises(errors.Uncertain) as caught:
            store.put("/a", 1)
        assert caught.value.details["serial"] == 1
        node.script.clear()
        store.put("/a", 2)
        assert node.requests[-1][wire.SERIAL : wire.LOW_WATER + 1] == (2, 2)


def test_no_node_at_all_is_no_connection_within_the_deadline(make):
    with (
        make(NOWHERE, timeout_ms=300) as store,
        pytest.raises(errors.NoConnection, match="the request was not sent"),
    ):
        store.put("/a", 1)


def test_nothing_is_delivered_to_a_node_that_comes_up_after_the_deadline(node, make):
    with make(node.endpoint, timeout_ms=200) as store:
        store.put("/a", 1)
        node.close_port()
        with pytest.raises((errors.NoConnection, errors.Uncertain)):
            store.put("/a", 2)
        node.open_port()
        with make(node.endpoint) as other:
            other.put("/b", 1)
    assert [request[wire.ARGS] for request in node.requests_for("put")] == ["/a", "/b"]


def test_the_next_endpoint_serves_when_the_first_is_dead(node, make):
    with make(f"{NOWHERE},{node.endpoint}") as store:
        assert store.put("/a", 1).version == 1
        assert store._endpoints.preferred_index == 1


def test_refusals_reach_the_caller_with_their_details(node, store):
    node.script.append(reject_with(errors.Compacted("compacted at 7", 7)))
    with pytest.raises(errors.Compacted, match="compacted at 7") as caught:
        store.get("/a", revision=3)
    assert caught.value.details == 7
    node.script.append(reject_with(errors.StaleSerial("too old")))
    with pytest.raises(errors.Uncertain, match="too old"):
        store.put("/a", 1)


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


def _held(node, store, threads):
    """A write that has no answer until the node releases it."""
    node.script.append(HOLD)
    written = threads.submit(store.put, "/stuck", 1)
    node.until(lambda: node.requests_for("put"))
    return written


def test_writes_go_on_beside_one_without_an_answer_as_far_as_nodes_accept(node, make, monkeypatch, threads):
    """If the node refused it, it would refuse the retry of the oldest write as well.

    So the write that is too far ahead waits here.
    """
    monkeypatch.setattr(limits, "SESSION_SERIALS", 8)
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 20_000)
    with make(node.endpoint, timeout_ms=20_000) as store:
        stuck = _held(node, store, threads)
        for number in range(7):
            store.put("/a", number)
        far = threads.submit(store.put, "/far", 1)
        assert store.get("/a") is not None
        with pytest.raises(TimeoutError):
            far.result(0.1)
        assert len(node.requests_for("put")) == 8
        node.release()
        assert [write.result(10).version for write in (stuck, far)] == [1, 1]
    assert node.requests_for("put")[-1][wire.SERIAL : wire.LOW_WATER + 1] == (9, 9)


def test_a_write_that_fails_before_it_begins_gives_its_place_back(node, make, monkeypatch):
    monkeypatch.setattr(limits, "SESSION_SERIALS", 2)
    with make(node.endpoint) as store:
        for _ in range(5):
            with pytest.raises(errors.KeyEmpty):
                store.put("", 1)
        assert store.put("/a", 1).version == 1


def test_a_write_that_finds_no_place_in_time_is_refused(node, make, monkeypatch, threads):
    monkeypatch.setattr(limits, "SESSION_SERIALS", 1)
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 20_000)
    with make(node.endpoint, timeout_ms=20_000) as store:
        stuck = _held(node, store, threads)
        set_timeout(store, 50)
        with pytest.raises(errors.Overloaded, match="since the oldest one still in flight"):
            store.put("/a", 1)
        set_timeout(store, 20_000)
        node.release()
        stuck.result(10)
        assert store.put("/a", 2).version == 1


def test_a_closed_store_says_so_and_lets_requests_under_way_end(node, threads):
    store = MetadataStore(node.endpoint)
    node.script.append(HOLD)
    written = threads.submit(store.put, "/a", 1)
    node.until(lambda: node.requests_for("put"))
    store.close()
    store.close()
    node.release()
    assert written.result(10).version == 1
    with pytest.raises(errors.Rejected, match="closed"):
        store.get("/a")
    assert is_closed(store)


def test_a_store_does_not_survive_a_fork(store, monkeypatch):
    store.put("/a", 1)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        with pytest.raises(errors.Rejected, match="fork"):
            store.get("/a")
    assert store.get("/a") is not None


def test_a_watch_belongs_to_the_process_that_opened_it(node):
    """A forked child that closed its store woke the parent's watch for ever, and could wait for a lock that nobody held."""
    with MetadataStore(node.endpoint) as store, store.watch("/", from_revision=1) as watch:
        waits = threading.Thread(target=list, args=(watch,), daemon=True)
        waits.start()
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
        waits.join(10)
        assert not waits.is_alive()


def test_rubbish_from_the_other_end_is_as_good_as_silence(node, make):
    node.script += [lambda _: b"\xc1\xc1", lambda _: b"\x93\x01\x02\x03"]
    with make(node.endpoint) as store:
        assert store.put("/a", 1).version == 1


def test_status_asks_the_endpoint_that_is_named(node, make):
    with make(NOWHERE, timeout_ms=2_000) as store:
        assert store.status(node.endpoint)["node_id"] == 3


def test_more_threads_than_channels_wait_their_turn(node, monkeypatch, threads):
    monkeypatch.setattr("danube_raft.client.sync.pool.CHANNELS_MAX", 1)
    node.script += [DROP] * 30
    with MetadataStore(node.endpoint, timeout_ms=400) as store:
        first = threads.submit(store.get, "/a")
        node.until(lambda: node.requests_for("get"))
        store._timeout_ms = 50
        with pytest.raises(errors.Overloaded):
            store.get("/a")
        assert type(first.exception(10)) is errors.Timeout


def test_the_attempt_timeout_is_what_the_contract_says(monkeypatch):
    monkeypatch.undo()
    assert (call.ATTEMPT_TIMEOUT_MS, call.TIMEOUT_MS) == (1_000, 5_000)


def test_callback_sees_the_context_variables_of_the_opener(danube_store):
    tenant, seen = contextvars.ContextVar("tenant", default=None), []
    tenant.set("a")
    with danube_store.mirror("/a", on_change=lambda _: seen.append(tenant.get())):
        assert seen == ["a"]
