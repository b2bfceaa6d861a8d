"""The on-disk encoding of a log entry.

    format 1 | term 8 | kind 1 | stamp_ms 8 | wall_ms 8 | origin 3 × 8 | chain 16 | payload | CRC32 4

All integers are big-endian. The index is the database key of the entry. It seeds the CRC, so an entry stored under the
wrong index is rejected.

`chain` is the BLAKE2b hash of the previous entry's complete encoding, including that entry's own chain, so it covers
the whole preceding log. Every field is replicated, and all nodes compute the same chain for the same log. If an entry
was replaced, lost or restored from an old copy, the chain breaks at its successor.

This module neither interprets entries nor stores them.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import NamedTuple
from zlib import crc32

from danube_raft.errors import Corrupt, NewerFormat
from danube_raft.wire.entry import KINDS, Entry

FORMAT = 1
CHAIN_BYTES = 16
ZERO_CHAIN_HASH = bytes(CHAIN_BYTES)
"""The chain of the first entry, which has no predecessor."""

NEWER_FORMAT_REMEDY = "use the danube-raft version that wrote it, or a newer one"


def newer_format_error(subject: str, version: int, max_version: int) -> NewerFormat:
    """The error for data written by a newer version. The data is not corrupt, and an operator must not delete it."""
    return NewerFormat(
        f"{subject} has format {version}, but this version supports formats up to {max_version}; {NEWER_FORMAT_REMEDY}"
    )


_HEADER_STRUCT = struct.Struct(f">BQBQQQQQ{CHAIN_BYTES}s")
_CRC_STRUCT = struct.Struct(">I")
KIND_SLICE = slice(9, 10)
"""Where an encoded entry has its kind."""
MIN_ENCODED_BYTES = _HEADER_STRUCT.size + _CRC_STRUCT.size
"""Size of an entry without payload: the overhead of the format."""


class EntryHeader(NamedTuple):
    """The fields of a stored entry that a scan of the log needs."""

    term: int
    kind: int
    stamp_ms: int
    previous_chain: bytes


def encode(entry: Entry, previous_chain: bytes) -> bytes:
    """Pack `entry` for the disk; `previous_chain` is the chain of its predecessor."""
    assert len(previous_chain) == CHAIN_BYTES
    index, term, kind, stamp_ms, wall_ms, origin, payload = entry
    header = _HEADER_STRUCT.pack(FORMAT, term, kind, stamp_ms, wall_ms, *origin, previous_chain)
    crc = crc32(payload, crc32(header, index & 0xFFFFFFFF))
    return b"".join((header, payload, _CRC_STRUCT.pack(crc)))


def chain_hash(encoded: bytes) -> bytes:
    """Compute the chain that the successor of this stored entry carries."""
    return blake2b(encoded, digest_size=CHAIN_BYTES).digest()


def fingerprint(encoded: bytes) -> bytes:
    """The header and the CRC of a stored entry.

    Two entries with equal headers differ in this value unless their CRCs collide.
    """
    return encoded[: _HEADER_STRUCT.size] + encoded[-_CRC_STRUCT.size :]


def verify(index: int, data: bytes) -> EntryHeader:
    """Check a stored entry without decoding it, and return its header.

    Checks everything except the chain, which requires the predecessor. The payload is not copied, to keep a scan of the
    whole log fast. Raises NewerFormat or Corrupt.
    """
    if not data or data[0] == 0:
        raise Corrupt(f"log entry {index} is empty or zeroed")
    if data[0] != FORMAT:
        raise newer_format_error(f"log entry {index}", data[0], FORMAT)
    if len(data) < MIN_ENCODED_BYTES:
        raise Corrupt(
            f"log entry {index} is truncated: it has {len(data)} bytes, expected at least {MIN_ENCODED_BYTES}"
        )

    body = memoryview(data)[: -_CRC_STRUCT.size]
    (stored_crc,) = _CRC_STRUCT.unpack_from(data, len(data) - _CRC_STRUCT.size)
    if crc32(body, index & 0xFFFFFFFF) != stored_crc:
        raise Corrupt(f"log entry {index} does not match its checksum")

    _, term, kind, stamp_ms, _, _, _, _, previous_chain = _HEADER_STRUCT.unpack_from(data)
    if kind not in KINDS:
        raise NewerFormat(
            f"log entry {index} has kind {kind}, which this version does not support; {NEWER_FORMAT_REMEDY}"
        )
    return EntryHeader(term, kind, stamp_ms, previous_chain)


def extract_payload(data: bytes) -> bytes:
    """Return the payload of a stored entry that `verify` has checked."""
    return data[_HEADER_STRUCT.size : -_CRC_STRUCT.size]


def decode(index: int, data: bytes) -> tuple[Entry, bytes]:
    """Unpack the bytes stored under `index` into (entry, previous chain). Raises NewerFormat or Corrupt."""
    term, kind, stamp_ms, previous_chain = verify(index, data)
    _, _, _, _, wall_ms, node_id, boot_epoch, batch_seq, _ = _HEADER_STRUCT.unpack_from(data)
    origin = (node_id, boot_epoch, batch_seq)
    return Entry(index, term, kind, stamp_ms, wall_ms, origin, extract_payload(data)), previous_chain
