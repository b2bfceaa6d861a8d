"""Tunes glibc's `malloc`, which serves all objects above 512 bytes. With another C library, this module does nothing.

Freed buffers stay in the heap for the next request, because page faults cost more than the request's own work. Free
memory returns to the operating system when a process calls `trim_heap`:

- The kv-server calls it after its state has shrunk (`kv_server/background/memory.py`) or was replaced, and after a
  background job has released the versions that it pinned.
- The other processes hold only buffers, and call it every `TRIM_INTERVAL_MS`.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time

from danube_raft.config import MIB
from danube_raft.node.system.memory import read_resource_limits

MMAP_THRESHOLD_BYTES = 4 * MIB
"""Smaller buffers come from the heap. This covers a page of a range, and a request within the default limit."""
TRIM_THRESHOLD_BYTES = 16 * MIB
"""`free` shrinks the heap if this much is free at its end."""
TRIM_INTERVAL_MS = 5_000

_MALLOPT_PARAMETERS = {"MALLOC_TRIM_THRESHOLD_": -1, "MALLOC_MMAP_THRESHOLD_": -3, "MALLOC_ARENA_MAX": -8}
"""The number of each parameter, by the environment variable that also sets it."""
_libc = ctypes.CDLL(None)
_mallopt = getattr(_libc, "mallopt", None)
_malloc_trim = getattr(_libc, "malloc_trim", None)


def configure_allocator() -> None:
    """Call this before the process has threads. The user's `MALLOC_*` variables take precedence."""
    values = {"MALLOC_TRIM_THRESHOLD_": TRIM_THRESHOLD_BYTES, "MALLOC_MMAP_THRESHOLD_": MMAP_THRESHOLD_BYTES}
    # glibc reserves 64 MiB of address space for the heap of each thread, which RLIMIT_AS counts as used.
    if any(limit.source == "RLIMIT_AS" for limit in read_resource_limits()):
        values["MALLOC_ARENA_MAX"] = 1
    for variable, value in values.items():
        if _mallopt is not None and variable not in os.environ:
            _mallopt(_MALLOPT_PARAMETERS[variable], value)


def trim_heap() -> None:
    """Return the free pages of the heap to the operating system.

    This visits every free block, and the allocations of other threads wait in the meantime.
    """
    if _malloc_trim is not None:
        _malloc_trim(ctypes.c_size_t(0))


def trim_heap_periodically() -> None:
    """Start a thread that calls `trim_heap` every `TRIM_INTERVAL_MS`. Only a small heap is trimmed fast enough."""

    def run() -> None:
        while True:
            time.sleep(TRIM_INTERVAL_MS / 1_000)
            trim_heap()

    threading.Thread(target=run, name="trim-heap", daemon=True).start()
