"""Request builders and result decoders. No I/O.

A `Request` consists of a wire operation, its arguments, and a function that decodes the result fields for the caller.
The client builds trivial requests inline, and this module builds the others. A listing may span several pages: each
`ResultPage` contains the request for the next page, at the same revision. The two clients only send the requests.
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
    QueuePosition,
    Record,
    Revision,
    SwapResult,
    VersionedValue,
    decode_record,
    lease_id,
)
from danube_raft.client.transaction import Outcome, Txn
from danube_raft.client.value import JSON, Codec
from danube_raft.errors import InvalidArgument, LeaseNotFound, ProtocolVersion, Rejected, Uncertain
from danube_raft.wire import arguments
from danube_raft.wire.byte_key import prefix_end, to_key
from danube_raft.wire.client import EMPTY_READ
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE, MAX_INTEGER, MAX_LEASE
from danube_raft.wire.passwords import hash_password
from danube_raft.wire.status import MemberChangeProgress, NodeStatus

T = TypeVar("T")
Result = tuple[Any, ...]
NodeName = int | str
"""A node, identified by its Raft address or its node ID."""
Paths = str | Sequence[str]
"""One or more paths. `/a` matches that key and all keys under `/a/`, `/a*` all keys that start with `/a`, and `*` all
keys."""
Progress = Callable[[MemberChangeProgress], object]
"""A callback that receives every response until the change is done."""

CHANGE_POLL_INTERVAL_MS = 50
"""Polling interval of a membership change."""


class Request(NamedTuple, Generic[T]):
    """A request and the decoder of its result."""

    op: str
    args: tuple[Any, ...]
    decode: Callable[[Result], T]


class ResultPage(NamedTuple, Generic[T]):
    """One page of a listing, the revision of the listing, and the request for the next page."""

    items: list[T]
    revision: int
    next_request: Request[ResultPage[T]] | None
    cluster_id: int = 0


def decode_number(result: Result) -> int:
    """Read a result that is one integer."""
    number: int = result[0]
    return number


def estimate_size(fields: tuple[Any, ...]) -> int:
    """The approximate size of arguments or results in bytes."""
    size = 8 * len(fields)
    for field in fields:
        field_type = type(field)
        if field_type is bytes or field_type is str:
            size += len(field)
        elif field_type is tuple:
            size += estimate_size(field)
    return size


def check_option(option: MetaOptions) -> None:
    """Raise InvalidArgument unless `option` is one of MetaOptions."""
    if not isinstance(option, MetaOptions):
        raise InvalidArgument(f"option must be one of MetaOptions, not {type(option).__name__}")


# ---------------------------------------------------------------- writes


def put(
    codec: Codec, key: str | bytes, value: Any, option: MetaOptions, prev: bool, lease: SupportsIndex
) -> Request[PutResult]:
    """Store a value."""
    check_option(option)
    with_previous = prev or option is MetaOptions.WITH_PREV_KEY
    args = (key, codec.encode(value), with_previous, lease_id(lease))
    return Request("put", args, lambda result: PutResult.of(result, codec))


def put_with_ttl(codec: Codec, key: str | bytes, value: Any, ttl_ms: int, prev: bool) -> Request[PutResult]:
    """Store a value with a private lease, or renew that lease."""
    args = (key, codec.encode(value), ttl_ms, prev)
    return Request("put_with_ttl", args, lambda result: PutResult.of(result, codec))


def compare_and_swap(
    codec: Codec, key: str | bytes, expected: Any, new: Any, ttl_ms: int | None
) -> Request[SwapResult]:
    """Store `new` if the key matches `expected`: a value, a Revision, or None for a missing key."""
    encoded_expected: bytes | int | None
    if expected is None:
        encoded_expected = None
    elif isinstance(expected, Revision):
        encoded_expected = expected.number
    else:
        encoded_expected = codec.encode(expected)
    args = (key, encoded_expected, codec.encode(new), ttl_ms)
    return Request(
        "compare_and_swap",
        args,
        lambda result: SwapResult(result[0], result[1], result[2], decode_record(result[3], codec)),
    )


def txn(codec: Codec, transaction: Txn) -> Request[Outcome]:
    """Run a transaction."""
    if not isinstance(transaction, Txn):
        raise InvalidArgument("expected a transaction: build it with when(…)")
    return Request("txn", transaction.to_wire(codec), lambda result: transaction.outcome(result, codec))


def lease_keep_alive(leases: tuple[int, ...]) -> Request[tuple[int, ...]]:
    """Renew leases."""

    def decode(result: Result) -> tuple[int, ...]:
        missing = [lease for lease, ttl_ms in zip(leases, result[0], strict=True) if not ttl_ms]
        if missing:
            raise LeaseNotFound(
                f"lease expired, revoked or never granted to this user: {', '.join(map(str, missing))}"
                + ("; all others were renewed" if len(missing) < len(leases) else ""),
                missing,
            )
        return tuple(result[0])

    return Request("lease_keep_alive", (leases,), decode)


def lease_grant(ttl_ms: int, lease: int) -> Request[int]:
    """Grant a lease with this ID, or with the next free ID if it is 0."""
    return Request("lease_grant", (ttl_ms, lease) if lease else (ttl_ms,), decode_number)


def lease_keys(lease: int) -> Request[list[str | bytes]]:
    """Read the keys of a lease."""
    return Request("lease_time_to_live", (lease, True), lambda result: list(result[3]))


def lease_time_to_live(lease: int) -> Request[LeaseInfo]:
    """Read the TTL, remaining time and key count of a lease."""
    return Request("lease_time_to_live", (lease,), lambda result: LeaseInfo(lease, *result[:3]))


def lease_list(first_id: int) -> Request[list[LeaseInfo]]:
    """List one page of leases, starting at this ID."""
    return Request("lease_list", (first_id,), lambda result: [LeaseInfo(*row[:4]) for row in result[0]])


def next_lease_page_start(first_id: int, page: list[LeaseInfo]) -> int | None:
    """Return the ID at which the next page of leases starts, or None after the last page.

    IDs from 2^53 up are listed on separate pages, and so are IDs from 2^63 up, which are negative for etcd clients.
    """
    if page:
        return page[-1].lease + 1 if page[-1].lease < MAX_LEASE else None
    return next((start for start in (MAX_INTEGER, FIRST_NEGATIVE_LEASE) if first_id < start), None)


def is_end_of_leases(first_id: int, error: Rejected) -> bool:
    """Whether a page was rejected only because the cluster is below feature level 3, and has no such lease IDs."""
    return first_id >= FIRST_NEGATIVE_LEASE and isinstance(error, InvalidArgument | ProtocolVersion)


def encode_lock_value(codec: Codec, value: Any) -> bytes:
    """Encode the value of a lock's key."""
    # With JSON, None is stored as null, because an empty value could not be decoded. Other codecs may not encode None.
    return b"" if value is None and codec is not JSON else codec.encode(value)


def lock(name: str, lease: int, wait_ms: int, data: bytes) -> Request[QueuePosition]:
    """Join the queue of a lock, and wait up to `wait_ms` to acquire it."""
    return Request("lock", (name, lease, wait_ms, data), lambda result: QueuePosition(*result[:2]))


def lock_list(codec: Codec, prefix: str | bytes) -> Request[tuple[list[LockInfo], bool]]:
    """List the locks under a prefix."""

    def decode(result: Result) -> tuple[list[LockInfo], bool]:
        return [LockInfo(row[0], Record.of(row[1], codec), *row[2:4]) for row in result[0]], result[1]

    return Request("lock_list", (prefix,), decode)


# ---------------------------------------------------------------- reads


def get(codec: Codec, key: str | bytes, revision: int | None) -> Request[Record | None]:
    """Read one record, at the current or a past revision."""
    return Request("get", (key, revision), lambda result: decode_record(result[0], codec))


def users_prefix(status: NodeStatus) -> str:
    """Return the key prefix of the user records, which depends on the feature level in the node's status."""
    return arguments.USERS_PREFIX if status.get("feature_level", 1) > 1 else arguments.USER_COPIES_PREFIX


def empty_read() -> Request[None]:
    """Send an empty read, to obtain the store revision that every reply carries."""
    return Request(*EMPTY_READ, lambda _: None)


class Range(NamedTuple):
    """The arguments of the wire operation `range`, in wire order. `limit` is the maximum number of keys per page."""

    prefix: str | bytes = ""
    limit: int | None = None
    token: bytes | None = None
    revision: int | None = None
    keys_only: bool = False
    count_only: bool = False
    reverse: bool = False
    start: str | bytes | None = None
    end: str | bytes | None = None


def list_records(codec: Codec, query: Range, max_items: int | None = None) -> Request[ResultPage[Record]]:
    """List records, up to `max_items` in total across all pages."""
    return list_page("range", query, lambda result: [Record.of(fields, codec) for fields in result[0]], max_items)


def count_keys(query: Range) -> Request[ResultPage[int]]:
    """Count keys. The only item of a page is the number of its keys."""
    return list_page("range", query._replace(count_only=True), lambda result: [result[3]])


def get_bulk(prefix: str | bytes, revision: int | None) -> Request[ResultPage[VersionedValue]]:
    """List (key, value bytes, version)."""
    args = (prefix, None, None, revision)
    return list_page("get_bulk", args, lambda result: [VersionedValue(*fields[:3]) for fields in result[0]])


def list_page(
    op: str, args: tuple[Any, ...], decode_items: Callable[[Result], list[T]], max_items: int | None = None
) -> Request[ResultPage[T]]:
    """Request a page. The first arguments of every listing are: what to list, limit, continue token, revision."""

    def decode(result: Result) -> ResultPage[T]:
        _, token, revision = result[:3]
        items = decode_items(result)[:max_items]
        remaining = None if max_items is None else max_items - len(items)
        if token is None or remaining == 0:
            return ResultPage(items, revision, None)
        next_args = (args[0], args[1], token, revision, *args[4:])
        return ResultPage(items, revision, list_page(op, next_args, decode_items, remaining))

    return Request(op, args, decode)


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
"""The name that releases up to 0.3.0 used. Pickles refer to it."""


def snapshot_take(index: int) -> Request[tuple[int, SnapshotInfo | None]]:
    """Request a snapshot that includes the log up to an index. The metadata is None until the snapshot is ready."""

    def decode(result: Result) -> tuple[int, SnapshotInfo | None]:
        requested_index, meta = result[:2]
        return requested_index, None if meta is None else SnapshotInfo(*meta[:4])

    return Request("snapshot_take", (index,), decode)


def snapshot_chunk(meta: SnapshotInfo, offset: int) -> Request[bytes | None]:
    """Read a chunk of a snapshot. The result is None if a newer snapshot has replaced it."""
    return Request("snapshot_chunk", (meta.index, meta.term, offset), lambda result: result[0])


def change_members(
    action: str,
    node: NodeName | None,
    *,
    learner: bool = False,
    replace: NodeName | None = None,
    force: bool = False,
) -> Request[MemberChangeProgress]:
    """Request a membership change. The caller repeats the request until the response has `done`."""
    args = (action, _format_node(node), learner, _format_node(replace), force)
    return Request("change_members", args, lambda result: cast("MemberChangeProgress", result[0]))


def _format_node(node: NodeName | None) -> str:
    text = "" if node is None else str(node)
    if node is not None and not text:
        raise InvalidArgument("expected the Raft address or node ID of a member, not an empty string")
    return text


def follow_up_request(
    request: Request[MemberChangeProgress], response: MemberChangeProgress
) -> Request[MemberChangeProgress]:
    """Return the request to send after this response.

    If the leader chose the node, as it may for a transfer, the request now names that node, because the next leader
    would choose a different one.
    """
    action, node, *other_args = request.args
    if node or not response["node_id"]:
        return request
    return request._replace(args=(action, str(response["node_id"]), *other_args))


def change_timeout_error(response: MemberChangeProgress, timeout_ms: int) -> Uncertain:
    """Return the error for a membership change that is incomplete at its deadline."""
    return Uncertain(
        f"membership change not done within {timeout_ms} ms: {response['raft_addr']}: {response['waiting']}. The cluster may still "
        "finish the change: send the request again to wait for it"
    )


def user_set(name: str, read: Paths, write: Paths, admin: bool) -> Request[int]:
    """Set the path permissions of a user."""
    read, write = ((paths,) if isinstance(paths, str) else tuple(paths) for paths in (read, write))
    return Request("user_set", (name, read, write, admin), decode_number)


def user_copies(enabled: bool) -> Request[int]:
    """Turn the copies of user records on or off."""
    return Request("user_copies", (enabled,), decode_number)


def without_result(op: str, *args: Any) -> Request[None]:
    """A write without a result."""
    return Request(op, args, lambda _: None)


def has_roles(status: NodeStatus) -> bool:
    """Whether the feature level in the node's status supports roles and passwords."""
    return status.get("feature_level", 1) >= 3


def password_request(op: str, name: str, password: str | bytes | None) -> Request[None]:
    """Build a `user_create` or `user_password` request. Hashing is slow, so an event loop calls this in a thread."""
    password_hash = None
    if password is not None:
        data = _to_bytes("the password", password)
        if not data:
            raise InvalidArgument("the password must not be empty")
        password_hash = hash_password(data)
    return without_result(op, name, password_hash, secrets.token_bytes(arguments.SECRET_BYTES))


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


def user_list(name: str) -> Request[dict[str, dict[str, Any]]]:
    """List users in the form of their records, plus `roles` and `has_password` where they apply."""

    def describe_user(user: dict[str, Any]) -> dict[str, Any]:
        description = {
            "admin": user["admin"],
            "keys": dict(sorted(user["keys"].items())),
            "read": list(user["read"]),
            "write": list(user["write"]),
        }
        optional = {"roles": list(user["roles"]), "has_password": user["has_password"]}
        return description | {field: value for field, value in optional.items() if value}

    return Request(
        "user_list", (name,), lambda result: {user_name: describe_user(user) for user_name, user in result[0].items()}
    )


def role_list(role: str) -> Request[dict[str, list[dict[str, Any]]]]:
    """List roles with their permissions."""

    def describe_permission(key: bytes, end: bytes, access: str, *_: Any) -> dict[str, Any]:
        return {"access": access, "key": to_key(key), "end": to_key(end) if end else None}

    return Request(
        "role_list",
        (role,),
        lambda result: {
            name: [describe_permission(*permission) for permission in permissions]
            for name, permissions in result[0].items()
        },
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
    return Request(
        "digest_reports",
        (index,),
        lambda result: (result[0], [NodeDigest(*row[:3]) for row in result[1]]),
    )
