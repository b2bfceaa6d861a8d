"""Counts at past revisions and the event index: they match naive implementations, and unrelated data adds no cost."""

import random

import pytest

from danube_raft.kv import counts, event_index, events, reads
from danube_raft.kv.events import EventOptions, Selection
from danube_raft.kv.history import History
from danube_raft.kv.record import next_version
from danube_raft.kv.spans import contains
from danube_raft.kv.watches import Watches
from danube_raft.wire import codec
from tests.support.kv.kv_driver import BOUNDS, CREDIT, Driver, normalize_keys, request
from tests.support.suite.line_counter import count_executed_lines

KEYS = sorted(normalize_keys(("/a", "/a\0", "/a/1", "/a/2", "/b", "/b/1", "/é", "/é/1", b"/\xc3", b"/\xff", b"\xff")))


def put(history, *keys):
    """Write these keys in one revision."""
    revision = history.revision + 1
    for key in keys:
        old = history.records.get(key)
        history.put(old, next_version(old, key, b"v", revision, 0, 0))


def apply_random_change(history, rng):
    keys = rng.sample(KEYS, rng.choice((1, 1, 6)))
    if rng.random() < 0.6:
        put(history, *keys)
    else:
        history.delete(sorted(key for key in keys if key in history.records), history.revision + 1)


def history_with_keys(size, rounds=1):
    history = History()
    for number in range(size * rounds):
        put(history, f"/k/{number % size:06d}")
    return history


def drain(watches):
    frames, more = [], True
    while more:
        received, _, more = watches.collect(1 << 20)
        frames += received
    return frames


@pytest.mark.parametrize("events_per_key", [1, 10, 1_000])
def test_count_at_past_revision_matches_naive_count(monkeypatch, events_per_key):
    monkeypatch.setattr(counts, "EVENT_CHECKS_PER_KEY_LOOKUP", events_per_key)
    rng, history = random.Random(events_per_key), History()
    for _ in range(1_000):
        apply_random_change(history, rng)
        if rng.random() < 0.02:
            history.compact(rng.randint(history.compaction_revision, history.revision))
        revision = rng.randint(max(history.compaction_revision, 1), history.revision)
        span = rng.choice(["", *KEYS]), rng.choice([None, *KEYS])
        expected = sum(contains(span, key) and history.record_at(key, revision) is not None for key in KEYS)
        assert counts.count_keys_at(history, span, revision, 10_000)[0] == expected
        assert counts.count_keys_at(history, span, revision, 3)[0] in (expected, None)


def random_selection(rng):
    kind = rng.randrange(3)
    span = (rng.choice(KEYS), rng.choice([None, *KEYS])) if kind == 2 else None
    prefixes = tuple(rng.sample(["", "/", *KEYS], 1 if kind else rng.randint(1, 3)))
    return prefixes, EventOptions(exact=kind == 1, span=span, puts=rng.random() < 0.8)


@pytest.mark.parametrize("seed", range(5))
def test_indexed_watch_gets_same_events_as_full_scan(monkeypatch, seed):
    monkeypatch.setattr(event_index, "EVENTS_PER_RUN", 16)
    monkeypatch.setattr(events, "MAX_LINEAR_SCAN_EVENTS", seed)
    rng, history = random.Random(seed), History()
    watches = Watches(history)
    for number in range(150):
        for _ in range(rng.randrange(8)):
            apply_random_change(history, rng)
        if rng.random() < 0.15:
            history.compact(rng.randint(history.compaction_revision, history.revision))
        prefixes, options = random_selection(rng)
        start = rng.randint(history.compaction_revision + 1, history.revision + 1)
        selection = Selection(prefixes, options)
        expected = [
            history_event
            for history_event in history.events
            if history_event[3] >= start and selection.matches(history, history_event)
        ]
        watches.add(number, prefixes, start, CREDIT, options)
        received, more = [], True
        while more:
            frames, _, more = watches.collect(rng.choice((150, 5_000)), max_events=rng.choice((1, 20, 500)))
            for _, frame in frames:
                _, sent, last, is_split = codec.unpack_stream(frame)
                received += [(normalize_keys(record[0]), *record[1:]) for _, record, _ in sent]
                assert is_split == any(history_event[3] == last for history_event in expected[len(received) :])
        assert received == expected
        assert watches.progress_revision(number) == history.revision
        watches.remove(number)
    assert len(watches.index._sorted_runs) <= len(history.events) // 16 + 2


@pytest.mark.parametrize(
    "build_request",
    [
        lambda revision: request("range", "/k/", None, None, revision, False, True),
        lambda revision: request("range", "/k/", 10, None, revision, False, False, False, None, None, True),
        lambda revision: request(
            "read_txn", (), (("range", "/k/", 1, True, None, None, revision, "key", False, 0, None, 0, None, True),)
        ),
    ],
    ids=["count", "page with total", "transaction with total"],
)  # fmt: skip
def test_cpu_work_of_count_at_past_revision_does_not_grow_with_keys(build_request):
    def measure(size):
        history = history_with_keys(size)
        read_request = build_request(history.revision)
        put(history, "/k/new", "/k/newer")
        fields = reads.execute_read(history, read_request, BOUNDS)[0]
        assert (fields[1][0] if fields[0] is True else fields)[-1] == size
        return count_executed_lines(lambda: reads.execute_read(history, read_request, BOUNDS))

    assert measure(3_000) < 1.5 * measure(300)


def test_cpu_work_of_counting_small_range_does_not_grow_with_history():
    def measure(rounds):
        history = history_with_keys(100, rounds)
        return count_executed_lines(lambda: counts.count_keys_at(history, ("/k/000001", "/k/000004"), 50, 10_000))

    assert measure(50) < 1.5 * measure(5)


@pytest.mark.parametrize("level", [1, 2, 3])
def test_count_at_past_revision_in_write_txn_charges_read_limit_per_key(monkeypatch, level):
    """Replicas of earlier releases reject such a transaction, so every replica must."""
    monkeypatch.setattr("danube_raft.kv.transaction.read_limits", lambda _: (20, 1 << 20))
    store = Driver(level)
    store.batch([request("put", f"/k/{number}", b"") for number in range(30)])
    step = "range", "/k/", 1, True, None, None, 31, "key", False, 0, None, 0, None, True
    assert store.result("txn", (), (step, ("put", "/other", b"")))[0] != 0
    assert store.read("read_txn", (), (step,))[1][0][2] == 30


@pytest.mark.slow
def test_cpu_work_to_open_resume_and_close_watches_is_linear():
    """There are ten times as many watches, and each resumes ten times as many events back."""

    def measure(size):
        watches = Watches(history_with_keys(size, rounds=4))

        def run():
            for number in range(size):
                watches.add(number, f"/k/{number:06d}", 1, CREDIT, EventOptions(exact=number % 2 == 0))
            assert len(drain(watches)) == size
            for number in range(size):
                watches.remove(number)

        return count_executed_lines(run)

    assert measure(1_000) < 12 * measure(100)


def test_catch_up_work_per_call_does_not_grow_with_lagging_watch_count():
    def measure(size):
        watches = Watches(history_with_keys(100))
        for number in range(size):
            watches.add(number, f"/other/{number}", 1, CREDIT)
        return count_executed_lines(lambda: watches.collect(1 << 20, max_events=2_000))

    assert measure(1_000) < 1.5 * measure(100)


@pytest.mark.parametrize(
    ("start", "credit"), [(None, CREDIT), (1, 0), (1_000, CREDIT)], ids=["idle", "no credit", "future"]
)
def test_cpu_work_per_write_does_not_grow_with_unrelated_watches(start, credit):
    def measure(size):
        history = history_with_keys(5)
        watches = Watches(history)
        for number in range(size):
            watches.add(number, f"/other/{number:06d}", start, credit)
        drain(watches)
        put(history, "/other/unwatched")
        return count_executed_lines(lambda: drain(watches))

    assert measure(200) == measure(20)


def test_read_txn_is_charged_for_the_values_that_it_sorts():
    store = Driver()
    store.batch([request("put", f"/{number}", bytes(100_000)) for number in range(10)])

    def count_work(order):
        step = "range", "/", 1, True, None, None, None, order
        return reads.execute_read(store.machine.history, request("read_txn", (), (step,)), BOUNDS)[1]

    assert count_work("value") == count_work("version") + 1_000_000 // reads.SORTED_BYTES_PER_WORK_UNIT
