"""The cluster's side of every copy: reads the current keys, and writes the plan.

Each key has its own write, which compares the key's `mod_revision` with the planned one. A key that a client has
changed since is therefore left alone. The writes are pipelined.

Every change of the plan ends up in the `RestoreTally`: as done, as a conflict, as rejected, or as unconfirmed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from os.path import commonprefix

from danube_raft.client.core import comparison, operation
from danube_raft.client.core.backlog import BulkBacklog
from danube_raft.client.core.pipeline import Job
from danube_raft.client.record import Record
from danube_raft.client.sync.store import MetadataStore
from danube_raft.client.transaction import Key, Txn, when
from danube_raft.client.value import RAW
from danube_raft.config import Config
from danube_raft.errors import DanubeRaftError, InvalidArgument, LeaseNotFound, PermissionDenied, RequestTooLarge
from danube_raft.wire.byte_key import AnyKey, key_bytes, next_key, prefix_end, to_key
from danube_raft.wire.key_operations import CompareAndSwapOp
from danube_raft.wire.lineage import is_same_lineage

from .key_kinds import find_counters, find_private_leases, reveals_counter, user_record_key
from .plan import KeyRestore, KeyVersion, LeaseRule, RestoreAction, RestorePlan, SkipReason, plan_counter_restore
from .revision_order import is_queue_item
from .undo import HistoryLimits
from .write_limits import read_request_limit

KEYS_PER_PAGE = 2_000
MAX_LISTED_KEYS_PER_WANTED_KEY = 2
"""Up to this ratio, a list of the common prefix shows which keys exist. That costs far less per key than a get."""
CONFLICT_REASON = "another client has written the key in the meantime"
_PER_KEY_ERRORS = (InvalidArgument, LeaseNotFound, PermissionDenied, RequestTooLarge)
"""A restore continues after these errors, because other keys can still be written."""


@dataclass
class RestoreTally:
    """The progress of a restore."""

    applied_counts: dict[RestoreAction, int] = field(default_factory=lambda: dict.fromkeys(RestoreAction, 0))
    conflicting_keys: list[bytes] = field(default_factory=list)
    """The keys that a client changed after the preview."""
    rejected_keys: dict[bytes, str] = field(default_factory=dict)
    """The error message for each key whose write the cluster rejected."""
    revealed_counters: set[bytes] = field(default_factory=set)
    """The rejected keys that turned out to be counters. They are no failures, because the plan accounts for them."""
    unconfirmed_changes: deque[KeyRestore] = field(default_factory=deque)
    """The changes that have no result yet, in the order of writing."""
    start_revision: int | None = None
    """The revision before the first write, which an undo restores; None if there was nothing to write."""

    @property
    def failure_count(self) -> int:
        """The number of previewed changes that were certainly not applied."""
        return len(self.conflicting_keys) + len(self.rejected_keys) - len(self.revealed_counters)


def record_to_key_version(
    record: Record, is_counter: bool | None = None, is_user_copy: bool = False, has_own_ttl: bool = False
) -> KeyVersion:
    """The fields of a record that a copy needs."""
    key = key_bytes(record.key)
    return KeyVersion(
        key, record.raw or b"", record.lease, record.mod_revision, is_counter, is_user_copy, 0, has_own_ttl
    )


class RestoreScope:
    """The keys to restore: one key if `exact` is set, or else all keys that start with `prefix`."""

    def __init__(self, store: MetadataStore, prefix: str | bytes, exact: bool) -> None:
        self.store = store
        self.prefix = to_key(key_bytes(prefix))
        self.exact = exact
        self.status = store.status()
        self.max_request_bytes = read_request_limit(self.status)

    def covers(self, key: bytes) -> bool:
        """Whether the key is one of the keys to restore."""
        prefix = key_bytes(self.prefix)
        return key == prefix if self.exact else key.startswith(prefix)

    def versions_at(self, revision: int) -> Iterator[KeyVersion]:
        """Yield the keys as they were at `revision`. Raises Compacted or FutureRevision.

        The history shows neither counters nor private leases. Both show in the current key, if they still exist.
        """
        if self.exact:
            records: Iterable[Record] = self._read_exact_key(revision)
        else:
            records = chain.from_iterable(self.store.pages(self.prefix, revision=revision, consistency="linearizable"))
        return (record_to_key_version(record, is_user_copy=self._is_user_copy(record, revision)) for record in records)

    def current_versions(self) -> Iterator[KeyVersion]:
        """Yield the current keys."""
        for page in [self._read_exact_key(None)] if self.exact else self._read_pages(self.prefix):
            yield from self._classify(page)

    def current_versions_of(self, keys: Collection[bytes]) -> Iterator[KeyVersion]:
        """Yield the current version of each of these keys that exists, in the given order."""
        candidates = map(to_key, self._drop_absent_keys(keys))
        return self._classify(list(filter(None, self.store.get_many(candidates, consistency="linearizable"))))

    def _drop_absent_keys(self, keys: Collection[bytes]) -> Iterable[bytes]:
        """Skip the keys that a list shows to be absent, unless that list is long or not permitted."""
        prefix = to_key(commonprefix(list(keys)) or b"")  # noqa: RUF071 -- keys are no paths
        with suppress(PermissionDenied):
            if self.store.count(prefix, consistency="linearizable") <= MAX_LISTED_KEYS_PER_WANTED_KEY * len(keys):
                pages = self._read_pages(prefix, keys_only=True)
                existing_keys = {key_bytes(record.key) for record in chain.from_iterable(pages)}
                return [key for key in keys if key in existing_keys]
        return keys

    def _read_exact_key(self, revision: int | None) -> list[Record]:
        record = self.store.get(self.prefix, revision=revision, consistency="linearizable")
        return [] if record is None else [record]

    def _read_pages(self, prefix: AnyKey, *, keys_only: bool = False) -> Iterator[list[Record]]:
        """The pages are not pinned to one revision, because a busy cluster would compact it during a long listing."""
        start = prefix
        end = prefix_end(prefix)
        while records := self.store.range(
            start, end, limit=KEYS_PER_PAGE, keys_only=keys_only, consistency="linearizable"
        ):
            yield records
            start = next_key(records[-1].key)

    def _classify(self, records: list[Record]) -> Iterator[KeyVersion]:
        counters = find_counters(self.store, records)
        private_leases = find_private_leases(self.store, records)
        for record in records:
            is_counter = counters.get(record.key, False)
            yield record_to_key_version(
                record, is_counter, self._is_user_copy(record, None), record.lease in private_leases
            )

    def _is_user_copy(self, record: Record, revision: int | None) -> bool:
        """Permissions never depend on a copy, so a user who may not read the original can treat it as any key."""
        if user_key := user_record_key(record.key, record.raw or b""):
            with suppress(PermissionDenied, InvalidArgument):
                user_record = self.store.get(user_key, revision=revision, consistency="linearizable")
                return user_record is not None and user_record.raw == record.raw
        return False

    def history_limits(self, is_one_revision: bool = False) -> HistoryLimits:
        """The limits of the history. If the node does not report them to this user, the defaults are assumed.

        With `is_one_revision`, the limits apply to events that share a revision, as those of a transaction do.
        """
        defaults = Config()
        max_events = self.status.get("history_max_events", defaults.history_max_events)
        if not is_one_revision and not self.status.get("history_retention_ms"):
            # A restore writes one event per revision.
            max_events = min(max_events, self.status.get("history_retention_revisions") or max_events)
        return HistoryLimits(max_events, self.status.get("history_max_bytes", defaults.history_max_bytes))

    def read_lease_rule(
        self, source: Iterable[KeyVersion], cluster_id: int | None = None, include_leased: bool = False
    ) -> LeaseRule:
        """The rule for copying keys from the cluster with this ID (0: unknown), by default from this cluster.

        A lease counts as alive only if this user may attach keys to it.
        """
        own_id = self.status["cluster_id"]
        alive_leases: set[int] = set()
        if cluster_id in (None, own_id) and any(version.lease for version in source):
            with suppress(PermissionDenied):
                alive_leases = {info.lease for info in self.store.lease_list()}
        is_related = cluster_id is None or (cluster_id != 0 and is_same_lineage(cluster_id, own_id))
        return LeaseRule(alive_leases, is_related, include_leased)


def write_plan(scope: RestoreScope, plan: RestorePlan, tally: RestoreTally, on_progress: Callable[[int], None]) -> None:
    """Write the changes of `plan` and advance its counters. `on_progress` receives the number of processed keys."""
    groups = list(_split_into_unordered_batches(plan.changes))
    tally.unconfirmed_changes.extend(chain.from_iterable(groups))

    def on_result(_: object, is_written: object) -> None:
        change = tally.unconfirmed_changes.popleft()
        if is_written:
            tally.applied_counts[change.action] += 1
        else:
            tally.conflicting_keys.append(change.key)
        on_progress(len(plan.changes) - len(tally.unconfirmed_changes))

    def on_error(_: object, error: DanubeRaftError) -> None:
        if not isinstance(error, _PER_KEY_ERRORS):
            raise error
        change = tally.unconfirmed_changes.popleft()
        tally.rejected_keys[change.key] = error.message
        if change.current and change.current.is_counter is None and reveals_counter(to_key(change.key), error):
            plan_counter_restore(plan, change)
            tally.revealed_counters.add(change.key)
        if isinstance(error, LeaseNotFound):
            plan.skip(SkipReason.EXPIRED_LEASE, change.key)
        on_progress(len(plan.changes) - len(tally.unconfirmed_changes))

    for group in groups:
        # No public call pipelines a mix of transactions and swaps.
        scope.store._write_many(group, BulkBacklog(_prepare_write), on_result, on_error, None)  # noqa: SLF001
    for name, last_id in plan.counters.items():
        scope.store.advance_counter(name, last_id)


def _split_into_unordered_batches(changes: list[KeyRestore]) -> Iterator[list[KeyRestore]]:
    """Split the changes into groups that may be applied in any order.

    The items of a queue come last, in their original order.
    """
    unordered_changes = []
    queue_items = []
    for change in changes:
        if change.target is not None and is_queue_item(change.key):
            queue_items.append((change.target.mod_revision, change))
        else:
            unordered_changes.append(change)
    yield unordered_changes
    yield from ([change] for _, change in sorted(queue_items))


def _prepare_write(job: Job) -> None:
    """Only a swap can set a TTL, and only a transaction can delete or name a lease."""
    key, target, current = change = job.item
    if target is not None and (target.ttl_ms or not target.lease):
        swap = CompareAndSwapOp(key, current and current.mod_revision, target.value, target.ttl_ms or None)
        job.request = operation.compare_and_swap(RAW, swap)
    else:
        job.request_sequence = comparison.transact(RAW, _build_txn(change))
        job.request = next(job.request_sequence)


def _build_txn(change: KeyRestore) -> Txn:
    _, target, current = change
    key = Key(to_key(change.key))
    guard = key.is_absent() if current is None else key.has(mod_revision=current.mod_revision)
    if target is None:
        return when(guard).then(key.delete())
    if change.keeps_lease:
        # Below feature level 10, a put cannot name the lease of a TTL.
        return when(guard).then(key.put(target.value, keep_lease=True))
    return when(guard).then(key.put(target.value, lease=target.lease))
