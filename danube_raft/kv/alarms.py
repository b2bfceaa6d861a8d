"""Alarms: flags that an operator sets through the etcd API to stop writes in the whole cluster.

An alarm consists of a member ID and a kind. The member is only a label: any active alarm affects every node until it is
disarmed.

    nospace   rejects the same writes as a full store
    corrupt   rejects all client writes to keys and leases, except that leases are still renewed and still expire

Nodes never activate an alarm automatically. A full store recovers when keys are deleted, and a diverged replica reloads
the leader's state.
"""

from __future__ import annotations

from collections.abc import Iterable

from danube_raft.errors import InvalidArgument, Rejected
from danube_raft.kv.limits import MAX_ALARMS
from danube_raft.kv.results import ALARM_ACTIVE, TOO_MANY_ALARMS
from danube_raft.wire.arguments import CORRUPT_ALARM, NO_SPACE_ALARM
from danube_raft.wire.declarations import Declaration

Alarm = tuple[int, str]
"""(member ID, kind)"""


class Alarms:
    """The active alarms."""

    __slots__ = ("_is_corrupt", "active", "is_out_of_space")

    def __init__(self, active: Iterable[Alarm] = ()) -> None:
        self._replace_active_alarms(set(active))

    def _replace_active_alarms(self, active: set[Alarm]) -> None:
        self.active = tuple(sorted(active))
        kinds = {kind for _, kind in active}
        self.is_out_of_space = NO_SPACE_ALARM in kinds
        self._is_corrupt = CORRUPT_ALARM in kinds

    def set_alarm(self, member: int, kind: str, is_active: bool) -> bool:
        """Activate or disarm an alarm.

        Returns whether its state has changed. Raises InvalidArgument if too many are active.
        """
        alarm = member, kind
        if (alarm in self.active) == is_active:
            return False
        if is_active and len(self.active) >= MAX_ALARMS:
            raise InvalidArgument(details=TOO_MANY_ALARMS)
        self._replace_active_alarms(set(self.active) ^ {alarm})
        return True

    def check_operation(self, operation_declaration: Declaration) -> None:
        """Raise Rejected if the alarm `corrupt` blocks this operation."""
        if self._is_corrupt and operation_declaration.writes_data:
            raise Rejected(details=ALARM_ACTIVE)
