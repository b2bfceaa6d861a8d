"""Garbage collection in a program that spends most of its CPU time on imports. This module has no slow imports."""

from __future__ import annotations

import atexit
import gc

GC_THRESHOLD = 50_000
"""The number of new objects that starts a collection."""


def defer_garbage_collection() -> None:
    """Collect rarely, and not at exit. Scanning the imported modules takes a quarter of a short command's CPU time."""
    gc.set_threshold(GC_THRESHOLD)
    atexit.register(gc.freeze)
