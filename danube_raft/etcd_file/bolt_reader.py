"""Reads the buckets of a bbolt file that may be corrupt.

Rules:
- The file is read with `pread` and never mapped, because an I/O error in a mapping kills the process.
- Each page is visited at most once, and the elements of a page must not overlap. Time and memory are therefore linear
  in the size of the file, whatever it contains.
- Every structural error raises Corrupt. Corruption inside a value is detected only if the file ends with a SHA-256.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator
from typing import Final

from danube_raft.errors import Corrupt
from danube_raft.etcd_file.bolt_pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    ELEMENT_BYTES,
    HASH_BYTES,
    IS_BUCKET,
    LEAF,
    LEAF_ELEMENT,
    MAGIC,
    META_BYTES,
    PAGE,
    BoltMeta,
)

PAGE_SIZES: Final = tuple(1024 << shift for shift in range(7))
"""bbolt uses the page size of the host that created the file."""
HEAD_BYTES: Final = PAGE_SIZES[-1] + PAGE.size + META_BYTES
"""The start of a file that contains both meta pages, whatever the page size."""
READ_BYTES: Final = 1 << 20


def is_bolt_file(head: bytes) -> bool:
    """Whether either meta page in the first `HEAD_BYTES` of a file has bbolt's magic number."""
    magic = MAGIC.to_bytes(4, "little")
    return any(head.startswith(magic, start + PAGE.size) for start in (0, *PAGE_SIZES))


class BoltReader:
    """An open file. `report` is called with the percentage of the pages that were read. Raises Corrupt or OSError."""

    def __init__(self, descriptor: int, report: Callable[[int], None] = lambda _: None) -> None:
        self._descriptor = descriptor
        self._report = report
        self.size = os.fstat(descriptor).st_size
        metas = self._metas()
        self.has_both_metas = len(metas) == 2
        self.meta = max(metas, key=lambda meta: meta.transaction)
        needed, rest = self.meta.pages * self.meta.page_bytes, self.size % self.meta.page_bytes
        if self.size < needed:
            raise Corrupt(f"the file is truncated: it has {self.size} of at least {needed} bytes")
        if rest not in (0, HASH_BYTES):
            raise Corrupt(f"the file is truncated or has trailing data: {rest} bytes follow its last page")
        self.sha256 = self._verified_hash() if rest else b""
        """Empty: the file has no checksum."""
        self._visited = bytearray(self.meta.pages)
        self._pages_read = 0
        self._buckets = {name: value for flags, name, value in self._tree(self.meta.root) if flags & IS_BUCKET}

    def _metas(self) -> list[BoltMeta]:
        metas = []
        for start in (0, *PAGE_SIZES):
            meta = BoltMeta.unpack(os.pread(self._descriptor, META_BYTES, start + PAGE.size))
            if meta is not None and meta.page_bytes in PAGE_SIZES and start in (0, meta.page_bytes):
                metas.append(meta)
            if metas and start >= metas[0].page_bytes:
                break
        if not metas:
            raise Corrupt("both meta pages are corrupt or missing")
        return metas

    def _verified_hash(self) -> bytes:
        end, digest = self.size - HASH_BYTES, hashlib.sha256()
        for start in range(0, end, READ_BYTES):
            digest.update(self._read(start, min(READ_BYTES, end - start)))
        if digest.digest() != self._read(end, HASH_BYTES):
            raise Corrupt("checksum mismatch: the content differs from the SHA-256 at the end of the file")
        return digest.digest()

    def _read(self, start: int, size: int) -> bytes:
        data = os.pread(self._descriptor, size, start)
        if len(data) != size:
            raise Corrupt(f"cannot read {size} bytes at offset {start}")
        return data

    def has(self, bucket: bytes) -> bool:
        """Whether the bucket exists."""
        return bucket in self._buckets

    def items(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The keys and values of a bucket, in key order; none if the bucket is missing.

        A bucket can be read only once.
        """
        header = self._buckets.get(bucket)
        if header is None:
            return
        if len(header) < BUCKET.size:
            raise Corrupt(f"the header of bucket {bucket!r} is truncated")
        root, _ = BUCKET.unpack_from(header)
        previous = b""
        for flags, key, value in self._tree(root) if root else _leaf(header[BUCKET.size :]):
            if flags or key <= previous:
                raise Corrupt(f"bucket {bucket!r} has a nested bucket or keys out of order")
            previous = key
            yield key, value

    def _tree(self, root: int) -> Iterator[tuple[int, bytes, bytes]]:
        pending = [root]
        while pending:
            page = self._page(pending.pop())
            if PAGE.unpack_from(page)[1] == BRANCH:
                children = [child for _, _, child in BRANCH_ELEMENT.iter_unpack(_elements(page))]
                if not children:
                    raise Corrupt("a branch page is empty")
                pending += reversed(children)
            else:
                yield from _leaf(page)

    def _page(self, number: int) -> bytes:
        """Read a page with its overflow pages."""
        size, pages = self.meta.page_bytes, self.meta.pages
        if not 2 <= number < pages:
            raise Corrupt(f"a reference to page {number} is outside the {pages} pages of the file")
        page = self._read(number * size, size)
        own_number, _, _, overflow = PAGE.unpack_from(page)
        end = number + 1 + overflow
        if own_number != number or end > pages:
            raise Corrupt(f"page {number} has an invalid header")
        if any(self._visited[number:end]):
            raise Corrupt(f"page {number} is referenced twice")
        self._visited[number:end] = b"\1" * (end - number)
        self._pages_read += end - number
        self._report(100 * self._pages_read // pages)
        return page + self._read((number + 1) * size, overflow * size) if overflow else page


def _elements(page: bytes) -> bytes:
    end = PAGE.size + PAGE.unpack_from(page)[2] * ELEMENT_BYTES
    if end > len(page):
        raise Corrupt("a page has more elements than fit into it")
    return page[PAGE.size : end]


def _leaf(page: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """The flags, key and value of each element."""
    if len(page) < PAGE.size or PAGE.unpack_from(page)[1] != LEAF:
        raise Corrupt("a page of a bucket is neither a branch nor a leaf")
    elements = _elements(page)
    element, end = PAGE.size, PAGE.size + len(elements)
    for flags, offset, key_bytes, value_bytes in LEAF_ELEMENT.iter_unpack(elements):
        start = element + offset
        middle = start + key_bytes
        if start < end or middle + value_bytes > len(page):
            raise Corrupt("an element overlaps another element or exceeds its page")
        element, end = element + ELEMENT_BYTES, middle + value_bytes
        yield flags, page[start:middle], page[middle:end]
