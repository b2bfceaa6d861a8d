"""`put_many`, `get_many` and `txn_many` of both stores."""

import asyncio
import itertools
import pickle
import random

import pytest
from fake_node import DISCONNECT, DROP, HOLD, OK, reject_with

from danube_raft import AsyncMetadataStore, Key, MetadataStore, errors, when
from danube_raft.client.core import call, pipeline
from danube_raft.wire import client as wire
from danube_raft.wire import limits

PROBE = OK
"""The step for the read that precedes each batch."""


def pairs(count):
    return ((f"/k/{number}", number) for number in range(count))


def is_settled(store):
    session = store._pool.session
    return session.low_water == session._next_serial


def test_results_follow_the_input_order_and_requests_share_frames(store, node, monkeypatch):
    monkeypatch.setattr(pipeline, "BATCH_ITEMS", 700)
    seen = []
    assert store.put_many(pairs(2_000), on_result=lambda *both: seen.append(both)) == 2_000
    assert [item for item, _ in seen] == list(pairs(2_000))
    assert all(written.revision == node.records[key][3] for (key, _), written in seen)
    found = list(store.get_many(f"/k/{number}" for number in range(2_001, -1, -1)))
    assert [record and record.value for record in found] == [None, None, *range(1_999, -1, -1)]
    assert len(node.bodies) < 200
    assert is_settled(store)


def test_a_mapping_and_an_empty_input_are_accepted(store, node):
    assert store.put_many([]) == 0
    assert list(store.get_many([])) == []
    assert not node.requests
    assert store.put_many({"ab": 1, "cd": 2}, lease=7) == 2
    assert [(record.value, record.lease) for record in store.get_many(["ab", "cd"])] == [(1, 7), (2, 7)]


def test_a_single_key_is_not_split_into_characters(store, node):
    with pytest.raises(errors.InvalidArgument, match="not a single str"):
        list(store.get_many("/a"))
    with pytest.raises(errors.Incomplete, match=r"\(key, value\) pair"):
        store.put_many(["ab"])
    assert not node.records


def test_the_input_is_read_only_one_batch_ahead(store, node, monkeypatch):
    monkeypatch.setattr(pipeline, "BATCH_ITEMS", 50)
    monkeypatch.setattr(pipeline, "BATCH_BYTES", 10_000)
    for value, ahead in ((1, 50), ("x" * 1_000, 10)):
        reported, gaps = [], []

        def items(value=value, reported=reported, gaps=gaps):
            for number in range(200):
                gaps.append(number + 1 - len(reported))
                yield f"/k/{number}", value

        store.put_many(items(), on_result=lambda item, _, reported=reported: reported.append(item))
        assert max(gaps) == ahead


def test_large_results_are_yielded_before_the_batch_ends(node, monkeypatch):
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 5_000)
    monkeypatch.setattr(pipeline, "BATCH_BYTES", 100_000)
    monkeypatch.setattr(pipeline, "WINDOW_BYTES", 50_000)
    with MetadataStore(node.endpoint, raw=True) as store:
        store.put("/a", bytes(10_000))
        records = store.get_many(["/a"] * 500)
        next(records)
        assert len(node.requests_for("get")) <= pipeline.WINDOW_MIN + 15
        assert sum(1 for _ in records) == 499


def test_the_window_is_limited_by_bytes(store, node, monkeypatch):
    monkeypatch.setattr(pipeline, "WINDOW_BYTES", 5_000)
    store.put_many((f"/k/{number}", "x" * 1_000) for number in range(100))
    assert max(put[wire.SERIAL] - put[wire.LOW_WATER] for put in node.requests_for("put")) == 4


@pytest.mark.parametrize("slow_ms", [0, 10_000])
def test_the_window_grows_only_while_responses_are_fast(make, node, monkeypatch, slow_ms):
    monkeypatch.setattr(pipeline, "WINDOW_MIN", 4)
    monkeypatch.setattr(pipeline, "WINDOW_REQUESTS", 32)
    monkeypatch.setattr(pipeline, "SLOW_RESPONSE_MS", slow_ms)
    with make(node.endpoint, timeout_ms=60_000) as store:
        store.put_many(pairs(200))
    assert 1 + max(put[wire.SERIAL] - put[wire.LOW_WATER] for put in node.requests_for("put")) == (32 if slow_ms else 4)


@pytest.mark.parametrize("seed", range(3))
def test_retries_apply_each_put_once_and_the_last_put_of_a_key_wins(store, node, seed):
    source = random.Random(seed)
    items = [(source.choice([str, str.encode])(f"/k/{source.randrange(30)}"), number) for number in range(120)]
    node.script += source.choices(
        [OK, reject_with(errors.NoLeader("none")), DROP, HOLD, DISCONNECT], [80, 20, 1, 1, 1], k=200
    )
    assert store.put_many(items) == len(items)
    assert node.revision == 1 + len(items)
    expected = {key if isinstance(key, str) else key.decode(): value for key, value in items}
    assert {key: int(record[1]) for key, record in node.records.items()} == expected


def test_a_failed_item_stops_the_call_and_the_error_lists_what_was_applied(store, node):
    node.script += [PROBE, OK, reject_with(errors.LeaseNotFound("gone")), OK, reject_with(errors.KeyEmpty("empty"))]
    with pytest.raises(errors.Incomplete, match=r"2 failed \(the first at index 1\): gone") as caught:
        store.put_many((f"/k/{number}", number) for number in itertools.count())
    error = pickle.loads(pickle.dumps(caught.value))
    assert isinstance(caught.value.__cause__, errors.LeaseNotFound)
    assert [(index, item) for index, item, _ in error.failures] == [(1, ("/k/1", 1)), (3, ("/k/3", 3))]
    assert set(node.records) == {f"/k/{number}" for number in range(error.attempted)} - {"/k/1", "/k/3"}
    assert is_settled(store)


def test_on_error_receives_each_failed_item_and_the_call_continues(store):
    items = [
        ("/a", 1),
        ("", 2),
        ("/b", object()),
        5,
        (None, 1),
        ("/c", "x" * limits.REQUEST_BYTES),
        ("/d", 3),
    ]
    seen = []
    count = store.put_many(items, on_result=lambda *both: seen.append(both), on_error=lambda *both: seen.append(both))
    assert count == 2
    assert [item for item, _ in seen] == items
    assert [type(outcome).__name__ for _, outcome in seen] == [
        "PutResult", "KeyEmpty", "InvalidArgument", "InvalidArgument", "InvalidArgument", "RequestTooLarge", "PutResult",
    ]  # fmt: skip
    assert is_settled(store)
    assert all(store._pool.serial_permits.try_acquire() for _ in range(limits.SESSION_SERIALS))
    assert not store._pool.serial_permits.try_acquire()


def test_a_failed_read_raises_at_its_position(node):
    with MetadataStore(node.endpoint) as store:
        records = store.get_many(["/a", "", "/b"])
        assert next(records) is None
        with pytest.raises(errors.KeyEmpty):
            next(records)


def test_items_before_an_exception_of_the_input_are_written(store, node):
    with pytest.raises(ZeroDivisionError):
        store.put_many((f"/k/{number}", 1 / (3 - number)) for number in range(9))
    assert sorted(node.records) == ["/k/0", "/k/1", "/k/2"]


def test_an_outage_stops_the_call_even_with_on_error(make, node, monkeypatch):
    monkeypatch.setattr(pipeline, "BATCH_ITEMS", 2)
    node.script += [PROBE, OK, OK, *[reject_with(errors.PermissionDenied("no"))] * 2]
    with make(node.endpoint) as store:
        with pytest.raises(errors.Incomplete, match="after 2 items: no"):
            store.put_many(pairs(9), on_error=print)
        with pytest.raises(errors.PermissionDenied):
            store.put_many(pairs(9), on_error=print)
    assert len(node.records) == 2


def test_a_put_without_a_response_is_uncertain(make, node):
    with make(node.endpoint, timeout_ms=400) as store:
        node.script += [PROBE, *[DROP] * 9]
        with pytest.raises(errors.Incomplete) as caught:
            store.put_many(pairs(1))
        assert type(caught.value.__cause__) is errors.Uncertain


def test_puts_in_flight_fail_over_with_their_serials(make, node, other, threads):
    with make([node.endpoint, other.endpoint]) as store:
        node.script += [PROBE, *[DROP] * 99]
        running = threads.submit(store.put_many, pairs(50))
        node.until(lambda: len(node.requests_for("put")) >= 50)
        node.close_port()
        assert running.result(10) == 50
    assert {put[wire.SERIAL] for put in other.requests_for("put")} == set(range(1, 51))
    node.open_port()


def test_the_window_waits_for_serials_behind_a_slow_put(make, node, monkeypatch):
    monkeypatch.setattr(limits, "SESSION_SERIALS", 8)
    with make(node.endpoint) as store:
        node.script += [PROBE, DROP]
        assert store.put_many(pairs(40)) == 40
    assert max(put[wire.SERIAL] - put[wire.LOW_WATER] for put in node.requests_for("put")) == 7


def test_a_put_is_overloaded_if_other_writers_hold_all_serials(make, node, monkeypatch):
    monkeypatch.setattr(limits, "SESSION_SERIALS", 1)
    with make(node.endpoint, timeout_ms=300) as store:
        assert store._pool.serial_permits.try_acquire()
        with pytest.raises(errors.Incomplete, match="too many writes"):
            store.put_many(pairs(3))
    assert not node.requests_for("put")


def test_transactions_have_one_outcome_each_and_compare_values_as_txn_does(make, danube_node, danube_store):
    with MetadataStore(danube_node.endpoint, raw=True) as raw:
        raw.put_many({f"/k/{number}": b"1.0" if number % 2 else b"2" for number in range(20)})
    keys = [Key(f"/k/{number}") for number in range(20)]
    txns = [when(key.has(value=1)).then(key.put("then")).otherwise(key.put("else")) for key in keys]
    seen = []
    with make(danube_node.endpoint) as store:
        assert store.txn_many(iter(txns), on_result=lambda *both: seen.append(both)) == 10
        with pytest.raises(errors.InvalidArgument, match="not a single Txn"):
            store.txn_many(txns[0])
    assert [(txn, outcome.held) for txn, outcome in seen] == list(zip(txns, itertools.cycle([False, True])))
    records = list(danube_store.get_many(key.name for key in keys))
    assert [(record.value, record.version) for record in records] == [("else", 2), ("then", 2)] * 10
    assert [outcome.revision for _, outcome in seen] == [record.mod_revision for record in records]
    past = danube_store.get_many(["/k/0"], revision=records[0].mod_revision - 1)
    assert next(past).value == 2


async def test_async_iterables_and_callbacks_may_use_the_store(node, monkeypatch):
    monkeypatch.setattr(pipeline, "BATCH_ITEMS", 3)
    async with AsyncMetadataStore(node.endpoint) as store:
        await store.put_many(pairs(10))
        copies = ((f"/copy{record.key}", record.value) async for record in store.get_many(dict(pairs(10))))

        async def remove_original(item, _):
            await store.delete(item[0].removeprefix("/copy"))

        assert await store.put_many(copies, on_result=remove_original) == 10
    assert set(node.records) == {f"/copy{key}" for key, _ in pairs(10)}


@pytest.mark.parametrize("how", ["cancel", "close"])
async def test_an_interrupted_call_releases_its_serials(node, how):
    async with AsyncMetadataStore(node.endpoint) as store:
        node.script += [PROBE, *[HOLD] * pipeline.WINDOW_MIN]
        task = asyncio.create_task(store.put_many(pairs(1_000)))
        await asyncio.to_thread(node.until, lambda: len(node.requests_for("put")) >= pipeline.WINDOW_MIN)
        if how == "cancel":
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        else:
            await asyncio.gather(store.aclose(), asyncio.to_thread(node.release))
            with pytest.raises(errors.Incomplete, match="the store is closed"):
                await task
        assert is_settled(store)
        assert not store._pool.channel.multiplexer.pending_calls
    assert len(node.records) == pipeline.WINDOW_MIN


def test_a_retry_does_not_overwrite_a_later_put_of_the_same_key(store, node):
    node.script += [PROBE, reject_with(errors.NoLeader("none"))]
    store.put_many([("/a", 1), (b"/a", 2)])
    assert store.get("/a").value == 2


def test_a_quorum_loss_stops_the_call_within_one_window_even_with_on_error(make, node):
    """A node without a leader still serves session reads."""

    def without_leader(request):
        if request[wire.OP] == "put" or request[wire.CONSISTENCY] == wire.LINEARIZABLE:
            return node._step(reject_with(errors.NoLeader("none")), None, request)
        return node._step(OK, None, request)

    failed = []
    with make(node.endpoint, timeout_ms=300) as store:
        node.script += [without_leader] * 20_000
        with pytest.raises(errors.Incomplete) as caught:
            store.put_many(pairs(5 * pipeline.WINDOW_MIN), on_error=lambda item, _: failed.append(item))
    assert caught.value.attempted == pipeline.WINDOW_MIN
    assert failed == list(pairs(pipeline.WINDOW_MIN))


def test_on_error_continues_after_a_timeout_if_the_cluster_is_available(make, node, monkeypatch):
    monkeypatch.setattr(pipeline, "WINDOW_MIN", 1)

    def loses_one_key(request):
        return node._step(DROP if "/k/0" in request else OK, None, request)

    failed = []
    with make(node.endpoint, timeout_ms=400) as store:
        node.script += [loses_one_key] * 99
        assert store.put_many(pairs(5), on_error=lambda item, error: failed.append((item, type(error)))) == 4
    assert failed == [(("/k/0", 0), errors.Uncertain)]


def test_the_synchronous_store_rejects_an_async_callback(danube_store):
    async def on_error(item, error):
        pass

    with pytest.raises(errors.InvalidArgument, match="must not be async"):
        danube_store.put_many({"/a": {1}}, on_error=on_error)
