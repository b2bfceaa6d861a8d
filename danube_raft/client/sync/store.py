"""Generated from `aio/store.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

The synchronous store: what a Python program uses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Literal, SupportsIndex, TypeVar, overload

from danube_raft.client.core import comparison, operation
from danube_raft.client.core.comparison import RequestSequence
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.operation import Range, Request, number
from danube_raft.client.record import (
    Event,
    LeaseInfo,
    MetaOptions,
    Place,
    Record,
    Swapped,
    Versioned,
    Written,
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
from danube_raft.errors import Compacted
from danube_raft.wire.client import SESSION

T = TypeVar("T")
MIRROR_BYTES = 256 << 20
"""Memory that a mirror may take, unless the program sets another limit."""


class MetadataStore(Bulk, Administration):
    """A client of the store, which can use any of its nodes.

    `endpoints` is `host:port,host:port` or a sequence of `host:port`. `timeout_ms` is the deadline of a request with all
    its attempts. `consistency` is the default level of reads. Values are JSON, unless you pass a `codec` or `raw=True`
    (bytes). The first request opens the connection. Every method may raise Rejected (the request had no effect;
    NoConnection if nothing could be sent), Uncertain (the write may have been applied) or Fatal.

    `key_file` is the path of a file with a user's key, `key` its text. Without them, the store looks at the variables
    DANUBE_RAFT_KEY and DANUBE_RAFT_KEY_FILE, and then for ~/.config/danube-raft/key. If there is no key, it connects in the
    clear; with `key_file=""` it always does.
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
        """The record, or None. With WITH_PREFIX: all records whose key begins with `key`. `revision` reads the past."""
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
        """All records whose key begins with the prefix, in key order, at one revision; at most `limit`."""
        what = Range(prefix, limit=limit, revision=revision, keys_only=keys_only, reverse=reverse)
        return self._listed(what, consistency)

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
        """All records with start ≤ key < end, in key order, at one revision; at most `limit`."""
        what = Range("", limit, None, revision, keys_only, False, reverse, start, end)
        return self._listed(what, consistency)

    def pages(
        self,
        prefix: str | bytes,
        *,
        page_size: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency = None,
    ) -> Iterator[list[Record]]:
        """Like `get_prefix`, but page by page, for listings that should not be in memory at once.

        All pages show the same revision. If the history is compacted beyond it meanwhile, raises Compacted.
        """
        what = Range(prefix, limit=page_size, revision=revision, keys_only=keys_only, reverse=reverse)
        for page in self._pages(operation.records(self._codec, what), consistency):
            yield page.items

    def keys(
        self, prefix: str | bytes = "", *, revision: int | None = None, consistency: Consistency = None
    ) -> list[str]:
        """The keys that begin with the prefix."""
        found = self.get_prefix(prefix, revision=revision, keys_only=True, consistency=consistency)
        return [record.key for record in found]

    def count(
        self, prefix: str | bytes = "", *, revision: int | None = None, consistency: Consistency = None
    ) -> int:
        """The number of keys that begin with the prefix."""
        request = operation.count(Range(prefix, revision=revision))
        return sum([number for page in self._pages(request, consistency) for number in page.items])

    def get_children(
        self, path: str | bytes, *, revision: int | None = None, consistency: Consistency = None
    ) -> list[str]:
        """All keys under a path, where `/` separates names: `/a` lists `/a/b`, but not `/ab`."""
        args = (path, None, None, revision)
        request = operation.page("get_children", args, lambda result: list(result[0]))
        return [key for page in self._pages(request, consistency) for key in page.items]

    def get_childrens(self, path: str | bytes) -> list[str]:
        """`get_children` under its name in the Rust danube-raft."""
        return self.get_children(path)

    def get_bulk(
        self, prefix: str | bytes, *, revision: int | None = None, consistency: Consistency = None
    ) -> list[Versioned]:
        """Key, value and version of all keys that begin with the prefix. Values are bytes."""
        request = operation.bulk(prefix, revision)
        return [match for page in self._pages(request, consistency) for match in page.items]

    def revision(self, *, consistency: Consistency = None) -> int:
        """The present revision of the store. With `consistency="linearizable"`, every write that was confirmed before is part of it."""
        call = self._call(operation.present(), consistency)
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
    ) -> Written:
        """Store a value. The key is deleted when `lease` ends; without one it stays, even if it had a TTL before.

        `prev` (or WITH_PREV_KEY) returns the old record.
        """
        return self._send(operation.put(self._codec, key, value, option, prev, lease))

    def put_with_ttl(self, key: str | bytes, value: Any, ttl_ms: int, *, prev: bool = False) -> Written:
        """Store a value that is deleted after `ttl_ms`, unless it is put again. If the value is the same, only the TTL is renewed."""
        return self._send(operation.put_with_ttl(self._codec, key, value, ttl_ms, prev))

    def delete(self, key: str | bytes) -> int:
        """Delete a key. Returns the number of deleted keys: 0 or 1."""
        return self._send(Request("delete", (key,), number))

    def delete_prefix(self, prefix: str | bytes) -> int:
        """Delete all keys that begin with the prefix, in one revision if there are no more than 100,000. Returns their number.

        With millions of keys this takes a minute. The deadline counts from the last progress.
        """
        return self._send(Request("delete_prefix", (prefix,), number))

    def compare_and_swap(
        self, key: str | bytes, expected: Any, new: Any, *, ttl_ms: int | None = None
    ) -> Swapped:
        """Store `new` if the key has the expected value. None: the key must not exist. `Revision(n)`: it was changed last at n.

        The result is true if the new value was stored. JSON is compared as Python reads it: 1 equals 1.0 but not true, and the order of
        names does not count. With another codec, the bytes are compared.
        """
        return self._follow(comparison.compare_and_swap(self._codec, key, expected, new, ttl_ms))

    def allocate_monotonic_id(self, counter: str, count: int = 1) -> int:
        """Allocate `count` ids in a row, which were never allocated before. Returns the first."""
        return self._send(Request("allocate_id", (counter, count), number))

    def txn(self, what: Txn) -> Outcome:
        """Do all steps of a transaction at one revision, or none: `txn(when(…).then(…).otherwise(…))`.

        Values are compared as in `compare_and_swap`.
        """
        return self._follow(comparison.transact(self._codec, what))

    def compact(self, revision: int) -> int:
        """Drop the history below a revision. Returns the compaction revision."""
        return self._send(Request("compact", (revision,), number))

    def _follow(self, plan: RequestSequence[T]) -> T:
        """Make the requests of a plan, all of them before the deadline of one, and in the same cluster."""
        deadline = now_ms() + self._timeout_ms
        proceed: Callable[[], Request[Any]] = partial(next, plan)
        cluster_id = 0
        while True:
            try:
                request = proceed()
            except StopIteration as end:
                result: T = end.value
                return result
            left_ms = round(deadline - now_ms())
            if left_ms < 1:
                raise comparison.contended(self._timeout_ms)
            try:
                call = self._call(request, SESSION, None, left_ms, cluster_id)
            except Compacted as error:
                proceed = partial(plan.throw, error)
                continue
            assert call.result is not None
            cluster_id = call.cluster_id
            proceed = partial(plan.send, (request.read(call.result), call.revision))

    # ---------------------------------------------------------------- leases and locks

    def lease_grant(self, ttl_ms: int, *, lease: SupportsIndex = 0) -> int:
        """Begin a lease. Unless it is kept alive, it ends after `ttl_ms`, and the keys that were put under it are deleted.

        `lease` may be an id of your own; LeaseExists if it is taken.
        """
        return self._send(operation.lease_grant(ttl_ms, lease_id(lease)))

    def lease_keep_alive(self, *leases: SupportsIndex) -> tuple[int, ...]:
        """Give leases their full time again. Returns the TTL of each, which counts from the moment of this call.

        Raises LeaseNotFound if any has ended; its `details` lists them. All others were renewed.
        """
        return self._send(operation.lease_keep_alive(tuple(map(lease_id, leases))))

    def lease_revoke(self, lease: SupportsIndex) -> int:
        """End a lease and delete its keys, at one revision. Returns their number."""
        return self._send(Request("lease_revoke", (lease_id(lease),), number))

    def lease_time_to_live(self, lease: SupportsIndex) -> LeaseInfo:
        """How much time is left of a lease, and how many keys it has."""
        return self._send(operation.lease_time_to_live(lease_id(lease)))

    def lease_keys(self, lease: SupportsIndex) -> list[str | bytes]:
        """The keys of a lease, in order."""
        return self._send(operation.lease_keys(lease_id(lease)))

    def lease_list(self) -> list[LeaseInfo]:
        """All leases of this user; those of every user, and of keys with a TTL, if the user is an admin."""
        found: list[LeaseInfo] = []
        first: int | None = 0
        while first is not None:
            more = self._send(operation.leases(first))
            found += more
            first = operation.next_lease(first, more)
        return found

    def try_lock(self, name: str, lease: SupportsIndex, *, wait_ms: int = 0, value: Any = None) -> Place:
        """Ask for a lock, and wait for it up to `wait_ms`, but no longer than a minute. The result is true if this lease holds it.

        If not, the lease keeps its place in the queue: ask again, with the same `value`. The lock ends with the lease, or when somebody
        deletes the key `NAME/LEASE`. For an election, `value` shows the others who leads.
        """
        return self._send(operation.lock(self._codec, name, lease_id(lease), wait_ms, value))

    # ---------------------------------------------------------------- what works in the background

    def connection(self) -> Connection:
        """Whether a node serves the store: `with store.connection() as connection: connection.add_listener(print)`."""
        return Connection(self)

    def mirror(
        self,
        prefix: str | bytes,
        *,
        on_change: Callable[[list[Event]], object] | None = None,
        max_bytes: int = MIRROR_BYTES,
    ) -> Mirror:
        """Keep a copy of all records below a prefix in the memory of this program: `with store.mirror("/topics/") as topics:`.

        `on_change` gets the changes of each revision after they were made, and first all records that there are. If the records need more
        memory than `max_bytes`, the mirror ends with RequestTooLarge.
        """
        return Mirror(self, prefix, on_change, max_bytes)

    def lease(self, ttl_ms: int = 30_000) -> Lease:
        """A lease that is kept alive until the end of its block: `with store.lease() as lease:`."""
        return Lease(self, ttl_ms)

    def lock(self, name: str, *, ttl_ms: int = 30_000, wait_ms: int | None = None, value: Any = None) -> Lock:
        """A lock that is held until the end of its block: `with store.lock("/locks/plan") as lock:`.

        The block begins when the lock is free, or raises Timeout after `wait_ms`. If this program dies, the others wait for `ttl_ms`.
        """
        return Lock(self, name, ttl_ms, wait_ms, value)

    def election(self, name: str) -> Election:
        """An election: `with store.election("/leader").campaign("b1") as lead:`. The block begins when it is won."""
        return Election(self, name)

    def leadership(self, endpoint: str | None = None) -> LeadershipHandle:
        """Open a handle that shows which node leads, as the node at `endpoint` (by default the first) sees it."""
        return LeadershipHandle(self._endpoints.names[0] if endpoint is None else endpoint, self._pool)
