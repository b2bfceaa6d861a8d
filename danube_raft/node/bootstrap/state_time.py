"""The point in time that a saved state reflects, derived from its content.

The modification time of a file is never used, because copying the file changes it.

    state                                    result
    feature level 3                          the leader's wall clock in the last entry
    the last entry is a new leader's no-op   a lower bound, because a no-op has no wall clock
    releases 0.1.0 and 0.2.0                 a lower bound
    etcd's format, written by a node         a lower bound
    etcd's format, written by etcd           unknown

The lower bound is the latest time at which a retained key was created or the membership changed.
"""

from __future__ import annotations

import time
from itertools import chain
from typing import NamedTuple

from danube_raft.kv.machine import Machine
from danube_raft.wire.arguments import RESERVED_PREFIXES
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.entry import Configuration
from danube_raft.wire.records import CREATED_AT_MS, KEY


class StateTime(NamedTuple):
    """The time of the last entry of a state."""

    wall_ms: int = 0
    """Milliseconds since the Unix epoch; 0: unknown."""
    is_exact: bool = False
    """False: `wall_ms` is only a lower bound."""

    def advanced_by_entry(self, entry_wall_ms: int) -> StateTime:
        """The time after one more entry is applied."""
        if entry_wall_ms:
            return StateTime(entry_wall_ms, is_exact=True)
        return StateTime(self.wall_ms)

    def describe(self) -> str:
        """The time as text for an operator."""
        if not self.wall_ms:
            return "unknown"
        text = self._format("%Y-%m-%d %H:%M:%S UTC")
        return text if self.is_exact else f"unknown, but not before {text}"

    def fields(self) -> dict[str, str | None]:
        """`time` in RFC 3339, or None if it is unknown.

        In that case `not_before` has the lower bound, if there is one.
        """
        text = self._format("%Y-%m-%dT%H:%M:%SZ")
        if self.is_exact:
            return {"time": text}
        return {"time": None, "not_before": text} if self.wall_ms else {"time": None}

    def _format(self, time_format: str) -> str:
        return time.strftime(time_format, time.gmtime(self.wall_ms // 1000))


def derive_state_time(machine: Machine, configuration: Configuration) -> StateTime:
    """The time of a state that danube-raft wrote. `configuration` is the state's membership."""
    if machine.wall_ms:
        return StateTime(machine.wall_ms, is_exact=True)
    record_versions = chain(machine.history.records.values(), machine.history.events)
    # Reserved keys do not count, because the reader of etcd's format may have created them just now.
    key_creation_times = (
        record_version[CREATED_AT_MS]
        for record_version in record_versions
        if not has_prefix(record_version[KEY], RESERVED_PREFIXES)
    )
    membership_times = (change.wall_ms for change in configuration.history)
    return StateTime(max(chain((0,), key_creation_times, membership_times)))
