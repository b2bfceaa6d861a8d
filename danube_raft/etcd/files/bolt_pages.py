"""The pages of a bbolt file, format 2. All integers are little-endian, as on amd64 and arm64.

    page      id 8 | kind 2 | number of elements 2 | overflow pages 4 | elements | keys and values
    branch    element: offset 4 | key size 4 | child page 8
    leaf      element: flags 4 | offset 4 | key size 4 | value size 4
    bucket    a value in the root tree: root page 8 | sequence 8. If the root page is 0, a leaf page follows inline

An offset counts from the start of its element. Pages 0 and 1 are meta pages. Commits alternate between them, so the
valid meta page with the higher transaction id describes the database. No other page has a checksum.

A snapshot is such a file followed by its SHA-256.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2
BRANCH_PAGE: Final = 0x01
LEAF_PAGE: Final = 0x02
META_PAGE: Final = 0x04
FREELIST_PAGE: Final = 0x10
BUCKET_FLAG: Final = 0x01
"""The flag of a leaf element whose value is a bucket."""
SHA256_BYTES: Final = 32
INITIAL_TRANSACTION_ID: Final = 1
"""The transaction id of a file to which bbolt has never committed."""

PAGE_HEADER: Final = struct.Struct("<QHHI")
BRANCH_ELEMENT: Final = struct.Struct("<IIQ")
LEAF_ELEMENT: Final = struct.Struct("<IIII")
ELEMENT_BYTES: Final = 16
BUCKET_HEADER: Final = struct.Struct("<QQ")
_META_STRUCT: Final = struct.Struct("<IIIIQQQQQ")
META_BYTES: Final = _META_STRUCT.size + 8


class BoltMeta(NamedTuple):
    """The content of a meta page, without its checksum."""

    magic: int
    version: int
    page_bytes: int
    flags: int
    root_page: int
    bucket_sequence: int
    freelist_page: int
    page_count: int
    """The number of pages in use. The file may be longer."""
    transaction_id: int

    def pack(self) -> bytes:
        """The fields and their checksum."""
        fields = _META_STRUCT.pack(*self)
        return fields + _fnv1a(fields).to_bytes(8, "little")

    @classmethod
    def unpack(cls, data: bytes) -> BoltMeta | None:
        """Decode `META_BYTES` bytes. Returns None unless magic, version and checksum are valid."""
        if len(data) != META_BYTES:
            return None
        meta = cls(*_META_STRUCT.unpack_from(data))
        if (meta.magic, meta.version) != (MAGIC, VERSION) or meta.pack() != data:
            return None
        return meta


def _fnv1a(data: bytes) -> int:
    hash_value = 0xCBF29CE484222325
    for byte in data:
        hash_value = (hash_value ^ byte) * 0x100000001B3 % 2**64
    return hash_value
