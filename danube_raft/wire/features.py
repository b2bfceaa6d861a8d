"""The table of features, each with the feature level that introduces it.

Nodes of two releases apply the same entries during a rolling upgrade, so whatever changes an entry, its result or a
snapshot waits until all members support it. Code asks for a feature by name:

    if machine.feature_level >= features.PUTS_KEEP_TTL:

A released level never changes. A new command, argument, limit or rule of apply gets a row at the open level, which is
`FEATURE_LEVEL` in `kv/limits.py`. If clients can request it, the kv-server must reject it until then.

Features up to `MIN_FEATURE_LEVEL` concern only apply and snapshots, which replay what earlier releases have stored.
"""

from __future__ import annotations

from typing import Final

MIN_FEATURE_LEVEL: Final = 9
"""The lowest level at which a cluster accepts writes, and the lowest that a peer must support."""

# Release 0.1.0.
BASE: Final = 1
"""The level at which a cluster starts, and of a node that reports none."""

# Release 0.2.0.
RESERVED_KEYS: Final = 2
"""Users and counters are stored below `/danube-raft/`, and clients may write below `/users/` and `/counters/`."""

# Release 0.3.0.
ACCOUNTS: Final = 3
"""Passwords, roles and anonymous senders."""
CLUSTER_SECTION: Final = 3
"""A snapshot has sections for alarms, accounts, roles and the cluster. The last one holds the etcd URLs."""
LARGE_TRANSACTIONS: Final = 3
"""The limits of `limits.py` replace the `LEVEL_2_` ones, and a transaction's writes add to the cost of its reads."""
CLIENT_VIEW_IN_RESULTS: Final = 3
"""A transaction returns the store's own records as a read does (`kv/reserved.py`)."""

# Release 0.4.0.
CLIENT_VIEW_IN_CONDITIONS: Final = 4
"""Conditions and sorting see those records as a read does too, including the transaction's own writes."""
LEASE_KEY_PERMISSIONS: Final = 4
"""Replicas check the permissions for the keys of every lease, including the sender's own."""
OPTIONAL_USER_COPIES: Final = 4
LEVEL_CONFIRMATION: Final = 4
"""Each member confirms a rise of the level with a command (`node/kv_server/cluster/level_confirmation.py`)."""
HISTORY_GAPS: Final = 4
"""A transaction cannot read at a revision that a restore has skipped."""
FULL_CLUSTER_SECTION: Final = 4
"""The cluster section of a snapshot also has the quota, the unconfirmed members and the setting of user copies."""

# Release 0.5.0.
LOCK_KEY_COLLISIONS: Final = 5
"""A lock request cannot take over the waiter key of another lease."""
ETCD_QUOTA: Final = 5
"""The quota counts no more than etcd's database needs (`kv/state.py`)."""
LARGE_REQUESTS: Final = 5
"""A transaction with more steps than the default limit may read more (`limits.py`)."""

# Release 0.6.0.
COUNTER_JUMPS: Final = 6
"""A recovery also advances the counters that are created later (`new_counter_value`)."""

# Release 0.7.0.
EXPIRED_SESSIONS: Final = 7
"""A duplicate is recognized after its session has expired, and commands carry the revision that their client has seen
(`kv/expired_sessions.py`)."""

# Release 0.8.0.
AUDIT: Final = 8
"""Each revision keeps its time, cause, user and client host (`kv/audit.py`), and batches name their senders."""

# Release 0.11.0.
SESSION_RESERVE: Final = 9
"""A full session table has a reserve for the users who hold few sessions (`kv/sessions.py`)."""
PRIVATE_LEASE_OWNERS: Final = 9
"""The lease of a key with a TTL records the user who set the TTL, and that user may read it (`kv/lease_access.py`)."""

# Release 0.12.0.
EXPORTED_MEMBERS: Final = 10
"""A snapshot in etcd's format lists the members, so that a recovery from it replaces them (`etcd/files/writer.py`)."""
NO_USER_COPIES: Final = 10
"""User records are not copied to `/users/`, and the rise deletes the copies (`kv/user_copies.py`)."""
PUTS_KEEP_TTL: Final = 10
"""A put may name the private lease of its own key, and then keeps the key's TTL (`kv/lease_access.py`)."""
LEASE_PROTECTION: Final = 10
"""A put or swap whose lease or TTL is OMITTED is rejected if its key has a lease, and commands omit that argument."""
LOCK_VALUE_PROTECTION: Final = 10
"""A lock request does not replace a value that is newer than the revision that its client has seen."""
ATOMIC_PREFIX_DELETES: Final = 10
"""No node splits a `delete_prefix` unasked, and all accept `in_steps` (`node/kv_server/cleanup/deletes.py`)."""
