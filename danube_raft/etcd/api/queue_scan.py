"""Finds a waiter by reading all keys under a lock's name, for a queue that is too long for the node's index.

The result equals the result of `lock_waiter` at the revision of the reply: the queue is ordered by `create_revision`,
then by key. The scan reads pages without values and keeps one key between pages, so it needs no turn, and the
node serves other requests between the pages.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from danube_raft.errors import Compacted
from danube_raft.etcd.api.procedure import NodeRequest
from danube_raft.etcd.api.records import EtcdError
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_REVISION, STALE, WireReply
from danube_raft.wire.key_operations import EMPTY_RANGE_READ, GetOp, RangeOp
from danube_raft.wire.lease_operations import LockWaiterResult
from danube_raft.wire.records import CREATE_REVISION, KEY

MAX_SCAN_RESTARTS = 5
"""How often a scan restarts at the current revision because its revision was compacted. Then the call fails."""

Waiter = tuple[int, bytes]
"""(create revision, key), which sorts in queue order."""
WaiterSearch = Generator[NodeRequest, WireReply, tuple[LockWaiterResult, WireReply]]
"""Returns a waiter, and a reply whose header has the revision at which the queue was read."""


def scan_queue(prefix: bytes, key: bytes | None) -> WaiterSearch:
    """Return the waiter with this key, which must have the prefix, or the first waiter if `key` is None."""
    restart_count = 0
    while True:
        try:
            if key is None:
                return (yield from _scan_for_head(prefix))
            return (yield from _scan_for_predecessor(prefix, key))
        except EtcdError as error:
            if error.code != Compacted.code or restart_count == MAX_SCAN_RESTARTS:
                raise
            restart_count += 1


def _scan_for_head(prefix: bytes) -> WaiterSearch:
    reply = yield NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE)
    head_key = yield from _select_key(prefix, reply[REPLY_REVISION], lambda waiters: min(waiters, default=None))
    if head_key is None:
        return LockWaiterResult(record=None, predecessor_key=None), reply
    head_reply = yield NodeRequest(GetOp(key=head_key, revision=reply[REPLY_REVISION]), STALE)
    record = GetOp.read_result(head_reply[REPLY_RESULT:]).record
    return LockWaiterResult(record, predecessor_key=None), reply


def _scan_for_predecessor(prefix: bytes, key: bytes) -> WaiterSearch:
    reply = yield NodeRequest(GetOp(key=key), LINEARIZABLE)
    record = GetOp.read_result(reply[REPLY_RESULT:]).record
    if record is None:
        return LockWaiterResult(record=None, predecessor_key=None), reply
    own_waiter = (record[CREATE_REVISION], key)

    def select_last_ahead(waiters: list[Waiter]) -> Waiter | None:
        return max((waiter for waiter in waiters if waiter < own_waiter), default=None)

    predecessor_key = yield from _select_key(prefix, reply[REPLY_REVISION], select_last_ahead)
    return LockWaiterResult(record, predecessor_key), reply


def _select_key(
    prefix: bytes, revision: int, select: Callable[[list[Waiter]], Waiter | None]
) -> Generator[NodeRequest, WireReply, bytes | None]:
    """Apply `select` to each page together with its previous selection, and return the key of its last selection."""
    selected: Waiter | None = None
    range_op = RangeOp(prefix=prefix, revision=revision, keys_only=True)
    while True:
        page = range_op.read_result((yield NodeRequest(range_op, STALE))[REPLY_RESULT:])
        waiters = [(record[CREATE_REVISION], key_bytes(record[KEY])) for record in page.records]
        selected = select(waiters if selected is None else [selected, *waiters])
        if page.token is None:
            return None if selected is None else selected[1]
        range_op = range_op._replace(token=page.token)
