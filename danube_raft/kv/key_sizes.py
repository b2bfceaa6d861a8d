"""What keys and their past versions count towards the quota.

    the live bytes of all keys + their history bytes + the leases = quota_used_bytes

Sizes are computed on request, so writes pay nothing for them. A page does a bounded amount of work, and may therefore
end within the versions of one key. Pages are not a snapshot: each reads the current state.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import itemgetter

from danube_raft.kv.history import total_state_bytes
from danube_raft.kv.limits import QUOTA_BYTES_PER_VERSION
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import RECORD_OVERHEAD_BYTES, record_state_bytes
from danube_raft.wire import features
from danube_raft.wire.cluster_operations import KeySizesOp, KeySizesResult
from danube_raft.wire.records import MOD_REVISION

MAX_PAGE_WORK_UNITS = 2_000
"""Each key and each past version is one unit."""
KEY_CHARS_PER_WORK_UNIT = 128


def _uncounted_bytes_per_version(machine: Machine) -> int:
    return RECORD_OVERHEAD_BYTES - QUOTA_BYTES_PER_VERSION if machine.feature_level >= features.ETCD_QUOTA else 0


def total_history_bytes(machine: Machine) -> int:
    """The part of the quota that a compaction to the current revision would free. Takes constant time."""
    history = machine.history
    past_version_count = history.base_version_count + len(history.events) - len(history.records)
    return history.reclaimable_bytes - _uncounted_bytes_per_version(machine) * past_version_count


def read_key_sizes(machine: Machine, op: KeySizesOp) -> tuple[KeySizesResult, int]:
    """Return one page, and its cost in work units."""
    history = machine.history
    uncounted_bytes = _uncounted_bytes_per_version(machine)
    work_units = 0
    rows: list[tuple[str | bytes, int, int]] = []
    for key in history.retained_keys(op.start, None):
        if work_units >= MAX_PAGE_WORK_UNITS:
            return KeySizesResult(rows, next_start=key, next_start_revision=0), work_units

        history_bytes = 0
        if chain := history.find_chain(key):
            first = bisect_left(chain, op.start_revision, key=itemgetter(MOD_REVISION)) if key == op.start else 0
            end = first + MAX_PAGE_WORK_UNITS - work_units
            versions = chain[first:end]
            history_bytes = total_state_bytes(versions) - uncounted_bytes * len(versions)
            work_units += len(versions)
            if end < len(chain):
                rows.append((key, 0, history_bytes))
                return KeySizesResult(rows, next_start=key, next_start_revision=chain[end][MOD_REVISION]), work_units

        record = history.records.get(key)
        live_bytes = 0 if record is None else record_state_bytes(record) - uncounted_bytes
        rows.append((key, live_bytes, history_bytes))
        work_units += 1 + len(key) // KEY_CHARS_PER_WORK_UNIT
    return KeySizesResult(rows, next_start=None, next_start_revision=0), work_units
