"""The order and the transactions in which an import from a running etcd writes keys.

Locks and elections rank their keys by `create_revision`, queues and read-write locks by `mod_revision`. Keys that are
written in one transaction share a revision, so two waiters would both hold their lock. One transaction per key would be
too slow for a large store.

Only the keys that have an *ordering group* keep their order: keys with a lease, and the items of etcd's queue recipe,
which are named after a time in nanoseconds. Keys of one lease have one owner, and may share a revision. All other keys
fill up the transactions.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

MAX_BATCH_STEPS = 128
"""Changes in one transaction. A node accepts this many, whatever its settings."""
MAX_BATCH_BYTES = 1 << 19
"""Keys and values in one transaction; a single larger value gets its own."""

_QUEUE_ITEM_PATTERN = re.compile(rb"/[12][0-9]{18}\Z")


class KeyChange(NamedTuple):
    """A put, or a delete if `value` is None.

    `lease` is 0 if the key has none. The revisions are those of the source.
    """

    key: bytes
    value: bytes | None
    lease: int = 0
    create_revision: int = 0
    mod_revision: int = 0


def is_queue_item(key: bytes) -> bool:
    """Whether `key` is named like an item of etcd's queue recipe."""
    return _QUEUE_ITEM_PATTERN.search(key) is not None


def ordering_group(change: KeyChange) -> tuple[str, int] | None:
    """Puts may share a transaction only if their groups are equal. A change without a group may share any."""
    if change.value is None:
        return None
    if is_queue_item(change.key):
        return "revision", change.mod_revision
    return ("lease", change.lease) if change.lease else None


def plan_order_preserving_writes(ordered_keys: Iterable[KeyChange]) -> list[KeyChange]:
    """The changes that recreate these keys in the order of both their revisions.

    An existing key would keep its `create_revision`, so all keys are deleted first. The newest go first, so that no
    waiter is ever at the head of its queue.
    """
    keys = sorted(ordered_keys, key=attrgetter("create_revision"))
    puts = [key._replace(mod_revision=key.create_revision) for key in keys]
    puts += [key for key in keys if key.mod_revision > key.create_revision]
    return [
        *(KeyChange(key.key, None) for key in reversed(keys)),
        *sorted(puts, key=attrgetter("mod_revision")),
    ]


def split_into_batches(changes: Iterable[KeyChange], max_steps: int = MAX_BATCH_STEPS) -> Iterator[list[KeyChange]]:
    """Split changes into transactions, in order.

    Of consecutive puts of a key in one transaction, only the last is kept.
    """
    batch: dict[bytes, KeyChange] = {}
    batch_bytes = 0
    batch_group = None
    for change in changes:
        change_bytes = len(change.key) + len(change.value or b"")
        group = ordering_group(change)
        is_full = len(batch) == max_steps or batch_bytes + change_bytes > MAX_BATCH_BYTES
        is_recreated = change.key in batch and batch[change.key].value is None
        is_other_group = group and batch_group and group != batch_group
        if batch and (is_full or is_recreated or is_other_group):
            yield list(batch.values())
            batch = {}
            batch_bytes = 0
            batch_group = None

        batch[change.key] = change
        batch_bytes += change_bytes
        batch_group = group or batch_group
    if batch:
        yield list(batch.values())
