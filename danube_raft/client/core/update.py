"""The decisions of `update`: when a call may start, what its function receives, and which write follows. No I/O.

The calls of one client for one key take turns in arrival order, because only one of any concurrent attempts can
succeed. Turns only save requests: each write is conditional on the record that was read. Hence:

- A queue that does not advance is *stalled*, and its calls then run without their turn. That ends a deadlock between
  functions, keeps an outage from costing one timeout per call, and repairs a queue that an interrupted call never left.
- A thread that is already in the queue does not wait, because it is in a function or in a signal handler.
- Threads need no lock here. A race can create two queues for a key, which costs a conflict.

A queue exists only while it has calls.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Hashable, Iterable
from copy import deepcopy
from random import Random
from types import CoroutineType
from typing import Any, Protocol, Self, SupportsIndex

from danube_raft.client.core import comparison, operation
from danube_raft.client.core.comparison import RequestSequence
from danube_raft.client.core.link import now_ms
from danube_raft.client.record import Record, lease_id
from danube_raft.client.transaction import Condition, Key, UnencodedValue, when
from danube_raft.client.value import Codec
from danube_raft.errors import ConditionFailed, InvalidArgument, LeaseNotFound
from danube_raft.wire.arguments import check_key, check_positive
from danube_raft.wire.key_operations import CompareAndSwapOp

STALL_TIMEOUT_FRACTION = 1 / 2
"""A queue is stalled if no call has finished for this fraction of the client's timeout."""
FIRST_BACKOFF_ATTEMPTS = 16
"""The longest pause after the first conflict, as a multiple of the attempt's duration."""


class Waiter(Protocol):
    """The `Wakeup` of either client."""

    owner: Hashable

    def set(self) -> None:
        """End the wait."""


class UpdateQueue:
    """The calls of one client for one key, and what they have read of its lease."""

    def __init__(self) -> None:
        self.waiters: dict[Hashable, Waiter] = {}
        """By thread or task, in arrival order. The first has the turn."""
        self.advanced_at = now_ms()
        self.is_key_leased = False
        self.key_expired_at = -math.inf
        """When a call last found that the key was gone, after it had had a lease or TTL."""

    def find_first(self) -> Waiter | None:
        """Return the waiter that has the turn."""
        # `chain` creates the dict's iterator only inside `next`, where Python does not switch threads.
        return next(itertools.chain(self.waiters.values()), None)

    def record_read(self, record: Record | None) -> None:
        """Note whether the key has a lease, or has expired."""
        if record is not None:
            self.is_key_leased = bool(record.lease)
        elif self.is_key_leased:
            self.key_expired_at = now_ms()
            self.is_key_leased = False


class Turn:
    """The position of one call in the queue of its key."""

    def __init__(self, queues: dict[str | bytes, UpdateQueue], key: str | bytes, waiter: Waiter) -> None:
        self._queues = queues
        self._key = check_key("key", key) or key
        self._waiter = waiter
        self._has_started = False
        self.joined_at = now_ms()
        self.queue = queues.setdefault(self._key, UpdateQueue())

    def __enter__(self) -> Self:
        self._has_started = self._waiter.owner in self.queue.waiters
        self.queue.waiters[self._waiter.owner] = self._waiter
        return self

    def try_start(self, timeout_ms: int) -> float:
        """Start the call and return 0, or return for how many milliseconds it must wait before it tries again."""
        if not self._has_started and self.queue.find_first() is not self._waiter:
            remaining_ms = self.queue.advanced_at + STALL_TIMEOUT_FRACTION * timeout_ms - now_ms()
            if remaining_ms > 0:
                return remaining_ms
            self._drop_queue()
        self._has_started = True
        return 0

    def __exit__(self, *_: object) -> None:
        if self._has_started:
            self.queue.advanced_at = now_ms()
        self.queue.waiters.pop(self._waiter.owner, None)
        if (first_waiter := self.queue.find_first()) is not None:
            first_waiter.set()
        else:
            self._drop_queue()

    def _drop_queue(self) -> None:
        """Make later calls start a new queue."""
        if self._queues.get(self._key) is self.queue:
            self._queues.pop(self._key, None)


class Update:
    """The arguments of one call. The constructor raises InvalidArgument."""

    def __init__(
        self,
        codec: Codec,
        key: str | bytes,
        ttl_ms: int | None,
        lease: SupportsIndex,
        conditions: Condition | Iterable[Condition],
    ) -> None:
        self._codec = codec
        self._key = key
        self._ttl_ms = ttl_ms
        self._lease = lease_id(lease)
        self._conditions = when(conditions).conditions

        if ttl_ms is not None:
            check_positive("ttl_ms", ttl_ms)
            operation.check_ttl_choice("update", lease, None)
            if self._conditions:
                raise InvalidArgument(
                    "update takes ttl_ms or conditions, not both, because a transaction cannot set a TTL: use lease"
                )

    def apply(self, function: Callable[[Any], Any], record: Record | None, default: Any, turn: Turn) -> Any:
        """Return the function's result for a record. Raises LeaseNotFound if the key would return without its lease."""
        turn.queue.record_read(record)
        names_lifetime = self._ttl_ms is not None or self._lease != 0
        if record is None and turn.queue.key_expired_at >= turn.joined_at and not names_lifetime:
            raise LeaseNotFound(
                f"cannot update {self._key!r}: it had a lease or TTL, and has expired or was deleted during the call. "
                "To create it again, pass ttl_ms or lease"
            )

        new_value = function(deepcopy(default) if record is None else record.decode())
        if new_value is None or isinstance(new_value, CoroutineType):
            if new_value is not None:
                new_value.close()
            raise InvalidArgument(
                f"cannot update {self._key!r}: the function must return the new value, and must not be `async def`"
            )
        return new_value

    def write(self, record: Record | None, new_value: Any) -> RequestSequence[bool]:
        """Store a value if the key still has `record`, and return whether it did. Raises ConditionFailed."""
        if self._ttl_ms is not None:
            data = self._codec.encode(new_value)
            revision = None if record is None else record.mod_revision
            op = CompareAndSwapOp(key=self._key, expected=revision, new=data, ttl_ms=self._ttl_ms)
            swap_result, _ = yield operation.compare_and_swap(self._codec, op)
            return bool(swap_result)

        key = Key(self._key)
        is_unchanged = key.is_absent() if record is None else key.has(mod_revision=record.mod_revision)
        keep_lease = not self._lease and record is not None and record.lease != 0
        swap = when(is_unchanged).then(key.put(UnencodedValue(new_value), lease=self._lease, keep_lease=keep_lease))
        if not self._conditions:
            return (yield from comparison.transact(self._codec, swap)).held

        outcome = yield from comparison.transact(self._codec, when(self._conditions).then(swap))
        if not outcome:
            raise ConditionFailed(f"cannot update {self._key!r}: a condition does not hold, so nothing was written")
        return outcome[swap].held


def choose_backoff_ms(random: Random, attempt_ms: float, remaining_ms: float, conflict_count: int) -> float:
    """Return the pause after the given number of conflicts. It leaves time for several more attempts.

    The pause shrinks with each conflict. If it grew, the clients that have just succeeded would starve the others.
    """
    return random.uniform(0, min(attempt_ms * FIRST_BACKOFF_ATTEMPTS / conflict_count, remaining_ms / 4))
