"""The numbers by which the fair queues of this process and of the kv-server identify a connection.

A number keeps no closed connection in memory. It is never reused, or a new connection would inherit an old one's debt.
"""

from __future__ import annotations

import itertools
from typing import Final
from weakref import WeakKeyDictionary

_UNUSED_IDS: Final = itertools.count(1, 2)
_ID_BY_CLIENT: Final[WeakKeyDictionary[object, int]] = WeakKeyDictionary()


def assign_client_id(client: object) -> int:
    """Return the ID of a connection or a lane, which is assigned on the first call."""
    return _ID_BY_CLIENT.get(client) or _ID_BY_CLIENT.setdefault(client, next(_UNUSED_IDS))


def assign_release_id(connection: object) -> int:
    """Return the ID for a connection's releases of locks and leases, which must not wait behind its other requests."""
    return assign_client_id(connection) + 1
