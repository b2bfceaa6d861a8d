"""The states of the objects that a client maintains in the background: connections, mirrors, leases and locks."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import TypeAlias

from danube_raft.errors import LeaseNotFound


class State(Enum):
    """The state of a connection, mirror, lease or lock.

    A lease or lock becomes `SUSPENDED` after 2/5 of its TTL without a successful renewal, and `LOST` after 2/3. This
    leaves the application a third of the TTL to stop any work that depends on it. While the leader confirms that TTLs
    are paused, as in a stall of all disks, it stays `SUSPENDED`. A connection or mirror is `SUSPENDED` while it cannot
    reach a node that has a leader, and a mirror also while an async `on_change` holds it back.
    """

    CONNECTED = "connected"
    """The lease or lock is held, or the connection or mirror is up to date."""
    SUSPENDED = "suspended"
    """Contact with the cluster is interrupted and may recover. Do not start new work."""
    LOST = "lost"
    """The object has failed or was closed. This state is final: stop the work, and open a new object."""


Listener: TypeAlias = Callable[[State], object]
"""A callback that receives each new state. Until its first call, it may assume CONNECTED."""

HOW_TO_OPEN = "enter it with `with` or `async with`, or call its `open` method and wait for the result"
"""The remedy in every error about an object that is not open."""


def should_report_loss(exc_type: type[BaseException] | None) -> bool:
    """Whether a block that exits with this exception type (or None) should raise LeaseNotFound for a lost lease.

    The loss is the likely cause of the exception, which remains attached as the context of LeaseNotFound.
    """
    return exc_type is None or (issubclass(exc_type, Exception) and exc_type is not LeaseNotFound)
