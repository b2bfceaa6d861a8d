"""The entry point of a node's child processes."""

import gc

import pytest

from danube_raft.node import process


def test_a_loaded_state_is_excluded_before_a_garbage_collection_looks_at_it():
    """With millions of keys the collection would take seconds, during which the process cannot report progress."""
    state = [[number] for number in range(1_000)]
    looked_at = []

    def note(phase, info):
        if (phase, info["generation"]) == ("start", 2):
            looked_at.append(any(each is state for each in gc.get_objects()))

    gc.callbacks.append(note)
    try:
        process._freeze_heap()
        assert looked_at == [False]
    finally:
        gc.callbacks.remove(note)
        gc.unfreeze()


@pytest.mark.parametrize("generation", [1, 2])
def test_a_garbage_collection_looks_only_at_what_is_new(generation):
    """With three million keys, each full collection would pause the process for 0.6 s."""
    gc.callbacks.append(process._freeze_survivors)
    try:
        gc.collect()
        before = gc.get_freeze_count()
        kept = [[number] for number in range(1_000)]
        gc.collect(generation)
        assert gc.get_freeze_count() > before
        assert not [each for each in gc.get_objects() if each is kept]
    finally:
        gc.callbacks.remove(process._freeze_survivors)
        gc.unfreeze()


def test_no_garbage_collection_looks_at_what_a_large_change_has_made():
    """After a transaction that deletes 300,000 keys, a collection would delay other writes by another 0.1 s."""
    begins = gc.get_threshold()[0]
    gc.collect()
    gc.disable()
    gc.callbacks.append(process._freeze_survivors)
    try:
        for size, is_excluded in ((begins, False), (3 * begins, True)):
            made = [[number] for number in range(size)]
            gc.collect(0)
            assert all(each is not made for each in gc.get_objects()) == is_excluded
    finally:
        gc.callbacks.remove(process._freeze_survivors)
        gc.enable()
        gc.unfreeze()
