"""A model of the store's past, and of what `restore` does with it. It shares no logic with the product.

The model keeps the whole key space of every revision, and never forgets one. Compaction only moves two limits.
"""

from typing import NamedTuple

from danube_raft.etcd.files import buckets, protobuf
from danube_raft.etcd.files.bolt_writer import write_bolt

TTL_S = 3_600
NEW_LEASE = -1
"""Stands in a plan for a TTL that the restore will set."""


class Version(NamedTuple):
    value: bytes
    lease: int
    create_revision: int
    mod_revision: int
    version: int


def contents(state, prefix=b""):
    """The (value, lease) of each key with this prefix."""
    return {key: version[:2] for key, version in state.items() if key.startswith(prefix)}


class Model:
    def __init__(self):
        self.states = {1: {}}
        self.revision = 1
        self.oldest = 1
        """The oldest readable revision."""
        self.events_after = 0
        self.dropped_deletes = set()
        """(revision, key) of the tombstones that etcd has dropped at its compaction revision."""
        self.leases = set()
        self.ttl_leases = set()
        self.lock_keys = set()

    @property
    def state(self):
        return self.states[self.revision]

    def write(self, changes):
        """Apply one revision. `changes` maps keys to (value, lease), or to None for a delete."""
        state, revision = dict(self.state), self.revision + 1
        for key, content in changes.items():
            old = state.pop(key, None)
            if content is not None:
                created, version = (old.create_revision, old.version + 1) if old else (revision, 1)
                state[key] = Version(*content, created, revision, version)
        if state != self.state:
            self.states[revision], self.revision = state, revision
            self.ttl_leases &= {version.lease for version in state.values()}

    def revoke_lease(self, lease):
        self.write({key: None for key, version in self.state.items() if version.lease == lease})
        self.leases.discard(lease)

    def compact(self, revision):
        self.oldest, self.events_after = max(self.oldest, revision), max(self.events_after, revision)

    def changes_at(self, revision):
        """The new version of each key that a revision changed, or None for a delete."""
        old, new = self.states.get(revision - 1, {}), self.states[revision]
        return {key: new.get(key) for key in sorted(old | new) if old.get(key) != new.get(key)}

    def events(self, prefix):
        """(revision, key, value or None) of the retained changes."""
        return [
            (revision, key, version and version.value)
            for revision in range(self.events_after + 1, self.revision + 1)
            for key, version in self.changes_at(revision).items()
            if key.startswith(prefix) and (revision, key) not in self.dropped_deletes
        ]

    def plan(self, target, prefix, *, is_same_cluster, known_ttls, only_missing, include_leased):
        """The changes of a restore, as for `write`, and the reason for each skipped key.

        `known_ttls` are the leases whose TTL the source records.
        """
        target, current = contents(target, prefix), contents(self.state, prefix)
        changes, skipped = {}, {}
        for key in target | current:
            old, new = target.get(key), current.get(key)
            if only_missing and new:
                continue
            old_lease, new_lease = old[1] if old else 0, new[1] if new else 0
            lease = old_lease
            is_kept = old_lease == new_lease and (is_same_cluster or old_lease >= 2**48)
            if old_lease and not (is_kept or (is_same_cluster and old_lease in self.leases | self.ttl_leases)):
                lease = NEW_LEASE if old_lease in known_ttls else None
                if new_lease in self.ttl_leases and lease is None:
                    lease = new_lease

            is_renewed = lease == NEW_LEASE and new_lease in self.ttl_leases
            if old and new in ((old[0], lease), old) and not is_renewed:
                continue
            if key in self.lock_keys:
                skipped[key] = "lock"
            elif new_lease in self.leases and lease != new_lease and not include_leased:
                skipped[key] = "other_lease"
            elif lease is None:
                skipped[key] = "expired_lease"
            else:
                changes[key] = old and (old[0], lease)
        return changes, skipped

    def migrate(self, path, compaction, drops_deletes):
        """Write the snapshot of an etcd with this history, compacted at `compaction` (0: never), and adopt its limits.

        With `drops_deletes`, the tombstones of the compaction revision are missing, as in older releases of etcd.
        """
        self.leases, self.ttl_leases = self.leases | self.ttl_leases, set()
        last_changes = self.changes_at(max(1, compaction))
        deletes = {(compaction, key) for key, version in last_changes.items() if version is None}
        self.dropped_deletes = deletes if drops_deletes else set()
        self.oldest, self.events_after = max(1, compaction), max(0, compaction - 1)
        if compaction > 1 and len(self.dropped_deletes) == len(last_changes):
            self.events_after = compaction
        meta = {buckets.FINISHED_COMPACTION_KEY: buckets.pack_revision(compaction)} if compaction else {}
        leases = [(lease.to_bytes(8), protobuf.encode(lease, TTL_S)) for lease in sorted(self.leases)]
        content = {
            **dict.fromkeys((buckets.AUTH, buckets.USERS, buckets.ROLES), tuple),
            buckets.KEYS: lambda: self._etcd_items(compaction),
            buckets.LEASES: leases.copy,
            buckets.META: meta.items,
        }
        path.write_bytes(b"".join(write_bolt(content)[1]))

    def _etcd_items(self, compaction):
        for revision in range(2, self.revision + 1):
            for position, (key, version) in enumerate(self.changes_at(revision).items()):
                name = buckets.pack_revision(revision, position)
                if version is None:
                    if revision >= compaction and (revision, key) not in self.dropped_deletes:
                        yield name + buckets.TOMBSTONE_SUFFIX, protobuf.encode(key)
                elif revision >= compaction or self.states[compaction].get(key) == version:
                    value, lease, created, _, count = version
                    yield name, protobuf.encode(key, created, revision, count, value, lease)
