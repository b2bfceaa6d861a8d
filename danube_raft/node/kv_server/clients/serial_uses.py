"""Determines whether a logged request was executed, or has only received the cached result of its serial.

A session caches the result of a write, but not the write. A request that reuses a serial therefore succeeds whatever it
asks for, and its response does not show that. So this node observes which write is executed under the serial of each
logged request, whichever node has proposed it. Writes are observed only while such a request is pending.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

from danube_raft.kv.machine import Machine
from danube_raft.wire.commands import SessionId
from danube_raft.wire.declarations import Operation


class SerialUse:
    """What was executed under one serial since a logged request with that serial has arrived."""

    def __init__(self) -> None:
        self.executed_op: Operation[Any] | None = None

    def has_executed(self, op: Operation[Any]) -> bool:
        # Operations are tuples, so different operations with the same arguments are equal.
        return type(self.executed_op) is type(op) and self.executed_op == op


class SerialUses:
    """The serials of the pending logged requests. A serial is forgotten with the last request that refers to it."""

    def __init__(self) -> None:
        self._uses: WeakValueDictionary[tuple[SessionId, int], SerialUse] = WeakValueDictionary()

    def watch(self, machine: Machine, session: SessionId, serial: int) -> SerialUse:
        """Return the use of a serial, which is updated when `machine` executes a write with it."""
        machine.observe_write = self._observe_write
        return self._uses.setdefault((session, serial), SerialUse())

    def follow(self, machine: Machine) -> None:
        """Continue with a state that has replaced the previous state."""
        machine.observe_write = self._observe_write

    def _observe_write(self, session: SessionId, serial: int, op: Operation[Any]) -> bool:
        use = self._uses.get((session, serial))
        if use is not None:
            use.executed_op = op
        return bool(self._uses)
