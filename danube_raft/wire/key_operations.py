"""The operations that write and read keys. `transactions.py` declares transactions."""

from collections.abc import Sequence
from typing import Annotated, NamedTuple, TypeAlias

from danube_raft.wire import arguments, permissions
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import (
    EMPTY_PREFIX,
    OMITTED,
    READ,
    UNBOUNDED,
    WRITE,
    AdminWrite,
    BoolArg,
    BytesArg,
    KeyArg,
    LeaseOrZeroArg,
    Operation,
    OptionalBoundArg,
    OptionalPositiveArg,
    PositiveArg,
    PrefixArg,
    RemovedResult,
    ResultT,
)
from danube_raft.wire.permissions import RequiredPermission, RequiredPermissions
from danube_raft.wire.records import WireRecord

TokenArg: TypeAlias = Annotated[bytes | None, arguments.check_continue_token]

# ---------------------------------------------------------------- writes


class PutOpResult(NamedTuple):
    """The new revision and version of the key, and its previous record if `prev` was set."""

    mod_revision: int
    version: int
    previous: WireRecord | None


class PutOp(Operation[PutOpResult], name="put", kind=WRITE, writes_data=True):
    """Store a value. Result: mod_revision, version, previous record or nil."""

    key: KeyArg
    value: BytesArg
    prev: BoolArg = False
    lease: LeaseOrZeroArg = OMITTED
    """0 makes the key permanent. If the argument is omitted, a key that has a lease rejects the write."""

    def required_permissions(self) -> RequiredPermissions:
        return permissions.write_key(self.key, reveals_value=self.prev)


class PutWithTtlResult(NamedTuple):
    """The fields of `PutOpResult`, and whether the value was unchanged, so that only the TTL was renewed."""

    mod_revision: int
    version: int
    previous: WireRecord | None
    renewed: bool


class PutWithTtlOp(Operation[PutWithTtlResult], name="put_with_ttl", kind=WRITE, writes_data=True):
    """Store a value with a private lease, or renew that lease.

    Result: mod_revision, version, previous record or nil, whether only the TTL was renewed.
    """

    key: KeyArg
    value: BytesArg
    ttl_ms: PositiveArg
    prev: BoolArg = False

    def required_permissions(self) -> RequiredPermissions:
        return permissions.write_key(self.key, reveals_value=True)


class DeleteResult(NamedTuple):
    """1 if the key existed, or else 0, and its previous record if `prev` was set."""

    removed_count: int
    previous: WireRecord | None


class DeleteOp(Operation[DeleteResult], name="delete", kind=WRITE, writes_data=True, needs_space=False):
    """Delete a key. Result: number removed, previous record or nil."""

    key: KeyArg
    prev: BoolArg = False

    def required_permissions(self) -> RequiredPermissions:
        return permissions.write_key(self.key, reveals_value=self.prev)


class PrefixDelete(Operation[RemovedResult], kind=WRITE, writes_data=True, needs_space=False):
    """A delete of all keys with a prefix, as an operation or as a step."""

    prefix: KeyArg

    def required_permissions(self) -> RequiredPermissions:
        return (RequiredPermission(permissions.WRITE, self.prefix, is_prefix=True),)


class DeletePrefixOp(PrefixDelete, name="delete_prefix", added_arguments=1):
    """Delete all keys with a prefix, which must not be empty. Result: number removed."""

    in_steps: BoolArg = False
    """Allow several revisions. It instructs the receiving node, and never enters the log (`cleanup/deletes.py`)."""


class CompareAndSwapResult(NamedTuple):
    """Whether the value was stored, and the state of the key afterwards. `current` is set only if it was not."""

    succeeded: bool
    mod_revision: int
    version: int
    current: WireRecord | None


class CompareAndSwapOp(Operation[CompareAndSwapResult], name="compare_and_swap", kind=WRITE, writes_data=True):
    """Store a value if the key has the expected value or mod_revision, or is absent if `expected` is nil.

    Result: whether the swap succeeded, mod_revision, version, current record if the swap failed or nil.
    """

    key: KeyArg
    expected: Annotated[bytes | int | None, arguments.check_cas_expectation]
    new: BytesArg
    ttl_ms: OptionalPositiveArg = OMITTED
    """None makes the key permanent. If the argument is omitted, a key that has a lease rejects the write."""

    def required_permissions(self) -> RequiredPermissions:
        return permissions.write_key(self.key, reveals_value=True)


class _CounterOp(Operation[ResultT], kind=WRITE, writes_data=True):
    """A write of a counter."""

    counter: Annotated[str, arguments.check_counter_name]

    @property
    def key(self) -> str:
        """The key that stores the counter."""
        return arguments.COUNTERS_PREFIX + self.counter

    def required_permissions(self) -> RequiredPermissions:
        return permissions.write_key(self.key, reveals_value=False)


class AllocateIdResult(NamedTuple):
    """The first of the allocated IDs, which are consecutive."""

    first_id: int


class AllocateIdOp(_CounterOp[AllocateIdResult], name="allocate_id"):
    """Allocate IDs from a counter. Result: first id of the block."""

    count: Annotated[int, arguments.check_id_count] = 1  # type: ignore[assignment]  # a field, not tuple.count


class AdvanceCounterResult(NamedTuple):
    """The value of the counter afterwards."""

    last_id: int


class AdvanceCounterOp(_CounterOp[AdvanceCounterResult], name="advance_counter"):
    """Skip the IDs of a counter up to `last_id`. Result: value of the counter, which never decreases."""

    last_id: Annotated[int, arguments.check_advanced_id]


class CompactResult(NamedTuple):
    """The new compaction revision."""

    revision: int


class CompactOp(AdminWrite[CompactResult], name="compact", added_arguments=1, needs_space=False):
    """Discard the history up to a revision.

    Result: compaction revision. With `strict`, a request for the current compaction revision fails with `Compacted`.
    """

    revision: PositiveArg
    strict: BoolArg = False


# ---------------------------------------------------------------- reads


class GetResult(NamedTuple):
    """The record of the key, or None if the key does not exist."""

    record: WireRecord | None


class GetOp(Operation[GetResult], name="get", kind=READ, added_arguments=2):
    """Read one key. Result: record or nil."""

    key: KeyArg
    revision: OptionalPositiveArg = None
    watchable: BoolArg = False
    """Treat a past revision as compacted unless a watch can start at it, as etcd does."""
    max_bytes: OptionalPositiveArg = None
    """Return no result fields instead of a larger result."""

    def required_permissions(self) -> RequiredPermissions:
        return (RequiredPermission(permissions.READ, self.key),)


class RangePageResult(NamedTuple):
    """One page of a range. `token` is None on the last page."""

    records: Sequence[WireRecord]
    token: bytes | None
    revision: int
    key_count: int
    total: int | None = None


class RangeOp(Operation[RangePageResult], name="range", kind=READ, added_arguments=3):
    """Read a page of the keys that have `prefix` and are in [start, end).

    Result: records, continue token or nil, revision of the page, number of keys in the page; with `total`, also the
    number of keys in the whole range, or nil if more than 200,000 events follow that revision.
    """

    prefix: PrefixArg = EMPTY_PREFIX
    limit: OptionalPositiveArg = None
    token: TokenArg = None
    revision: OptionalPositiveArg = None
    keys_only: BoolArg = False
    count_only: BoolArg = False
    reverse: BoolArg = False
    start: OptionalBoundArg = UNBOUNDED
    end: OptionalBoundArg = UNBOUNDED
    total: BoolArg = False
    watchable: BoolArg = False
    max_bytes: OptionalPositiveArg = None
    """Return no result fields unless all records, up to `limit`, fit in one page of this size."""

    def required_permissions(self) -> RequiredPermissions:
        return permissions.for_range(permissions.READ, start=self.start or "", end=self.end, prefix=self.prefix)

    def result_to_wire(self, result: RangePageResult) -> WireArray:
        return tuple(result) if self.total else result[:-1]


EMPTY_RANGE_READ = RangeOp(start="", end="")
"""A read that every user may send. The response has the revision and shows that reads work."""


class GetChildrenResult(NamedTuple):
    """One page of keys. `token` is None on the last page."""

    keys: Sequence[str | bytes]
    token: bytes | None
    revision: int


class GetChildrenOp(Operation[GetChildrenResult], name="get_children", kind=READ):
    """List a page of the keys under a path. Result: keys, continue token or nil, revision of the page."""

    path: KeyArg
    limit: OptionalPositiveArg = None
    token: TokenArg = None
    revision: OptionalPositiveArg = None

    @property
    def prefix(self) -> AnyKey:
        """The prefix of all keys under the path."""
        return permissions.children_prefix(self.path)

    def required_permissions(self) -> RequiredPermissions:
        return permissions.read_prefix(self.prefix)


class GetBulkResult(NamedTuple):
    """One page of (key, value, version) rows. `token` is None on the last page."""

    rows: Sequence[tuple[str | bytes, bytes | None, int]]
    token: bytes | None
    revision: int


class GetBulkOp(Operation[GetBulkResult], name="get_bulk", kind=READ):
    """Read a page of the values under a prefix.

    Result: [key, value, version] of each match, continue token or nil, revision of the page.
    """

    prefix: PrefixArg
    limit: OptionalPositiveArg = None
    token: TokenArg = None
    revision: OptionalPositiveArg = None

    def required_permissions(self) -> RequiredPermissions:
        return permissions.read_prefix(self.prefix)


PagedOp: TypeAlias = RangeOp | GetChildrenOp | GetBulkOp
"""The reads that continue with `token`."""
