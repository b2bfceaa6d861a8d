"""The sizing rule: how large a store fits in a node's memory limit, and how large the node's buffers may be.

    memory limit ≥ 1.4 x store + 200 MiB

Invariant: a store that satisfies the rule can be loaded, saved, installed, watched, deleted or expired in one revision,
and compacted, within the limit. A node cannot reject these steps, and would repeat them after a crash.

A node holds its store once. Its size here is the estimate `ReplicatedState.memory_bytes`, which includes a reserve for
deleting every key. The quota counts less, several times less for small keys, so it does not protect the memory. The
factor covers the difference between real memory and the estimate, and the versions that a background job pins, up to a
quarter of the largest store. A job that pins more lowers the capacity until it has released them. The rest is for the
processes, their buffers and the requests in flight. A response that grows with the store has no reserve, and fails if
the free memory cannot hold it.

The largest store that a node can hold is its *memory capacity*. It is derived from the limit and not from the memory in
use, because Python keeps much of the memory of deleted keys and reuses it. A delete therefore always makes room, and
a node has the same capacity after a restart. Only when the free memory is nearly gone, because other processes share
the limit, clients use much of it or the heap is fragmented, does the capacity fall below the rule. Under
the setting `memory_limit_bytes`, the free memory is what the node's processes leave of it, as in a cgroup.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import ceil

from danube_raft.config import MIB, Config
from danube_raft.node.readiness import Reason
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.wire.limits import MAX_QUOTA_BYTES

MEMORY_PER_STORE_BYTE = 1.4
OVERHEAD_BYTES = 200 * MIB
IDLE_BYTES = 100 * MIB
"""What the processes of an empty node with an etcd port use."""
PINNED_DIVISOR = 4
SMALL_LIMIT_DIVISOR = 16
"""A limit below the overhead still allows a store of this fraction, because a small store needs little overhead."""
MAX_RESERVE_BYTES = 64 * MIB
RESERVE_DIVISOR = 8
"""The store does not grow into the last eighth of the limit, or the last `MAX_RESERVE_BYTES` if that is less."""
BUFFER_DIVISOR = 32
"""Each of `_BUFFER_SETTINGS` is at most this fraction of the limit."""
HISTORY_DIVISOR = 2
"""The history is at most this fraction of the largest store, or else overwriting a few keys would fill the memory."""
MIN_SAMPLE_BYTES = MIB
"""A smaller store does not show how large its future keys and values will be."""
_BUFFER_SETTINGS = (
    "log_cache_bytes", "unacked_write_max_bytes", "unapplied_max_bytes", "waiting_max_bytes", "max_request_bytes",
)  # fmt: skip


def apply_limit_setting(
    config: Config, system_limit: MemoryLimit | None, read_used_bytes: Callable[[], int] = lambda: 0
) -> MemoryLimit | None:
    """Return the node's memory limit: the setting `memory_limit_bytes` if it is specified, or else the system's.

    `read_used_bytes` returns the memory that the node uses, or 0 if that is unknown.
    """
    if not config.memory_limit_bytes:
        return system_limit

    free_amounts = []
    if system_limit is not None and system_limit.free_bytes is not None:
        free_amounts.append(system_limit.free_bytes)
    if used_bytes := read_used_bytes():
        # The processes need their overhead under any setting. Without it, even an empty node could reject all writes.
        store_bytes = largest_store_bytes(config.memory_limit_bytes)
        allowed_bytes = max(config.memory_limit_bytes, OVERHEAD_BYTES + store_bytes)
        free_amounts.append(allowed_bytes - used_bytes)
    return MemoryLimit(config.memory_limit_bytes, "memory_limit_bytes", min(free_amounts, default=None))


def largest_store_bytes(limit_bytes: int) -> int:
    """Return the size of the largest store that fits in a memory limit, rounded down to whole MiB."""
    store_bytes = max(int((limit_bytes - OVERHEAD_BYTES) / MEMORY_PER_STORE_BYTE), limit_bytes // SMALL_LIMIT_DIVISOR)
    return max(store_bytes // MIB, 1) * MIB


def largest_history_bytes(limit_bytes: int) -> int:
    """Return the highest `history_max_bytes` that takes effect under a memory limit."""
    return largest_store_bytes(limit_bytes) // HISTORY_DIVISOR


def required_memory_bytes(store_bytes: int) -> int:
    """Return a memory limit in which a store of this size fits."""
    return ceil(MEMORY_PER_STORE_BYTE * ceil(store_bytes / MIB)) * MIB + OVERHEAD_BYTES


def memory_per_quota_byte(quota_used_bytes: int, store_bytes: int) -> float:
    """Return how many times larger a store is in memory than the quota counts it."""
    return store_bytes / quota_used_bytes if quota_used_bytes and store_bytes >= MIN_SAMPLE_BYTES else 1


def memory_capacity_bytes(
    limit: MemoryLimit, store_bytes: int, pinned_bytes: int = 0, delete_reserve_bytes: int = 0, transit_bytes: int = 0
) -> int:
    """Return the positive memory capacity of a node whose store has `store_bytes`, and whose jobs pin further bytes.

    `delete_reserve_bytes` is the part of the store's size that is not allocated yet, and must stay free.
    `transit_bytes` is what the etcd port holds for its clients. It returns that memory as the store grows
    (`flow/memory.py`), so it counts as free, as far as half the reserve covers it in the meantime.
    """
    largest_bytes = largest_store_bytes(limit.limit_bytes)
    excess_pinned_bytes = max(0, pinned_bytes - largest_bytes // PINNED_DIVISOR)
    capacity_bytes = max(1, largest_bytes - excess_pinned_bytes)
    if limit.free_bytes is None:
        return capacity_bytes
    growth_bytes = limit.free_bytes - delete_reserve_bytes - store_reserve_bytes(limit)
    growth_bytes += min(transit_bytes, store_reserve_bytes(limit) // 2)
    return max(1, min(capacity_bytes, store_bytes + growth_bytes))


def store_reserve_bytes(limit: MemoryLimit) -> int:
    """Return the free memory into which the store does not grow."""
    return min(MAX_RESERVE_BYTES, limit.limit_bytes // RESERVE_DIVISOR)


def required_free_bytes(limit: MemoryLimit) -> int:
    """Return what a response or a snapshot in memory must leave free, besides the store's delete reserve."""
    return 2 * store_reserve_bytes(limit)


def spare_memory_bytes(limit: MemoryLimit, store_bytes: int, delete_reserve_bytes: int = 0) -> int:
    """Return the memory that a node can use beside its store and its reserve."""
    free_bytes = limit.limit_bytes - store_bytes
    if limit.free_bytes is not None:
        free_bytes = min(free_bytes, limit.free_bytes - delete_reserve_bytes)
    return max(0, free_bytes - required_free_bytes(limit))


def fit_settings_to_memory(config: Config, limit: MemoryLimit | None) -> Config:
    """Return the settings with the buffers and the history reduced to fit the memory limit."""
    if limit is None:
        return config
    max_buffer_bytes = max(4 * MIB, limit.limit_bytes // BUFFER_DIVISOR)
    sizes = {name: min(getattr(config, name), max_buffer_bytes) for name in _BUFFER_SETTINGS}
    max_history_bytes = largest_history_bytes(limit.limit_bytes)
    return replace(config, history_max_bytes=min(config.history_max_bytes, max_history_bytes), **sizes)


def describe_oversized_quota(quota_bytes: int, store_bytes: int, limit_bytes: int, limit_source: str) -> Reason | None:
    """Return a finding and its remedy if no store can reach the quota within the memory limit."""
    store_mib = largest_store_bytes(limit_bytes) // MIB
    if quota_bytes <= store_mib * MIB or quota_bytes == MAX_QUOTA_BYTES:
        return None

    finding = (
        f"the quota of {quota_bytes // MIB} MiB does not fit in the memory limit of {limit_bytes // MIB} MiB "
        f"({limit_source}), so the cluster rejects growth at {store_mib} MiB, or earlier with small keys"
    )
    remedy = f"give the node {required_memory_bytes(max(quota_bytes, store_bytes)) // MIB} MiB of memory"
    # A lower quota does not help a store that already fills the memory.
    if store_bytes < store_mib * MIB:
        remedy += f", or run `danube-raft quota set {store_mib}MiB`"
    return Reason(finding, remedy)
