"""The entry point of a node's child processes."""

import gc

import pytest

from danube_raft.launch import process


def test_gc_freeze_excludes_loaded_state_from_full_collection():
    """With millions of keys the collection would take seconds, during which the process cannot report progress."""
    state = [[number] for number in range(1_000)]
    was_scanned = []

    def record_scan(phase, info):
        if (phase, info["generation"]) == ("start", 2):
            was_scanned.append(any(tracked is state for tracked in gc.get_objects()))

    gc.callbacks.append(record_scan)
    try:
        process._freeze_heap()
        assert was_scanned == [False]
    finally:
        gc.callbacks.remove(record_scan)
        gc.unfreeze()


@pytest.mark.slow
@pytest.mark.parametrize("generation", [1, 2])
def test_objects_surviving_gc_are_excluded_from_later_collections(generation):
    """With three million keys, each full collection would pause the process for 0.6 s."""
    gc.callbacks.append(process._freeze_gc_survivors)
    try:
        gc.collect()
        frozen_count = gc.get_freeze_count()
        survivors = [[number] for number in range(1_000)]
        gc.collect(generation)
        assert gc.get_freeze_count() > frozen_count
        assert not [tracked for tracked in gc.get_objects() if tracked is survivors]
    finally:
        gc.callbacks.remove(process._freeze_gc_survivors)
        gc.unfreeze()


@pytest.mark.slow
def test_large_allocation_burst_is_excluded_from_garbage_collection():
    """After a transaction that deletes 300,000 keys, a collection would delay other writes by another 0.1 s."""
    threshold = gc.get_threshold()[0]
    gc.collect()
    gc.disable()
    gc.callbacks.append(process._freeze_gc_survivors)
    try:
        for size, is_excluded in ((threshold, False), (3 * threshold, True)):
            objects = [[number] for number in range(size)]
            gc.collect(0)
            assert all(tracked is not objects for tracked in gc.get_objects()) == is_excluded
    finally:
        gc.callbacks.remove(process._freeze_gc_survivors)
        gc.enable()
        gc.unfreeze()
