"""The Lock service, and the waiter queue that locks and elections share.

Each waiter is a key NAME/LEASE, with the lease ID in hexadecimal, and the oldest key is first in the queue. etcd
clients use the same layout, so the Lock and Election services interoperate with the Go client's recipes.
`danube-raft lock` uses different keys: never use the same name with both.

Calls with the same lease share a queue position, even if they arrive at different nodes, and each call writes the key.
A failed call deletes the key only if it created the key and no other call has written it since, because another call
may otherwise hold the lock through it.
"""

from __future__ import annotations

from collections.abc import Generator
from operator import itemgetter
from typing import Any, NamedTuple

from danube_raft.errors import Compacted
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import kv, messages
from danube_raft.node.etcd.lease import new_lease
from danube_raft.node.etcd.pages import Pages
from danube_raft.node.etcd.records import EtcdError, answered, refused, unsigned
from danube_raft.node.etcd.service import WAIT, Ask, Plan
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, R_REVISION, STALE

TTL_MS = 60_000
"""The TTL of the lease that is granted when the client supplies none."""
LOOK_MS = 10_000
"""How long one poll waits for a change to the preceding waiter."""

Steps = Generator[Ask, Reply, Any]
Record = tuple[Any, ...]


class FirstPlace(NamedTuple):
    """A waiter that has reached the head of the queue."""

    key: bytes
    lease: int
    create_revision: int
    reply: Reply
    """Supplies the response header."""


def place_of(name: bytes, lease: int) -> bytes:
    """The key of a lease in the queue."""
    return b"%b/%x" % (name, lease)


def places(name: bytes) -> Generator[Ask, Reply, tuple[list[Record], Reply]]:
    """Return the waiters in queue order, and a reply whose header has the revision at which they were read."""
    found: list[Record] = []
    token = None
    with Pages() as pages:
        while True:
            reply = yield Ask("range", (name + b"/", None, token), LINEARIZABLE if token is None else STALE)
            page, token, revision, _ = reply[R_RESULT:]
            found += page
            if token is None:
                return sorted(found, key=itemgetter(2)), (*reply[:R_REVISION], revision)
            pages.keep(page)


def await_turn(name: bytes, lease: int, value: bytes | None) -> Generator[Ask, Reply, FirstPlace]:
    """Join the queue with this lease and wait to reach its head. With `value=None`, an existing key keeps its value."""
    if not lease:
        lease = (yield from new_lease(TTL_MS))[R_RESULT]
    key = place_of(name, lease)
    put = "put", key, value or b"", False, unsigned(lease)
    reply = yield Ask("txn", ((("create_revision", key, 0),), (put,), ((*put, value is None),)))
    is_new, ((written, *_),) = reply[R_RESULT:]
    try:
        record, reply = yield from _first_of(name, key)
    except EtcdError:
        if is_new:
            yield Ask("txn", ((("mod_revision", key, written),), (("delete", key),)))
        raise
    return FirstPlace(key, lease, record[2], reply)


def _first_of(name: bytes, key: bytes) -> Generator[Ask, Reply, tuple[Record, Reply]]:
    while True:
        queue, reply = yield from places(name)
        keys = [key_bytes(record[0]) for record in queue]
        if key not in keys:
            raise refused(Status.NOT_FOUND, "requested lease not found")
        ahead = keys.index(key)
        if not ahead:
            return queue[0], reply
        # Release the queue, because each of many waiters would otherwise hold a full copy while it waits.
        before, queue, keys = queue[ahead - 1], [], []
        while True:
            yield from await_change(key_bytes(before[0]), reply[R_REVISION])
            reply = yield Ask("get", (before[0],))
            if not _is_same_place(reply[R_RESULT], before) or (yield Ask("get", (key,)))[R_RESULT] is None:
                break


def await_change(prefix: bytes, revision: int) -> Generator[Ask, Reply, Reply | None]:
    """Wait for at most `LOOK_MS` until a key with this prefix may have changed after this revision.

    Returns the reply with the events, or None if they have been compacted.
    """
    try:
        return (yield Ask(WAIT, (prefix, revision, LOOK_MS), None, 2 * LOOK_MS))
    except EtcdError as refusal:
        if refusal.code != Compacted.code:
            raise
        return None


def _is_same_place(record: Record | None, known: Record) -> bool:
    """Whether a waiter is still queued. If it is, it is still ahead, and the queue need not be reread."""
    return record is not None and bool(record[2] == known[2])


# ---------------------------------------------------------------- the service


def lock(request: Any) -> Plan:
    """Serve Lock."""
    turn = yield from await_turn(request.name, request.lease, None)
    return answered(messages.LockResponse(key=turn.key), turn.reply)


def unlock(request: Any) -> Plan:
    """Serve Unlock."""
    deleted = yield from kv.delete(messages.DeleteRangeRequest(key=request.key))
    return messages.UnlockResponse(header=deleted.header)
