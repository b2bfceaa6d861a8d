"""The requests of the store, and how to read their results. No I/O.

A `Request` has the wire operation, its arguments, and the function that turns the result fields into what the caller
gets. Simple requests are written in the store itself; this module has the others. A listing may take several pages: each
`ResultPage` has the request for the next one, at the same revision. The synchronous and the asynchronous store only send the requests.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, SupportsIndex, TypeVar

from danube_raft.client.record import (
    LeaseInfo,
    LockInfo,
    MetaOptions,
    Place,
    Record,
    Revision,
    Swapped,
    Versioned,
    Written,
    lease_id,
    record_of,
)
from danube_raft.client.transaction import Outcome, Txn
from danube_raft.client.value import JSON, Codec
from danube_raft.errors import InvalidArgument, LeaseNotFound, Uncertain
from danube_raft.wire import arguments
from danube_raft.wire.byte_key import key_of, prefix_end
from danube_raft.wire.client import READ_NOTHING
from danube_raft.wire.limits import MAX_INTEGER, NEGATIVE_LEASES
from danube_raft.wire.passwords import hash_password

T = TypeVar("T")
Result = tuple[Any, ...]
NodeName = int | str
"""A node as people name it: the address at which the other nodes reach it, or its node id."""
MemberAnswer = dict[str, Any]
"""How far a change of the members is: `node_id`, `raft_addr`, `done`, and until it is done `waiting` (what for, as text),
`entries` and `bytes` (what the node still lacks, or None)."""
Paths = str | Sequence[str]
"""One path or several. `/a` is that key and all keys below `/a/`, `/a*` every key that begins with `/a`, `*` every key."""
Progress = Callable[[MemberAnswer], object]
"""Gets every answer until the change is done."""

CHANGE_AGAIN_MS = 50
"""Pause between two requests for the same change of the members."""


class Request(NamedTuple, Generic[T]):
    """One request and how to read its result."""

    op: str
    args: tuple[Any, ...]
    read: Callable[[Result], T]


class ResultPage(NamedTuple, Generic[T]):
    """One page of a listing, the revision that all its pages show, and the request for the next page."""

    items: list[T]
    revision: int
    following: Request[ResultPage[T]] | None
    cluster_id: int = 0


def number(result: Result) -> int:
    """Read a result that is one integer."""
    found: int = result[0]
    return found


def size_of(fields: tuple[Any, ...]) -> int:
    """The approximate size of arguments or results in bytes."""
    size = 8 * len(fields)
    for field in fields:
        kind = type(field)
        if kind is bytes or kind is str:
            size += len(field)
        elif kind is tuple:
            size += size_of(field)
    return size


def check_option(option: MetaOptions) -> None:
    """Raise InvalidArgument unless `option` is one of MetaOptions."""
    if not isinstance(option, MetaOptions):
        raise InvalidArgument(f"option must be one of MetaOptions, not {type(option).__name__}")


# ---------------------------------------------------------------- writes


def put(
    codec: Codec, key: str | bytes, value: Any, option: MetaOptions, prev: bool, lease: SupportsIndex
) -> Request[Written]:
    """Store a value."""
    check_option(option)
    with_previous = prev or option is MetaOptions.WITH_PREV_KEY
    args = (key, codec.encode(value), with_previous, lease_id(lease))
    return Request("put", args, lambda result: Written.of(result, codec))


def put_with_ttl(codec: Codec, key: str | bytes, value: Any, ttl_ms: int, prev: bool) -> Request[Written]:
    """Store a value with a private lease, or renew that lease."""
    args = (key, codec.encode(value), ttl_ms, prev)
    return Request("put_with_ttl", args, lambda result: Written.of(result, codec))


def compare_and_swap(
    codec: Codec, key: str | bytes, expected: Any, new: Any, ttl_ms: int | None
) -> Request[Swapped]:
    """Store `new` if the key is as expected: a value, a Revision, or None: the key must not exist."""
    on_wire: bytes | int | None
    if expected is None:
        on_wire = None
    elif isinstance(expected, Revision):
        on_wire = expected.number
    else:
        on_wire = codec.encode(expected)
    args = (key, on_wire, codec.encode(new), ttl_ms)
    return Request(
        "compare_and_swap",
        args,
        lambda result: Swapped(result[0], result[1], result[2], record_of(result[3], codec)),
    )


def txn(codec: Codec, what: Txn) -> Request[Outcome]:
    """Do one branch of a transaction."""
    if not isinstance(what, Txn):
        raise InvalidArgument("a transaction begins with when(…)")
    return Request("txn", what.arguments(codec), lambda result: what.outcome(result, codec))


def lease_keep_alive(leases: tuple[int, ...]) -> Request[tuple[int, ...]]:
    """Renew leases."""

    def read(result: Result) -> tuple[int, ...]:
        missing = [lease for lease, ttl_ms in zip(leases, result[0], strict=True) if not ttl_ms]
        if missing:
            raise LeaseNotFound(
                f"ended, or never granted to this user: {', '.join(map(str, missing))}"
                + ("; all others were renewed" if len(missing) < len(leases) else ""),
                missing,
            )
        return tuple(result[0])

    return Request("lease_keep_alive", (leases,), read)


def lease_grant(ttl_ms: int, lease: int) -> Request[int]:
    """Begin a lease with this id; 0: with the next free one."""
    return Request("lease_grant", (ttl_ms, lease) if lease else (ttl_ms,), number)


def lease_keys(lease: int) -> Request[list[str | bytes]]:
    """Read the keys of a lease."""
    return Request("lease_time_to_live", (lease, True), lambda result: list(result[3]))


def lease_time_to_live(lease: int) -> Request[LeaseInfo]:
    """Read how much time is left of a lease, and how many keys it has."""
    return Request("lease_time_to_live", (lease,), lambda result: LeaseInfo(lease, *result[:3]))


def leases(first: int) -> Request[list[LeaseInfo]]:
    """The next leases from this id on."""
    return Request("lease_list", (first,), lambda result: [LeaseInfo(*row[:4]) for row in result[0]])


def next_lease(first: int, page: list[LeaseInfo]) -> int | None:
    """Where the list of leases continues after the page from `first` on; None: it is complete. IDs from 2^53 on have their own pages.

    The list leaves out the negative IDs of etcd's clients, because a node of release 0.2.0 would reject a request for them."""
    if page:
        return page[-1].lease + 1 if page[-1].lease < NEGATIVE_LEASES - 1 else None
    return MAX_INTEGER if first < MAX_INTEGER else None


def lock(codec: Codec, name: str, lease: int, wait_ms: int, value: Any) -> Request[Place]:
    """Get a place in the queue for a lock, and wait for its turn."""
    # In JSON, None is null: no reader could decode an empty value. Other codecs may be unable to encode None.
    data = b"" if value is None and codec is not JSON else codec.encode(value)
    return Request("lock", (name, lease, wait_ms, data), lambda result: Place(*result[:2]))


def locks(codec: Codec, prefix: str | bytes) -> Request[tuple[list[LockInfo], bool]]:
    """List the locks below a prefix."""

    def read(result: Result) -> tuple[list[LockInfo], bool]:
        return [LockInfo(row[0], Record.of(row[1], codec), *row[2:4]) for row in result[0]], result[1]

    return Request("lock_list", (prefix,), read)


# ---------------------------------------------------------------- reads


def get(codec: Codec, key: str | bytes, revision: int | None) -> Request[Record | None]:
    """Read one record, at the present or at a revision."""
    return Request("get", (key, revision), lambda result: record_of(result[0], codec))


def users_prefix(status: dict[str, Any]) -> str:
    """Where the records of the users are, in the cluster of a node with this status."""
    return arguments.USERS if status.get("feature_level", 1) > 1 else arguments.USER_COPIES


def present() -> Request[None]:
    """Read nothing: the caller needs only the store revision, which every reply has."""
    return Request(*READ_NOTHING, lambda _: None)


class Range(NamedTuple):
    """The arguments of the wire operation `range`, in its order. `limit` is the highest number of keys in one page."""

    prefix: str | bytes = ""
    limit: int | None = None
    token: bytes | None = None
    revision: int | None = None
    keys_only: bool = False
    count_only: bool = False
    reverse: bool = False
    start: str | bytes | None = None
    end: str | bytes | None = None


def records(codec: Codec, what: Range, most: int | None = None) -> Request[ResultPage[Record]]:
    """List records, at most `most` on all pages together."""
    return page("range", what, lambda result: [Record.of(fields, codec) for fields in result[0]], most)


def count(what: Range) -> Request[ResultPage[int]]:
    """Count keys. The only item of a page is the number of its keys."""
    return page("range", what._replace(count_only=True), lambda result: [result[3]])


def bulk(prefix: str | bytes, revision: int | None) -> Request[ResultPage[Versioned]]:
    """List (key, value bytes, version)."""
    args = (prefix, None, None, revision)
    return page("get_bulk", args, lambda result: [Versioned(*fields[:3]) for fields in result[0]])


def page(
    op: str, args: tuple[Any, ...], read_items: Callable[[Result], list[T]], most: int | None = None
) -> Request[ResultPage[T]]:
    """Request a page. The first arguments of every listing are: what to list, limit, continue token, revision."""

    def read(result: Result) -> ResultPage[T]:
        _, token, revision = result[:3]
        items = read_items(result)[:most]
        left = None if most is None else most - len(items)
        if token is None or left == 0:
            return ResultPage(items, revision, None)
        following = (args[0], args[1], token, revision, *args[4:])
        return ResultPage(items, revision, page(op, following, read_items, left))

    return Request(op, args, read)


# ---------------------------------------------------------------- nodes


class SavedMeta(NamedTuple):
    """A snapshot that a node has: index and term of its last entry, size and SHA-256 of its file."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    size_bytes: int
    sha256: bytes


def snapshot_take(index: int) -> Request[tuple[int, SavedMeta | None]]:
    """Request a snapshot that reaches an index; None: the node has none yet."""

    def read(result: Result) -> tuple[int, SavedMeta | None]:
        requested, found = result[:2]
        return requested, None if found is None else SavedMeta(*found[:4])

    return Request("snapshot_take", (index,), read)


def snapshot_chunk(meta: SavedMeta, offset: int) -> Request[bytes | None]:
    """Read a chunk of a snapshot; None: a newer snapshot has replaced it."""
    return Request("snapshot_chunk", (meta.index, meta.term, offset), lambda result: result[0])


def change_members(
    action: str,
    node: NodeName | None,
    *,
    learner: bool = False,
    replace: NodeName | None = None,
    force: bool = False,
) -> Request[MemberAnswer]:
    """Request a change of the members. It has to be repeated until the answer has `done`."""
    args = (action, _node(node), learner, _node(replace), force)
    return Request("change_members", args, lambda result: dict(result[0]))


def _node(node: NodeName | None) -> str:
    text = "" if node is None else str(node)
    if node is not None and not text:
        raise InvalidArgument("a node is named by its address or its node id; the given text is empty")
    return text


def repeated(request: Request[MemberAnswer], answer: MemberAnswer) -> Request[MemberAnswer]:
    """The request to send after this answer. If the leader has chosen the node, as it may for a transfer, the request now
    names that node: the next leader would choose another one."""
    action, node, *others = request.args
    if node or not answer["node_id"]:
        return request
    return request._replace(args=(action, str(answer["node_id"]), *others))


def not_done(answer: MemberAnswer, timeout_ms: int) -> Uncertain:
    """The error of a change that is not done at its deadline."""
    return Uncertain(
        f"not done within {timeout_ms} ms: {answer['raft_addr']}: {answer['waiting']}. The cluster may still finish the change: "
        "send the request again to wait for it"
    )


def user_set(name: str, read: Paths, write: Paths, admin: bool) -> Request[int]:
    """Give a user these rights."""
    read, write = ((paths,) if isinstance(paths, str) else tuple(paths) for paths in (read, write))
    return Request("user_set", (name, read, write, admin), number)


def plain(op: str, *args: Any) -> Request[None]:
    """A write without a result."""
    return Request(op, args, lambda _: None)


def has_roles(status: dict[str, Any]) -> bool:
    """Whether the cluster of a node with this status can have roles and passwords."""
    return bool(status.get("feature_level", 1) >= 3)


def with_password(op: str, name: str, password: str | bytes | None) -> Request[None]:
    """`user_create` or `user_password`. Hashing takes long, so an event loop calls this in a thread."""
    hashed = None
    if password is not None:
        data = _encoded("the password", password)
        if not data:
            raise InvalidArgument("the password must not be empty")
        hashed = hash_password(data)
    return plain(op, name, hashed, secrets.token_bytes(arguments.SECRET_BYTES))


def _encoded(what: str, value: str | bytes) -> bytes:
    if isinstance(value, bytes):
        return value
    try:
        return value.encode()
    except (AttributeError, UnicodeError):
        raise InvalidArgument(f"{what} must be valid Unicode text or bytes") from None


def bounds(key: str | bytes, end: str | bytes | None, prefix: bool) -> tuple[bytes, bytes]:
    """The key and the range end of a permission, as etcdctl encodes them."""
    start = _encoded("key", key)
    if prefix:
        if end is not None:
            raise InvalidArgument("end and prefix exclude each other")
        end = prefix_end(key_of(start)) or b"\0"
    if end is None:
        return start, b""
    if not end:
        raise InvalidArgument("end must not be empty; a zero byte means no end")
    return start or b"\0", _encoded("end", end)


def user_list(name: str) -> Request[dict[str, dict[str, Any]]]:
    """List users in the form of their records, plus `roles` and `has_password` where they apply."""

    def described(user: dict[str, Any]) -> dict[str, Any]:
        found = {
            "admin": user["admin"],
            "keys": dict(sorted(user["keys"].items())),
            "read": list(user["read"]),
            "write": list(user["write"]),
        }
        optional = {"roles": list(user["roles"]), "has_password": user["has_password"]}
        return found | {field: value for field, value in optional.items() if value}

    return Request(
        "user_list", (name,), lambda result: {each: described(user) for each, user in result[0].items()}
    )


def role_list(role: str) -> Request[dict[str, list[dict[str, Any]]]]:
    """List roles with their permissions."""

    def described(key: bytes, end: bytes, access: str, *_: Any) -> dict[str, Any]:
        return {"access": access, "key": key_of(key), "end": key_of(end) if end else None}

    return Request(
        "role_list",
        (role,),
        lambda result: {name: [described(*each) for each in found] for name, found in result[0].items()},
    )


class NodeDigest(NamedTuple):
    """The SHA-256 that a node has reported of its state. Only hashes of the same `format` can be compared."""

    node_id: int
    format: int
    sha256: bytes


def digest_reports(index: int) -> Request[tuple[int, list[NodeDigest]]]:
    """Read the hashes that a node knows for an index (0: for the newest digest)."""
    return Request(
        "digest_reports",
        (index,),
        lambda result: (result[0], [NodeDigest(*row[:3]) for row in result[1]]),
    )
