"""How a read of unknown size proceeds, so that only large reads wait (`large_read_queue.py`).

    1. at once             the node returns a result that fits the memory set aside for it, or else an empty reply
    2. as a `SHORT_READ`   the same, up to `SHORT_READ_BYTES` and one page
    3. as a `LONG_READ`    page by page, at the revision that is current when it leaves the queue

Step 1 checks the permissions and meets the consistency level. Any later state of the node meets that level too, so the
other steps need no quorum, and identical lists can share them (`shared_lists.py`).

A write can run only once. If it returns ranges, steps 1 and 2 read them first, and it runs where they fit.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from typing import Any, Final, TypeAlias, TypeVar

from danube_raft.errors import Compacted, FutureRevision, Uncertain
from danube_raft.etcd.api.flow import large_read_queue
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.large_read_queue import LONG_READ, SHORT_READ, WaitForMemory
from danube_raft.etcd.api.flow.shared_lists import ListOutcome, ListShare
from danube_raft.etcd.api.procedure import NodeRequest
from danube_raft.etcd.api.records import EtcdError, with_header
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import REPLY_RESULT, REPLY_REVISION, STALE, WireReply
from danube_raft.wire.declarations import Operation
from danube_raft.wire.key_operations import EMPTY_RANGE_READ, GetOp
from danube_raft.wire.transactions import DeleteRangeStep, RangeStep, ReadTxnOp

MAX_RESTARTS: Final = 5
"""How often a read restarts at the current revision because the node has lost its revision. Then the call fails."""

ResultT = TypeVar("ResultT")
Reading: TypeAlias = Generator[NodeRequest | WaitForMemory, WireReply, ResultT]


def has_result(reply: WireReply) -> bool:
    """Whether the result of a read was within its `max_bytes`."""
    return len(reply) > REPLY_RESULT


def read_in_one_reply(operation: GetOp | ReadTxnOp, consistency: str) -> Reading[WireReply]:
    """Steps 1 and 2. `operation` has `SMALL_READ_BYTES` as its `max_bytes`. The reply may have no result."""
    reply = yield NodeRequest(operation, consistency)
    if len(reply) > REPLY_RESULT:
        return reply
    yield WaitForMemory(SHORT_READ)
    return (yield from _read_again(operation._replace(max_bytes=large_read_queue.SHORT_READ_BYTES), consistency, reply))


def read_short_list(
    share: ListShare, consistency: str, encode: Callable[[WireReply], Reading[ChunkedMessage]]
) -> Reading[ChunkedMessage | None]:
    """Step 2 of a list. Returns None if the list needs step 3."""
    yield WaitForMemory(SHORT_READ, share=share)
    if (outcome := share.find_outcome()) is not None:
        yield from _check_permission(share, outcome, consistency)
        return None if outcome.response is None else outcome.response.copy()

    operation = share.operation._replace(max_bytes=large_read_queue.SHORT_READ_BYTES)
    reply = yield from _read_again(operation, consistency, share.first_reply)
    response = (yield from encode(reply)) if has_result(reply) else None
    share.offer(reply, response)
    return response


def _check_permission(share: ListShare, outcome: ListOutcome, consistency: str) -> Reading[None]:
    """Read one key of the list's range, because the client may have lost its permission while it waited.

    The round trip also keeps a burst of identical lists from being served in one event-loop iteration.
    """
    yield from _read_again(share.operation._replace(limit=1, keys_only=True, total=False), consistency, outcome.reply)


def wait_before_write(steps: Iterable[Operation[Any]]) -> Reading[None]:
    """Wait for memory if the ranges that these steps return are large at the moment."""
    ranges = tuple([read.to_step() for step in steps if (read := _returned_range(step)) is not None])
    if not ranges:
        return

    size_estimate = ReadTxnOp(compare=(), then=ranges, else_=(), max_bytes=large_read_queue.SMALL_READ_BYTES)
    if (yield from _is_too_large(size_estimate)):
        yield WaitForMemory(SHORT_READ)
        if (yield from _is_too_large(size_estimate._replace(max_bytes=large_read_queue.SHORT_READ_BYTES))):
            yield WaitForMemory(LONG_READ)


def _is_too_large(size_estimate: ReadTxnOp) -> Reading[bool]:
    try:
        reply = yield NodeRequest(size_estimate, STALE, retries_denial=False, logs_denial=False)
    except EtcdError as error:
        # If a range is invalid or denied, only the write shows whether that matters.
        if error.code == Uncertain.code:
            raise
        return False
    return not has_result(reply)


def _returned_range(step: Operation[Any]) -> RangeStep | None:
    """A read of about the size that a step returns, or None if that is at most one record."""
    if isinstance(step, DeleteRangeStep) and step.prev:
        return RangeStep(prefix=b"", start=step.start, end=step.end)
    if isinstance(step, RangeStep) and step.limit != 1 and step.end != key_bytes(step.start or b"") + b"\0":
        return step
    return None


def _read_again(operation: Operation[Any], consistency: str, earlier_reply: WireReply) -> Reading[WireReply]:
    """Read without a quorum, unless the kv-server has restarted and has not caught up yet."""
    try:
        reply = yield NodeRequest(operation, STALE)
    except EtcdError as error:
        if error.code != FutureRevision.code or error.details >= earlier_reply[REPLY_REVISION]:
            raise
    else:
        if reply[REPLY_REVISION] >= earlier_reply[REPLY_REVISION]:
            return reply
    return (yield NodeRequest(operation, consistency))


def read_in_pages(
    read_at: Callable[[int], Reading[ChunkedMessage]],
    consistency: str,
    earlier_reply: WireReply,
    share: ListShare | None = None,
) -> Reading[ChunkedMessage]:
    """Step 3. `read_at` reads the response at a revision, and yields `WaitForMemory` between its pages."""
    restart_count = 0
    while True:
        yield WaitForMemory(LONG_READ, share=share)
        if share is not None and (outcome := share.find_outcome()) is not None:
            assert outcome.response is not None
            yield from _check_permission(share, outcome, consistency)
            return outcome.response.copy()

        reply = yield from _read_again(EMPTY_RANGE_READ, consistency, earlier_reply)
        try:
            response = yield from read_at(reply[REPLY_REVISION])
        except EtcdError as error:
            # The details are the oldest readable revision. The client may have requested an older one itself.
            was_compacted = error.code == Compacted.code and error.details > reply[REPLY_REVISION]
            # The node had this revision, so the kv-server has restarted while the read was paused.
            went_back = error.code == FutureRevision.code
            if not (was_compacted or went_back) or restart_count == MAX_RESTARTS:
                raise
            restart_count += 1
        else:
            with_header(response.summary, reply)
            if share is not None:
                share.offer(reply, response)
            return response
