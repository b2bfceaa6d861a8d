"""The replicated state: its parts, the values derived from them, and its feature level.

Replicas that have applied the same entries have equal states. `machine.py` changes the state by applying entries,
`snapshot.py` encodes it, and `restorer.py` decodes it. A new field must appear in the last two, because digests compare
the encoded state.

Commands do not belong here.
"""

from __future__ import annotations

from functools import lru_cache

from danube_raft.kv import limits
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.audit import Audit
from danube_raft.kv.digests import Digests
from danube_raft.kv.history import History
from danube_raft.kv.leases import Leases
from danube_raft.kv.lock_index import LockIndex
from danube_raft.kv.record import DELETE_RESERVE_BYTES_PER_KEY, MEMORY_BYTES_PER_LEASE, RECORD_OVERHEAD_BYTES
from danube_raft.kv.reserved import reserved_keys_for_level
from danube_raft.kv.sessions import Sessions
from danube_raft.kv.user_copies import find_proven_copies
from danube_raft.kv.users import Users
from danube_raft.wire import features
from danube_raft.wire.arguments import LEGACY_USERS_PREFIX
from danube_raft.wire.entry import unpack_configuration

# What `memory_bytes` adds to `state_bytes`. `tests/kv/test_peak_memory.py` compares the sum with real allocations.
_EXTRA_BYTES_PER_LEASE = MEMORY_BYTES_PER_LEASE - limits.LEASE_OVERHEAD_BYTES
"""The entry in the deadline heap, and the row that a snapshot collects."""
_BYTES_PER_LEASED_KEY = 96
"""The lease ID in the record, and the key's entry in the lease."""
_BYTES_PER_SESSION = 512
_BYTES_PER_EXPIRED_SESSION = 384
_EXTRA_RESULT_DIVISOR = 4
"""A snapshot copies the table of cached results."""


@lru_cache(maxsize=1)
def _member_ids(packed_configuration: bytes) -> frozenset[int]:
    members = unpack_configuration(packed_configuration).members if packed_configuration else ()
    return frozenset(member.node_id for member in members)


class ReplicatedState:
    """The whole replicated state of a node. Reads and watches use its `history`."""

    def __init__(self) -> None:
        self.history = History()
        self.audit = Audit()
        self.reserved = reserved_keys_for_level(features.BASE)
        self.users = Users()
        """An index derived from the user records. It also owns the accounts."""
        self.leases = Leases()
        self.sessions = Sessions()
        self.alarms = Alarms()
        self.origins: dict[int, tuple[int, int]] = {}
        """The highest applied (boot epoch, batch seq) by node ID."""
        self.etcd_urls: dict[int, str] = {}
        """The etcd client URL by node ID."""

        self.applied_index = 0
        self.applied_term = 0
        self.cluster_ms = 0
        self.configuration = b""
        """Payload of the last configuration entry."""

        self.feature_level: int = features.BASE
        """The level that all members can apply (see `limits.FEATURE_LEVEL`). It never decreases."""
        self.unconfirmed_members: set[int] = set()
        """From level 4 on, the members that have yet to confirm that they have applied the rise to that level."""
        self.has_user_copies = True
        """Whether user records are copied to /users/ (`user_copies.py`). Always False from level 10 on."""
        self.stored_quota_bytes = 0
        """The quota that an admin or a member's setting has stored, or 0 if none has. Always 0 below level 4."""
        self.new_counter_value = 0
        """The IDs of a new counter follow this one. Only a recovery raises it, from level 6 on (`relocation.py`)."""

        self.digests = Digests()
        """Not part of the state: the digests and reports that were applied since this state was loaded."""
        self.lock_index = LockIndex()
        """Not part of the state: a cache that is derived from `history`."""
        self.wall_ms = 0
        """The leader's wall-clock time in the last applied entry, or 0 if unknown."""

    @property
    def revision(self) -> int:
        """The store revision."""
        return self.history.revision

    @property
    def member_ids(self) -> frozenset[int]:
        """The node IDs in the last applied configuration."""
        return _member_ids(self.configuration)

    @property
    def state_bytes(self) -> int:
        """The size of the versions, cached results and leases. The quota limits it below level 5."""
        lease_bytes = limits.LEASE_OVERHEAD_BYTES * len(self.leases)
        return self.history.state_bytes + self.sessions.cached_bytes + lease_bytes

    @property
    def memory_bytes(self) -> int:
        """The store's *size in memory*, which the memory capacity limits (`node/memory_budget.py`).

        It includes a reserve for deleting every key. Apply never depends on it, so any release may change it.
        """
        return (
            self.state_bytes
            + self.delete_reserve_bytes
            + self.history.wide_key_bytes
            + self.audit.memory_bytes
            + _EXTRA_BYTES_PER_LEASE * len(self.leases)
            + _BYTES_PER_LEASED_KEY * self.leases.key_count
            + _BYTES_PER_SESSION * len(self.sessions)
            + _BYTES_PER_EXPIRED_SESSION * len(self.sessions.expired)
            + self.sessions.cached_bytes // _EXTRA_RESULT_DIVISOR
        )

    @property
    def delete_reserve_bytes(self) -> int:
        """The part of `memory_bytes` that is not allocated until the keys are deleted."""
        return DELETE_RESERVE_BYTES_PER_KEY * len(self.history.records)

    @property
    def quota_used_bytes(self) -> int:
        """The size that `quota_bytes` limits. Clients see it as the size of the store, under the name `state_bytes`.

            quota_used_bytes ≤ state_bytes
            quota_used_bytes ≤ the size of any etcd database with these versions and leases, from level 5 on

        So whatever fits a quota in etcd fits it here, and the rise of the level fills no store.
        """
        if self.feature_level < features.ETCD_QUOTA:
            return self.state_bytes
        history = self.history
        version_count = history.base_version_count + len(history.events)
        uncounted_bytes = (RECORD_OVERHEAD_BYTES - limits.QUOTA_BYTES_PER_VERSION) * version_count
        return history.state_bytes - uncounted_bytes + limits.QUOTA_BYTES_PER_LEASE * len(self.leases)

    @property
    def quota_bytes(self) -> int:
        """The quota in effect."""
        return self.stored_quota_bytes or limits.DEFAULT_QUOTA_BYTES

    @property
    def is_full(self) -> bool:
        """Whether the state has reached the quota, so that writes that need space are rejected."""
        return self.quota_used_bytes >= self.quota_bytes

    def release_memory(self) -> None:
        """Free the parts that can be large, even if others still refer to this state. It is unusable afterwards."""
        self.history.release_memory()
        self.lock_index.clear()
        self.leases = Leases()
        self.sessions = Sessions()
        self.audit = Audit()

    def upgrade_feature_level(self, level: int) -> None:
        """Switch to a higher feature level and its records, in one revision. Raises NewerFormat or InvalidArgument."""
        limits.check_feature_level(level)
        if level <= self.feature_level:
            return

        revision = self.revision + 1
        user_names = sorted(self.users.by_name)
        reserved_keys_for_level(level).migrate_users_and_counters(self.history, self.reserved, user_names, self.wall_ms)
        if self.feature_level < features.RESERVED_KEYS and level >= features.NO_USER_COPIES:
            self.history.delete([LEGACY_USERS_PREFIX + name for name in user_names], revision)
        if self.feature_level < features.LEVEL_CONFIRMATION <= level:
            self.unconfirmed_members = set(self.member_ids)
        self.set_feature_level(level)
        self.delete_obsolete_user_copies()

    def delete_obsolete_user_copies(self) -> None:
        """Delete the copies under /users/ in one revision, if this feature level has none."""
        if self.feature_level >= features.NO_USER_COPIES:
            self.history.delete(find_proven_copies(self.history, self.users.by_name), self.revision + 1)

    def set_feature_level(self, level: int) -> None:
        """Switch to the rules of a feature level. The records that it requires must already exist."""
        self.reserved = reserved_keys_for_level(level)
        self.feature_level = level
        if level >= features.NO_USER_COPIES:
            self.has_user_copies = False
        if level >= features.ACCOUNTS:
            self.users.attach_accounts(self.users.accounts)
