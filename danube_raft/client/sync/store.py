"""Generated from `aio/store.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

The synchronous client, `MetadataStore`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import closing
from functools import partial
from typing import Any, Literal, SupportsIndex, TypeVar, overload

from danube_raft.client.core import comparison, operation
from danube_raft.client.core.comparison import RequestSequence
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.operation import Request, build_request
from danube_raft.client.record import (
    Event,
    LeaseInfo,
    MetaOptions,
    PutResult,
    QueuePosition,
    Record,
    SwapResult,
    VersionedValue,
    lease_id,
)
from danube_raft.client.sync.administration import Administration
from danube_raft.client.sync.bulk import Bulk
from danube_raft.client.sync.election import Election
from danube_raft.client.sync.leadership import LeadershipHandle
from danube_raft.client.sync.lease import Lease, Lock
from danube_raft.client.sync.mirror import Connection, Mirror
from danube_raft.client.sync.requests import Consistency
from danube_raft.client.transaction import Outcome, Txn
from danube_raft.errors import Compacted, Rejected
from danube_raft.wire.client import SESSION
from danube_raft.wire.key_operations import AllocateIdOp, CompactOp, DeleteOp, DeletePrefixOp, RangeOp

T = TypeVar("T")
MIRROR_MAX_BYTES = 256 << 20
"""Default memory limit of a mirror."""


class MetadataStore(Bulk, Administration):
    """A client for a danube-raft cluster, with automatic retries and failover between nodes.

    The client connects on its first request. Use it as a context manager, or call `close` after use. Retried
    writes are deduplicated, so no write is applied twice.

    Keys are strings or bytes. Values are encoded as JSON unless `codec` or `raw` is given. Methods with a `consistency`
    argument use it in place of the client's default. Reads with a `revision` argument see the store as of that
    revision, and raise `Compacted` if it has been compacted or `FutureRevision` if it does not exist yet.

    Any request can raise `Rejected` (it was not applied), `Uncertain` (a write may have been applied) or `Fatal` (a
    node or its data is unusable), or one of their subclasses in `danube_raft.errors`.

    Args:
        endpoints: Client addresses of the nodes, as `"host:port,host:port"` or a sequence of `"host:port"`. The client
            discovers the other members of the cluster automatically.
        timeout_ms: Timeout of each request in milliseconds, including all retries.
        consistency: Default consistency level of reads. `"session"` reads a node's local state, but never returns data
            older than this client has already read or written. `"linearizable"` reflects every write that was
            acknowledged before the read started, and requires a quorum. `"stale"` reads a node's local state, however
            far it lags.
        codec: An object with the methods `encode(value) -> bytes` and `decode(data)`. The default encodes JSON.
        raw: Store and return values as bytes. Overrides `codec`.
        key: The text of an access key. Mutually exclusive with `key_file`.
        key_file: Path of an access key file. If neither `key` nor `key_file` is given, the client tries the environment
            variables `DANUBE_RAFT_KEY` and `DANUBE_RAFT_KEY_FILE`, then the file `~/.config/danube-raft/key`. Without
            an access key, the connection is unencrypted. `key_file=""` forces an unencrypted connection.

    Raises:
        InvalidArgument: An argument is invalid.
        ConfigInvalid: The access key is malformed, or its file cannot be used.
    """

    # ---------------------------------------------------------------- reads

    @overload
    def get(
        self,
        key: str | bytes,
        option: Literal[MetaOptions.NONE, MetaOptions.WITH_PREV_KEY] = ...,
        *,
        revision: int | None = ...,
        consistency: Consistency = ...,
    ) -> Record | None: ...

    @overload
    def get(
        self,
        key: str | bytes,
        option: Literal[MetaOptions.WITH_PREFIX],
        *,
        revision: int | None = ...,
        consistency: Consistency = ...,
    ) -> list[Record]: ...

    def get(
        self,
        key: str | bytes,
        option: MetaOptions = MetaOptions.NONE,
        *,
        revision: int | None = None,
        consistency: Consistency = None,
    ) -> Record | list[Record] | None:
        """Return the record of a key, or None if the key does not exist.

        Args:
            key: The key to read.
            option: With `MetaOptions.WITH_PREFIX`, treat `key` as a prefix and return a list, like `get_prefix`.
            revision: Revision to read at. Defaults to the current revision.
            consistency: Consistency level. Defaults to the client's level.
        """
        operation.check_option(option)
        if option is MetaOptions.WITH_PREFIX:
            return self.get_prefix(key, revision=revision, consistency=consistency)
        return self._send(operation.get(self._codec, key, revision), consistency)

    def get_prefix(
        self,
        prefix: str | bytes,
        *,
        limit: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency = None,
    ) -> list[Record]:
        """Return the records whose keys start with `prefix`, in key order and from a single revision.

        Args:
            prefix: The key prefix. An empty prefix matches all keys.
            limit: Maximum number of records to return.
            revision: Revision to read at. Defaults to the current revision.
            keys_only: Omit the values.
            reverse: Return the records in descending key order.
            consistency: Consistency level. Defaults to the client's level.
        """
        query = RangeOp(prefix=prefix, limit=limit, revision=revision, keys_only=keys_only, reverse=reverse)
        return self._list_records(query, consistency)

    def range(
        self,
        start: str | bytes,
        end: str | bytes | None,
        *,
        limit: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency = None,
    ) -> list[Record]:
        """Return the records with `start <= key < end`, in key order and from a single revision.

        Args:
            start: First key of the range, inclusive.
            end: End of the range, exclusive. None means no upper bound.
            limit: Maximum number of records to return.
            revision: Revision to read at. Defaults to the current revision.
            keys_only: Omit the values.
            reverse: Return the records in descending key order.
            consistency: Consistency level. Defaults to the client's level.
        """
        query = RangeOp(start=start, end=end, limit=limit, revision=revision, keys_only=keys_only, reverse=reverse)
        return self._list_records(query, consistency)

    def pages(
        self,
        prefix: str | bytes,
        *,
        page_size: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency = None,
    ) -> Generator[list[Record], None, None]:
        """Yield the records whose keys start with `prefix`, one page at a time. All pages are from the same revision.

        Use this instead of `get_prefix` when the result is too large to hold in memory.

        Args:
            prefix: The key prefix. An empty prefix matches all keys.
            page_size: Maximum number of records per page. Defaults to the node's limit.
            revision: Revision to read at. Defaults to the current revision.
            keys_only: Omit the values.
            reverse: Return the records in descending key order.
            consistency: Consistency level. Defaults to the client's level.

        Raises:
            Compacted: The revision was compacted before the last page was read.
        """
        query = RangeOp(prefix=prefix, limit=page_size, revision=revision, keys_only=keys_only, reverse=reverse)
        with closing(self._iter_pages(operation.list_records(self._codec, query), consistency)) as pages:
            for page in pages:
                yield page.items

    def keys(
        self, prefix: str | bytes = "", *, revision: int | None = None, consistency: Consistency = None
    ) -> list[str]:
        """Return the keys that start with `prefix`, in order. `revision` and `consistency` work as in `get`."""
        records = self.get_prefix(prefix, revision=revision, keys_only=True, consistency=consistency)
        return [record.key for record in records]

    def count(self, prefix: str | bytes = "", *, revision: int | None = None, consistency: Consistency = None) -> int:
        """Return the number of keys that start with `prefix`. `revision` and `consistency` work as in `get`."""
        request = operation.count_keys(RangeOp(prefix=prefix, revision=revision))
        return sum([page_count for page in self._iter_pages(request, consistency) for page_count in page.items])

    def get_children(
        self, path: str | bytes, *, revision: int | None = None, consistency: Consistency = None
    ) -> list[str]:
        """Return the full keys of all descendants of `path`, treating `/` as the separator.

        For example, `/a` matches `/a/b` and `/a/b/c`, but not `/ab`. `revision` and `consistency` work as in `get`.
        """
        request = operation.get_children(path, revision)
        return [key for page in self._iter_pages(request, consistency) for key in page.items]

    def get_childrens(self, path: str | bytes) -> list[str]:
        """Call `get_children`. This alias matches the method name in Danube's Rust `MetadataStore` trait."""
        return self.get_children(path)

    def get_bulk(
        self, prefix: str | bytes, *, revision: int | None = None, consistency: Consistency = None
    ) -> list[VersionedValue]:
        """Return the key, undecoded value and version of every key that starts with `prefix`.

        `revision` and `consistency` work as in `get`.
        """
        request = operation.get_bulk(prefix, revision)
        return [entry for page in self._iter_pages(request, consistency) for entry in page.items]

    def revision(self, *, consistency: Consistency = None) -> int:
        """Return the current revision of the store.

        With `consistency="linearizable"`, the revision includes every write that was acknowledged before the call.
        """
        call = self._call(operation.empty_read(), consistency)
        return call.revision

    # ---------------------------------------------------------------- writes

    def put(
        self,
        key: str | bytes,
        value: Any,
        option: MetaOptions = MetaOptions.NONE,
        *,
        prev: bool = False,
        lease: SupportsIndex = 0,
    ) -> PutResult:
        """Set the value of a key.

        Args:
            key: The key to write.
            value: The value, which the client's codec encodes.
            option: `MetaOptions.WITH_PREV_KEY` is equivalent to `prev=True`.
            prev: Return the previous record in `PutResult.previous`.
            lease: A lease or lease ID. The key is deleted when the lease expires or is revoked. Without a lease, the
                key becomes permanent, even if it had a lease or TTL before.

        Returns:
            The revision of the write and the new version of the key.

        Raises:
            LeaseNotFound: The lease does not exist.
        """
        return self._send(operation.put(self._codec, key, value, option, prev, lease))

    def put_with_ttl(self, key: str | bytes, value: Any, ttl_ms: int, *, prev: bool = False) -> PutResult:
        """Set the value of a key that expires unless it is written again.

        Writing the same value again only renews the TTL: it creates no new version and no watch event.

        Args:
            key: The key to write.
            value: The value, which the client's codec encodes.
            ttl_ms: Time to live in milliseconds.
            prev: Return the previous record in `PutResult.previous`.

        Returns:
            The revision and version of the key, and whether the write only renewed the TTL.
        """
        return self._send(operation.put_with_ttl(self._codec, key, value, ttl_ms, prev))

    def delete(self, key: str | bytes) -> int:
        """Delete a key, and return the number of deleted keys (0 or 1)."""
        return self._send(build_request(DeleteOp(key=key), lambda result: result.removed_count, min_args=1))

    def delete_prefix(self, prefix: str | bytes) -> int:
        """Delete all keys that start with `prefix`, and return the number of deleted keys.

        Up to 100,000 keys are deleted in a single revision. Deleting millions of keys can take a minute, so the timeout
        restarts whenever the node reports progress.

        Raises:
            KeyEmpty: The prefix is empty.
        """
        return self._send(build_request(DeletePrefixOp(prefix=prefix), lambda result: result.removed_count))

    def compare_and_swap(self, key: str | bytes, expected: Any, new: Any, *, ttl_ms: int | None = None) -> SwapResult:
        """Atomically set the value of a key if its current state matches `expected`.

        JSON values are compared after decoding: `1` equals `1.0` but not `true`, and the order of object members is
        ignored. With any other codec, the encoded bytes are compared.

        Args:
            key: The key to write.
            expected: The expected value, None if the key must not exist, or `Revision(n)` if its `mod_revision` must
                be `n`.
            new: The new value.
            ttl_ms: Time to live of the key in milliseconds. Without it, the key becomes permanent.

        Returns:
            A result that is true if the new value was stored, and otherwise contains the current record.
        """
        return self._run_request_sequence(comparison.compare_and_swap(self._codec, key, expected, new, ttl_ms))

    def allocate_monotonic_id(self, counter: str, count: int = 1) -> int:
        """Allocate `count` consecutive IDs from the named counter, and return the first. IDs are never reused."""
        op = AllocateIdOp(counter=counter, count=count)
        return self._send(build_request(op, lambda result: result.first_id))

    def txn(self, what: Txn) -> Outcome:
        """Run a transaction: evaluate its conditions, and apply one branch atomically in a single revision.

        Values are compared as in `compare_and_swap`.

        Args:
            what: The transaction, built with `when(…).then(…).otherwise(…)`.

        Returns:
            An outcome that is true if all conditions held, with the result of each step of the branch that ran.
        """
        return self._run_request_sequence(comparison.transact(self._codec, what))

    def compact(self, revision: int) -> int:
        """Discard the history before `revision`, and return the resulting compaction revision.

        Afterwards, the oldest readable revision is `revision`, and watches can start at `revision + 1` or later.
        """
        return self._send(build_request(CompactOp(revision=revision), lambda result: result.revision))

    def _run_request_sequence(self, request_sequence: RequestSequence[T]) -> T:
        """Send the requests of a sequence to a single cluster, under one shared deadline."""
        deadline = now_ms() + self._timeout_ms
        next_request: Callable[[], Request[Any]] = partial(next, request_sequence)
        cluster_id = 0
        while True:
            try:
                request = next_request()
            except StopIteration as stop:
                result: T = stop.value
                return result
            remaining_ms = round(deadline - now_ms())
            if remaining_ms < 1:
                raise comparison.contention_error(self._timeout_ms)
            try:
                call = self._call(request, SESSION, None, remaining_ms, cluster_id)
            except Compacted as error:
                next_request = partial(request_sequence.throw, error)
                continue
            assert call.result is not None
            cluster_id = call.cluster_id
            next_request = partial(request_sequence.send, (request.decode(call.result), call.revision))

    # ---------------------------------------------------------------- leases and locks

    def lease_grant(self, ttl_ms: int, *, lease: SupportsIndex = 0) -> int:
        """Grant a lease, and return its ID. The caller must renew it with `lease_keep_alive`.

        When the lease expires, its keys are deleted. For a lease that is renewed automatically, use `lease`.

        Args:
            ttl_ms: Time to live in milliseconds.
            lease: The ID to use. With 0, the cluster assigns the next free ID.

        Raises:
            LeaseExists: The given ID is in use.
        """
        return self._send(operation.lease_grant(ttl_ms, lease_id(lease)))

    def lease_keep_alive(self, *leases: SupportsIndex) -> tuple[int, ...]:
        """Renew one or more leases for their full TTL.

        Returns:
            The TTL of each lease in milliseconds, counted from the start of this call.

        Raises:
            LeaseNotFound: Some leases do not exist. `details` lists their IDs. All other leases were renewed.
            PermissionDenied: One of the leases has a key that the user may not write. No lease was renewed.
        """
        return self._send(operation.lease_keep_alive(tuple(map(lease_id, leases))))

    def lease_revoke(self, lease: SupportsIndex) -> int:
        """Revoke a lease and delete its keys in a single revision. Return the number of deleted keys."""
        return self._send(operation.lease_revoke(lease_id(lease)))

    def lease_time_to_live(self, lease: SupportsIndex) -> LeaseInfo:
        """Return the TTL, remaining time and key count of a lease."""
        return self._send(operation.lease_time_to_live(lease_id(lease)))

    def lease_keys(self, lease: SupportsIndex) -> list[str | bytes]:
        """Return the keys attached to a lease, in order."""
        return self._send(operation.lease_keys(lease_id(lease)))

    def lease_list(self) -> list[LeaseInfo]:
        """Return the leases of the current user. Admins get the leases of all users, and those of keys with a TTL."""
        leases: list[LeaseInfo] = []
        first_id: int | None = 0
        while first_id is not None:
            try:
                page = self._send(operation.lease_list(first_id))
            except Rejected as error:
                if operation.is_end_of_lease_list(first_id, error):
                    break
                raise
            leases += page
            first_id = operation.next_lease_page_first_id(first_id, page)
        return leases

    def try_lock(self, name: str, lease: SupportsIndex, *, wait_ms: int = 0, value: Any = None) -> QueuePosition:
        """Try to acquire a lock with a lease that the caller manages. Most applications should use `lock` instead.

        If the lock is not acquired, the lease keeps its queue position: call this method again with the same `value`.
        The lock is released when the lease expires or is revoked, or when the key `NAME/LEASE` is deleted.

        Args:
            name: Name of the lock, which is the prefix of its keys.
            lease: The lease or lease ID that will hold the lock.
            wait_ms: How long to wait for the lock, in milliseconds. Capped at one minute.
            value: The value of the lock's key. In an election, it identifies the leader to other clients.

        Returns:
            The queue position, which is true if the lease holds the lock.
        """
        encoded_value = operation.encode_lock_value(self._codec, value)
        return self._send(operation.lock(name, lease_id(lease), wait_ms, encoded_value))

    # ---------------------------------------------------------------- objects maintained in the background

    def connection(self) -> Connection:
        """Create a monitor of the client's connection state. Use it as a context manager, or call its `open` method.

        ```python
        with store.connection() as connection:
            connection.add_listener(print)
        ```
        """
        return Connection(self)

    def mirror(
        self,
        prefix: str | bytes,
        *,
        on_change: Callable[[list[Event]], object] | None = None,
        max_bytes: int = MIRROR_MAX_BYTES,
    ) -> Mirror:
        """Create a mirror: a live, in-memory copy of the records under a prefix.

        Use it as a context manager, or call its `open` method.

        Args:
            prefix: The key prefix to mirror.
            on_change: Called first with all existing records, then with the events of each revision after the mirror
                has applied them. It must be a regular function that returns quickly.
            max_bytes: Memory limit in bytes. If the records exceed it, the mirror fails with `RequestTooLarge`.
        """
        return Mirror(self, prefix, on_change, max_bytes)

    def lease(self, ttl_ms: int = 30_000) -> Lease:
        """Create a lease that is renewed in the background until it is closed.

        Use it as a context manager, or call its `open` method.

        Args:
            ttl_ms: Time to live in milliseconds, at least 100.
        """
        return Lease(self, ttl_ms)

    def lock(self, name: str, *, ttl_ms: int = 30_000, wait_ms: int | None = None, value: Any = None) -> Lock:
        """Create a distributed lock. To acquire it, use it as a context manager or call its `open` method.

        Args:
            name: Name of the lock, which is the prefix of its keys.
            ttl_ms: TTL of the lock's lease in milliseconds. If the holder crashes, other clients wait up to this long.
            wait_ms: How long to wait for the lock, in milliseconds, before raising `Timeout`. None waits indefinitely.
            value: The value of the lock's key, which other clients can read. It is encoded immediately.
        """
        return Lock(self, name, ttl_ms, wait_ms, value)

    def election(self, name: str) -> Election:
        """Return a handle for the named leader election among clients.

        ```python
        with store.election("/leader").campaign("b1") as lead:
            ...  # runs after this client has won
        ```
        """
        return Election(self, name)

    def leadership(self, endpoint: str | None = None) -> LeadershipHandle:
        """Open a handle that tracks the Raft leader, as seen by one node. Close the handle after use.

        Args:
            endpoint: Client address of the node, as `host:port`. Defaults to the client's first endpoint.
        """
        return LeadershipHandle(self._endpoints.addresses[0] if endpoint is None else endpoint, self._pool)
