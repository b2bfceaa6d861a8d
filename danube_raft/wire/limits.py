"""Limits on which clients and all nodes must agree. They are constants, never settings.

Nodes enforce most of them when they apply committed entries, so changing a limit requires a new feature level. Limits
that concern only nodes are in `kv/limits.py`.

The settings `max_request_bytes` and `max_txn_ops` may differ between members:

- They decide only what a node admits. Every node replicates and applies whatever fits the ceilings here.
- Every node admits a native request that fits the defaults, so that clients need not query its limits. Only the etcd
  port can have lower limits.
- The rejection of a write with a serial goes through the log, so it holds for all attempts (`admission.py`).
"""

from __future__ import annotations

MAX_INTEGER = 2**53
"""Every language represents integers up to this exactly. Revisions, counters and generated IDs never exceed it."""
FIRST_MONITORING_REQUEST_ID = MAX_INTEGER - 2**36
"""A request with this ID or a higher one is no load for `usage` and `diagnostics`, unless it writes data."""

MAX_LEASE_ID = 2**64 - 1
"""The highest lease ID. etcd's clients choose signed 64-bit IDs, and the store holds them as unsigned numbers."""
FIRST_NEGATIVE_LEASE_ID = 2**63
"""The first of the lease IDs that are negative for etcd's clients."""
BACKUP_LEASE_ID = MAX_INTEGER
"""The ID of the backup lease. The store never assigns it to another lease."""
MAX_ETCD_TTL_S = 9_000_000_000
"""The longest TTL that etcd grants, and that its files may hold."""
MAX_KEY_BYTES = 4_096
MAX_RANGE_BOUND_BYTES = MAX_KEY_BYTES + 1
"""The longest start or end of a range. The successor of a key is that key followed by a zero byte."""
MAX_WATCH_PREFIXES = 64
"""Prefixes of one watch."""
MAX_WATCH_POSITIONS = 1_000
"""Watches in one `watch_positions`."""
MAX_AUDIT_REVISIONS = 1_000
"""Revisions in one `audit`."""
MAX_PERMISSION_PATHS = 64
"""Paths in a user's read or write permission."""
MAX_ADVANCED_ID = MAX_INTEGER // 2
"""The highest ID to which the clock or a request can advance a counter at once, so that neither exhausts it."""
MAX_IDS_PER_ALLOCATION = 1_000_000
"""IDs in one allocation from a counter."""
MAX_LISTED_KEYS = 100
"""The keys in one `private_leases`."""
MAX_LEASES_PER_COMMAND = 1_000
"""Leases in one `expire` command, and in one `lease_keep_alive`."""
MAX_TXN_OPERATIONS = 10_000
"""The operations that a node admits in one transaction, and the ceiling of the setting `max_txn_ops`.

Each condition and each step of both branches is one operation, at any depth. A nested transaction is a step too.
Apply never checks this limit, because a log stored by 0.11.0 may have transactions up to the next two.
"""
MAX_TXN_STEPS = 100_000
"""Conditions of a transaction in the log, and steps in each of its branches."""
MAX_NESTED_TXN_STEPS = 200_000
"""Steps in a branch in the log, including the conditions and steps of its nested transactions."""
DEFAULT_MAX_TXN_STEPS = 128
MAX_TXN_DEPTH = 40
"""The nesting depth of transactions."""
MAX_READ_RECORDS = 100_000
MAX_READ_BYTES = 32 << 20
"""The records that one transaction may visit, and the bytes that it may return.

Every replica does this work while other writes wait.
"""
READ_RECORDS_PER_TXN_STEP = 4
READ_BYTES_PER_TXN_STEP = 1 << 10
"""From `features.LARGE_REQUESTS` on, each step after the first `DEFAULT_MAX_TXN_STEPS` adds this to both limits."""
LEVEL_2_MAX_READ_RECORDS = 1_000
LEVEL_2_MAX_READ_BYTES = 1 << 20
"""The limits of the same names below `features.LARGE_TRANSACTIONS`."""

# A node's settings may exceed the next four limits, but must not be lower.

GUARANTEED_FRAME_BYTES = 2 << 20
"""Every node accepts a frame of this size from a client."""
GUARANTEED_REQUESTS_PER_FRAME = 1_000
"""Every node accepts this many requests in one frame."""
WATCH_CREDIT_BYTES = 1 << 20
"""The default credit of a watch. Every node allows at least this much."""
MIN_WATCH_IDLE_TIMEOUT_MS = 30_000
"""No node drops a watch before its client has been silent for this long."""

MAX_REQUEST_BYTES = 32 << 20
"""The ceiling of the setting `max_request_bytes`."""
DEFAULT_MAX_REQUEST_BYTES = 1_572_864
MAX_COMMAND_BYTES = 48 << 20
"""The largest write in the log. A transaction from the etcd port grows when it is translated."""

MAX_REQUEST_DURATION_MS = 60_000
"""A node works on a request for at most this long, regardless of the request's deadline."""

WRITE_RETRY_WINDOW_MS = 180_000
"""A client does not retry a write later than this after its first attempt."""

MAX_WRITE_LIFETIME_MS = WRITE_RETRY_WINDOW_MS + MAX_REQUEST_DURATION_MS + 60_000
"""After this time, no client still waits for the result of a write.

It covers the last retry, the time that a node works on it, and a minute of network delay. A session keeps its results
for longer (see `kv/limits.py`).
"""

SESSION_SERIAL_WINDOW = 4_096
"""The outstanding writes of a session span fewer serials than this.

A node rejects a write whose serial is this far above the session's low water, and a client does not send such a write.
The lowest outstanding write, whose completion is the only way to raise the low water, is therefore never rejected.
"""

MIN_QUOTA_BYTES = 1 << 20
MAX_QUOTA_BYTES = 1 << 40
"""The range of the store's quota. The highest quota also stands for none, so that only the memory limits the store."""
