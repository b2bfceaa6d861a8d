"""The buckets of an etcd database. Integers outside protobuf messages are big-endian.

    key         revision → KeyValue (key, create_revision, mod_revision, version, value, lease)
    lease       id → Lease (id, TTL, remaining TTL), in seconds
    meta        the last Raft entry, and the compaction revision
    auth        whether authentication is enabled, and its revision
    authUsers   name → User (name, password hash, roles, options)
    authRoles   name → Role (name, permissions)

A revision is `main 8 | "_" | position in the transaction 8`, followed by "t" for a delete.
"""

from __future__ import annotations

import struct
from typing import Final

KEYS: Final = b"key"
LEASES: Final = b"lease"
META: Final = b"meta"
AUTH: Final = b"auth"
USERS: Final = b"authUsers"
ROLES: Final = b"authRoles"
ALARMS: Final = b"alarm"
MEMBERS: Final = b"members"
REMOVED_MEMBERS: Final = b"members_removed"
MEMBERSHIP_BUCKETS: Final = (ALARMS, b"cluster", MEMBERS, REMOVED_MEMBERS)
"""Buckets that describe the members of one cluster. They are never converted."""

CONSISTENT_INDEX_KEY: Final = b"consistent_index"
TERM_KEY: Final = b"term"
FINISHED_COMPACTION_KEY: Final = b"finishedCompactRev"
SCHEDULED_COMPACTION_KEY: Final = b"scheduledCompactRev"
STORAGE_VERSION_KEY: Final = b"storageVersion"
AUTH_ENABLED_KEY: Final = b"authEnabled"
AUTH_REVISION_KEY: Final = b"authRevision"

REVISION_STRUCT: Final = struct.Struct(">QcQ")
REVISION_SEPARATOR: Final = b"_"
TOMBSTONE_SUFFIX: Final = b"t"


def pack_revision(main_revision: int, sub_revision: int = 0) -> bytes:
    """A revision as etcd stores it."""
    return REVISION_STRUCT.pack(main_revision, REVISION_SEPARATOR, sub_revision)
