"""Limits that clients and nodes must agree on, and all nodes with each other: constants, never settings.

Nodes apply most of them to committed entries, so a change of one needs a new feature level. What only nodes must agree
on is in `kv/limits.py`.
"""

from __future__ import annotations

MAX_INTEGER = 2**53
"""The numbers of every language hold integers up to this exactly. Revisions, counters and the ids that the store gives never exceed it."""

MAX_LEASE = 2**64 - 1
"""The highest lease ID. etcd's clients choose signed 64-bit IDs, and the store holds them as unsigned numbers."""
NEGATIVE_LEASES = 2**63
"""The first of the lease IDs that are negative for etcd's clients."""
MAX_KEY_BYTES = 4_096
MAX_BOUND_BYTES = MAX_KEY_BYTES + 1
"""The longest start or end of a range. The successor of a key is that key followed by a zero byte."""
MAX_PREFIXES = 64
"""Prefixes of one watch."""
MAX_POSITIONS = 1_000
"""Watches in one `watch_positions`."""
MAX_PATHS = 64
"""Paths of one right of a user."""
MAX_IDS = 1_000_000
"""Ids in one block of a counter."""
MAX_EXPIRED_LEASES = 1_000
"""Leases in one `expire` command, and in one `lease_keep_alive`."""
MAX_STEPS = 128
"""Conditions of a transaction, and steps in each of its branches."""
MAX_NESTED_STEPS = 10_000
"""Steps in a branch, including the conditions and steps of its nested transactions."""
MAX_NESTED = 40
"""The nesting depth of transactions."""
MAX_READ_RECORDS = 100_000
MAX_READ_BYTES = 32 << 20
"""The records that one transaction may visit, and the bytes that it may return. Every replica does this work while other writes wait."""

# A setting of a node may be more generous than the next four, but not stricter.

FRAME_BYTES = 2 << 20
"""Every node accepts a frame of this size from a client."""
FRAME_REQUESTS = 1_000
"""Every node accepts this many requests in one frame."""
WATCH_CREDIT_BYTES = 1 << 20
"""The usual credit of a watch. Every node lets a watch have as much."""
WATCH_SILENCE_MS = 30_000
"""No node drops a watch before its client has been silent for this long."""

REQUEST_BYTES = 1_572_864
"""The largest request. If the limit of one node were lower, it would refuse the retry of a write that another node has
applied, and the client would take that refusal for the outcome."""

REQUEST_MS = 60_000
"""A node works on a request for at most this long, whatever deadline the request names."""

WRITE_RETRY_MS = 180_000
"""A client does not resend a write later than this after its first attempt."""

WRITE_SETTLED_MS = WRITE_RETRY_MS + REQUEST_MS + 60_000
"""After this time, no copy of a write is still under way: the last retry, the time that a node works on it, and a minute for
messages in the network. A session keeps its results for longer (see `kv/limits.py`)."""

SESSION_SERIALS = 4_096
"""The outstanding writes of a session span fewer serials than this. A node refuses a write whose serial is that far above
the low water of its session, and a client does not start one. So the lowest outstanding write is never refused: only its
end raises the low water."""
