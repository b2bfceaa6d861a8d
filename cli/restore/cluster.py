"""The cluster's side of a restore: reads the keys below the prefix, and writes the plan.

Each write is a nested transaction that compares the key's `mod_revision` with the previewed one. A key that a client has
changed since the preview is therefore left alone, while the rest of its batch is applied. Batches are small and sequential, so that
other clients' writes pass between them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain

from danube_raft.client.record import Record
from danube_raft.client.store import MetadataStore
from danube_raft.client.transaction import Key, Txn, when
from danube_raft.errors import LeaseNotFound, PermissionDenied
from danube_raft.wire.arguments import COUNTERS, MARKS
from danube_raft.wire.byte_key import AnyKey, begins, bytes_of, key_of, next_key, prefix_end

from ..revision_order import KeyChange, batches, rank
from .plan import Action, KeyRestore, Plan, Skip, Version

PAGE_KEYS = 2_000
_COUNTER_VALUE = re.compile(rb"[0-9]{1,16}")


@dataclass
class Tally:
    """The progress of a restore."""

    done: dict[Action, int] = field(default_factory=lambda: dict.fromkeys(Action, 0))
    conflicts: list[bytes] = field(default_factory=list)
    """The keys that a client changed after the preview."""


def version_of(record: Record, is_counter: bool = False) -> Version:
    """The fields of a record that a restore needs."""
    return Version(bytes_of(record.key), record.raw or b"", record.lease, record.mod_revision, is_counter)


class Scope:
    """The keys to restore: one key if `exact` is set, or else all keys that start with `prefix`."""

    def __init__(self, store: MetadataStore, prefix: str | bytes, exact: bool) -> None:
        self.store = store
        self.prefix = key_of(bytes_of(prefix))
        self.exact = exact

    def at(self, revision: int) -> Iterator[Version]:
        """Yield the keys as they were at `revision`. Raises Compacted or FutureRevision.

        No key is marked as a counter, because a counter of this cluster still exists and has not moved back.
        """
        if self.exact:
            return map(version_of, self._one(revision))
        pages = self.store.pages(self.prefix, revision=revision, consistency="linearizable")
        return map(version_of, chain.from_iterable(pages))

    def current(self) -> Iterator[Version]:
        """Yield the current keys."""
        for record in self._one(None) if self.exact else self._all():
            yield version_of(record, self._is_counter(record))

    def _one(self, revision: int | None) -> Iterator[Record]:
        record = self.store.get(self.prefix, revision=revision, consistency="linearizable")
        return iter(() if record is None else (record,))

    def _all(self) -> Iterator[Record]:
        """The pages are not pinned to one revision, because a busy cluster would compact it during a long listing."""
        start: AnyKey = self.prefix
        end = prefix_end(self.prefix)
        while records := self.store.range(start, end, limit=PAGE_KEYS, consistency="linearizable"):
            yield from records
            start = next_key(records[-1].key)

    def _is_counter(self, record: Record) -> bool:
        """An ordinary key may also start with /counters/. Only a counter has a mark."""
        if not begins(record.key, COUNTERS) or not _COUNTER_VALUE.fullmatch(record.raw or b""):
            return False
        try:
            return self.store.get(MARKS.encode() + bytes_of(record.key)[len(COUNTERS) :]) is not None
        except PermissionDenied:
            return True

    def alive_leases(self) -> set[int]:
        """The IDs of the leases that this user may attach keys to."""
        try:
            return {info.lease for info in self.store.lease_list()}
        except PermissionDenied:
            return set()


def write(scope: Scope, plan: Plan, result: Tally, report: Callable[[int], None]) -> None:
    """Write the changes of `plan`, and update `result` after each batch. `report` receives the number of processed keys."""
    processed = 0
    for batch in _batches(plan.changes):
        processed += len(batch)
        while batch:
            try:
                outcome = scope.store.txn(when().then(*map(_guarded, batch)))
            except LeaseNotFound:
                remaining = _without_expired(batch, scope.alive_leases(), plan)
                if len(remaining) == len(batch):
                    raise
                batch = remaining
                continue
            for change, is_written in zip(batch, outcome.results, strict=True):
                if is_written:
                    result.done[change.action] += 1
                else:
                    result.conflicts.append(change.key)
            break
        report(processed)


def _batches(changes: list[KeyRestore]) -> Iterator[list[KeyRestore]]:
    """Split the changes into transactions. The items of a queue come last, in their original order."""
    by_key = {change.key: change for change in changes}
    writes = [
        KeyChange(key, None)
        if wanted is None
        else KeyChange(key, wanted.value, mod_revision=wanted.mod_revision)
        for key, wanted, _ in changes
    ]
    writes.sort(key=lambda each: each.mod_revision if rank(each) else 0)
    for batch in batches(writes):
        yield [by_key[each.key] for each in batch]


def _guarded(change: KeyRestore) -> Txn:
    key, wanted, current = Key(key_of(change.key)), change.wanted, change.current
    guard = key.is_absent() if current is None else key.has(mod_revision=current.mod_revision)
    return when(guard).then(key.delete() if wanted is None else key.put(wanted.value, lease=wanted.lease))


def _without_expired(batch: list[KeyRestore], alive: set[int], plan: Plan) -> list[KeyRestore]:
    remaining = []
    for change in batch:
        if change.wanted is not None and change.wanted.lease and change.wanted.lease not in alive:
            plan.skip(Skip.EXPIRED_LEASE, change.key)
        else:
            remaining.append(change)
    return remaining
