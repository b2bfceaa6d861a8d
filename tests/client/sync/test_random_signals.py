"""Real signals interrupt random operations of the synchronous client, whose results are compared with a model.

The seed fixes the operations and the timer's delays, but not the instruction at which a signal arrives.
"""

import gc
import random
import signal
import threading
import traceback
from collections import Counter

import pytest

from danube_raft import Key, MetadataStore, when
from danube_raft.client.sync import pool
from danube_raft.wire import limits
from tests.support.client.interrupts import Alarm, count_resources, is_building_traceback
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import series

TIMEOUT_MS = 30_000
OPERATIONS = 600
KEYS = [f"/k/{number}" for number in range(4)]


class Timer:
    """Raises one or two exceptions from a SIGALRM handler while an operation runs."""

    def __init__(self, rng):
        self.raised = []
        self._rng = rng
        self._remaining = 0

    def handle(self, _, frame):
        if is_building_traceback(frame):
            return
        # In `run` itself, the operation has not started or is over.
        if self._remaining and frame.f_code not in (Timer.run.__code__, Timer.handle.__code__):
            self._remaining -= 1
            self.raised.append(Alarm() if len(self.raised) % 2 else KeyboardInterrupt())
            raise self.raised[-1]

    def run(self, work):
        """Return whether `work` completed."""
        before, caught = len(self.raised), None
        count, delay_s = self._rng.choice((1, 2)), 10 ** self._rng.uniform(-5.5, -2)
        gc.disable()
        try:
            self._remaining = count
            signal.setitimer(signal.ITIMER_REAL, delay_s, 0.000_05)
            work()
        except (Alarm, KeyboardInterrupt) as error:
            caught = error
        finally:
            self._remaining = 0
            signal.setitimer(signal.ITIMER_REAL, 0)
            gc.enable()
        last = self.raised[-1] if len(self.raised) > before else None
        assert caught is last, "".join(traceback.format_exception(last))
        return caught is None


class Workload:
    """Writes unique values, and tracks which of them each key may have."""

    def __init__(self, store, watch, rng):
        self.acknowledged = set()
        self.events = []
        self._store = store
        self._watch = watch
        self._rng = rng
        self._timer = Timer(rng)
        self._possible_values = {key: {None} for key in KEYS}
        self._write_count = 0
        signal.signal(signal.SIGALRM, self._timer.handle)

    @property
    def interrupts(self):
        return len(self._timer.raised)

    def step(self):
        self._rng.choice([self._put, self._txn, self._put_many, self._get, self._read_watch, self._lock])()

    def _write(self, count, send):
        values = {key: self._write_count + index for index, key in enumerate(self._rng.sample(KEYS, count))}
        self._write_count += count
        has_completed = self._timer.run(lambda: send(values))
        for key, value in values.items():
            # An acknowledged write carries a low-water mark that keeps every interrupted write from being applied
            # later.
            self._possible_values[key] = {value} if has_completed else {value, *self._possible_values[key]}
        self.acknowledged.update(values.values() if has_completed else ())

    def _put(self):
        self._write(1, lambda values: self._store.put(*values.copy().popitem()))

    def _txn(self):
        self._write(2, lambda values: self._store.txn(when().then(*[Key(k).put(values[k]) for k in values])))

    def _put_many(self):
        self._write(3, self._store.put_many)

    def _get(self):
        records = []
        if self._timer.run(lambda: records.extend(self._store.get_prefix("/k/"))):
            values_by_key = {record.key: record.value for record in records}
            for key in KEYS:
                assert values_by_key.get(key) in self._possible_values[key]

    def _read_watch(self):
        def read():
            self.events += self._watch.changes(1)

        for _ in range(3):
            self._timer.run(read)

    def _lock(self):
        def hold():
            with self._store.lock("/held", ttl_ms=600_000):
                pass

        self._timer.run(hold)
        until(lambda: not self._store.keys("/held/"), "the release of the lock")


def count_threads():
    """Omit the thread of the durable mark, which the node in this process starts on demand."""
    mark_thread_count = sum(thread.name == "danube-raft-mark" and thread.is_alive() for thread in threading.enumerate())
    return count_resources()[1] - mark_thread_count


def drain(watch, revision):
    events = []
    while watch.revision < revision:
        events += watch.changes(TIMEOUT_MS, up_to=revision)
    return events


@pytest.fixture
def restore_handler():
    handler = signal.getsignal(signal.SIGALRM)
    yield
    signal.signal(signal.SIGALRM, handler)


@pytest.mark.parametrize("seed", series(1, long=20))
def test_random_operations_interrupted_by_signals_match_reference_model(
    danube_node, monkeypatch, restore_handler, seed
):
    monkeypatch.setattr(pool, "MAX_CHANNELS", 1)
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 8)
    with MetadataStore(danube_node.endpoint, TIMEOUT_MS) as observer:
        first_revision = observer.put("/start", 0).revision + 1
        descriptors, threads = count_resources()[0], count_threads()
        with (
            MetadataStore(danube_node.endpoint, TIMEOUT_MS) as store,
            store.watch("/k/", from_revision=first_revision) as watch,
        ):
            workload = Workload(store, watch, random.Random(seed))
            for _ in range(OPERATIONS):
                workload.step()
            last_revision = store.put("/end", 0).revision
            events = workload.events + drain(watch, last_revision)
        until(lambda: count_resources()[0] <= descriptors, "that all descriptors are closed")
        until(lambda: count_threads() <= threads, "that all threads have exited")
        with observer.watch("/k/", from_revision=first_revision) as watch:
            history = drain(watch, last_revision)
    assert workload.interrupts > 0
    assert [(event.revision, event.key) for event in events] == [(event.revision, event.key) for event in history]
    apply_counts = Counter(event.value for event in history)
    assert set(apply_counts.values()) <= {1}
    assert workload.acknowledged <= set(apply_counts)
