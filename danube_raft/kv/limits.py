"""Limits that affect how an entry is applied.

They are constants, not settings, because every replica must apply an entry identically, whatever its configuration. For
example, two nodes that dropped a session at different points would diverge. Changing any of these limits is a format
change and requires a new feature level.

Limits that affect only one node's responses or proposals, such as page sizes and history retention, are settings.

`kv/record.py` computes all sizes from lengths alone, never from the interpreter's object sizes, so that they are the
same on all Python versions.
"""

from __future__ import annotations

from danube_raft.errors import NewerFormat

FEATURE_LEVEL = 10
"""The highest feature level that this release can apply.

The cluster's current level is `Machine.feature_level`, and apply must depend only on that. `wire/features.py` lists
what each level adds."""

DEFAULT_QUOTA_BYTES = 2 << 30
"""The quota of a cluster that has stored none, which includes every cluster below feature level 4.

The quota limits `ReplicatedState.quota_used_bytes`. At the quota, commands that grow the state are rejected with
NoSpace. Deletes, compactions, expiries and lease renewals are always accepted, because they free space or keep leases
alive."""

QUOTA_BYTES_PER_VERSION = 32
"""What a version of a key counts against the quota, besides its key and value.

etcd needs at least 36 bytes, for a tombstone: 16 for bbolt's leaf element, 18 for the revision and 2 for protobuf."""

QUOTA_BYTES_PER_LEASE = 24
"""etcd needs at least 28 bytes: 16 for bbolt's leaf element, 8 for the ID and 4 for protobuf."""

MAX_SESSIONS = 50_000
"""Maximum number of sessions, without the reserve (`fair_share.py`).

At the limit, a new client evicts the least recently used session if its last write is at least `MAX_WRITE_LIFETIME_MS`
old (see `wire/limits.py`). Otherwise the new client gets Overloaded, unless its user may use the reserve."""

MAX_SESSIONS_PER_ACCESS_KEY = MAX_SESSIONS // 4
"""Maximum number of sessions per access key, so that one key cannot exhaust the sessions for all other clients."""

SESSION_IDLE_TIMEOUT_MS = 600_000
"""A session without a write for this long (in cluster time) expires."""

MAX_EXPIRED_SESSIONS = 20_000
"""Maximum number of expired sessions whose next serial is kept (`expired_sessions.py`)."""

MAX_CACHED_RESULT_BYTES = 64 << 10
"""If the records and other tuples in a result exceed this size, the session caches the result without them."""

CACHED_RESULT_OVERHEAD_BYTES = 280
"""Size of a cached result excluding its nested tuples: its integers and its slot in the session."""

LEASE_OVERHEAD_BYTES = 320
"""How much a lease adds to the size of the state in memory."""

MAX_KEYS_PER_LOCK = 1_000
"""Maximum number of keys under a native lock's name."""

LEASE_PAGE_SIZE = 250
"""Maximum number of leases in one `lease_list` response."""

AUDIT_BLOCK_RUNS = 256
"""Maximum number of runs in a block of audit records (`audit.py`). One byte numbers the senders of a block."""

MAX_ALARMS = 100

MAX_USERS = 1_000
MAX_ACCESS_KEYS = 1_000
"""Maximum number of access keys per user. They are stored in one record, which every change rewrites."""

MAX_ACCOUNTS = 10_000
"""Maximum number of users with a password or roles."""
MAX_ROLES = 10_000
MAX_USER_ROLES = 1_000
MAX_PERMISSIONS_PER_ROLE = 4_000
"""Maximum number of permissions per role. An array in a snapshot has at most 4,096 items."""


def check_feature_level(level: int) -> None:
    """Raise NewerFormat if this version cannot apply the entries of a cluster with feature level `level`."""
    if level > FEATURE_LEVEL:
        raise NewerFormat(
            f"the cluster has feature level {level}, but this version supports up to {FEATURE_LEVEL}; use the "
            "version that the other nodes run"
        )
