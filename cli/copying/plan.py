"""The planner of every copy: lists the writes that turn the current keys into those of a source. No I/O.

`restore`, `import`, and the web UI's import, Undo and "Restore this version" differ only in their source.

- Each change carries the `mod_revision` that the plan saw. It is written only if the key still has that revision.
- A key that the live lease of another client has now is neither changed nor deleted, unless the operator requests it.
  A key's own TTL is no such lease. Nor does a lease ID of an unrelated cluster name a lease here.
- The holders and waiters of locks and elections are never written (`key_kinds.py`). A created one would lead
  without its client's knowledge, and a deleted one would release a lock that a client still holds.
- A key that had a lease returns to that lease while it is alive, and otherwise gets its own TTL. It never becomes
  permanent, so it is skipped if the TTL is unknown.
- The items of a queue keep their order, so those behind a written item are written too.
- A counter is never decreased or deleted, and a user is never written.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX, USERS_PREFIX
from danube_raft.wire.limits import MAX_ADVANCED_ID

from .key_kinds import COUNTER_VALUE_PATTERN, is_lock_key
from .revision_order import is_queue_item
from .write_limits import fits_request, rejection_reason

_COUNTERS_PREFIX = COUNTERS_PREFIX.encode()
_COUNTER_MARKS_PREFIX = COUNTER_MARKER_KEYS_PREFIX.encode()
_USERS_PREFIX = USERS_PREFIX.encode()
_MAX_COUNTER_DIGITS = 16
_MIN_GENERATED_LEASE_ID = 1 << 48
"""etcd and the etcd port draw larger IDs, which two clusters share only after a migration. Smaller ones are counted."""


class KeyVersion(NamedTuple):
    """A key at one point in time."""

    key: bytes
    value: bytes
    lease: int
    mod_revision: int
    is_counter: bool | None = False
    """None if the source does not show it, or this user may not find out. The cluster rejects a write to a counter."""
    is_user_copy: bool = False
    ttl_ms: int = 0
    """The TTL that replaces `lease`, or 0 if it is unknown. In a plan, it is set only if the key needs it."""
    has_own_ttl: bool = False
    """Whether `lease` is known to be private."""

    @property
    def is_lock_entry(self) -> bool:
        """Whether the key holds, or waits for, a lock or the lead of an election."""
        return not self.has_own_ttl and is_lock_key(self.key, self.lease)


class RestoreAction(StrEnum):
    """What a copy does to a key."""

    CREATE = "create"
    CHANGE = "change"
    DELETE = "delete"


class SkipReason(StrEnum):
    """Why a key that differs from the source is left as it is."""

    EXPIRED_LEASE = "the key had a lease that is not alive here, and its TTL is unknown (--lease-ttl TIME sets it)"
    OTHER_LEASE = "the live lease of another client has the key now (--include-leased overrides this)"
    COUNTER = "a counter never decreases"
    COUNTER_CONFLICT = "a counter and an ordinary key have the same name, or the counter is too high to reach"
    LOCK = "the key has the lease of a client, and is named as in a lock or an election"
    USER = "a copy never changes users; use `danube-raft user`"
    TOO_LARGE = "the key or its value exceeds the size limit"


class KeyRestore(NamedTuple):
    """One guarded write. `target` is None for a delete, and `current` is None for a create."""

    key: bytes
    target: KeyVersion | None
    current: KeyVersion | None

    @property
    def action(self) -> RestoreAction:
        """Whether this creates, changes or deletes the key."""
        if self.target is None:
            return RestoreAction.DELETE
        return RestoreAction.CREATE if self.current is None else RestoreAction.CHANGE

    @property
    def keeps_lease(self) -> bool:
        """Whether the key has a lease now, and has the same lease afterwards."""
        _, target, current = self
        return target is not None and current is not None and target.lease == current.lease != 0 and not target.ttl_ms

    @property
    def detaches_lease(self) -> bool:
        """Whether the key has a lease now, and loses it."""
        return self.current is not None and self.current.lease != 0 and not self.keeps_lease


@dataclass
class RestorePlan:
    """The writes of a copy, and the keys that it leaves alone."""

    changes: list[KeyRestore] = field(default_factory=list)
    counters: dict[str, int] = field(default_factory=dict)
    """The value to advance to, by counter name."""
    skipped: dict[SkipReason, list[bytes]] = field(default_factory=dict)
    omitted_count: int = 0
    """The number of skipped keys that the source has."""
    unchanged_count: int = 0

    def skip(self, reason: SkipReason, key: bytes) -> None:
        """Record that `key` is left as it is."""
        self.skipped.setdefault(reason, []).append(key)


class LeaseRule(NamedTuple):
    """Decides which lease a key gets, and whether it can leave its current lease."""

    alive_leases: Container[int]
    """Empty if the source is another cluster."""
    is_same_lineage: bool
    """Whether the source is this cluster or shares an ancestor with it. A recovery keeps the lease IDs."""
    include_leased: bool = False

    def assign_lease(self, target: KeyVersion, current: KeyVersion | None) -> KeyVersion | None:
        """The version to write for a target that had a lease, or None if it needs a TTL and none is known."""
        is_comparable = self.is_same_lineage or target.lease >= _MIN_GENERATED_LEASE_ID
        if current is not None and is_comparable and current.lease == target.lease:
            return target._replace(ttl_ms=0, has_own_ttl=current.has_own_ttl)
        if target.lease in self.alive_leases:
            return target._replace(ttl_ms=0)
        if current is not None and current.has_own_ttl:
            return target._replace(lease=target.lease if target.ttl_ms else current.lease, has_own_ttl=True)
        return target if target.ttl_ms else None

    def protects(self, change: KeyRestore) -> bool:
        """Whether the change would take a key from a client."""
        is_client_lease = change.current is not None and not change.current.has_own_ttl
        return is_client_lease and change.detaches_lease and not self.include_leased


def build_plan(
    target_versions: Iterable[KeyVersion],
    current_versions: Iterable[KeyVersion],
    lease_rule: LeaseRule,
    max_request_bytes: int,
    *,
    only_missing: bool = False,
    unsupported_keys: Container[bytes] = (),
) -> RestorePlan:
    """Plan the copy of `target_versions` over `current_versions`. Both must be in key order.

    The `unsupported_keys` exist in the source, but are too large to be in `target_versions`.
    """
    plan = RestorePlan()
    intact_queue_items = []
    for change in _join_by_key(target_versions, current_versions):
        key, target, current = change
        if key.startswith(_COUNTER_MARKS_PREFIX) or (only_missing and current is not None):
            # Advancing a counter creates its mark.
            continue
        if (target and target.is_counter) or (current and current.is_counter):
            plan_counter_restore(plan, change)
        elif target is None and key in unsupported_keys:
            plan.skip(SkipReason.TOO_LARGE, key)
        elif target and current and _is_intact_queue_item(target, current):
            intact_queue_items.append(change)
        else:
            _plan_key(plan, change, lease_rule, max_request_bytes)
    _plan_intact_queue_items(plan, intact_queue_items)
    return plan


def _is_intact_queue_item(target: KeyVersion, current: KeyVersion) -> bool:
    return target.value == current.value and not (target.lease or current.lease) and is_queue_item(target.key)


def _plan_intact_queue_items(plan: RestorePlan, items: list[KeyRestore]) -> None:
    """A queue is ordered by `mod_revision`, so a written item would otherwise fall behind its intact successors."""
    if not items:
        return

    first_revision_by_queue: dict[bytes, float] = defaultdict(lambda: math.inf)
    for key, target, _ in plan.changes:
        if target is not None and is_queue_item(key):
            queue = key.rpartition(b"/")[0]
            first_revision_by_queue[queue] = min(first_revision_by_queue[queue], target.mod_revision)

    for item in items:
        assert item.target is not None
        queue = item.key.rpartition(b"/")[0]
        if item.target.mod_revision > first_revision_by_queue[queue]:
            plan.changes.append(item)
        else:
            plan.unchanged_count += 1


def _plan_key(plan: RestorePlan, change: KeyRestore, lease_rule: LeaseRule, max_request_bytes: int) -> None:
    key, source, current = change
    target = lease_rule.assign_lease(source, current) if source and source.lease else source
    if source and current and source.value == current.value:
        is_renewed = target is not None and target.ttl_ms and current.has_own_ttl
        if current.lease == (target or source).lease and not is_renewed:
            plan.unchanged_count += 1
            return

    # Without a known TTL, the change is judged like a delete, which also takes the key from its lease.
    change = KeyRestore(key, target, current)
    versions = [version for version in (target or source, current) if version]
    if key.startswith(_USERS_PREFIX) or any(version.is_user_copy for version in versions):
        reason = SkipReason.USER
    elif any(version.is_lock_entry for version in versions):
        reason = SkipReason.LOCK
    elif source and is_too_large(source, max_request_bytes):
        reason = SkipReason.TOO_LARGE
    elif lease_rule.protects(change):
        reason = SkipReason.OTHER_LEASE
    elif source and not target:
        reason = SkipReason.EXPIRED_LEASE
    else:
        plan.changes.append(change)
        return
    plan.skip(reason, key)
    # The store removes its copies of user records itself.
    plan.omitted_count += source is not None and not source.is_user_copy


def _join_by_key(target_versions: Iterable[KeyVersion], current_versions: Iterable[KeyVersion]) -> Iterator[KeyRestore]:
    """Join two sorted listings on their keys."""
    target_iterator = iter(target_versions)
    current_iterator = iter(current_versions)
    target = next(target_iterator, None)
    current = next(current_iterator, None)

    while target is not None or current is not None:
        if target is not None and (current is None or target.key < current.key):
            yield KeyRestore(target.key, target, None)
            target = next(target_iterator, None)
        elif current is not None and (target is None or current.key < target.key):
            yield KeyRestore(current.key, None, current)
            current = next(current_iterator, None)
        elif target is not None:
            yield KeyRestore(target.key, target, current)
            target = next(target_iterator, None)
            current = next(current_iterator, None)


def plan_counter_restore(plan: RestorePlan, change: KeyRestore) -> None:
    """Record what happens to a key that is a counter in the source or in the cluster."""
    key, target, current = change
    if target is None:
        plan.skip(SkipReason.COUNTER, key)
        return

    target_id = _parse_counter(target.value)
    is_name_taken = current is not None and current.is_counter is False
    current_id = 0 if current is None or is_name_taken else int(current.value)
    if target_id == current_id:
        plan.unchanged_count += 1
    elif (
        target_id is None or target_id > max(current_id, MAX_ADVANCED_ID) or is_name_taken or target.is_counter is False
    ):
        plan.skip(SkipReason.COUNTER_CONFLICT, key)
        plan.omitted_count += 1
    elif target_id < current_id:
        plan.skip(SkipReason.COUNTER, key)
    else:
        plan.counters[key.removeprefix(_COUNTERS_PREFIX).decode()] = target_id


def _parse_counter(value: bytes) -> int | None:
    return int(value) if len(value) <= _MAX_COUNTER_DIGITS and COUNTER_VALUE_PATTERN.fullmatch(value) else None


def is_too_large(version: KeyVersion, max_request_bytes: int) -> bool:
    """Whether a node with this limit cannot write the version."""
    return rejection_reason(version.key) is not None or not fits_request(version.key, version.value, max_request_bytes)
