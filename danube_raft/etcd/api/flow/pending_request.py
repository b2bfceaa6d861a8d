"""A request to the kv-server, from its creation until its response."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from danube_raft.etcd.api.flow.call_queue import StartedCall
from danube_raft.node.handler import SUPERUSER, pack_caller
from danube_raft.wire import codec
from danube_raft.wire.client import OP, TIMEOUT_MS, WireReply
from danube_raft.wire.codec import WireArray
from danube_raft.wire.lease_operations import LeaseKeepAliveOp
from danube_raft.wire.operations import OPERATIONS

ReplyCallback = Callable[[WireReply], None]


class RequestQueue(Protocol):
    """A place where requests wait to be sent. A request is in at most one."""

    def add(self, request: PendingRequest) -> None:
        """Add a request."""

    def remove(self, request: PendingRequest) -> None:
        """Remove a request that is in this queue."""


@dataclass(slots=True, eq=False, repr=False)
class PendingRequest:
    """The state of one request. Times are monotonic."""

    id: int
    user: bytes
    fields: WireArray
    packed: bytes
    """Empty once the request has been sent."""
    size_bytes: int
    callback: ReplyCallback | None = None
    """None for the requests of watches, which are forgotten once they are sent."""
    deadline: float = math.inf
    """When the node must have responded."""
    client_id: int | None = None
    call_deadline: float | None = None
    slot: StartedCall | None = None
    """Its call, if that is in a window."""
    is_cancelled: bool = False
    queue: RequestQueue | None = None
    timer: asyncio.TimerHandle | None = None
    """Ends the wait in the backlog, or else the wait for the response."""

    @property
    def kind(self) -> str:
        """The kind of the operation, such as READ or WRITE."""
        return OPERATIONS[self.fields[OP]].kind

    @property
    def is_urgent(self) -> bool:
        """Whether this is a lease renewal or one of the port's own requests."""
        return bool(self.fields[OP] == LeaseKeepAliveOp.declaration.name or self.user == pack_caller(SUPERUSER))

    def repack(self, now: float) -> None:
        """Pack the request with the time that it has left, because the node counts from arrival."""
        if self.deadline < math.inf:
            timeout_ms = max(1, int((self.deadline - now) * 1_000))
            self.packed = codec.pack((*self.fields[:TIMEOUT_MS], timeout_ms, *self.fields[TIMEOUT_MS + 1 :]))

    def set_timer(self, timer: asyncio.TimerHandle) -> None:
        """Replace the timer."""
        if self.timer is not None:
            self.timer.cancel()
        self.timer = timer
