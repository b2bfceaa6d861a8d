"""The operations on leases and locks."""

from collections.abc import Sequence
from typing import Annotated, NamedTuple

from danube_raft.wire import arguments, permissions
from danube_raft.wire.byte_key import to_key
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import (
    EMPTY_PREFIX,
    READ,
    UNBOUNDED,
    WRITE,
    BoolArg,
    BytesArg,
    InternalWrite,
    LeaseArg,
    LeaseOrZeroArg,
    NonNegativeArg,
    Operation,
    OptionalBoundArg,
    PositiveArg,
    PrefixArg,
    RemovedResult,
    ResultT,
)
from danube_raft.wire.permissions import RequiredPermission, RequiredPermissions
from danube_raft.wire.records import WireRecord


class _LeaseOp(Operation[ResultT], kind=WRITE, requires=permissions.ANY_WRITER):
    """Even reads of leases go through the log, because only entries carry the current cluster time."""


class LeaseGrantResult(NamedTuple):
    """The ID of the new lease."""

    lease: int


class LeaseGrantOp(_LeaseOp[LeaseGrantResult], name="lease_grant", added_arguments=1, writes_data=True):
    """Create a lease. Result: lease ID: `id` if given, otherwise the next free ID."""

    ttl_ms: PositiveArg
    id: LeaseOrZeroArg = 0


class LeaseKeepAliveResult(NamedTuple):
    """The TTL of each lease, or 0 if it does not exist."""

    ttls_ms: tuple[int, ...]


class LeaseKeepAliveOp(_LeaseOp[LeaseKeepAliveResult], name="lease_keep_alive", is_repeatable=True, needs_space=False):
    """Renew leases. Result: ttl_ms of each lease, counted from now; 0 if the lease does not exist."""

    leases: Annotated[tuple[int, ...], arguments.check_lease_ids]


class LeaseRevokeOp(_LeaseOp[RemovedResult], name="lease_revoke", writes_data=True, needs_space=False):
    """Delete a lease and its keys. Result: number of keys removed."""

    lease: LeaseArg


class LeaseTimeToLiveResult(NamedTuple):
    """The state of a lease. `keys` is empty unless they were requested."""

    ttl_ms: int
    remaining_ms: int
    key_count: int
    keys: tuple[str | bytes, ...] = ()


class LeaseTimeToLiveOp(
    _LeaseOp[LeaseTimeToLiveResult], name="lease_time_to_live", added_arguments=1, is_repeatable=True, needs_space=False
):
    """Read a lease. Result: ttl_ms, remaining milliseconds, number of attached keys, and the keys if `keys` is set."""

    lease: LeaseArg
    keys: BoolArg = False

    def result_to_wire(self, result: LeaseTimeToLiveResult) -> WireArray:
        return tuple(result) if self.keys else result[:-1]


class LeaseConfirmResult(NamedTuple):
    """A lower bound on the time until the lease expires."""

    remaining_ms: int


class LeaseConfirmOp(Operation[LeaseConfirmResult], name="lease_confirm", kind=READ, requires=permissions.ANY_WRITER):
    """Confirm a lease without the log (`node/kv_server/data/lease_confirmation.py`).

    Result: milliseconds for which the lease cannot expire, counted from when the request was sent; 0 if unknown.
    """

    lease: LeaseArg


class PrivateLeasesResult(NamedTuple):
    """For each key, the ID of its private lease, or 0."""

    leases: tuple[int, ...]


class PrivateLeasesOp(Operation[PrivateLeasesResult], name="private_leases", kind=READ):
    """Find out which keys have their own TTL, and not the lease of a client.

    Result: for each of up to 100 binary keys, the ID of its private lease, or 0 if it has none.
    """

    keys: Annotated[tuple[bytes, ...], arguments.check_binary_keys]

    def required_permissions(self) -> RequiredPermissions:
        return tuple([RequiredPermission(permissions.READ, to_key(key)) for key in self.keys])


class LeaseRow(NamedTuple):
    """One lease in the result of `lease_list`."""

    lease: int
    ttl_ms: int
    remaining_ms: int
    key_count: int


class LeaseListResult(NamedTuple):
    """One page of leases. Read each row as a `LeaseRow`."""

    rows: tuple[WireArray, ...]


class LeaseListOp(_LeaseOp[LeaseListResult], name="lease_list", is_repeatable=True, needs_space=False):
    """List a page of leases.

    Result: [lease, ttl_ms, remaining milliseconds, number of attached keys] for each lease in the page that starts at
    ID `first`; empty after the last lease. IDs of 2^53 and above are listed only if `first` is in that range.
    """

    first: LeaseOrZeroArg = 0


class ExpireResult(NamedTuple):
    """The number of leases that were deleted."""

    expired_count: int


class ExpireOp(InternalWrite[ExpireResult], name="expire"):
    """Delete the leases, given as (ID, generation), that are overdue. Result: number of leases that had expired."""

    leases: Annotated[tuple[tuple[int, int], ...], arguments.check_lease_generations]


# ---------------------------------------------------------------- locks


class LockResult(NamedTuple):
    """The create_revision of the waiter's key, and the number of waiters ahead of it."""

    fencing_token: int
    queue_position: int = 0
    ordinary_key: str | None = None
    """The first waiter or the predecessor, if it is data (`lock_keys.py`). Otherwise the field is not sent."""


class LockOp(Operation[LockResult], name="lock", kind=WRITE, is_repeatable=True, writes_data=True):
    """Join the queue of a lock, and wait for it.

    Result: fencing token, queue position: 0 if the lock was acquired; and the key that blocks it, if that is ordinary.
    """

    name: Annotated[str, arguments.check_lock_name]
    lease: LeaseArg
    wait_ms: NonNegativeArg = 0
    value: BytesArg = b""
    seen: NonNegativeArg = 0
    """The latest revision that the client has seen. The node takes it from `min_revision`."""

    def required_permissions(self) -> RequiredPermissions:
        prefix = self.name + "/"
        return RequiredPermission(permissions.WRITE, prefix, is_prefix=True), *permissions.read_prefix(prefix)

    def result_to_wire(self, result: LockResult) -> WireArray:
        """The replicated result is only the token. The responding node adds the position when the wait ends."""
        return (result.fencing_token,)


class LockWaiterResult(NamedTuple):
    """A waiter, and the key of the waiter directly ahead of it."""

    record: WireRecord | None
    predecessor_key: str | bytes | None


class LockWaiterOp(Operation[LockWaiterResult], name="lock_waiter", kind=READ):
    """Find a waiter in a lock or election of etcd clients, whose queue is all keys with `prefix`, oldest first.

    Result: record of `key` (nil: of the oldest key) or nil if it is not in the queue, the predecessor's key or nil.
    """

    prefix: PrefixArg
    key: OptionalBoundArg = UNBOUNDED

    def required_permissions(self) -> RequiredPermissions:
        return permissions.read_prefix(self.prefix)


class LockRow(NamedTuple):
    """One held lock in the result of `lock_list`."""

    name: str
    holder: WireRecord
    remaining_ms: int
    """The remaining TTL of the holder's lease, or 0 if its key has no lease."""
    waiter_count: int


class LockListResult(NamedTuple):
    """The held locks. Read each row as a `LockRow`."""

    rows: Sequence[WireArray]
    is_complete: bool


class LockListOp(Operation[LockListResult], name="lock_list", kind=READ):
    """List the held locks under a prefix.

    Result: [name, holder's record, remaining milliseconds of its lease, number of waiters] for each lock, and whether
    the list is complete.
    """

    prefix: PrefixArg = EMPTY_PREFIX

    def required_permissions(self) -> RequiredPermissions:
        return permissions.read_prefix(self.prefix)
