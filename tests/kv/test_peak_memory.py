"""What the memory guard admits stays within the sizing rule in every step, by the interpreter's own count.

The stores are small, so buffers of a fixed size are scaled down with them. `tests/process/test_full_memory.py` has the
same shapes under a real limit.
"""

import gc
import tracemalloc
from functools import partial

import msgpack
import pytest

from danube_raft.config import MIB
from danube_raft.kv import event_index, history, snapshot, watches
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.kv.leases import LeaseState
from danube_raft.node.memory_budget import MEMORY_PER_STORE_BYTE
from tests.support.kv.memory_steps import BUFFER_BYTES, SLICE_ITEMS, MemorySteps
from tests.support.kv.store_shapes import NAMED_SHAPES, StoreShape
from tests.support.suite.seeds import series

pytestmark = pytest.mark.slow

CAPACITY_BYTES = MIB
ALLOCATOR_FACTOR = 1.1
"""tracemalloc counts the requested bytes. The allocator rounds each object up to 16 bytes, and keeps free blocks."""
COSTLY_SHAPES = {
    **NAMED_SHAPES,
    "ttls": StoreShape(has_ttls=True),
    "small leases": StoreShape(keys_per_lease=2),
    "wide keys": StoreShape(key_length=200, alphabet="emoji"),
    "sessions": StoreShape(results_per_session=1),
}


@pytest.fixture
def steps(tmp_path, monkeypatch):
    for module, name, value in (
        (snapshot, "MAX_BLOCK_ITEMS", SLICE_ITEMS),
        (snapshot, "MAX_BLOCK_BYTES", BUFFER_BYTES),
        (snapshot, "CHUNK_BYTES", BUFFER_BYTES),
        (history, "PROGRESS_INTERVAL_KEYS", SLICE_ITEMS),
        (event_index, "EVENTS_PER_RUN", 4 * SLICE_ITEMS),
        (watches, "MAX_PENDING_EVENTS", SLICE_ITEMS),
        (msgpack, "Packer", partial(msgpack.Packer, buf_size=BUFFER_BYTES)),
        (msgpack, "Unpacker", partial(msgpack.Unpacker, read_size=BUFFER_BYTES)),
    ):
        monkeypatch.setattr(module, name, value)
    # A node rarely collects garbage, so no step may rely on that.
    with gc_paused():
        # A full collection empties the free lists, whose objects would not be traced.
        gc.collect()
        tracemalloc.start()
        yield MemorySteps(tmp_path / "snapshot")
        tracemalloc.stop()


def check_steps(steps, shape, seed):
    peaks = []
    for name in steps.run(shape, CAPACITY_BYTES, seed):
        peaks.append((ALLOCATOR_FACTOR * tracemalloc.get_traced_memory()[1] / CAPACITY_BYTES, name))
        tracemalloc.reset_peak()
    peak, name = max(peaks)
    print(f"\npeak {peak:.2f} of {MEMORY_PER_STORE_BYTE} in step {name}, seed {seed}: {shape}")
    assert peak <= MEMORY_PER_STORE_BYTE, (shape, peaks)


@pytest.mark.parametrize("seed", series((0, 1, 14), long=200))
def test_generated_store_stays_within_the_sizing_rule(steps, seed):
    check_steps(steps, StoreShape.generate(seed), seed)


@pytest.mark.parametrize("seed", series(1, long=12))
@pytest.mark.parametrize("name", COSTLY_SHAPES)
def test_costly_store_stays_within_the_sizing_rule(steps, name, seed):
    check_steps(steps, COSTLY_SHAPES[name], seed)


@pytest.mark.parametrize("name", ["ttls", "small leases"])
def test_leases_do_not_use_the_delete_reserve(steps, name):
    steps.fill(COSTLY_SHAPES[name], CAPACITY_BYTES // 2)
    allocated_bytes, _ = tracemalloc.get_traced_memory()
    assert allocated_bytes <= steps.machine.memory_bytes - steps.machine.delete_reserve_bytes


def measure_growth_per_key(key_count, *steps):
    before_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.reset_peak()
    for step in steps:
        step()
    return (tracemalloc.get_traced_memory()[1] - before_bytes) / key_count


def test_delete_and_load_fit_beside_a_store_without_a_reserve(steps):
    """Release 0.5.0 admitted such stores, and their logs may hold the delete."""
    steps.fill(NAMED_SHAPES["small values"], CAPACITY_BYTES)
    measure = partial(measure_growth_per_key, len(steps.machine.history.records))
    assert measure(steps.delete) < 215
    assert measure(steps.freeze, steps.save) < 70
    assert measure(steps.install) < 50


def test_lease_frees_the_table_of_keys_that_have_left_it():
    lease, keys = LeaseState(1, 1, 1, private=False), list(map(str, range(1_000)))
    for key in keys:
        lease.add_key(key)
    for key in keys[3:]:
        lease.remove_key(key)
    assert list(lease.keys) == keys[:3]
    assert lease.keys.__sizeof__() < 500
