"""The bucket `danube-raft`, which holds the state that etcd's buckets cannot represent.

etcd ignores the bucket, but keeps it through restores, defragmentation and snapshots. The supplement may therefore be
much older than the rest of the file, and `reader.py` uses each part only where etcd's buckets still agree with it. No
etcd client can change it.

No delete in etcd removes anything from the bucket either, so it must never contain a key or a value of the store.

    key     section 1 | block number 4
    value   CRC32 4 | a MessagePack array of items

Section 0 has the format and the integer fields of `Supplement`. Each list of `Supplement` is one further section.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, islice, starmap
from typing import Any, Final, NamedTuple
from zlib import crc32

from danube_raft.errors import Corrupt, NewerFormat
from danube_raft.etcd.files.auth import RecordedUser
from danube_raft.kv.results import Result
from danube_raft.wire import codec
from danube_raft.wire.commands import SessionId

BUCKET: Final = b"danube-raft"
FORMAT_VERSION: Final = 3
"""Format 2 adds the quota, and format 3 the configuration. A state is written in the lowest format that holds it."""
ITEMS_PER_BLOCK: Final = 1_000
_HEADER_FIELD_COUNT: Final = 6


class LeaseDetails(NamedTuple):
    """The lease fields that etcd does not store."""

    id: int
    ttl_ms: int
    deadline_ms: int
    owner: str
    key_hash: bytes
    """The SHA-256 of the key of a private lease; empty: the lease is not private.

    A supplement stored by release 0.3.0 has the key itself.
    """

    def is_private_to(self, key: bytes) -> bool:
        """Whether this is the private lease of `key`."""
        return self.key_hash in (hash_key(key), key)


def hash_key(key: bytes) -> bytes:
    """The value of `LeaseDetails.key_hash` for this key."""
    return hashlib.sha256(key).digest()


class SavedSession(NamedTuple):
    """A client session, which deduplicates retries after a restore."""

    id: SessionId
    used_ms: int
    low_water: int
    results: Sequence[tuple[int, Result]]
    """(serial, result). The results have no records."""


class Supplement(NamedTuple):
    """The content of the bucket. The defaults stand for a file that has none. `items` reads each list once."""

    cluster_id: int = 0
    revision: int = 0
    compaction_revision: int = 0
    cluster_ms: int = 0
    next_lease_id: int = 1
    stored_quota_bytes: int = 0
    created_ms: Iterable[tuple[int, int]] = ()
    """(create revision, time): the keys that one revision creates share their time."""
    counters: Iterable[tuple[str, int]] = ()
    """(name, last id)"""
    leases: Iterable[LeaseDetails] = ()
    users: Sequence[RecordedUser] = ()
    sessions: Iterable[SavedSession] = ()
    configuration: Sequence[bytes] = ()
    """The packed `Configuration` as the only item, if it is known."""

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """The items of the bucket."""
        header_fields = self[:_HEADER_FIELD_COUNT]
        header: tuple[int, ...]
        if self.configuration:
            header = (3, *header_fields)
        elif self.stored_quota_bytes:
            header = (2, *header_fields)
        else:
            header = (1, *header_fields[:-1])
        sections: list[Any] = [header, *self[_HEADER_FIELD_COUNT:]]
        for section_number, items in enumerate(sections):
            remaining_items = iter(items)
            for block_number in count():
                block = list(islice(remaining_items, ITEMS_PER_BLOCK))
                if not block:
                    break
                data = codec.pack(block)
                yield bytes((section_number,)) + block_number.to_bytes(4), crc32(data).to_bytes(4) + data


def read_supplement(items: Iterable[tuple[bytes, bytes]]) -> Supplement:
    """Decode the bucket. Raises Corrupt or NewerFormat."""
    sections: list[list[Any]] = [[] for _ in range(1 + len(Supplement._fields) - _HEADER_FIELD_COUNT)]
    try:
        for key, value in items:
            codec.expect(crc32(value[4:]).to_bytes(4) == value[:4], "checksum mismatch")
            section = sections[key[0]]
            codec.expect(int.from_bytes(key[1:]) * ITEMS_PER_BLOCK == len(section), "a block is missing")
            section += codec.unpack(value[4:])
            if sections[0][0] > FORMAT_VERSION:
                raise NewerFormat(
                    f"its bucket {BUCKET.decode()} has format {sections[0][0]}, but this release reads only up to "
                    f"{FORMAT_VERSION}"
                )

        header, created_ms, counters, leases, users, sessions, configuration = sections
        if header[0] == 1:
            header.append(0)
        _, cluster_id, revision, compaction_revision, cluster_ms, next_lease_id, stored_quota_bytes = header
        return Supplement(
            cluster_id=cluster_id,
            revision=revision,
            compaction_revision=compaction_revision,
            cluster_ms=cluster_ms,
            next_lease_id=next_lease_id,
            stored_quota_bytes=stored_quota_bytes,
            created_ms=list(dict(created_ms).items()),
            counters=list(dict(counters).items()),
            leases=list(starmap(LeaseDetails, leases)),
            users=list(starmap(RecordedUser, users)),
            sessions=list(starmap(SavedSession, sessions)),
            configuration=configuration,
        )
    except (ValueError, TypeError, LookupError) as error:
        raise Corrupt(f"the bucket {BUCKET.decode()} is corrupt: {error}") from None
