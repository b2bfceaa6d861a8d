"""Large reads wait here until the port has memory for their responses (`grpc/send_buffers.py`).

A read is large if its result exceeds `SMALL_READ_BYTES`. Reads of one page have a queue of their own, so that a burst
of lists does not delay the get of a large value. In each queue:

- `MAX_READERS` read at a time, in the order of a `FairQueue`. A waiting read holds no records, and has no revision yet.
- A page is read only while there is room. A response is charged until it has been sent.
- A connection whose unsent responses exceed its part is passed over, so that it delays only its own reads.
- One response is charged at most `MAX_CHARGE_FRACTION`. So the readers cannot deadlock, and one slow client blocks
  no other. Only the oldest reader grows beyond that. Beyond the share, it needs memory that is measured to be free.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from danube_raft.config import MIB
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.shared_lists import ListShare, SharedLists
from danube_raft.etcd.api.records import EtcdError, server_error
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.etcd.grpc.exchange import Exchange
from danube_raft.etcd.grpc.send_buffers import SendBuffers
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
MAX_CHARGE_FRACTION: Final = 1 / 8
CONNECTION_FRACTION = 1 / 16
"""Fractions of the responses' share. The responses that are kept for identical lists count as one connection."""
WAITING_FRACTION: Final = 1 / 4
"""Of the requests' share. Beyond it, only a user who has no read in the queue may add one."""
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
        self.charged_bytes = 0
        self.is_sending = False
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
        self._buffers = owner.buffers
        self._memory = owner.buffers.memory
        self._shared_lists = SharedLists(lambda: CONNECTION_FRACTION * self._memory.response_bytes)
        self._waiting: FairQueue[LargeRead] = FairQueue()
        self._waiting_bytes = 0
        self._passed_over: dict[object, OrderedDict[LargeRead, None]] = {}
        """By connection. Whenever one of its reads ends, the next returns to `_waiting`."""
        self._readers: dict[LargeRead, float] = {}
        """Oldest first, each with its weight."""
        self._unsent_bytes: Counter[object] = Counter()
        """By connection: the full size of the responses that are being sent."""
        self._is_advancing = False

    def wait(self, read: LargeRead, held_bytes: int, resume: Callable[[EtcdError | None], None]) -> None:
        """Call `resume` when `read` may read a page, or with the reason why it may not."""
        if read.share is not None:
            self._shared_lists.add(read.share)
        if reason := self._find_rejection(read, held_bytes):
            resume(server_error(Status.RESOURCE_EXHAUSTED, reason))
            return

        if read in self._readers:
            self._hold(read, held_bytes)
        else:
            self._waiting_bytes += read.waiting_bytes
            # Without authentication, every connection is a new user, and only the request hints at its cost.
            has_limit = read.share is not None and read.share.operation.limit is not None
            self._waiting.push(read.user, read.exchange.connection, read, first_cost=0 if has_limit else 1)
        read.resume = resume
        self.advance()

    def _find_rejection(self, read: LargeRead, held_bytes: int) -> str:
        if read not in self._readers:
            is_full = self._waiting_bytes >= WAITING_FRACTION * self._memory.request_bytes
            is_waiting = read.user in self._waiting.items_by_user or read.exchange.connection in self._passed_over
            return "too many requests" if is_full and is_waiting else ""

        total_bytes = self._buffers.total_bytes + self._owner.uncharged_bytes + held_bytes - read.held_bytes
        is_beyond_share = total_bytes > self._memory.response_bytes and held_bytes > self._max_charge_bytes
        if held_bytes > MAX_RESPONSE_BYTES:
            cause = "gRPC cannot carry a larger message"
        elif is_beyond_share and not self._owner.has_memory_for(total_bytes):
            cause = "this node does not have the memory for more"
        else:
            return ""
        return f"the response exceeds {held_bytes // MIB} MiB, and {cause}; use a limit, or RangeStream"

    @property
    def _max_charge_bytes(self) -> int:
        return int(MAX_CHARGE_FRACTION * self._memory.response_bytes)

    def _hold(self, read: LargeRead, held_bytes: int) -> None:
        change_bytes = min(held_bytes, self._max_charge_bytes) - read.charged_bytes
        self._owner.uncharged_bytes += held_bytes - read.held_bytes - change_bytes
        if read.is_sending:
            self._unsent_bytes[read.exchange.connection] += held_bytes - read.held_bytes
            read.exchange.held_bytes = held_bytes
        read.held_bytes = held_bytes
        read.charged_bytes += change_bytes
        self._buffers.large_bytes += change_bytes
        self._buffers.add(change_bytes)

    def advance(self) -> None:
        """Let reads continue or start, as far as there is room."""
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while (read := self._find_paused_reader()) is not None or self._can_start():
                if not self._buffers.has_room_for_reads:
                    self._buffers.read_wait_checks = self._buffers.read_wait_checks or 0
                    return
                read = read or self._start_next()
                if read is not None and (resume := read.resume) is not None:
                    read.resume = None
                    resume(None)
        finally:
            self._is_advancing = False

    def _find_paused_reader(self) -> LargeRead | None:
        for position, read in enumerate(self._readers):
            if read.resume is not None and (not position or read.held_bytes <= self._max_charge_bytes):
                return read
        return None

    def _can_start(self) -> bool:
        return bool(self._waiting.items_by_user) and sum(self._readers.values()) + 1 <= MAX_READERS

    def _start_next(self) -> LargeRead | None:
        """Take the next read, unless its client is gone or has much to read. If it is too late, it fails at once."""
        read = self._waiting.pop()
        connection = read.exchange.connection
        has_room = self._unsent_bytes[connection] < CONNECTION_FRACTION * self._memory.response_bytes
        self._waiting.charge(1 if has_room and not read.is_released else 0)
        if not (has_room or read.is_released):
            self._passed_over.setdefault(connection, OrderedDict())[read] = None
            return None

        self._waiting_bytes -= read.waiting_bytes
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
        self._readers.pop(read, None)
        read.is_sending = True
        self._unsent_bytes[read.exchange.connection] += read.held_bytes
        self._hold(read, message.size_bytes)
        call.exchange.on_close = read.release
        call.finish_with_parts(message, lambda _: self._hold(read, message.size_bytes - message.freed_bytes))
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

        connection = read.exchange.connection
        if not self._unsent_bytes[connection]:
            del self._unsent_bytes[connection]
        if (passed_over := self._passed_over.get(connection)) is not None:
            next_read = read if read in passed_over else next(iter(passed_over))
            del passed_over[next_read]
            if not passed_over:
                del self._passed_over[connection]
            self._waiting.push(next_read.user, connection, next_read)
        self.advance()


class LargeReads:
    """The queues of one port."""

    def __init__(self, memory: MemoryAccount) -> None:
        self.buffers = SendBuffers(memory)
        self.buffers.on_room = self._advance
        self.uncharged_bytes = 0
        """What responses hold beyond their charge."""
        self.has_memory_for: Callable[..., bool] = lambda *_: True
        """See `ResponseMemory.has_memory_for`."""
        self.queues: dict[ReadKind, LargeReadQueue] = {
            SHORT_READ: LargeReadQueue(self),
            LONG_READ: LargeReadQueue(self),
        }

    def _advance(self) -> None:
        for queue in self.queues.values():
            queue.advance()

    def send(self, call: Rpc, result: Any) -> None:
        """Complete a call with the result of a procedure. A write's response may be large without having waited."""
        response, read = result if type(result) is LargeResult else (result, None)
        message = response if type(response) is ChunkedMessage else ChunkedMessage(response)

        if call.exchange.is_finished:
            call.finish()
        elif message.size_bytes <= SMALL_READ_BYTES or (read is None and not self.buffers.has_room_for_reads):
            call.finish(message.SerializeToString())
        else:
            read = read or LargeRead(self.queues[LONG_READ], None, call.exchange, None)
            read.queue.send(read, call, message)
            return

        if read is not None:
            read.release()
