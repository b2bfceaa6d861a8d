"""Request builders and result decoders. No I/O.

A `Request` consists of a wire operation, its arguments, and a function that decodes the result fields for the caller.
The clients call `build_request` for trivial requests, and this module builds the others. A listing may span several
pages: each `ResultPage` contains the request for the next page, at the same revision. The two clients only send the
requests.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, SupportsIndex, TypeVar, cast

from danube_raft.client.record import (
    LeaseInfo,
    LockInfo,
    MetaOptions,
    PutResult,
    Record,
    Revision,
    SwapResult,
    VersionedValue,
    decode_lock_value,
    decode_record,
    lease_id,
    with_waiter_codec,
)
from danube_raft.client.transaction import Key, Outcome, Txn, UnencodedValue, check_lease_choice, when
from danube_raft.client.value import JSON, RAW, Codec
from danube_raft.errors import InvalidArgument, LeaseNotFound, Uncertain
from danube_raft.wire import arguments
from danube_raft.wire.byte_key import AnyKey, next_key, prefix_end, to_key, to_plain_string
from danube_raft.wire.cluster_operations import (
    ChangeMembersOp,
    DigestReportsOp,
    DigestReportsResult,
    DigestRow,
    KeySizesOp,
    KeySizesResult,
    MemberHistoryOp,
    QuotaOp,
    QuotaSetOp,
    SnapshotChunkOp,
    SnapshotRow,
    SnapshotTakeOp,
    SnapshotTakeResult,
)
from danube_raft.wire.codec import WireArray, as_named_tuple, new_tuple
from danube_raft.wire.declarations import OMITTED, Operation, ResultT
from danube_raft.wire.entry import MemberChangeRecord
from danube_raft.wire.key_operations import (
    EMPTY_RANGE_READ,
    CompareAndSwapOp,
    CompareAndSwapResult,
    GetBulkOp,
    GetBulkResult,
    GetChildrenOp,
    GetChildrenResult,
    GetOp,
    GetResult,
    PagedOp,
    PutOp,
    PutWithTtlOp,
    PutWithTtlResult,
    RangeOp,
    RangePageResult,
)
from danube_raft.wire.lease_operations import (
    LeaseConfirmOp,
    LeaseGrantOp,
    LeaseKeepAliveOp,
    LeaseKeepAliveResult,
    LeaseListOp,
    LeaseRevokeOp,
    LeaseRow,
    LeaseTimeToLiveOp,
    LockListOp,
    LockListResult,
    LockOp,
    LockResult,
    LockRow,
)
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE_ID, MAX_INTEGER, MAX_LEASE_ID
from danube_raft.wire.passwords import hash_password
from danube_raft.wire.status import MemberChangeProgress, QuotaStatus
from danube_raft.wire.transactions import TxnOp, TxnResult
from danube_raft.wire.user_operations import (
    PermissionRow,
    RoleListOp,
    UserCreateOp,
    UserListOp,
    UserPasswordOp,
    UserSetOp,
)

T = TypeVar("T")
PageResultT = TypeVar("PageResultT", RangePageResult, GetChildrenResult, GetBulkResult)
NodeName = int | str
"""A node, identified by its Raft address or its node ID."""
Paths = str | Sequence[str]
"""One or more paths. `/a` matches that key and all keys under `/a/`, `/a*` all keys that start with `/a`, and `*` all
keys."""
Progress = Callable[[MemberChangeProgress], object]
"""A callback that receives every response until the change is done."""

_NO_OPTION = MetaOptions.NONE
"""A constant, because looking up a member of an enum is slow."""
MEMBER_CHANGE_POLL_INTERVAL_MS = 50
"""Polling interval of a membership change."""


class Request(NamedTuple, Generic[T]):
    """A request and the decoder of its result. `put` and `get` build it with `new_tuple`, to save CPU time."""

    op: str
    args: WireArray
    decode: Callable[[WireArray], T]


class ResultPage(NamedTuple, Generic[T]):
    """One page of a listing, the revision of the listing, and the request for the next page."""

    items: list[T]
    revision: int
    next_request: Request[ResultPage[T]] | None
    cluster_id: int = 0


def build_request(op: Operation[ResultT], convert: Callable[[ResultT], T], min_args: int | None = None) -> Request[T]:
    """Build the request for an operation, whose result `convert` turns into the caller's result.

    With `min_args`, trailing arguments that have their defaults are omitted, down to that number.
    """
    return Request(op.declaration.name, op.to_wire(min_args), lambda values: convert(op.read_result(values)))


def build_request_without_result(op: Operation[Any]) -> Request[None]:
    """Build the request for an operation whose result the caller does not need."""
    return Request(op.declaration.name, op.to_wire(), lambda _: None)


def estimate_size(fields: Sequence[Any]) -> int:
    """The approximate size of arguments or results in bytes."""
    size_bytes = 8 * len(fields)
    for field in fields:
        field_type = type(field)
        if field_type is bytes or field_type is str:
            size_bytes += len(field)
        elif field_type is tuple:
            size_bytes += estimate_size(field)
    return size_bytes


def check_option(option: MetaOptions) -> None:
    """Raise InvalidArgument unless `option` is one of MetaOptions."""
    if not isinstance(option, MetaOptions):
        raise InvalidArgument(f"option must be one of MetaOptions, not {type(option).__name__}")


# ---------------------------------------------------------------- writes


def put(
    codec: Codec,
    key: str | bytes,
    value: Any,
    option: MetaOptions,
    prev: bool,
    lease: SupportsIndex,
    keep_lease: bool | None = None,
    ttl_ms: int | None = None,
) -> Request[PutResult]:
    """Store a value."""
    if option is not _NO_OPTION:
        check_option(option)
        prev = prev or option is MetaOptions.WITH_PREV_KEY
    if ttl_ms is not None:
        check_ttl_choice("put", lease, keep_lease)
        return put_with_ttl(codec, key, value, ttl_ms, prev)
    if keep_lease:
        # Only the step can keep a lease.
        transaction = when().then(Key(key).put(UnencodedValue(value), lease=lease, prev=prev, keep_lease=keep_lease))
        return build_request(transaction.to_wire(codec), lambda result: transaction.outcome(result, codec)[0])

    lease = (lease_id(lease) or OMITTED) if keep_lease is None else check_lease_choice(lease, keep_lease)
    op = PutOp(key=key, value=codec.encode(value), prev=prev, lease=lease)
    return new_tuple(Request, (op.declaration.name, op.to_wire(), lambda values: PutResult.of(values, codec)))


def check_ttl_choice(method_name: str, lease: SupportsIndex, keep_lease: bool | None) -> None:
    """Raise InvalidArgument if a write that has `ttl_ms` also names or keeps a lease."""
    if keep_lease:
        raise InvalidArgument(f"{method_name} takes ttl_ms or keep_lease=True, not both")
    if lease_id(lease):
        raise InvalidArgument(f"{method_name} takes ttl_ms or lease, not both")


def put_with_ttl(codec: Codec, key: str | bytes, value: Any, ttl_ms: int, prev: bool) -> Request[PutResult]:
    """Store a value with a private lease, or renew that lease."""

    def convert(result: PutWithTtlResult) -> PutResult:
        return PutResult(result.mod_revision, result.version, decode_record(result.previous, codec), result.renewed)

    return build_request(PutWithTtlOp(key=key, value=codec.encode(value), ttl_ms=ttl_ms, prev=prev), convert)


def encode_expected(codec: Codec, expected: Any) -> bytes | int | None:
    """Encode what `compare_and_swap` expects: a value, a Revision, or None for a missing key."""
    if expected is None:
        return None
    return expected.number if isinstance(expected, Revision) else codec.encode(expected)


def compare_and_swap(codec: Codec, op: CompareAndSwapOp) -> Request[SwapResult]:
    """Store a new value if the key is as expected."""

    def convert(result: CompareAndSwapResult) -> SwapResult:
        return SwapResult(result.succeeded, result.mod_revision, result.version, decode_record(result.current, codec))

    return build_request(op, convert)


def txn(codec: Codec, transaction: Txn, op: TxnOp) -> Request[Outcome]:
    """Run `op`, which is the encoded form of a transaction."""
    return Request(op.declaration.name, op.to_wire(), lambda values: transaction.outcome(values, codec))


def lease_keep_alive(leases: tuple[int, ...]) -> Request[tuple[int, ...]]:
    """Renew leases."""

    def convert(result: LeaseKeepAliveResult) -> tuple[int, ...]:
        missing_leases = [lease for lease, ttl_ms in zip(leases, result.ttls_ms, strict=True) if not ttl_ms]
        if missing_leases:
            message = f"lease expired, revoked or never granted to this user: {', '.join(map(str, missing_leases))}"
            if len(missing_leases) < len(leases):
                message += "; all others were renewed"
            raise LeaseNotFound(message, missing_leases)
        return result.ttls_ms

    return build_request(LeaseKeepAliveOp(leases=leases), convert)


def lease_confirm(lease: int) -> Request[int]:
    """Read for how many milliseconds after this request a lease cannot expire."""
    return build_request(LeaseConfirmOp(lease=lease), lambda result: result.remaining_ms)


def lease_grant(ttl_ms: int, lease: int = 0) -> Request[int]:
    """Grant a lease with this ID, or with the next free ID if it is 0."""
    return build_request(LeaseGrantOp(ttl_ms=ttl_ms, id=lease), lambda result: result.lease)


def lease_revoke(lease: int) -> Request[int]:
    """Revoke a lease. The result is the number of deleted keys."""
    return build_request(LeaseRevokeOp(lease=lease), lambda result: result.removed_count)


def lease_keys(lease: int) -> Request[list[str | bytes]]:
    """Read the keys of a lease."""
    return build_request(LeaseTimeToLiveOp(lease=lease, keys=True), lambda result: list(result.keys))


def lease_time_to_live(lease: int) -> Request[LeaseInfo]:
    """Read the TTL, remaining time and key count of a lease."""
    op = LeaseTimeToLiveOp(lease=lease)
    return build_request(op, lambda result: LeaseInfo(lease, result.ttl_ms, result.remaining_ms, result.key_count))


def lease_list(first_id: int) -> Request[list[LeaseInfo]]:
    """List one page of leases, starting at this ID."""

    def convert_row(values: WireArray) -> LeaseInfo:
        row = as_named_tuple(LeaseRow, values)
        return LeaseInfo(row.lease, row.ttl_ms, row.remaining_ms, row.key_count)

    return build_request(LeaseListOp(first=first_id), lambda result: [convert_row(row) for row in result.rows])


def next_lease_page_first_id(first_id: int, page: list[LeaseInfo]) -> int | None:
    """Return the ID at which the next page of leases starts, or None after the last page.

    IDs from 2^53 up are listed on separate pages, and so are IDs from 2^63 up, which are negative for etcd clients.
    """
    if page:
        return page[-1].lease + 1 if page[-1].lease < MAX_LEASE_ID else None
    if first_id < MAX_INTEGER:
        return MAX_INTEGER
    if first_id < FIRST_NEGATIVE_LEASE_ID:
        return FIRST_NEGATIVE_LEASE_ID
    return None


def encode_lock_value(codec: Codec, value: Any) -> bytes:
    """Encode the value of a lock's key. Raises InvalidArgument if a custom codec would report another value."""
    if codec is JSON:
        return codec.encode(value)
    if value is None:
        # Other codecs may not encode None.
        return b""

    # A candidate finds out whether it leads by comparing the leader's value with its own.
    data = codec.encode(value)
    reported_value = decode_lock_value(codec, data)
    if reported_value == value:
        return data
    if isinstance(value, str) and decode_lock_value(codec, value.encode()) == value:
        return value.encode()
    raise InvalidArgument(
        f"cannot use {value!r:.100} as the value of a lock or campaign: the codec reads it back as "
        f"{reported_value!r:.100}, which is not equal. Pass another value, or use with_options(codec=…)"
    )


def lock(name: str, lease: int, wait_ms: int, encoded_value: bytes) -> Request[LockResult]:
    """Join the queue of a lock, and wait up to `wait_ms` to acquire it."""
    op = LockOp(name=name, lease=lease, wait_ms=wait_ms, value=encoded_value)
    return build_request(op, lambda result: result, min_args=4)


def proclaim(codec: Codec, key: str, token: int, lease: int, value: Any) -> Request[PutResult]:
    """Replace the value of a lock's key if the lock is held."""
    step = Key(key).put(encode_lock_value(codec, value), lease=lease)
    transaction = when(Key(key).has(create_revision=token, lease=lease)).then(step)

    def convert(result: TxnResult) -> PutResult:
        if not result.succeeded:
            raise LeaseNotFound(f"lost the lock: its key {key} was deleted or modified, so nothing was written")
        return transaction.outcome(result, codec)[step]

    return build_request(transaction.to_wire(RAW), convert)


def unlock(key: str, token: int) -> Request[None]:
    """Delete a lock's key if it has this fencing token."""
    return build_request_without_result(when(Key(key).has(create_revision=token)).then(Key(key).delete()).to_wire(RAW))


def lock_list(codec: Codec, prefix: str | bytes) -> Request[tuple[list[LockInfo], bool]]:
    """List the locks under a prefix."""

    def convert(result: LockListResult) -> tuple[list[LockInfo], bool]:
        rows = [as_named_tuple(LockRow, values) for values in result.rows]
        locks = [
            LockInfo(row.name, with_waiter_codec(Record.of(row.holder, codec)), row.remaining_ms, row.waiter_count)
            for row in rows
        ]
        return locks, result.is_complete

    return build_request(LockListOp(prefix=prefix), convert)


# ---------------------------------------------------------------- reads


def get(codec: Codec, key: str | bytes, revision: int | None) -> Request[Record | None]:
    """Read one record, at the current or a past revision."""
    op = GetOp(key=key, revision=revision)

    def decode(values: WireArray) -> Record | None:
        fields = as_named_tuple(GetResult, values).record
        return None if fields is None else Record.of(fields, codec)

    return new_tuple(Request, (op.declaration.name, op.to_wire(), decode))


def empty_read() -> Request[None]:
    """Send an empty read, to obtain the store revision that every reply carries."""
    return build_request_without_result(EMPTY_RANGE_READ)


def list_records(codec: Codec, query: RangeOp, max_items: int | None = None) -> Request[ResultPage[Record]]:
    """List records, up to `max_items` in total across all pages. `query.limit` applies to each page."""
    return _list_page(query, lambda result: [Record.of(fields, codec) for fields in result.records], max_items)


def start_after(query: RangeOp, after: str | bytes | None) -> RangeOp:
    """Restrict a query to the keys that follow `after` in its order."""
    if after is None:
        return query
    key = arguments.check_prefix("after", after) or after
    if not key:
        return query
    return query._replace(end=key) if query.reverse else query._replace(start=next_key(cast("AnyKey", key)))


def count_keys(query: RangeOp) -> Request[ResultPage[int]]:
    """Count keys. The only item of a page is the number of its keys."""
    return _list_page(query._replace(count_only=True), lambda result: [result.key_count])


def get_children(path: str | bytes, revision: int | None) -> Request[ResultPage[str]]:
    """List the keys under a path."""
    # Like `Record.key`, the result is annotated as text, although a key that is not valid UTF-8 is bytes.
    return _list_page(GetChildrenOp(path=path, revision=revision), lambda result: cast("list[str]", list(result.keys)))


def get_bulk(prefix: str | bytes, revision: int | None) -> Request[ResultPage[VersionedValue]]:
    """List the key, undecoded value and version of each key under a prefix."""
    op = GetBulkOp(prefix=prefix, revision=revision)
    return _list_page(op, lambda result: [as_named_tuple(VersionedValue, row) for row in result.rows])


def _list_page(
    op: Operation[PageResultT], convert_items: Callable[[PageResultT], list[T]], max_items: int | None = None
) -> Request[ResultPage[T]]:
    """Request one page of a listing."""

    def convert(result: PageResultT) -> ResultPage[T]:
        items = convert_items(result)[:max_items]
        remaining_items = None if max_items is None else max_items - len(items)
        if result.token is None or remaining_items == 0:
            return ResultPage(items, result.revision, None)
        next_op = cast("PagedOp", op)._replace(token=result.token, revision=result.revision)
        next_request = _list_page(cast("Operation[PageResultT]", next_op), convert_items, remaining_items)
        return ResultPage(items, result.revision, next_request)

    return build_request(op, convert)


# ---------------------------------------------------------------- nodes


class SnapshotInfo(NamedTuple):
    """The metadata of a snapshot, returned by `snapshot_take`."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    """Log index of the last entry in the snapshot."""
    term: int
    """Term of the last entry in the snapshot."""
    size_bytes: int
    """Size of the snapshot file in bytes."""
    sha256: bytes
    """SHA-256 hash of the snapshot file."""


SavedMeta = SnapshotInfo
"""An alias that the API reference lists."""


def snapshot_take(index: int) -> Request[tuple[int, SnapshotInfo | None]]:
    """Request a snapshot that includes the log up to an index. The metadata is None until the snapshot is ready."""

    def convert(result: SnapshotTakeResult) -> tuple[int, SnapshotInfo | None]:
        if result.snapshot is None:
            return result.requested_index, None
        row = as_named_tuple(SnapshotRow, result.snapshot)
        return result.requested_index, SnapshotInfo(row.last_index, row.last_term, row.size_bytes, row.sha256)

    return build_request(SnapshotTakeOp(index=index), convert)


def snapshot_chunk(meta: SnapshotInfo, offset: int) -> Request[bytes | None]:
    """Read a chunk of a snapshot. The result is None if a newer snapshot has replaced it."""
    op = SnapshotChunkOp(index=meta.index, term=meta.term, offset=offset)
    return build_request(op, lambda result: result.data, min_args=3)


def member_change_op(
    action: str,
    node: NodeName | None,
    *,
    learner: bool = False,
    replace: NodeName | None = None,
    force: bool = False,
) -> ChangeMembersOp:
    """Return the operation for a membership change. The caller repeats it until the response has `done`."""
    return ChangeMembersOp(
        action=action, node=_format_node(node), learner=learner, replace=_format_node(replace), force=force
    )


def change_members(op: ChangeMembersOp) -> Request[MemberChangeProgress]:
    """Start a membership change, or poll its progress."""
    return build_request(op, lambda result: result.progress)


def member_history() -> Request[list[MemberChangeRecord]]:
    """List the recent membership changes."""
    return build_request(
        MemberHistoryOp(), lambda result: [as_named_tuple(MemberChangeRecord, row) for row in result.rows]
    )


def _format_node(node: NodeName | None) -> str:
    if node is None:
        return ""
    text = str(to_plain_string(node))
    if not text:
        raise InvalidArgument("expected the Raft address or node ID of a member, not an empty string")
    return text


def next_member_change_op(op: ChangeMembersOp, response: MemberChangeProgress) -> ChangeMembersOp:
    """Return the operation to send after this response.

    Once the leader has identified the member of a removal, the request names its node ID, because its address may pass
    to another member. So does a transfer whose target the leader chose, because the next leader would choose another.
    """
    should_pin_node = op.action == "remove" or not op.node
    if not (should_pin_node and response["node_id"]):
        return op
    return op._replace(node=str(response["node_id"]))


def member_change_timeout_error(response: MemberChangeProgress, timeout_ms: int) -> Uncertain:
    """Return the error for a membership change that is incomplete at its deadline."""
    return Uncertain(
        f"membership change not done within {timeout_ms} ms: {response['raft_addr']}: {response['waiting']}. The "
        "cluster may still finish the change: send the request again to wait for it"
    )


def user_set(name: str, read: Paths, write: Paths, admin: bool, snapshot: bool = False) -> Request[int]:
    """Set the paths and flags of a user."""
    op = UserSetOp(name=name, read=_to_path_tuple(read), write=_to_path_tuple(write), admin=admin, snapshot=snapshot)
    return build_request(op, lambda result: result.mod_revision)


def _to_path_tuple(paths: Paths) -> tuple[str, ...]:
    return (paths,) if isinstance(paths, str) else tuple(paths)


def password_request(
    op_class: type[UserCreateOp | UserPasswordOp], name: str, password: str | bytes | None
) -> Request[None]:
    """Build a `user_create` or `user_password` request. Hashing is slow, so an event loop calls this in a thread."""
    password_hash = None
    if password is not None:
        data = _to_bytes("the password", password)
        if not data:
            raise InvalidArgument("the password must not be empty")
        password_hash = hash_password(data)
    return build_request_without_result(
        op_class(name=name, password_hash=password_hash, secret=secrets.token_bytes(arguments.TOKEN_SECRET_BYTES))
    )


def _to_bytes(argument_name: str, value: str | bytes) -> bytes:
    if isinstance(value, bytes):
        return value
    try:
        return value.encode()
    except (AttributeError, UnicodeError):
        raise InvalidArgument(f"{argument_name} must be valid Unicode text or bytes") from None


def permission_range(key: str | bytes, end: str | bytes | None, prefix: bool) -> tuple[bytes, bytes]:
    """The key and the range end of a permission, as etcdctl encodes them."""
    start = _to_bytes("key", key)
    if prefix:
        if end is not None:
            raise InvalidArgument("end and prefix are mutually exclusive")
        end = prefix_end(to_key(start)) or b"\0"
    if end is None:
        return start, b""
    if not end:
        raise InvalidArgument("end must not be empty; use a zero byte for no upper bound")
    return start or b"\0", _to_bytes("end", end)


def quota() -> Request[QuotaStatus]:
    """Read the quota and the size of the store."""
    return build_request(
        QuotaOp(),
        lambda result: QuotaStatus(quota_bytes=result.quota_bytes, state_bytes=result.state_bytes),
    )


def key_sizes(start: str | bytes, start_revision: int) -> Request[KeySizesResult]:
    """Read a page of the keys' sizes."""
    return build_request(KeySizesOp(start=start, start_revision=start_revision), lambda result: result)


def set_quota(quota_bytes: int) -> Request[QuotaStatus]:
    """Change the quota."""
    return build_request(
        QuotaSetOp(quota_bytes=quota_bytes),
        lambda result: QuotaStatus(
            quota_bytes=quota_bytes, state_bytes=result.state_bytes, previous_quota_bytes=result.previous_quota_bytes
        ),
    )


def user_list(name: str) -> Request[dict[str, dict[str, Any]]]:
    """List users in the form of their records, plus `roles`, `has_password` and `snapshot` where they apply."""

    def describe_user(user: dict[str, Any]) -> dict[str, Any]:
        description = {
            "admin": user["admin"],
            "keys": dict(sorted(user["keys"].items())),
            "read": list(user["read"]),
            "write": list(user["write"]),
        }
        optional_fields = {
            "roles": list(user["roles"]),
            "has_password": user["has_password"],
            "snapshot": user.get("snapshot"),
        }
        return description | {field: value for field, value in optional_fields.items() if value}

    return build_request(
        UserListOp(name=name),
        lambda result: {user_name: describe_user(user) for user_name, user in result.users.items()},
    )


def role_list(role: str) -> Request[dict[str, list[dict[str, Any]]]]:
    """List roles with their permissions."""

    def describe_permission(values: WireArray) -> dict[str, Any]:
        row = as_named_tuple(PermissionRow, values)
        return {"access": row.access, "key": to_key(row.key), "end": to_key(row.range_end) if row.range_end else None}

    return build_request(
        RoleListOp(name=role),
        lambda result: {name: [describe_permission(row) for row in rows] for name, rows in result.roles.items()},
    )


class NodeDigest(NamedTuple):
    """One node's hash of its state, returned by `digest_reports`."""

    node_id: int
    """The node that reported the hash."""
    format: int
    """Version of the hash format. Only hashes with the same format are comparable."""
    sha256: bytes
    """SHA-256 hash of the node's state."""


def digest_reports(index: int) -> Request[tuple[int, list[NodeDigest]]]:
    """Read the hashes that a node has collected for an index, or for the latest digest if the index is 0."""

    def convert(result: DigestReportsResult) -> tuple[int, list[NodeDigest]]:
        rows = [as_named_tuple(DigestRow, values) for values in result.rows]
        return result.entry_index, [NodeDigest(row.node_id, row.format, row.sha256) for row in rows]

    return build_request(DigestReportsOp(index=index), convert)
