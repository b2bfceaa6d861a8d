"""Writes a bbolt file as a stream, with the SHA-256 that makes it a snapshot.

    meta, meta, empty freelist | for each bucket: leaves, then branches up to its root | bucket tree | SHA-256

The meta pages come first but depend on all other pages. The pages are therefore generated twice, once to count them and
once to emit them, so that the file needs neither disk space nor memory.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from itertools import chain
from typing import Final, TypeAlias

from danube_raft.etcd.files import bolt_pages as bolt

PAGE_BYTES: Final = 4_096
_FREELIST_PAGE_NUMBER: Final = 2

Item: TypeAlias = tuple[bytes, bytes]
Buckets: TypeAlias = Mapping[bytes, Callable[[], Iterable[Item]]]
"""By name: a function that returns the same keys and values on each call, in key order."""


def write_bolt(buckets: Buckets, placeholders: Buckets | None = None) -> tuple[int, Iterator[bytes]]:
    """The size of the database in bytes, and the parts of the file: the database, then its SHA-256.

    `placeholders` replace buckets while the pages are counted. They have the same keys, and values of the same lengths.
    """
    dry_run = _PageGenerator(is_dry_run=True)
    deque(dry_run.bucket_pages({**buckets, **(placeholders or {})}), maxlen=0)
    page_count = dry_run.next_page_number

    meta = bolt.BoltMeta(
        magic=bolt.MAGIC,
        version=bolt.VERSION,
        page_bytes=PAGE_BYTES,
        flags=0,
        root_page=dry_run.root_page,
        bucket_sequence=0,
        freelist_page=_FREELIST_PAGE_NUMBER,
        page_count=page_count,
        transaction_id=0,
    )
    second_meta = meta._replace(transaction_id=bolt.INITIAL_TRANSACTION_ID)
    first_pages = [
        _pack_page(0, bolt.META_PAGE, element_count=0, body=meta.pack()),
        _pack_page(1, bolt.META_PAGE, element_count=0, body=second_meta.pack()),
        _pack_page(_FREELIST_PAGE_NUMBER, bolt.FREELIST_PAGE, element_count=0, body=b""),
    ]
    return page_count * PAGE_BYTES, _append_sha256(chain(first_pages, _PageGenerator().bucket_pages(buckets)))


def _append_sha256(parts: Iterable[bytes]) -> Iterator[bytes]:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
        yield part
    yield digest.digest()


def _count_pages(body_bytes: int) -> int:
    """The number of pages that a page with this body occupies, including its overflow pages."""
    return -(-(bolt.PAGE_HEADER.size + body_bytes) // PAGE_BYTES)


def _pack_page(page_number: int, kind: int, element_count: int, body: bytes) -> bytes:
    page_count = _count_pages(len(body))
    header = bolt.PAGE_HEADER.pack(page_number, kind, element_count, page_count - 1)
    return (header + body).ljust(page_count * PAGE_BYTES, b"\0")


def _split_into_pages(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Split items into pages.

    A page has at least two if there are two, because bbolt panics when it rebalances an only child.
    """
    previous_page_items: list[Item] = []
    page_items: list[Item] = []
    used_bytes = bolt.PAGE_HEADER.size
    for item in items:
        key, value = item
        size = bolt.ELEMENT_BYTES + len(key) + len(value)
        if used_bytes + size > PAGE_BYTES and len(page_items) >= 2:
            if previous_page_items:
                yield previous_page_items
            previous_page_items = page_items
            page_items = []
            used_bytes = bolt.PAGE_HEADER.size
        page_items.append(item)
        used_bytes += size

    if previous_page_items and len(page_items) >= 2:
        yield from (previous_page_items, page_items)
    else:
        yield previous_page_items + page_items


class _PageGenerator:
    """Generates pages, and numbers them in that order. A dry run numbers the leaves without packing them."""

    def __init__(self, is_dry_run: bool = False) -> None:
        self._is_dry_run = is_dry_run
        self.next_page_number = _FREELIST_PAGE_NUMBER + 1
        self.root_page = 0

    def bucket_pages(self, buckets: Buckets) -> Iterator[bytes]:
        bucket_headers = []
        for name in sorted(buckets):
            root_page = yield from self._tree_pages(buckets[name](), flags=0)
            bucket_headers.append((name, bolt.BUCKET_HEADER.pack(root_page, 0)))
        self.root_page = yield from self._tree_pages(bucket_headers, bolt.BUCKET_FLAG)

    def _tree_pages(self, items: Iterable[Item], flags: int) -> Generator[bytes, None, int]:
        """Yield the pages of a tree, and return the number of its root."""
        tree_level_pages: list[tuple[bytes, int]] = []
        for page_items in _split_into_pages(items):
            first_key, _ = page_items[0] if page_items else (b"", b"")
            tree_level_pages.append((first_key, self.next_page_number))
            elements = []
            offset = bolt.ELEMENT_BYTES * len(page_items)
            if self._is_dry_run:
                self.next_page_number += _count_pages(offset + sum(map(len, chain.from_iterable(page_items))))
                continue
            for key, value in page_items:
                elements.append(bolt.LEAF_ELEMENT.pack(flags, offset, len(key), len(value)))
                offset += len(key) + len(value) - bolt.ELEMENT_BYTES
            yield self._pack_next_page(bolt.LEAF_PAGE, elements, chain.from_iterable(page_items))

        while len(tree_level_pages) > 1:
            children = dict(tree_level_pages)
            tree_level_pages = []
            for page_items in _split_into_pages((key, b"") for key in children):
                first_key, _ = page_items[0]
                tree_level_pages.append((first_key, self.next_page_number))
                elements = []
                offset = bolt.ELEMENT_BYTES * len(page_items)
                for key, _ in page_items:
                    elements.append(bolt.BRANCH_ELEMENT.pack(offset, len(key), children[key]))
                    offset += len(key) - bolt.ELEMENT_BYTES
                yield self._pack_next_page(bolt.BRANCH_PAGE, elements, chain.from_iterable(page_items))

        _, root_page = tree_level_pages[0]
        return root_page

    def _pack_next_page(self, kind: int, elements: list[bytes], data: Iterable[bytes]) -> bytes:
        page = _pack_page(self.next_page_number, kind, len(elements), b"".join([*elements, *data]))
        self.next_page_number += len(page) // PAGE_BYTES
        return page
