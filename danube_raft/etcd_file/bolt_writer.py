"""Writes a bbolt file as a stream, with the SHA-256 that makes it a snapshot.

    meta, meta, empty freelist | for each bucket: leaves, then branches up to its root | the tree of the buckets | SHA-256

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
    counted = _Pages()
    deque(counted.of_buckets(buckets), maxlen=0)
    meta = BoltMeta(MAGIC, VERSION, PAGE_BYTES, 0, counted.root, 0, _FREELIST_PAGE, counted.next, 0)
    head = [
        _page(0, META, 0, meta.pack()),
        _page(1, META, 0, meta._replace(transaction=INITIAL_TRANSACTION).pack()),
        _page(_FREELIST_PAGE, FREELIST, 0, b""),
    ]
    return counted.next * PAGE_BYTES, _hashed(chain(head, _Pages().of_buckets(buckets)))


def _hashed(parts: Iterable[bytes]) -> Iterator[bytes]:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
        yield part
    yield digest.digest()


def _page(number: int, kind: int, elements: int, body: bytes) -> bytes:
    overflow = (PAGE.size + len(body) - 1) // PAGE_BYTES
    return (PAGE.pack(number, kind, elements, overflow) + body).ljust((1 + overflow) * PAGE_BYTES, b"\0")


def _groups(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Split items into pages.

    A page has at least two if there are two, because bbolt panics when it rebalances an only child.
    """
    full: list[Item] = []
    group: list[Item] = []
    used = PAGE.size
    for item in items:
        size = ELEMENT_BYTES + len(item[0]) + len(item[1])
        if used + size > PAGE_BYTES and len(group) >= 2:
            if full:
                yield full
            full, group, used = group, [], PAGE.size
        group.append(item)
        used += size
    if full and len(group) >= 2:
        yield from (full, group)
    else:
        yield full + group


class _Pages:
    """Generates pages, and numbers them in that order."""

    def __init__(self) -> None:
        self.next = _FREELIST_PAGE + 1
        self.root = 0

    def of_buckets(self, buckets: Buckets) -> Iterator[bytes]:
        headers = []
        for name in sorted(buckets):
            root = yield from self._tree(buckets[name](), 0)
            headers.append((name, BUCKET.pack(root, 0)))
        self.root = yield from self._tree(headers, IS_BUCKET)

    def _tree(self, items: Iterable[Item], flags: int) -> Generator[bytes, None, int]:
        """Yield the pages of a tree, and return the number of its root."""
        level: list[tuple[bytes, int]] = []
        for group in _groups(items):
            level.append((group[0][0] if group else b"", self.next))
            elements, offset = [], ELEMENT_BYTES * len(group)
            for key, value in group:
                elements.append(LEAF_ELEMENT.pack(flags, offset, len(key), len(value)))
                offset += len(key) + len(value) - ELEMENT_BYTES
            yield self._numbered(LEAF, elements, chain.from_iterable(group))
        while len(level) > 1:
            children, level = dict(level), []
            for group in _groups((key, b"") for key in children):
                level.append((group[0][0], self.next))
                elements, offset = [], ELEMENT_BYTES * len(group)
                for key, _ in group:
                    elements.append(BRANCH_ELEMENT.pack(offset, len(key), children[key]))
                    offset += len(key) - ELEMENT_BYTES
                yield self._numbered(BRANCH, elements, chain.from_iterable(group))
        return level[0][1]

    def _numbered(self, kind: int, elements: list[bytes], data: Iterable[bytes]) -> bytes:
        page = _page(self.next, kind, len(elements), b"".join([*elements, *data]))
        self.next += len(page) // PAGE_BYTES
        return page
