"""Compares the wanted state of a prefix with its current state, and lists the writes that make them equal. No I/O.

Rules:

- Each change carries the `mod_revision` that the preview saw. It is written only if the key still has that revision.
- A counter never moves back and is never deleted. A counter that is lower than in the source is advanced.
- A key that had a lease is restored only under that same lease, while the lease is alive.
- A key that another live lease holds now is neither changed nor deleted, unless the operator requests it. The client
  with that lease relies on the key, for example to be the leader or a member of a group.
- Lock keys and users are never written. Restoring a lock key would queue a waiter that no client waits for, and
  deleting one would release a lock that a client still holds.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from danube_raft.wire.arguments import COUNTER_MARKS_PREFIX, COUNTERS_PREFIX, USER_COPIES_PREFIX, USERS_PREFIX
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE, MAX_LEASE

from ..migrate.counters import COUNTER_MAX
from ..migrate.dump_format import is_user, refusal

_COUNTERS, _MARKS, _USERS, _USER_COPIES = (
    each.encode() for each in (COUNTERS_PREFIX, COUNTER_MARKS_PREFIX, USERS_PREFIX, USER_COPIES_PREFIX)
)


class Version(NamedTuple):
    """A key at one point in time."""

    key: bytes
    value: bytes
    lease: int
    mod_revision: int
    is_counter: bool = False


class Action(StrEnum):
    """What a restore does to a key."""

    CREATE = "create"
    CHANGE = "change"
    DELETE = "delete"


class Skip(StrEnum):
    """Why a key that differs from the source is left as it is."""

    EXPIRED_LEASE = (
        "the lease has expired, the TTL ended when the key was deleted or overwritten, or the lease belongs to "
        "another cluster or another user (which an admin can restore)"
    )
    OTHER_LEASE = "another live lease or TTL holds the key now (--include-leased overrides this)"
    COUNTER = "a counter never moves back"
    COUNTER_CONFLICT = "the counter's name is taken by an ordinary key, or its value is too high to reach"
    LOCK = "a restore never changes locks and elections"
    USER = "a restore never changes users; use `danube-raft user`"
    TOO_LARGE = "the key or its value exceeds the size limit"
    LEGACY_CHECKPOINT = "the checkpoint is from release 0.3.0 and may lack keys, so no key is deleted"


class KeyRestore(NamedTuple):
    """One guarded write. `wanted` is None for a delete, and `current` is None for a create."""

    key: bytes
    wanted: Version | None
    current: Version | None

    @property
    def action(self) -> Action:
        """Whether this creates, changes or deletes the key."""
        if self.wanted is None:
            return Action.DELETE
        return Action.CREATE if self.current is None else Action.CHANGE

    @property
    def keeps_lease(self) -> bool:
        """Whether the key has a lease now, and has the same lease afterwards."""
        return self.wanted is not None and self.current is not None and self.wanted.lease == self.current.lease != 0

    @property
    def takes_from_lease(self) -> bool:
        """Whether the key has a lease now, and loses it."""
        return self.current is not None and self.current.lease != 0 and not self.keeps_lease


@dataclass
class Plan:
    """The writes of a restore, and the keys that it leaves alone."""

    changes: list[KeyRestore] = field(default_factory=list)
    counters: dict[str, int] = field(default_factory=dict)
    """The value to advance to, by counter name."""
    skipped: dict[Skip, list[bytes]] = field(default_factory=dict)
    unchanged: int = 0

    def skip(self, reason: Skip, key: bytes) -> None:
        """Record that `key` is left as it is."""
        self.skipped.setdefault(reason, []).append(key)

    def skip_deletes(self, reason: Skip) -> None:
        """Leave every key that the plan would delete as it is."""
        for change in self.changes:
            if change.action is Action.DELETE:
                self.skip(reason, change.key)
        self.changes = [change for change in self.changes if change.action is not Action.DELETE]


class LeaseRule(NamedTuple):
    """Decides whether a key can leave its current lease, and return to the lease that it had."""

    alive: Container[int]
    is_same_cluster: bool
    """Another cluster's lease ID may name an unrelated lease here. It counts only if the key still has it."""
    include_leased: bool = False

    def obstacle(self, change: KeyRestore) -> Skip | None:
        """The reason why the leases forbid this change, if there is one."""
        lease = 0 if change.wanted is None else change.wanted.lease
        if lease and not change.keeps_lease and not (self.is_same_cluster and lease in self.alive):
            return Skip.EXPIRED_LEASE
        return Skip.OTHER_LEASE if change.takes_from_lease and not self.include_leased else None


def compare(
    wanted: Iterable[Version],
    current: Iterable[Version],
    leases: LeaseRule,
    *,
    only_missing: bool = False,
    unreadable: Container[bytes] = (),
) -> Plan:
    """Plan the restore of `wanted` over `current`. Both must be in key order.

    The `unreadable` keys exist in the source, but are too large to be in `wanted`.
    """
    plan = Plan()
    for change in _paired(wanted, current):
        key, old, new = change
        if key.startswith(_MARKS) or (only_missing and new is not None):
            # Advancing a counter creates its mark.
            continue
        if old is not None and new is not None and (old.value, old.lease) == (new.value, new.lease):
            plan.unchanged += 1
        elif old is None and key in unreadable:
            plan.skip(Skip.TOO_LARGE, key)
        elif (old is not None and old.is_counter) or (new is not None and new.is_counter):
            _compare_counter(plan, change)
        elif reason := _obstacle(change, leases):
            plan.skip(reason, key)
        else:
            plan.changes.append(change)
    return plan


def _paired(wanted: Iterable[Version], current: Iterable[Version]) -> Iterator[KeyRestore]:
    """Join two sorted listings on their keys."""
    olds, news = iter(wanted), iter(current)
    old, new = next(olds, None), next(news, None)
    while old is not None or new is not None:
        if old is not None and (new is None or old.key < new.key):
            yield KeyRestore(old.key, old, None)
            old = next(olds, None)
        elif new is not None and (old is None or new.key < old.key):
            yield KeyRestore(new.key, None, new)
            new = next(news, None)
        elif old is not None:
            yield KeyRestore(old.key, old, new)
            old, new = next(olds, None), next(news, None)


def _compare_counter(plan: Plan, change: KeyRestore) -> None:
    key, old, new = change
    if old is None or not old.is_counter or (new is not None and new.is_counter and int(new.value) > int(old.value)):
        plan.skip(Skip.COUNTER, key)
    elif (new is not None and not new.is_counter) or int(old.value) > COUNTER_MAX:
        plan.skip(Skip.COUNTER_CONFLICT, key)
    else:
        plan.counters[key.removeprefix(_COUNTERS).decode()] = int(old.value)


def is_lock_key(key: bytes, lease: int) -> bool:
    """Whether the last segment of `key` is its lease ID: decimal for native locks, signed hexadecimal for etcd's."""
    signed = lease if lease < FIRST_NEGATIVE_LEASE else lease - MAX_LEASE - 1
    return lease != 0 and key.endswith((b"/%d" % lease, b"/%x" % lease, b"/%x" % signed))


def is_too_large(version: Version) -> bool:
    """Whether no request can write this version. Only a migration from etcd creates such versions."""
    return refusal(version.key, len(version.key) + len(version.value)) is not None


def _obstacle(change: KeyRestore, leases: LeaseRule) -> Skip | None:
    key, old, new = change
    for version in (old, new):
        if version is None:
            continue
        if key.startswith(_USERS) or (key.startswith(_USER_COPIES) and is_user(version.value)):
            return Skip.USER
        if is_lock_key(key, version.lease):
            return Skip.LOCK
    if old is not None and is_too_large(old):
        return Skip.TOO_LARGE
    return leases.obstacle(change)
