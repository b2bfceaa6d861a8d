"""Writes a bbolt file as a stream, with the SHA-256 that makes it a snapshot.

    meta, meta, empty freelist | for each bucket: leaves, then branches up to its root | bucket tree | SHA-256

The meta pages come first but depend on all other pages. Each tree is therefore planned from the sizes of its items, and
then filled from a second pass over the items, so that the file needs neither disk space nor memory.
"""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final, NamedTuple, TypeAlias

from danube_raft.etcd.files import bolt_pages as bolt

PAGE_BYTES: Final = 4_096
_FREELIST_PAGE_NUMBER: Final = 2
_FIRST_TREE_PAGE_NUMBER: Final = 3
_MAX_BODY_BYTES: Final = PAGE_BYTES - bolt.PAGE_HEADER.size

Item: TypeAlias = tuple[bytes, bytes]
ItemSize: TypeAlias = tuple[int, int]
"""The lengths of a key and its value."""
Buckets: TypeAlias = Mapping[bytes, Callable[[], Iterable[Item]]]
"""By name: a function that returns the same keys and values on each call, in key order."""


class _TreePlan(NamedTuple):
    item_counts: list[array[int]]
    """For each level, from the leaves to the root: the number of items on each page."""
    page_count: int
    root_page_count: int
    """Both counts include overflow pages."""


def write_bolt(
    buckets: Buckets, item_sizes: Mapping[bytes, Iterable[ItemSize]] | None = None
) -> tuple[int, Iterator[bytes]]:
    """The size of the database in bytes, and the parts of the file: the database, then its SHA-256.

    A bucket that has `item_sizes` is read only once.
    """
    known_sizes = item_sizes or {}
    plans = {name: _plan_tree(known_sizes.get(name) or measure_items(buckets[name]())) for name in sorted(buckets)}
    root_plan = _plan_tree((len(name), bolt.BUCKET_HEADER.size) for name in plans)
    page_count = _FIRST_TREE_PAGE_NUMBER + sum(plan.page_count for plan in (*plans.values(), root_plan))

    meta = bolt.BoltMeta(
        magic=bolt.MAGIC,
        version=bolt.VERSION,
        page_bytes=PAGE_BYTES,
        flags=0,
        root_page=page_count - root_plan.root_page_count,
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
    tree_pages = _PageGenerator().bucket_pages(buckets, plans, root_plan)
    return page_count * PAGE_BYTES, _append_sha256(chain(first_pages, tree_pages))


def measure_items(items: Iterable[Item]) -> Iterator[ItemSize]:
    """The size of each item."""
    return ((len(key), len(value)) for key, value in items)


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


def _plan_tree(sizes: Iterable[ItemSize]) -> _TreePlan:
    item_counts = []
    page_count = 0
    while True:
        pages = _split_into_pages(sizes)
        level_page_count = sum(_count_pages(body_bytes) for _, _, body_bytes in pages)
        page_count += level_page_count
        item_counts.append(array("H", (item_count for _, item_count, _ in pages)))
        if len(pages) == 1:
            return _TreePlan(item_counts, page_count, level_page_count)
        sizes = ((first_key_bytes, 0) for first_key_bytes, _, _ in pages)


def _split_into_pages(sizes: Iterable[ItemSize]) -> list[tuple[int, int, int]]:
    """Split items into pages. Returns (length of the first key, item count, body size) for each page.

    A page has at least two items if there are two, because bbolt panics when it rebalances an only child.
    """
    pages = []
    first_key_bytes = 0
    item_count = 0
    body_bytes = 0
    for key_bytes, value_bytes in sizes:
        item_bytes = bolt.ELEMENT_BYTES + key_bytes + value_bytes
        if body_bytes + item_bytes > _MAX_BODY_BYTES and item_count >= 2:
            pages.append((first_key_bytes, item_count, body_bytes))
            item_count = 0
            body_bytes = 0
        if not item_count:
            first_key_bytes = key_bytes
        item_count += 1
        body_bytes += item_bytes

    if pages and item_count < 2:
        first_key_bytes, previous_item_count, previous_body_bytes = pages.pop()
        item_count += previous_item_count
        body_bytes += previous_body_bytes
    pages.append((first_key_bytes, item_count, body_bytes))
    return pages


class _PageGenerator:
    """Generates the pages of planned trees, and numbers them in that order."""

    def __init__(self) -> None:
        self._next_page_number = _FIRST_TREE_PAGE_NUMBER

    def bucket_pages(self, buckets: Buckets, plans: Mapping[bytes, _TreePlan], root_plan: _TreePlan) -> Iterator[bytes]:
        bucket_headers = []
        for name, plan in plans.items():
            root_page = yield from self._tree_pages(plan, iter(buckets[name]()), flags=0)
            bucket_headers.append((name, bolt.BUCKET_HEADER.pack(root_page, 0)))
        yield from self._tree_pages(root_plan, iter(bucket_headers), bolt.BUCKET_FLAG)

    def _tree_pages(self, plan: _TreePlan, items: Iterator[Item], flags: int) -> Generator[bytes, None, int]:
        """Yield the pages of a tree, and return the number of its root."""
        planned_end = self._next_page_number + plan.page_count
        leaf_item_counts, *branch_levels = plan.item_counts

        level_pages: list[tuple[bytes, int]] = []
        for item_count in leaf_item_counts:
            page_items = list(islice(items, item_count))
            first_key, _ = page_items[0] if item_count else (b"", b"")
            level_pages.append((first_key, self._next_page_number))
            yield self._pack_leaf(page_items, flags)

        for item_counts in branch_levels:
            children = iter(level_pages)
            level_pages = []
            for item_count in item_counts:
                page_children = list(islice(children, item_count))
                first_key, _ = page_children[0]
                level_pages.append((first_key, self._next_page_number))
                yield self._pack_branch(page_children)

        assert next(items, None) is None, "a tree has more items than planned"
        assert self._next_page_number == planned_end, "a tree's items do not have the planned sizes"
        _, root_page = level_pages[0]
        return root_page

    def _pack_leaf(self, items: list[Item], flags: int) -> bytes:
        pack_element = bolt.LEAF_ELEMENT.pack
        elements = []
        offset = bolt.ELEMENT_BYTES * len(items)
        for key, value in items:
            elements.append(pack_element(flags, offset, len(key), len(value)))
            offset += len(key) + len(value) - bolt.ELEMENT_BYTES
        return self._pack_next_page(bolt.LEAF_PAGE, elements, chain.from_iterable(items))

    def _pack_branch(self, children: list[tuple[bytes, int]]) -> bytes:
        elements = []
        offset = bolt.ELEMENT_BYTES * len(children)
        for key, page_number in children:
            elements.append(bolt.BRANCH_ELEMENT.pack(offset, len(key), page_number))
            offset += len(key) - bolt.ELEMENT_BYTES
        return self._pack_next_page(bolt.BRANCH_PAGE, elements, (key for key, _ in children))

    def _pack_next_page(self, kind: int, elements: list[bytes], data: Iterable[bytes]) -> bytes:
        page = _pack_page(self._next_page_number, kind, len(elements), b"".join([*elements, *data]))
        self._next_page_number += len(page) // PAGE_BYTES
        return page
