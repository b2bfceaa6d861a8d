"""`put_many`, `get_many` and `txn_many` of both stores."""

import asyncio
import itertools
import pickle
import random

import pytest

from danube_raft import AsyncMetadataStore, Key, MetadataStore, errors, when
from danube_raft.client.core import call, pipeline
from danube_raft.wire import client as wire
from danube_raft.wire import limits
from tests.support.client.fake_node import DISCONNECT, DROP, HOLD, OK, reject_with

EMPTY_READ = OK
"""The step for the read that precedes each batch."""


def generate_pairs(count):
    return ((f"/k/{number}", number) for number in range(count))


def has_no_writes_in_flight(store):
    session = store._pool.session
    return session.low_water == session._next_serial


@pytest.mark.slow
def test_bulk_calls_batch_requests_and_report_results_in_input_order(store, node, monkeypatch):
    monkeypatch.setattr(pipeline, "MAX_BATCH_ITEMS", 700)
    reports = []
    assert store.put_many(generate_pairs(2_000), on_result=lambda *args: reports.append(args)) == 2_000
    assert [item for item, _ in reports] == list(generate_pairs(2_000))
    assert all(result.revision == node.records[key][3] for (key, _), result in reports)
    records = list(store.get_many(f"/k/{number}" for number in range(2_001, -1, -1)))
    assert [record and record.value for record in records] == [None, None, *range(1_999, -1, -1)]
    assert len(node.bodies) < 200
    assert has_no_writes_in_flight(store)


def test_bulk_calls_accept_mapping_and_empty_input(store, node):
    assert store.put_many([]) == 0
    assert list(store.get_many([])) == []
    assert not node.requests
    assert store.put_many({"ab": 1, "cd": 2}, lease=7) == 2
    assert [(record.value, record.lease) for record in store.get_many(["ab", "cd"])] == [(1, 7), (2, 7)]


def test_bulk_calls_reject_string_as_iterable(store, node):
    with pytest.raises(errors.InvalidArgument, match="not a single str"):
        list(store.get_many("/a"))
    with pytest.raises(errors.Incomplete, match=r"\(key, value\) pair"):
        store.put_many(["ab"])
    assert not node.records


def test_put_many_reads_only_one_batch_ahead(store, node, monkeypatch):
    monkeypatch.setattr(pipeline, "MAX_BATCH_ITEMS", 50)
    monkeypatch.setattr(pipeline, "MAX_BATCH_BYTES", 10_000)
    for value, expected_read_ahead in ((1, 50), ("x" * 1_000, 10)):
        reported_items, read_ahead_counts = [], []

        def items(value=value, reported_items=reported_items, read_ahead_counts=read_ahead_counts):
            for number in range(200):
                read_ahead_counts.append(number + 1 - len(reported_items))
                yield f"/k/{number}", value

        store.put_many(items(), on_result=lambda item, _, reported_items=reported_items: reported_items.append(item))
        assert max(read_ahead_counts) == expected_read_ahead


def test_get_many_yields_large_results_before_batch_ends(node, monkeypatch):
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 5_000)
    monkeypatch.setattr(pipeline, "MAX_BATCH_BYTES", 100_000)
    monkeypatch.setattr(pipeline, "MAX_WINDOW_BYTES", 50_000)
    with MetadataStore(node.endpoint, raw=True) as store:
        store.put("/a", bytes(10_000))
        records = store.get_many(["/a"] * 500)
        next(records)
        assert len(node.requests_for("get")) <= pipeline.WINDOW_REQUESTS_MIN + 15
        assert sum(1 for _ in records) == 499


@pytest.mark.usefixtures("long_attempt_timeout")
def test_bulk_window_is_limited_by_bytes(store, node, monkeypatch):
    monkeypatch.setattr(pipeline, "MAX_WINDOW_BYTES", 5_000)
    store.put_many((f"/k/{number}", "x" * 1_000) for number in range(100))
    assert max(put[wire.SERIAL] - put[wire.LOW_WATER] for put in node.requests_for("put")) == 4


@pytest.mark.usefixtures("long_attempt_timeout")
@pytest.mark.parametrize("slow_ms", [0, 10_000])
def test_bulk_window_grows_only_while_responses_are_fast(open_store, node, monkeypatch, slow_ms):
    monkeypatch.setattr(pipeline, "WINDOW_REQUESTS_MIN", 4)
    monkeypatch.setattr(pipeline, "MAX_WINDOW_REQUESTS", 32)
    monkeypatch.setattr(pipeline, "SLOW_RESPONSE_MS", slow_ms)
    with open_store(node.endpoint, timeout_ms=60_000) as store:
        store.put_many(generate_pairs(200))
    assert 1 + max(put[wire.SERIAL] - put[wire.LOW_WATER] for put in node.requests_for("put")) == (32 if slow_ms else 4)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_put_many_retries_apply_once_and_last_put_wins(store, node, seed):
    rng = random.Random(seed)
    items = [(rng.choice([str, str.encode])(f"/k/{rng.randrange(30)}"), number) for number in range(120)]
    node.script += rng.choices(
        [OK, reject_with(errors.NoLeader("none")), DROP, HOLD, DISCONNECT], [80, 20, 1, 1, 1], k=200
    )
    assert store.put_many(items) == len(items)
    assert node.revision == 1 + len(items)
    expected = {key if isinstance(key, str) else key.decode(): value for key, value in items}
    assert {key: int(record[1]) for key, record in node.records.items()} == expected


@pytest.mark.usefixtures("long_attempt_timeout")
def test_put_many_raises_incomplete_error_when_an_item_fails(store, node):
    node.script += [
        EMPTY_READ,
        OK,
        reject_with(errors.LeaseNotFound("gone")),
        OK,
        reject_with(errors.KeyEmpty("empty")),
    ]
    with pytest.raises(errors.Incomplete, match=r"2 failed \(the first at index 1\): gone") as caught:
        store.put_many((f"/k/{number}", number) for number in itertools.count())
    error = pickle.loads(pickle.dumps(caught.value))
    assert isinstance(caught.value.__cause__, errors.LeaseNotFound)
    assert [(index, item) for index, item, _ in error.failures] == [(1, ("/k/1", 1)), (3, ("/k/3", 3))]
    assert set(node.records) == {f"/k/{number}" for number in range(error.attempted)} - {"/k/1", "/k/3"}
    assert has_no_writes_in_flight(store)


def test_put_many_with_on_error_callback_continues_after_failed_items(store):
    items = [
        ("/a", 1),
        ("", 2),
        ("/b", object()),
        5,
        (None, 1),
        ("/c", "x" * limits.DEFAULT_MAX_REQUEST_BYTES),
        ("/d", 3),
    ]
    reports = []
    count = store.put_many(
        items, on_result=lambda *args: reports.append(args), on_error=lambda *args: reports.append(args)
    )
    assert count == 2
    assert [item for item, _ in reports] == items
    assert [type(outcome).__name__ for _, outcome in reports] == [
        "PutResult", "KeyEmpty", "InvalidArgument", "InvalidArgument", "InvalidArgument", "RequestTooLarge",
        "PutResult",
    ]  # fmt: skip
    assert has_no_writes_in_flight(store)
    assert all(store._pool.serial_permits.try_acquire() for _ in range(limits.SESSION_SERIAL_WINDOW))
    assert not store._pool.serial_permits.try_acquire()


def test_get_many_raises_at_position_of_failed_read(node):
    with MetadataStore(node.endpoint) as store:
        records = store.get_many(["/a", "", "/b"])
        assert next(records) is None
        with pytest.raises(errors.KeyEmpty):
            next(records)


def test_put_many_writes_items_yielded_before_iterator_raises(store, node):
    with pytest.raises(ZeroDivisionError):
        store.put_many((f"/k/{number}", 1 / (3 - number)) for number in range(9))
    assert sorted(node.records) == ["/k/0", "/k/1", "/k/2"]


@pytest.mark.usefixtures("long_attempt_timeout")
def test_cluster_outage_stops_put_many_even_with_on_error_callback(open_store, node, monkeypatch):
    monkeypatch.setattr(pipeline, "MAX_BATCH_ITEMS", 2)
    node.script += [EMPTY_READ, OK, OK, *[reject_with(errors.PermissionDenied("no"))] * 2]
    with open_store(node.endpoint) as store:
        with pytest.raises(errors.Incomplete, match="after 2 items: no"):
            store.put_many(generate_pairs(9), on_error=print)
        with pytest.raises(errors.PermissionDenied):
            store.put_many(generate_pairs(9), on_error=print)
    assert len(node.records) == 2


@pytest.mark.slow
def test_bulk_put_without_response_is_uncertain(open_store, node):
    with open_store(node.endpoint, timeout_ms=800) as store:
        node.script += [EMPTY_READ, *[DROP] * 9]
        with pytest.raises(errors.Incomplete) as caught:
            store.put_many(generate_pairs(1))
        assert type(caught.value.__cause__) is errors.Uncertain


@pytest.mark.usefixtures("long_attempt_timeout")
def test_puts_in_flight_fail_over_with_their_serials(open_store, node, other_node, threads):
    with open_store([node.endpoint, other_node.endpoint]) as store:
        node.script += [EMPTY_READ, *[DROP] * 99]
        bulk_write = threads.submit(store.put_many, generate_pairs(50))
        node.until(lambda: len(node.requests_for("put")) >= 50)
        node.close_port()
        assert bulk_write.result(10) == 50
    assert {put[wire.SERIAL] for put in other_node.requests_for("put")} == set(range(1, 51))
    node.open_port()


def test_slow_put_stalls_bulk_write_when_serial_window_is_full(open_store, node, monkeypatch):
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 8)
    with open_store(node.endpoint) as store:
        node.script += [EMPTY_READ, DROP]
        assert store.put_many(generate_pairs(40)) == 40
    assert max(put[wire.SERIAL] - put[wire.LOW_WATER] for put in node.requests_for("put")) == 7


def test_put_many_without_free_serial_fails_without_sending(open_store, node, monkeypatch):
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 1)
    with open_store(node.endpoint, timeout_ms=800) as store:
        assert store._pool.serial_permits.try_acquire()
        with pytest.raises(errors.Incomplete, match="too many writes"):
            store.put_many(generate_pairs(3))
    assert not node.requests_for("put")


def test_txn_many_reports_each_outcome_and_compares_json(open_store, danube_node, danube_store):
    with MetadataStore(danube_node.endpoint, raw=True) as raw_store:
        raw_store.put_many({f"/k/{number}": b"1.0" if number % 2 else b"2" for number in range(20)})
    keys = [Key(f"/k/{number}") for number in range(20)]
    txns = [when(key.has(value=1)).then(key.put("then")).otherwise(key.put("else")) for key in keys]
    reports = []
    with open_store(danube_node.endpoint) as store:
        assert store.txn_many(iter(txns), on_result=lambda *args: reports.append(args)) == 10
        with pytest.raises(errors.InvalidArgument, match="not a single Txn"):
            store.txn_many(txns[0])
    assert [(txn, outcome.held) for txn, outcome in reports] == list(zip(txns, itertools.cycle([False, True])))
    records = list(danube_store.get_many(key.name for key in keys))
    assert [(record.value, record.version) for record in records] == [("else", 2), ("then", 2)] * 10
    assert [outcome.revision for _, outcome in reports] == [record.mod_revision for record in records]
    past_records = danube_store.get_many(["/k/0"], revision=records[0].mod_revision - 1)
    assert next(past_records).value == 2


async def test_async_iterables_and_callbacks_may_use_the_store(node, monkeypatch):
    monkeypatch.setattr(pipeline, "MAX_BATCH_ITEMS", 3)
    async with AsyncMetadataStore(node.endpoint) as store:
        await store.put_many(generate_pairs(10))
        copies = ((f"/copy{record.key}", record.value) async for record in store.get_many(dict(generate_pairs(10))))

        async def remove_original(item, _):
            await store.delete(item[0].removeprefix("/copy"))

        assert await store.put_many(copies, on_result=remove_original) == 10
    assert set(node.records) == {f"/copy{key}" for key, _ in generate_pairs(10)}


@pytest.mark.usefixtures("long_attempt_timeout")
@pytest.mark.parametrize("interruption", ["cancel", "close"])
async def test_interrupted_put_many_releases_serials(node, interruption):
    async with AsyncMetadataStore(node.endpoint) as store:
        node.script += [EMPTY_READ, *[HOLD] * pipeline.WINDOW_REQUESTS_MIN]
        task = asyncio.create_task(store.put_many(generate_pairs(1_000)))
        await asyncio.to_thread(node.until, lambda: len(node.requests_for("put")) >= pipeline.WINDOW_REQUESTS_MIN)
        if interruption == "cancel":
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        else:
            await asyncio.gather(store.aclose(), asyncio.to_thread(node.release))
            with pytest.raises(errors.Incomplete, match="the store is closed"):
                await task
        assert has_no_writes_in_flight(store)
        assert not store._pool.channel.multiplexer.pending_calls
    assert len(node.records) == pipeline.WINDOW_REQUESTS_MIN


def test_bulk_retry_does_not_overwrite_later_put(store, node):
    node.script += [EMPTY_READ, reject_with(errors.NoLeader("none"))]
    store.put_many([("/a", 1), (b"/a", 2)])
    assert store.get("/a").value == 2


@pytest.mark.slow
def test_put_many_sends_no_further_requests_after_quorum_loss_timeout(open_store, node):
    """A node without a leader still serves session reads."""

    def reject_without_leader(request):
        if request[wire.OP] == "put" or request[wire.CONSISTENCY] == wire.LINEARIZABLE:
            return node._step(reject_with(errors.NoLeader("none")), None, request)
        return node._step(OK, None, request)

    failures = []
    with open_store(node.endpoint, timeout_ms=800) as store:
        node.script += [reject_without_leader] * 20_000
        with pytest.raises(errors.Incomplete) as caught:
            store.put_many(
                generate_pairs(5 * pipeline.WINDOW_REQUESTS_MIN), on_error=lambda item, _: failures.append(item)
            )
    assert caught.value.attempted == pipeline.WINDOW_REQUESTS_MIN
    assert failures == list(generate_pairs(pipeline.WINDOW_REQUESTS_MIN))


def test_bulk_write_with_on_error_survives_timeout_if_cluster_is_up(open_store, node, monkeypatch):
    monkeypatch.setattr(pipeline, "WINDOW_REQUESTS_MIN", 1)

    def drop_first_key(request):
        return node._step(DROP if "/k/0" in request else OK, None, request)

    failures = []
    with open_store(node.endpoint, timeout_ms=800) as store:
        node.script += [drop_first_key] * 99
        assert store.put_many(generate_pairs(5), on_error=lambda item, error: failures.append((item, type(error)))) == 4
    assert failures == [(("/k/0", 0), errors.Uncertain)]


def test_sync_store_awaits_async_callbacks(danube_store):
    keys = []

    async def report(item, _):
        keys.append(item[0])

    danube_store.put_many({"/a": {1}, "/b": 1}, on_result=report, on_error=report)
    assert keys == ["/a", "/b"]
