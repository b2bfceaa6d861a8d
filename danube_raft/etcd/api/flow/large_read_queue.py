"""Large reads wait here until the port has memory for their responses.

A read is large if its result exceeds what was set aside for it (`backlogs.py`). Reads of one page have their
own queue and memory, so that long lists do not delay the get of a large value. In each queue:

- `MAX_READERS` read at a time, in the order of a `FairQueue`. A waiting read holds no records, and has no revision yet.
- A read starts only while there is room, and holds its memory until it has been sent.
- A connection that has used up its credit is passed over, so that it delays only its own reads.
- Only the oldest reader grows beyond `HUGE_READ_FRACTION`. Beyond the share, it needs memory that is measured free.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from danube_raft.config import MIB
from danube_raft.etcd.api.flow.backlogs import Backlogs
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.shared_lists import ListShare, SharedLists
from danube_raft.etcd.api.records import EtcdError, server_error
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.etcd.grpc.exchange import Connection, Exchange
from danube_raft.etcd.grpc.send_buffers import SendBuffers
from danube_raft.flow.credit import Credit
from danube_raft.flow.memory import MemoryAccount
from danube_raft.flow.queue import FairQueue

ReadKind: TypeAlias = Literal["short", "long"]
SHORT_READ: Final = "short"
"""A read that the node serves in one reply."""
LONG_READ: Final = "long"

SMALL_READ_BYTES = 128 << 10
"""The largest result that a read may hold without waiting here."""
SHORT_READ_BYTES = 2 * MIB
MAX_RESPONSE_BYTES: Final = 2**31 - 1
"""The limit of protobuf, and of etcd."""
MAX_READERS = 2
"""With two, the kv-server reads one page while this process encodes another. More would only delay small requests."""
REUSE_WEIGHT: Final = 1 / 16
"""A connection's only reader counts this much against `MAX_READERS` if it reuses the response of an identical list."""
MIN_CONNECTIONS: Final = 4
"""A queue has room for the responses of this many connections, so that one huge response blocks no other client."""
CONNECTION_FRACTION: Final = 1 / 8
"""Of the free memory of a queue."""
QUEUE_FRACTION: Final = 1 / 2
"""This and the next two are fractions of the responses' share. More would take the memory of a burst of writes."""
HUGE_READ_FRACTION: Final = 1 / 8
SHARED_LISTS_FRACTION: Final = 1 / 16
WAITING_OVERHEAD_BYTES: Final = 4_096


class WaitForMemory(NamedTuple):
    """A procedure yields this before each page of a large read. It resumes when it may read, or with EtcdError."""

    kind: ReadKind
    held_bytes: int = 0
    """The memory that the procedure holds for its response."""
    share: ListShare | None = None


class LargeResult(NamedTuple):
    """The result of a procedure that has waited for memory. The receiver must `send` it, or release the read."""

    response: Any
    read: LargeRead


class LargeRead:
    """One read. It waits, then reads, then sends."""

    def __init__(self, queue: LargeReadQueue, user: Hashable, exchange: Exchange, share: ListShare | None) -> None:
        self.queue = queue
        self.user = user
        self.exchange = exchange
        self.share = share
        self.waiting_bytes = exchange.message_bytes + WAITING_OVERHEAD_BYTES
        self.held_bytes = 0
        self.is_released = False
        self.resume: Callable[[EtcdError | None], None] | None = None
        """Continues the procedure. It is set while the read waits to start, or to read its next page."""

    def release(self) -> None:
        """End the read, in any state."""
        self.queue.release(self)


class LargeReadQueue:
    """The reads of one kind."""

    def __init__(self, owner: LargeReads) -> None:
        self._owner = owner
        self._memory = memory = owner.buffers.memory
        self.responses: Credit[Connection] = Credit(lambda: QUEUE_FRACTION * memory.response_bytes, CONNECTION_FRACTION)
        """Those that are being read or sent."""
        self._shared_lists = SharedLists(lambda: SHARED_LISTS_FRACTION * memory.response_bytes)
        self._waiting: FairQueue[LargeRead] = FairQueue()
        self._passed_over: dict[Connection, OrderedDict[LargeRead, None]] = {}
        """Whenever a read of a connection ends, its next returns to `_waiting`."""
        self._readers: dict[LargeRead, float] = {}
        """Oldest first, each with its weight."""
        self._is_advancing = False

    @property
    def has_room(self) -> bool:
        """Whether another response may start."""
        responses = self.responses
        return len(responses.bytes_by_connection) < MIN_CONNECTIONS or (
            responses.total_bytes < responses.get_limit_bytes()
        )

    @property
    def is_waiting_for_memory(self) -> bool:
        """Whether a read waits for the clients of other reads."""
        return bool(self._waiting.items_by_user) and not self.has_room

    def wait(self, read: LargeRead, held_bytes: int, resume: Callable[[EtcdError | None], None]) -> None:
        """Call `resume` when `read` may read a page, or with the reason why it may not."""
        if read.share is not None:
            self._shared_lists.add(read.share)
        reason = self._grow(read, held_bytes) if read in self._readers else self._add(read)
        if reason:
            resume(server_error(Status.RESOURCE_EXHAUSTED, reason))
            return
        read.resume = resume
        self.advance()

    def _add(self, read: LargeRead) -> str:
        """Returns why the read cannot wait, or an empty string."""
        backlogs = self._owner.backlogs
        # The pages of a stream pass no call queue.
        if backlogs.total_bytes > 2 * backlogs.get_limit_bytes() and not backlogs.has_room(read.exchange.connection):
            return "too many requests"
        backlogs.add(read.exchange.connection, read.waiting_bytes)
        # Without authentication, every connection is a new user, and only the request hints at its cost.
        has_limit = read.share is not None and read.share.operation.limit is not None
        self._waiting.push(read.user, read.exchange.connection, read, first_cost=0 if has_limit else 1)
        return ""

    def _grow(self, read: LargeRead, held_bytes: int) -> str:
        """Returns why the read cannot continue, or an empty string."""
        total_bytes = self._owner.total_bytes + held_bytes - read.held_bytes
        share_bytes = self._memory.response_bytes
        is_beyond_share = total_bytes > share_bytes and held_bytes > HUGE_READ_FRACTION * share_bytes
        if held_bytes > MAX_RESPONSE_BYTES:
            cause = "gRPC cannot carry a larger message"
        elif is_beyond_share and not self._owner.has_memory_for(total_bytes):
            cause = "this node does not have the memory for more"
        else:
            self._hold(read, held_bytes)
            return ""
        return f"the response exceeds {held_bytes // MIB} MiB, and {cause}; use a limit, or RangeStream"

    def _hold(self, read: LargeRead, held_bytes: int) -> None:
        self.responses.add(read.exchange.connection, held_bytes - read.held_bytes)
        read.held_bytes = held_bytes

    def advance(self) -> None:
        """Let reads continue or start, as far as there is room."""
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while (read := self._find_paused_reader()) is not None or self._can_start():
                read = read or self._start_next()
                if read is not None and (resume := read.resume) is not None:
                    read.resume = None
                    resume(None)
        finally:
            self._is_advancing = False

    def _find_paused_reader(self) -> LargeRead | None:
        max_bytes = HUGE_READ_FRACTION * self._memory.response_bytes
        for position, read in enumerate(self._readers):
            if read.resume is not None and (not position or read.held_bytes <= max_bytes):
                return read
        return None

    def _can_start(self) -> bool:
        return bool(self._waiting.items_by_user) and sum(self._readers.values()) + 1 <= MAX_READERS and self.has_room

    def _start_next(self) -> LargeRead | None:
        """Take the next read, unless its client is gone or has much to read. If it is too late, it fails at once."""
        read = self._waiting.pop()
        connection = read.exchange.connection
        has_credit = self.responses.has_room(connection)
        self._waiting.charge(1 if has_credit and not read.is_released else 0)
        if not (has_credit or read.is_released):
            self._passed_over.setdefault(connection, OrderedDict())[read] = None
            return None

        self._owner.backlogs.add(connection, -read.waiting_bytes)
        if read.is_released:
            return None
        outcome = None if read.share is None else read.share.find_outcome()
        is_light = outcome is not None and all(each.exchange.connection is not connection for each in self._readers)
        self._readers[read] = REUSE_WEIGHT if is_light else 1
        if outcome is not None:
            self._hold(read, outcome.size_bytes)
        return read

    def send(self, read: LargeRead, call: Rpc, message: ChunkedMessage) -> None:
        """Pass a complete response to its connection one part at a time, and then release the read."""
        call.exchange.on_close = read.release
        self.hold_unsent(read, message.size_bytes)
        call.finish_with_parts(message, lambda _: self.hold_unsent(read, message.size_bytes - message.freed_bytes))

    def hold_unsent(self, read: LargeRead, size_bytes: int) -> None:
        """Record that a read is complete, and that its client has yet to accept this much."""
        self._readers.pop(read, None)
        read.exchange.held_bytes = size_bytes
        self._hold(read, size_bytes)
        self.advance()

    def release(self, read: LargeRead) -> None:
        """End a read. If it is in `_waiting`, it is dropped at its turn."""
        if read.is_released:
            return
        read.is_released = True
        read.resume = None
        self._readers.pop(read, None)
        if read.share is not None:
            self._shared_lists.remove(read.share)
        self._hold(read, 0)
        read.exchange.held_bytes = 0

        connection = read.exchange.connection
        if (passed_over := self._passed_over.get(connection)) is not None:
            next_read = read if read in passed_over else next(iter(passed_over))
            del passed_over[next_read]
            if not passed_over:
                del self._passed_over[connection]
            self._waiting.push(next_read.user, connection, next_read)
        self.advance()


class LargeReads:
    """The queues of one port, and the other memory for its responses."""

    def __init__(self, memory: MemoryAccount) -> None:
        self.buffers = SendBuffers(memory)
        self.backlogs = Backlogs(memory)
        self.has_memory_for: Callable[..., bool] = lambda *_: True
        """See `ResponseMemory.has_memory_for`."""
        self.queues: dict[ReadKind, LargeReadQueue] = {
            SHORT_READ: LargeReadQueue(self),
            LONG_READ: LargeReadQueue(self),
        }
        self.buffers.are_calls_waiting = self._are_calls_waiting

    def _are_calls_waiting(self) -> bool:
        return self.backlogs.is_full or any(queue.is_waiting_for_memory for queue in self.queues.values())

    @property
    def total_bytes(self) -> int:
        """The memory of all responses and watch events."""
        large_bytes = sum([queue.responses.total_bytes for queue in self.queues.values()])
        return self.buffers.total_bytes + self.backlogs.total_bytes + large_bytes

    def send(self, call: Rpc, result: Any) -> None:
        """Complete a call with the result of a procedure. A write's response may be large without having waited."""
        response, read = result if type(result) is LargeResult else (result, None)
        message = response if type(response) is ChunkedMessage else ChunkedMessage(response)
        long_reads = self.queues[LONG_READ]

        if call.exchange.is_finished:
            call.finish()
            if read is not None:
                read.release()
        elif read is not None:
            read.queue.send(read, call, message)
        elif (
            message.size_bytes > SMALL_READ_BYTES
            and long_reads.has_room
            and long_reads.responses.has_room(call.exchange.connection)
        ):
            long_reads.send(LargeRead(long_reads, None, call.exchange, None), call, message)
        else:
            self.backlogs.send(call, message.SerializeToString())
