"""Tunes glibc's `malloc`. With another C library, these functions do nothing."""

from __future__ import annotations

import ctypes
import os

from danube_raft.node.system.memory import read_resource_limits

_M_ARENA_MAX = -8
_mallopt = getattr(ctypes.CDLL(None), "mallopt", None)


def configure_allocator() -> None:
    """Call this before the process has threads. The user's `MALLOC_*` variables take precedence."""
    # glibc reserves 64 MiB of address space for the heap of each thread, which RLIMIT_AS counts as used.
    has_address_space_limit = any(limit.source == "RLIMIT_AS" for limit in read_resource_limits())
    if _mallopt is not None and has_address_space_limit and "MALLOC_ARENA_MAX" not in os.environ:
        _mallopt(_M_ARENA_MAX, 1)
