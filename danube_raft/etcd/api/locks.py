"""The Lock service, and the waiter queue that locks and elections share.

Each waiter is a key NAME/LEASE, with the lease ID in hexadecimal, and the oldest key is first in the queue. etcd
clients use the same layout, so the Lock and Election services interoperate with the Go client's recipes. Native
clients are in the same queue, with decimal IDs (`wire/lock_keys.py`). If the key of a lease is already the key of a
native waiter with another lease, the call fails, because both clients would otherwise hold the lock.

The node finds a waiter's predecessor in an index, and the waiter waits until that key is deleted. A handover therefore
wakes one waiter, and its cost does not depend on the length of the queue. Only a queue that is too long for the index
is read in full (`queue_scan.py`), when a waiter joins and when its predecessor leaves.

Calls with the same lease share a queue position, even if they arrive at different nodes, and each call writes the key.
A failed call deletes the key only if it created the key and no other call has written it since, because another call
may otherwise hold the lock through it.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, NamedTuple

from danube_raft.errors import Compacted, LeaseNotFound, Overloaded, RequestTooLarge
from danube_raft.etcd.api import kv, messages
from danube_raft.etcd.api.lease import new_lease
from danube_raft.etcd.api.procedure import NodeRequest, Procedure
from danube_raft.etcd.api.queue_scan import WaiterSearch, scan_queue
from danube_raft.etcd.api.records import EtcdError, server_error, to_node_lease_id, with_header
from danube_raft.etcd.grpc.call import Status
from danube_raft.etcd.grpc.held_requests import WAITER_KEY_END
from danube_raft.kv.results import LOCK_KEY_COLLISION, TOO_MANY_LOCK_KEYS, error_message
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import DELETE_EVENT, LINEARIZABLE, REPLY_RESULT, REPLY_REVISION, STALE, WireReply
from danube_raft.wire.key_operations import DeleteOp, GetOp, PutOp
from danube_raft.wire.lease_operations import LockWaiterOp
from danube_raft.wire.lock_keys import is_key_collision
from danube_raft.wire.records import CREATE_REVISION, EVENT_KIND, EVENT_RECORD, KEY, WireRecord
from danube_raft.wire.transactions import PutStep, TxnOp, WireCondition, long_condition, short_condition
from danube_raft.wire.watch_operations import WatchPollOp

DEFAULT_TTL_MS = 60_000
"""The TTL of the lease that is granted when the client supplies none."""
LONG_POLL_TIMEOUT_MS = 10_000
"""How long one poll waits for a change to the preceding waiter."""
PUT_ARGUMENT_COUNT = len(PutOp.declaration.arguments)
"""The put steps of locks and elections always carry the arguments of a plain put."""


class QueueHead(NamedTuple):
    """A waiter that has reached the head of the queue."""

    key: bytes
    lease: int
    create_revision: int
    reply: WireReply
    """Supplies the response header."""


def waiter_key(name: bytes, lease: int) -> bytes:
    """The key of a lease in the queue."""
    return b"%b/%x" % (name, lease)


def find_waiter(name: bytes, key: bytes | None = None) -> WaiterSearch:
    """Return the waiter with this key, or by default the first waiter, and the reply of that linearizable read."""
    try:
        reply = yield NodeRequest(LockWaiterOp(prefix=name + b"/", key=key), LINEARIZABLE)
    except EtcdError as error:
        if (error.code, error.details) != (RequestTooLarge.code, TOO_MANY_LOCK_KEYS):
            raise
    else:
        return LockWaiterOp.read_result(reply[REPLY_RESULT:]), reply
    return (yield from scan_queue(name + b"/", key))


def join_queue(name: bytes, lease: int, value: bytes | None) -> Generator[NodeRequest, WireReply, QueueHead]:
    """Join the queue with this lease and wait to reach its head. With `value=None`, an existing key keeps its value."""
    if not lease:
        lease, _ = yield from new_lease(DEFAULT_TTL_MS)

    key = waiter_key(name, lease)
    put_step = PutStep(key=key, value=value or b"", lease=to_node_lease_id(lease))
    rejoin_txn = TxnOp(
        compare=_build_no_collision_conditions(key, put_step.lease),
        then=(put_step._replace(keep_value=value is None).to_step(PUT_ARGUMENT_COUNT + 1),),
    )
    enqueue_txn = TxnOp(
        compare=(short_condition(field="create_revision", key=key, expected=0),),
        then=(put_step.to_step(PUT_ARGUMENT_COUNT),),
        else_=(rejoin_txn.to_step(),),
    )

    result = enqueue_txn.read_result((yield NodeRequest(enqueue_txn))[REPLY_RESULT:])
    (step_result,) = result.step_results or ()
    if not result.succeeded and not rejoin_txn.read_result(step_result).succeeded:
        raise _key_collision_error()

    try:
        record, reply = yield from _await_queue_head(name, key)
    except EtcdError:
        if result.succeeded:
            same_mod_revision_condition = short_condition(
                field="mod_revision", key=key, expected=put_step.read_result(step_result).mod_revision
            )
            leave_txn = TxnOp(compare=(same_mod_revision_condition,), then=(DeleteOp(key=key).to_step(0),))
            yield NodeRequest(leave_txn, is_cleanup=True)
        raise
    return QueueHead(key, lease, record[CREATE_REVISION], reply)


def _build_no_collision_conditions(key: bytes, lease: int) -> tuple[WireCondition, ...]:
    """Return the conditions that the key does not belong to the native waiter whose decimal lease ID ends the key."""
    segment = key.rpartition(b"/")[2]
    if not segment.isdigit() or int(segment) == lease:
        return ()
    return (long_condition(field="lease", relation="!=", key=key, end=None, expected=int(segment)),)


def check_recipe_key_collision(request: Any, response: Any) -> None:
    """Raise EtcdError if a Txn of the Go client's recipes found the key of a native waiter instead of its own key.

    The recipes create their key or else read it, and take an existing key for their own. Such a Txn changed nothing.
    """
    if response.succeeded or not (request.success and request.failure):
        return
    put = request.success[0].request_put
    if put.lease and all(operation.request_range.key for operation in request.failure):
        for found in response.responses[0].response_range.kvs[:1]:
            if found.key == put.key and is_key_collision(put.key, *map(to_node_lease_id, (found.lease, put.lease))):
                raise _key_collision_error()


def is_recipe_unlock(request: Any) -> bool:
    """Whether a DeleteRange has the form of the Go client's `Mutex.Unlock`."""
    return not request.range_end and WAITER_KEY_END.search(request.key) is not None


def is_recipe_resignation(request: Any) -> bool:
    """Whether a Txn has the form of the Go client's `Election.Resign`."""
    if request.failure or len(request.compare) != 1 or len(request.success) != 1:
        return False
    return is_recipe_unlock(request.success[0].request_delete_range)


def _key_collision_error() -> EtcdError:
    return EtcdError(Status.FAILED_PRECONDITION, error_message(LeaseNotFound.code, LOCK_KEY_COLLISION))


def _await_queue_head(name: bytes, key: bytes) -> Generator[NodeRequest, WireReply, tuple[WireRecord, WireReply]]:
    while True:
        waiter, reply = yield from find_waiter(name, key)
        if waiter.record is None:
            raise server_error(Status.NOT_FOUND, "requested lease not found")
        if waiter.predecessor_key is None:
            return waiter.record, reply
        yield from _await_departure(key, key_bytes(waiter.predecessor_key), reply[REPLY_REVISION])


def _await_departure(key: bytes, predecessor_key: bytes, revision: int) -> Generator[NodeRequest, WireReply, None]:
    """Wait until a waiter or its predecessor may have left the queue after this revision, without reading the queue."""
    while True:
        reply = yield from await_key_change(predecessor_key, revision)
        if reply is None:
            return

        changes = WatchPollOp.read_result(reply[REPLY_RESULT:])
        revision = changes.after_revision
        for event in changes.events:
            if event[EVENT_KIND] == DELETE_EVENT and key_bytes(event[EVENT_RECORD][KEY]) == predecessor_key:
                return

        # This read must not need a quorum, because a call that fails without a quorum cannot delete its key, which then
        # blocks the queue. A stale result is safe, because only a linearizable read grants the lock.
        if GetOp.read_result((yield NodeRequest(GetOp(key=key), STALE))[REPLY_RESULT:]).record is None:
            return


def await_key_change(prefix: bytes, revision: int) -> Generator[NodeRequest, WireReply, WireReply | None]:
    """Wait for at most `LONG_POLL_TIMEOUT_MS` until a key with this prefix may have changed after this revision.

    Returns the reply with the events, or None if they have been compacted or the node has too many polls.
    """
    poll = WatchPollOp(prefixes=prefix, after_revision=revision, wait_ms=LONG_POLL_TIMEOUT_MS)
    try:
        return (yield NodeRequest(poll, timeout_ms=2 * LONG_POLL_TIMEOUT_MS))
    except EtcdError as error:
        if error.code not in (Compacted.code, Overloaded.code):
            raise
        return None


# ---------------------------------------------------------------- the service


def lock(request: Any) -> Procedure:
    """Serve Lock."""
    queue_head = yield from join_queue(request.name, request.lease, value=None)
    return with_header(messages.LockResponse(key=queue_head.key), queue_head.reply)


def unlock(request: Any) -> Procedure:
    """Serve Unlock."""
    delete_response = yield from kv.delete(messages.DeleteRangeRequest(key=request.key))
    return messages.UnlockResponse(header=delete_response.header)
