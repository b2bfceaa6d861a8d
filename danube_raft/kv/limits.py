"""Limits that affect how an entry is applied.

They are constants, not settings: every replica must apply an entry in the same way, whatever its configuration file
contains. If two nodes dropped a session at different moments, their states would diverge. A change of one of these
limits changes the format and needs a new feature level.

Limits that only affect the replies or the proposals of one node (page sizes, how much history to keep) are
settings.

`kv/record.py` computes all sizes from lengths alone. It never asks the interpreter, so that all versions of Python
get the same sizes.
"""

from __future__ import annotations

from danube_raft.errors import NewerFormat

FEATURE_LEVEL = 3
"""The highest feature level that this version can apply.

The cluster's own level is `Machine.feature_level`. Apply depends on that one alone, because nodes of two versions apply
the same entries during a rolling upgrade. Release 0.1.0 has level 1 and release 0.2.0 has level 2; `wire/level_1.py` and
`wire/level_2.py` list what they lack. Every new command, argument or limit needs a new level."""

MAX_STATE_BYTES = 2 << 30
"""Limit of the state: records, history, leases and kept results together.

When the state has reached it, commands that grow the state are refused with NoSpace. Delete, compact, expire and the
renewal of a lease are always accepted: they free space or keep leases alive."""

MAX_SESSIONS = 50_000
"""Limit of the number of sessions.

When it is reached, a new client replaces the session whose last write is the oldest, if that write is at least
`WRITE_SETTLED_MS` old (see `wire/limits.py`). Otherwise the new client gets Overloaded."""

MAX_KEY_SESSIONS = MAX_SESSIONS // 4
"""Limit of the number of sessions of the clients that share one key of a user. So no user can refuse others a session."""

SESSION_IDLE_MS = 600_000
"""A session without a write for this long (in cluster time) is dropped."""

MAX_KEPT_RESULT_BYTES = 64 << 10
"""If the records and other tuples in a result are larger than this, the session keeps the result without them."""

KEPT_RESULT_BYTES = 280
"""Size of a kept result without the tuples among its fields: its integers, and its place in the session."""

LEASE_BYTES = 320
"""How much a lease adds to the size of the state."""

MAX_LOCK_KEYS = 1_000
"""Keys below the name of a lock. Each request for the lock looks at all of them."""

LEASES_PAGE = 250
"""Leases in one answer to `lease_list`."""

MAX_ALARMS = 100

MAX_USERS = 1_000
MAX_KEYS = 1_000
"""Keys of one user. They share a record, which is written anew for each change."""

MAX_ACCOUNTS = 10_000
"""Users with a password or with roles."""
MAX_ROLES = 10_000
MAX_USER_ROLES = 1_000
MAX_PERMISSIONS = 4_000
"""Permissions of one role. An array in a snapshot has at most 4,096 items."""


def check_feature_level(level: int) -> None:
    """Raise NewerFormat if this version cannot apply the entries of a cluster with feature level `level`."""
    if level > FEATURE_LEVEL:
        raise NewerFormat(
            f"the cluster has feature level {level}, this version supports up to {FEATURE_LEVEL}; use the "
            "version that the other nodes run"
        )
