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

from danube_raft.etcd_file.bolt_pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    ELEMENT_BYTES,
    FREELIST,
    INITIAL_TRANSACTION,
    IS_BUCKET,
    LEAF,
    LEAF_ELEMENT,
    MAGIC,
    META,
    PAGE,
    VERSION,
    BoltMeta,
)

PAGE_BYTES: Final = 4_096
_FREELIST_PAGE: Final = 2

Item: TypeAlias = tuple[bytes, bytes]
Buckets: TypeAlias = Mapping[bytes, Callable[[], Iterable[Item]]]
"""By name: a function that returns the same keys and values on each call, in key order."""


def write_bolt(buckets: Buckets) -> tuple[int, Iterator[bytes]]:
    """The size of the database in bytes, and the parts of the file: the database, then its SHA-256."""
    counting_pass = _PageGenerator()
    deque(counting_pass.bucket_pages(buckets), maxlen=0)
    meta = BoltMeta(MAGIC, VERSION, PAGE_BYTES, 0, counting_pass.root, 0, _FREELIST_PAGE, counting_pass.next_page, 0)
    head = [
        _pack_page(0, META, 0, meta.pack()),
        _pack_page(1, META, 0, meta._replace(transaction=INITIAL_TRANSACTION).pack()),
        _pack_page(_FREELIST_PAGE, FREELIST, 0, b""),
    ]
    return counting_pass.next_page * PAGE_BYTES, _append_sha256(chain(head, _PageGenerator().bucket_pages(buckets)))


def _append_sha256(parts: Iterable[bytes]) -> Iterator[bytes]:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
        yield part
    yield digest.digest()


def _pack_page(page_number: int, kind: int, element_count: int, body: bytes) -> bytes:
    overflow = (PAGE.size + len(body) - 1) // PAGE_BYTES
    return (PAGE.pack(page_number, kind, element_count, overflow) + body).ljust((1 + overflow) * PAGE_BYTES, b"\0")


def _split_into_pages(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Split items into pages.

    A page has at least two if there are two, because bbolt panics when it rebalances an only child.
    """
    previous_group: list[Item] = []
    group: list[Item] = []
    used_bytes = PAGE.size
    for item in items:
        key, value = item
        size = ELEMENT_BYTES + len(key) + len(value)
        if used_bytes + size > PAGE_BYTES and len(group) >= 2:
            if previous_group:
                yield previous_group
            previous_group, group, used_bytes = group, [], PAGE.size
        group.append(item)
        used_bytes += size
    if previous_group and len(group) >= 2:
        yield from (previous_group, group)
    else:
        yield previous_group + group


class _PageGenerator:
    """Generates pages, and numbers them in that order."""

    def __init__(self) -> None:
        self.next_page = _FREELIST_PAGE + 1
        self.root = 0

    def bucket_pages(self, buckets: Buckets) -> Iterator[bytes]:
        headers = []
        for name in sorted(buckets):
            root = yield from self._tree_pages(buckets[name](), 0)
            headers.append((name, BUCKET.pack(root, 0)))
        self.root = yield from self._tree_pages(headers, IS_BUCKET)

    def _tree_pages(self, items: Iterable[Item], flags: int) -> Generator[bytes, None, int]:
        """Yield the pages of a tree, and return the number of its root."""
        level: list[tuple[bytes, int]] = []
        for group in _split_into_pages(items):
            first_key, _ = group[0] if group else (b"", b"")
            level.append((first_key, self.next_page))
            elements, offset = [], ELEMENT_BYTES * len(group)
            for key, value in group:
                elements.append(LEAF_ELEMENT.pack(flags, offset, len(key), len(value)))
                offset += len(key) + len(value) - ELEMENT_BYTES
            yield self._pack_next_page(LEAF, elements, chain.from_iterable(group))
        while len(level) > 1:
            children, level = dict(level), []
            for group in _split_into_pages((key, b"") for key in children):
                first_key, _ = group[0]
                level.append((first_key, self.next_page))
                elements, offset = [], ELEMENT_BYTES * len(group)
                for key, _ in group:
                    elements.append(BRANCH_ELEMENT.pack(offset, len(key), children[key]))
                    offset += len(key) - ELEMENT_BYTES
                yield self._pack_next_page(BRANCH, elements, chain.from_iterable(group))
        _, root_page = level[0]
        return root_page

    def _pack_next_page(self, kind: int, elements: list[bytes], data: Iterable[bytes]) -> bytes:
        page = _pack_page(self.next_page, kind, len(elements), b"".join([*elements, *data]))
        self.next_page += len(page) // PAGE_BYTES
        return page
