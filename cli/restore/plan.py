"""Compares the target state of a prefix with its current state, and lists the writes that make them equal. No I/O.

Rules:

- Each change carries the `mod_revision` that the preview saw. It is written only if the key still has that revision.
- A counter is never decreased or deleted. A counter that is lower than in the source is advanced.
- A key that had a lease returns to that lease while it is alive. Otherwise it returns only if it has a `ttl_ms`, under
  a new lease. It never becomes permanent.
- A key that another live lease holds now is neither changed nor deleted, unless the operator requests it. The client
  with that lease relies on the key, for example to be the leader or a member of a group.
- Lock entries and users are never written (`migrate/key_kinds.py`). Restoring a lock entry would queue a waiter that
  no client waits for, and deleting one would release a lock that a client still holds.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX, USERS_PREFIX
from danube_raft.wire.limits import MAX_ADVANCED_ID
from danube_raft.wire.lock_keys import ends_with_lease_id

from ..migrate.dump_format import fits_request, rejection_reason
from ..migrate.key_kinds import COUNTER_VALUE_PATTERN, can_return_to_lease, is_lock_entry

_COUNTERS_PREFIX = COUNTERS_PREFIX.encode()
_COUNTER_MARKS_PREFIX = COUNTER_MARKER_KEYS_PREFIX.encode()
_USERS_PREFIX = USERS_PREFIX.encode()
_MAX_COUNTER_DIGITS = 16


class KeyVersion(NamedTuple):
    """A key at one point in time."""

    key: bytes
    value: bytes
    lease: int
    mod_revision: int
    is_counter: bool | None = False
    """None if this user may not find out. The cluster then rejects a write to a counter."""
    is_user_copy: bool = False
    ttl_ms: int = 0
    """The TTL of a new lease that replaces `lease`, or 0. In a plan, it is set only if the key needs a new lease."""


class RestoreAction(StrEnum):
    """What a restore does to a key."""

    CREATE = "create"
    CHANGE = "change"
    DELETE = "delete"


class SkipReason(StrEnum):
    """Why a key that differs from the source is left as it is."""

    EXPIRED_LEASE = (
        "the lease or TTL has ended, or belongs to another cluster or another user (--lease-ttl TIME restores the keys "
        "with a new TTL)"
    )
    OTHER_LEASE = "another live lease or TTL holds the key now (--include-leased overrides this)"
    COUNTER = "a restore never decreases a counter"
    COUNTER_CONFLICT = "a counter and an ordinary key have the same name, or the counter is too high to reach"
    LOCK = "the key is named after its lease, and may belong to a lock or an election"
    USER = "a restore never changes users; use `danube-raft user`"
    TOO_LARGE = "the key or its value exceeds the size limit"
    LEGACY_CHECKPOINT = "the checkpoint has an old format that may lack keys, so no key is deleted"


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
        return self.target is not None and self.current is not None and self.target.lease == self.current.lease != 0

    @property
    def detaches_lease(self) -> bool:
        """Whether the key has a lease now, and loses it."""
        return self.current is not None and self.current.lease != 0 and not self.keeps_lease


@dataclass
class RestorePlan:
    """The writes of a restore, and the keys that it leaves alone."""

    changes: list[KeyRestore] = field(default_factory=list)
    counters: dict[str, int] = field(default_factory=dict)
    """The value to advance to, by counter name."""
    skipped: dict[SkipReason, list[bytes]] = field(default_factory=dict)
    omitted_count: int = 0
    """The number of skipped keys whose value in the source the cluster lacks, or is about to lose."""
    unchanged_count: int = 0

    def skip(self, reason: SkipReason, key: bytes) -> None:
        """Record that `key` is left as it is."""
        self.skipped.setdefault(reason, []).append(key)

    def skip_deletes(self, reason: SkipReason) -> None:
        """Leave every key that the plan would delete as it is."""
        for change in self.changes:
            if change.action is RestoreAction.DELETE:
                self.skip(reason, change.key)
        self.changes = [change for change in self.changes if change.action is not RestoreAction.DELETE]


class LeaseRule(NamedTuple):
    """Decides whether a key can leave its current lease, and return to the lease that it had."""

    alive_leases: Container[int]
    is_same_cluster: bool
    """Another cluster's lease ID may name an unrelated lease here. It counts only if the key still has it."""
    include_leased: bool = False

    def has_usable_lease(self, change: KeyRestore) -> bool:
        """Whether the key had no lease in the source, or can have that lease again."""
        lease = 0 if change.target is None else change.target.lease
        return not lease or change.keeps_lease or (self.is_same_cluster and lease in self.alive_leases)

    def skip_reason(self, change: KeyRestore) -> SkipReason | None:
        """The reason why the leases forbid this change, if there is one."""
        if change.target is not None and not change.target.ttl_ms and not self.has_usable_lease(change):
            return SkipReason.EXPIRED_LEASE
        if change.detaches_lease and not self.include_leased:
            return SkipReason.OTHER_LEASE
        return None


def build_plan(
    target_versions: Iterable[KeyVersion],
    current_versions: Iterable[KeyVersion],
    lease_rule: LeaseRule,
    max_request_bytes: int,
    *,
    only_missing: bool = False,
    unsupported_keys: Container[bytes] = (),
) -> RestorePlan:
    """Plan the restore of `target_versions` over `current_versions`. Both must be in key order.

    The `unsupported_keys` exist in the source, but are too large to be in `target_versions`.
    """
    plan = RestorePlan()
    for key, target, current in _join_by_key(target_versions, current_versions):
        change = KeyRestore(key, target, current)
        if key.startswith(_COUNTER_MARKS_PREFIX) or (only_missing and current is not None):
            # Advancing a counter creates its mark.
            continue
        if target and target.ttl_ms and lease_rule.has_usable_lease(change):
            change = KeyRestore(key, target._replace(ttl_ms=0), current)

        if (target and target.is_counter) or (current and current.is_counter):
            plan_counter_restore(plan, change)
        elif target and current and (target.value, target.lease) == (current.value, current.lease):
            plan.unchanged_count += 1
        elif target is None and key in unsupported_keys:
            plan.skip(SkipReason.TOO_LARGE, key)
        elif reason := _skip_reason(change, lease_rule, max_request_bytes):
            plan.skip(reason, key)
            plan.omitted_count += _is_omitted(change)
        else:
            plan.changes.append(change)
    return plan


def _is_omitted(skipped_change: KeyRestore) -> bool:
    """Whether the cluster lacks the key's value in the source, or will lose a permanent key when a lease ends."""
    _, target, current = skipped_change
    if target is None or target.is_user_copy:
        # The store removes its copies of user records itself.
        return False
    return current is None or current.value != target.value or bool(current.lease and not target.lease)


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
    elif target_id is not None and target_id < current_id:
        plan.skip(SkipReason.COUNTER, key)
    elif target_id is None or target_id > MAX_ADVANCED_ID or is_name_taken or not target.is_counter:
        plan.skip(SkipReason.COUNTER_CONFLICT, key)
        plan.omitted_count += 1
    else:
        plan.counters[key.removeprefix(_COUNTERS_PREFIX).decode()] = target_id


def _parse_counter(value: bytes) -> int | None:
    return int(value) if len(value) <= _MAX_COUNTER_DIGITS and COUNTER_VALUE_PATTERN.fullmatch(value) else None


def is_too_large(version: KeyVersion, max_request_bytes: int) -> bool:
    """Whether a node with this limit cannot write the version."""
    return rejection_reason(version.key) is not None or not fits_request(version.key, version.value, max_request_bytes)


def _skip_reason(change: KeyRestore, lease_rule: LeaseRule, max_request_bytes: int) -> SkipReason | None:
    key, target, current = change
    if key.startswith(_USERS_PREFIX) or any(version.is_user_copy for version in (target, current) if version):
        return SkipReason.USER
    if _may_disturb_lock(change):
        return SkipReason.LOCK
    if target is not None and is_too_large(target, max_request_bytes):
        return SkipReason.TOO_LARGE
    return lease_rule.skip_reason(change)


def _may_disturb_lock(change: KeyRestore) -> bool:
    key, target, current = change
    # The store cannot tell a leader from a registration, and two leaders would be worse than a key that stays.
    if current and change.detaches_lease and ends_with_lease_id(key, current.lease):
        return True
    if target is None:
        return False
    if target.ttl_ms:
        return is_lock_entry(key, target.value, target.lease)
    return not can_return_to_lease(key, target.value, target.lease)
