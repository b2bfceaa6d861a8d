"""Hashes the content of a member's database, so that the hashes of intact members are equal.

Like etcd's HashKV, the hash of a `RevisionRange` covers what a compaction at its start would keep, up to its end:

    the keys that exist at the compaction revision | every later version and delete, up to the last revision

It therefore does not depend on whether or how far a compaction has run, or on whether the etcd release keeps the
deletes of the compaction revision. Both parts are sums of one hash per version, so one pass serves all ranges. That
pass keeps two hashes for each key that exists, and only until it has passed the last compaction revision.

Some stored fields differ between intact members, and are left out: the remaining TTL of a lease, the revision of the
users and roles, and a TTL that etcd may have raised to the member's minimum.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from danube_raft.etcd.files import auth, buckets, protobuf
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.wire import codec

HASH_BYTES: Final = 16
HIGHEST_MINIMUM_TTL_S: Final = 75
"""Each member raises a TTL to 1.5 times its own election timeout, which is at most 50 s."""
BCRYPT_SALT_END: Final = 29
"""A bcrypt hash starts with its version, its cost and its salt."""


class RevisionRange(NamedTuple):
    """The keys at `compaction_revision`, and their changes up to `last_revision`."""

    compaction_revision: int
    last_revision: int


class DatabaseHashes(NamedTuple):
    """The hashes of one database."""

    keys: dict[RevisionRange, bytes]
    leases: bytes
    accounts: bytes
    """The users without their password hashes, the roles, and whether authentication is enabled."""
    password_salts: bytes
    passwords: bytes
    """Comparable only if the salts are equal, because each member of etcd 3.4 hashes a password with its own salt."""

    def pack(self) -> bytes:
        """The hashes for a peer message."""
        return codec.pack(([(*revision_range, digest) for revision_range, digest in self.keys.items()], *self[1:]))

    @classmethod
    def unpack(cls, data: bytes) -> DatabaseHashes:
        """Decode the result of `pack`. Raises Malformed."""
        try:
            rows, *digests = codec.unpack(data)[: len(cls._fields)]
            hashes = cls({RevisionRange(start, end): digest for start, end, digest in rows}, *digests)
        except (TypeError, ValueError, KeyError):
            raise codec.Malformed("the hashes of an etcd database have the wrong shape") from None
        codec.expect(
            all(type(digest) is bytes for digest in (*hashes.keys.values(), *digests)), "a hash has the wrong type"
        )
        return hashes


def hash_database(file: BoltReader, revision_ranges: Collection[RevisionRange]) -> DatabaseHashes:
    """Hash a database that holds all of these ranges. Raises Corrupt or OSError."""
    accounts = auth.read_accounts(file, [])
    users = sorted(accounts.by_name.items())
    user_rows = [(name, user.roles, user.password_hash is None) for name, user in users]
    leases = ((key, *protobuf.decode(data, 0, 0, 0)) for key, data in file.items(buckets.LEASES))
    return DatabaseHashes(
        keys=_hash_keys(file.items(buckets.KEYS), revision_ranges),
        leases=_hash_items((key, lease_id, max(ttl_s, HIGHEST_MINIMUM_TTL_S)) for key, lease_id, ttl_s, _ in leases),
        accounts=_hash_items((accounts.is_enabled, sorted(accounts.roles.items()), user_rows)),
        password_salts=_hash_items((user.password_hash or b"")[:BCRYPT_SALT_END] for _, user in users),
        passwords=_hash_items(user.password_hash for _, user in users),
    )


def _hash_items(items: Iterable[object]) -> bytes:
    digest = hashlib.blake2b(digest_size=HASH_BYTES)
    for item in items:
        digest.update(codec.pack(item))
    return digest.digest()


def _hash_to_integer(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=HASH_BYTES).digest())


def _hash_keys(
    items: Iterable[tuple[bytes, bytes]], revision_ranges: Collection[RevisionRange]
) -> dict[RevisionRange, bytes]:
    pending_bounds = sorted({bound for revision_range in revision_ranges for bound in revision_range}, reverse=True)
    last_compaction_revision = max((start for start, _ in revision_ranges), default=0)
    version_hash_by_key_hash: dict[int, int] = {}
    existing_keys_sum = 0
    all_versions_sum = 0
    existing_keys_sum_at: dict[int, int] = {}
    all_versions_sum_at: dict[int, int] = {}

    for revision_key, data in items:
        revision = int.from_bytes(revision_key[:8])
        while pending_bounds and pending_bounds[-1] < revision:
            bound = pending_bounds.pop()
            existing_keys_sum_at[bound] = existing_keys_sum
            all_versions_sum_at[bound] = all_versions_sum
        # An empty item only raises the revision, after a restore.
        if not data:
            continue

        version_hash = _hash_to_integer(len(revision_key).to_bytes(4) + revision_key + data)
        all_versions_sum += version_hash
        if revision <= last_compaction_revision:
            key_hash = _hash_to_integer(protobuf.decode(data, b"", 0, 0, 0, b"", 0)[0])
            existing_keys_sum -= version_hash_by_key_hash.pop(key_hash, 0)
            if revision_key[buckets.REVISION_STRUCT.size :] != buckets.TOMBSTONE_SUFFIX:
                version_hash_by_key_hash[key_hash] = version_hash
                existing_keys_sum += version_hash

    for bound in pending_bounds:
        existing_keys_sum_at[bound] = existing_keys_sum
        all_versions_sum_at[bound] = all_versions_sum

    hashes = {}
    for start, end in revision_ranges:
        range_sum = existing_keys_sum_at[start] + all_versions_sum_at[end] - all_versions_sum_at[start]
        hashes[RevisionRange(start, end)] = (range_sum % 256**HASH_BYTES).to_bytes(HASH_BYTES)
    return hashes
