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
from danube_raft.etcd.files import bolt_pages as bolt

PAGE_SIZES: Final = tuple(1024 << shift for shift in range(7))
"""bbolt uses the page size of the host that created the file."""
FILE_HEAD_BYTES: Final = PAGE_SIZES[-1] + bolt.PAGE_HEADER.size + bolt.META_BYTES
"""The start of a file that contains both meta pages, whatever the page size."""
READ_CHUNK_BYTES: Final = 1 << 20


def is_bolt_file(file_head: bytes) -> bool:
    """Whether either meta page in the first `FILE_HEAD_BYTES` of a file has bbolt's magic number."""
    magic = bolt.MAGIC.to_bytes(4, "little")
    return any(file_head.startswith(magic, offset + bolt.PAGE_HEADER.size) for offset in (0, *PAGE_SIZES))


def declared_file_bytes(file_head: bytes) -> int:
    """The size of the pages in use, according to the meta pages in the first `FILE_HEAD_BYTES` of a file, or 0."""
    metas = [
        bolt.BoltMeta.unpack(file_head[offset + bolt.PAGE_HEADER.size :][: bolt.META_BYTES])
        for offset in (0, *PAGE_SIZES)
    ]
    return max((meta.page_count * meta.page_bytes for meta in metas if meta is not None), default=0)


class BoltReader:
    """An open file.

    `on_progress` is called with the percentage of the pages that were read. Raises Corrupt or OSError.
    """

    def __init__(self, descriptor: int, on_progress: Callable[[int], None] = lambda _: None) -> None:
        self._descriptor = descriptor
        self._on_progress = on_progress
        self.size = os.fstat(descriptor).st_size
        meta_pages = self._read_meta_pages()
        self.has_both_meta_pages = len(meta_pages) == 2
        self.meta = max(meta_pages, key=lambda meta: meta.transaction_id)

        min_file_bytes = self.meta.page_count * self.meta.page_bytes
        trailing_bytes = self.size % self.meta.page_bytes
        if self.size < min_file_bytes:
            raise Corrupt(f"the file is truncated: it has {self.size} of at least {min_file_bytes} bytes")
        if trailing_bytes not in (0, bolt.SHA256_BYTES):
            raise Corrupt(f"the file is truncated or has trailing data: {trailing_bytes} bytes follow its last page")
        self.sha256 = self._verify_file_sha256() if trailing_bytes else b""
        """Empty: the file has no checksum."""

        self._visited_pages = bytearray(self.meta.page_count)
        self._pages_read = 0
        self._bucket_headers = {
            name: value for flags, name, value in self._walk_tree(self.meta.root_page) if flags & bolt.BUCKET_FLAG
        }

    def _read_meta_pages(self) -> list[bolt.BoltMeta]:
        metas = []
        for offset in (0, *PAGE_SIZES):
            meta = bolt.BoltMeta.unpack(os.pread(self._descriptor, bolt.META_BYTES, offset + bolt.PAGE_HEADER.size))
            if meta is not None and meta.page_bytes in PAGE_SIZES and offset in (0, meta.page_bytes):
                metas.append(meta)
            if metas and offset >= metas[0].page_bytes:
                break
        if not metas:
            raise Corrupt("both meta pages are corrupt or missing")
        return metas

    def _verify_file_sha256(self) -> bytes:
        hash_offset = self.size - bolt.SHA256_BYTES
        digest = hashlib.sha256()
        for offset in range(0, hash_offset, READ_CHUNK_BYTES):
            digest.update(self._read(offset, min(READ_CHUNK_BYTES, hash_offset - offset)))
        if digest.digest() != self._read(hash_offset, bolt.SHA256_BYTES):
            raise Corrupt("checksum mismatch: the content differs from the SHA-256 at the end of the file")
        return digest.digest()

    def _read(self, offset: int, size: int) -> bytes:
        data = os.pread(self._descriptor, size, offset)
        if len(data) != size:
            raise Corrupt(f"cannot read {size} bytes at offset {offset}")
        return data

    def has_bucket(self, bucket: bytes) -> bool:
        """Whether the bucket exists."""
        return bucket in self._bucket_headers

    def items(self, bucket: bytes, after_key: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """The keys above `after_key` and their values, in key order; none if the bucket is missing.

        A bucket can be read only once.
        """
        header = self._bucket_headers.get(bucket)
        if header is None:
            return
        if len(header) < bolt.BUCKET_HEADER.size:
            raise Corrupt(f"the header of bucket {bucket!r} is truncated")

        root_page, _ = bolt.BUCKET_HEADER.unpack_from(header)
        previous_key = b""
        items = self._walk_tree(root_page, after_key) if root_page else _leaf_items(header[bolt.BUCKET_HEADER.size :])
        for flags, key, value in items:
            if flags or key <= previous_key:
                raise Corrupt(f"bucket {bucket!r} has a nested bucket or keys out of order")
            previous_key = key
            if key > after_key:
                yield key, value

    def last_key(self, bucket: bytes) -> bytes:
        """The highest key of a bucket; empty if it has none. Reads only one path, and may precede `items`."""
        header = self._bucket_headers.get(bucket, b"")
        if len(header) < bolt.BUCKET_HEADER.size:
            raise Corrupt(f"bucket {bucket!r} is missing or its header is truncated")
        root_page, _ = bolt.BUCKET_HEADER.unpack_from(header)

        visited_pages = self._visited_pages.copy()
        pages_read = self._pages_read
        page = self._read_page(root_page) if root_page else header[bolt.BUCKET_HEADER.size :]
        while root_page and _page_kind(page) == bolt.BRANCH_PAGE:
            page = self._read_page(_child_pages(page)[-1])
        self._visited_pages = visited_pages
        self._pages_read = pages_read
        return max((key for _, key, _ in _leaf_items(page)), default=b"")

    def _walk_tree(self, root_page: int, start_key: bytes = b"") -> Iterator[tuple[int, bytes, bytes]]:
        pending_pages = [root_page]
        while pending_pages:
            page = self._read_page(pending_pages.pop())
            if _page_kind(page) == bolt.BRANCH_PAGE:
                pending_pages += reversed(_child_pages(page)[_find_child(page, start_key) :])
            else:
                yield from _leaf_items(page)

    def _read_page(self, page_number: int) -> bytes:
        """Read a page with its overflow pages."""
        page_bytes = self.meta.page_bytes
        page_count = self.meta.page_count
        if not 2 <= page_number < page_count:
            raise Corrupt(f"a reference to page {page_number} is outside the {page_count} pages of the file")

        page = self._read(page_number * page_bytes, page_bytes)
        stored_page_number, _, _, overflow_pages = bolt.PAGE_HEADER.unpack_from(page)
        end_page = page_number + 1 + overflow_pages
        if stored_page_number != page_number or end_page > page_count:
            raise Corrupt(f"page {page_number} has an invalid header")
        if any(self._visited_pages[page_number:end_page]):
            raise Corrupt(f"page {page_number} is referenced twice")

        self._visited_pages[page_number:end_page] = b"\1" * (end_page - page_number)
        self._pages_read += end_page - page_number
        self._on_progress(100 * self._pages_read // page_count)

        if overflow_pages:
            return page + self._read((page_number + 1) * page_bytes, overflow_pages * page_bytes)
        return page


def _page_kind(page: bytes) -> int:
    _, kind, _, _ = bolt.PAGE_HEADER.unpack_from(page)
    return int(kind)


def _packed_element_headers(page: bytes) -> bytes:
    _, _, element_count, _ = bolt.PAGE_HEADER.unpack_from(page)
    end_offset = bolt.PAGE_HEADER.size + element_count * bolt.ELEMENT_BYTES
    if end_offset > len(page):
        raise Corrupt("a page has more elements than fit into it")
    return page[bolt.PAGE_HEADER.size : end_offset]


def _child_pages(page: bytes) -> list[int]:
    children = [child for _, _, child in bolt.BRANCH_ELEMENT.iter_unpack(_packed_element_headers(page))]
    if not children:
        raise Corrupt("a branch page is empty")
    return children


def _find_child(page: bytes, key: bytes) -> int:
    """The index of the child of a branch page whose range includes `key`."""
    child_index = 0
    for index, (offset, key_length, _) in enumerate(bolt.BRANCH_ELEMENT.iter_unpack(_packed_element_headers(page))):
        key_offset = bolt.PAGE_HEADER.size + index * bolt.ELEMENT_BYTES + offset
        if not key or page[key_offset : key_offset + key_length] > key:
            break
        child_index = index
    return child_index


def _leaf_items(page: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """The flags, key and value of each element."""
    if len(page) < bolt.PAGE_HEADER.size or _page_kind(page) != bolt.LEAF_PAGE:
        raise Corrupt("a page of a bucket is neither a branch nor a leaf")
    elements = _packed_element_headers(page)
    element_offset = bolt.PAGE_HEADER.size
    end_offset = bolt.PAGE_HEADER.size + len(elements)
    for flags, relative_offset, key_length, value_length in bolt.LEAF_ELEMENT.iter_unpack(elements):
        key_offset = element_offset + relative_offset
        value_offset = key_offset + key_length
        if key_offset < end_offset or value_offset + value_length > len(page):
            raise Corrupt("an element overlaps another element or exceeds its page")
        element_offset += bolt.ELEMENT_BYTES
        end_offset = value_offset + value_length
        yield flags, page[key_offset:value_offset], page[value_offset:end_offset]
