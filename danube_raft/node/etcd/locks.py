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
from danube_raft.node.etcd.pages import PageBudget
from danube_raft.node.etcd.records import EtcdError, server_error, to_node_lease_id, with_header
from danube_raft.node.etcd.service import WAIT_OPERATION, NodeRequest, Procedure
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, R_REVISION, STALE

DEFAULT_TTL_MS = 60_000
"""The TTL of the lease that is granted when the client supplies none."""
POLL_MS = 10_000
"""How long one poll waits for a change to the preceding waiter."""

Steps = Generator[NodeRequest, Reply, Any]
Record = tuple[Any, ...]


class QueueHead(NamedTuple):
    """A waiter that has reached the head of the queue."""

    key: bytes
    lease: int
    create_revision: int
    reply: Reply
    """Supplies the response header."""


def waiter_key(name: bytes, lease: int) -> bytes:
    """The key of a lease in the queue."""
    return b"%b/%x" % (name, lease)


def read_waiters(name: bytes) -> Generator[NodeRequest, Reply, tuple[list[Record], Reply]]:
    """Return the waiters in queue order, and a reply whose header has the revision at which they were read."""
    waiters: list[Record] = []
    token = None
    with PageBudget() as budget:
        while True:
            reply = yield NodeRequest("range", (name + b"/", None, token), LINEARIZABLE if token is None else STALE)
            page, token, revision, _ = reply[R_RESULT:]
            waiters += page
            if token is None:
                return sorted(waiters, key=itemgetter(2)), (*reply[:R_REVISION], revision)
            budget.charge(page)


def join_queue(name: bytes, lease: int, value: bytes | None) -> Generator[NodeRequest, Reply, QueueHead]:
    """Join the queue with this lease and wait to reach its head. With `value=None`, an existing key keeps its value."""
    if not lease:
        lease = (yield from new_lease(DEFAULT_TTL_MS))[R_RESULT]
    key = waiter_key(name, lease)
    put = "put", key, value or b"", False, to_node_lease_id(lease)
    reply = yield NodeRequest("txn", ((("create_revision", key, 0),), (put,), ((*put, value is None),)))
    is_new, ((put_revision, *_),) = reply[R_RESULT:]
    try:
        record, reply = yield from _await_queue_head(name, key)
    except EtcdError:
        if is_new:
            yield NodeRequest("txn", ((("mod_revision", key, put_revision),), (("delete", key),)))
        raise
    return QueueHead(key, lease, record[2], reply)


def _await_queue_head(name: bytes, key: bytes) -> Generator[NodeRequest, Reply, tuple[Record, Reply]]:
    while True:
        queue, reply = yield from read_waiters(name)
        keys = [key_bytes(record[0]) for record in queue]
        if key not in keys:
            raise server_error(Status.NOT_FOUND, "requested lease not found")
        queue_position = keys.index(key)
        if not queue_position:
            return queue[0], reply
        # Release the queue, because each of many waiters would otherwise hold a full copy while it waits.
        predecessor, queue, keys = queue[queue_position - 1], [], []
        while True:
            yield from await_change(key_bytes(predecessor[0]), reply[R_REVISION])
            reply = yield NodeRequest("get", (predecessor[0],))
            if (
                not _is_same_waiter(reply[R_RESULT], predecessor)
                or (yield NodeRequest("get", (key,)))[R_RESULT] is None
            ):
                break


def await_change(prefix: bytes, revision: int) -> Generator[NodeRequest, Reply, Reply | None]:
    """Wait for at most `POLL_MS` until a key with this prefix may have changed after this revision.

    Returns the reply with the events, or None if they have been compacted.
    """
    try:
        return (yield NodeRequest(WAIT_OPERATION, (prefix, revision, POLL_MS), None, 2 * POLL_MS))
    except EtcdError as error:
        if error.code != Compacted.code:
            raise
        return None


def _is_same_waiter(record: Record | None, predecessor: Record) -> bool:
    """Whether a waiter is still queued. If it is, it is still ahead, and the queue need not be reread."""
    return record is not None and bool(record[2] == predecessor[2])


# ---------------------------------------------------------------- the service


def lock(request: Any) -> Procedure:
    """Serve Lock."""
    head = yield from join_queue(request.name, request.lease, None)
    return with_header(messages.LockResponse(key=head.key), head.reply)


def unlock(request: Any) -> Procedure:
    """Serve Unlock."""
    deleted = yield from kv.delete(messages.DeleteRangeRequest(key=request.key))
    return messages.UnlockResponse(header=deleted.header)
