"""The stored chain hashes of large log entries, which spare a starting node most of the hashing.

    key     "chain/" | index 8
    value   chain 16 | BLAKE2b 16 of (the entry's header | the entry's CRC32 | chain)

Invariant: opening a log reads every entry and verifies its CRC, its term and its link to the predecessor, with or
without this cache. A cached hash is used only for an entry with the same header and the same verified CRC as the entry
from which it was computed. The header holds the term, the origin and the previous chain, so an entry from another term,
log or cluster never matches.

At startup, only the CRC and RocksDB's checksums therefore protect the payload of a cached entry. `node verify` computes
every hash.

A value is written in the same batch as its entry. If it is missing, corrupt or stale, the entry is hashed. Versions
that do not know the cache can therefore use the log, and its format number is unchanged.
"""

from __future__ import annotations

from hashlib import blake2b

from danube_raft.storage.entry_format import CHAIN_BYTES, fingerprint

MIN_CACHED_ENTRY_BYTES = 16 << 10
"""Smaller entries are not cached, because hashing them costs little more than a lookup."""


def key(index: int) -> bytes:
    """The key for entry `index` in the family `meta`."""
    return b"chain/" + index.to_bytes(8, "big")


def encode(encoded_entry: bytes, chain: bytes) -> bytes:
    """The value that caches `chain` as the hash of the stored entry `encoded_entry`."""
    return chain + blake2b(fingerprint(encoded_entry) + chain, digest_size=CHAIN_BYTES).digest()


def decode(encoded_entry: bytes, cached_value: bytes | None) -> bytes | None:
    """The hash of a CRC-verified entry, or None if `cached_value` is corrupt or belongs to another entry."""
    if cached_value is None or cached_value != encode(encoded_entry, cached_value[:CHAIN_BYTES]):
        return None
    return cached_value[:CHAIN_BYTES]
