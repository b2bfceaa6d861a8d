"""Search for a substring in key names or in values.

The store has no index for substrings, so a search scans keys. One request reads at most SCAN_KEYS of them, in one page
of a node, and returns a cursor. The browser sends the next request, so the server keeps no state, and a search is
cancelled by not continuing it. Only ranges that the user may read are scanned.
"""

from __future__ import annotations

import json
from typing import Any

from danube_raft.client.core import operation
from danube_raft.client.record import Record
from danube_raft.client.sync.store import MetadataStore
from danube_raft.client.value import RAW
from danube_raft.kv.permissions import EffectivePermissions, permission_span
from danube_raft.kv.spans import Span, intersect, prefix_span
from danube_raft.wire.arguments import WRITE_ACCESS
from danube_raft.wire.byte_key import key_bytes, to_key
from danube_raft.wire.key_operations import RangeOp
from danube_raft.wire.permissions import read_prefix

from ..output import format_key
from .fields import Query, key_field, key_json

SCAN_KEYS = 5_000
"""The most keys that one request reads."""
MAX_MATCHES = 100
"""The most keys that one request returns."""
EXCERPT_CONTEXT_CHARACTERS = 20


def key_contains_text(key: str | bytes, text: str) -> bool:
    """Whether the key, as it is displayed, contains the text. Case is ignored."""
    return text.casefold() in format_key(key_bytes(key)).casefold()


def _find_excerpt(value: bytes, spellings: set[str]) -> str | None:
    """The surroundings of one of the lowercase `spellings` in a value, or None if it has none. Case is ignored."""
    text = value.decode(errors="replace")
    lowercase_text = text.lower()
    for spelling in spellings:
        if (position := lowercase_text.find(spelling)) >= 0:
            start = max(0, position - EXCERPT_CONTEXT_CHARACTERS)
            end = position + len(spelling) + EXCERPT_CONTEXT_CHARACTERS
            return "…" * (start > 0) + " ".join(text[start:end].split()) + "…" * (end < len(text))
    return None


def _spell_as_json(text: str) -> set[str]:
    """The text, and the ways in which encoders write it in a JSON string."""
    escaped = json.dumps(text)[1:-1]
    spellings = (text, escaped, escaped.replace("/", "\\/"), json.dumps(text, ensure_ascii=False)[1:-1])
    return {spelling.lower() for spelling in spellings}


def _read_page(store: MetadataStore, span: Span, keys_only: bool) -> tuple[list[Record], bool]:
    """The first records of a span, and whether it has more."""
    start_key, end_key = span
    query = RangeOp(start=start_key, end=end_key, limit=SCAN_KEYS, keys_only=keys_only)
    page = store._send(operation.list_records(RAW, query), "session")  # noqa: SLF001 -- `range` has no limit in bytes
    return page.items, page.next_request is not None


def _permitted_key_ranges(permissions: EffectivePermissions, search_span: Span) -> list[Span]:
    """The readable parts of a span, sorted by start. They may overlap."""
    grants = [grant for role in (permissions.roles or {}).values() for grant in role if grant.access != WRITE_ACCESS]
    spans = [search_span] if permissions.admin else [*permissions.read.spans(), *map(permission_span, grants)]
    return sorted((part for span in spans for part in intersect([span], search_span)), key=lambda span: span[0])


def search_page(store: MetadataStore, permissions: EffectivePermissions, query: Query) -> dict[str, Any]:
    """The next keys below `prefix`, from `start` on, that contain `text` in their name, or `in` their values.

    `next` is the following `start`, or None at the end. The first page has the `total` of keys, if it is readable.
    """
    prefix = to_key(key_field(query, "prefix"))
    search_span = prefix_span(prefix, to_key(key_field(query, "start")))
    spans = _permitted_key_ranges(permissions, search_span)
    if not spans:
        return {"entries": [], "scanned": 0, "next": None}

    text = query.get("text", "")
    spellings = _spell_as_json(text)
    is_in_values = query.get("in") == "values"
    records, has_more = _read_page(store, spans[0], keys_only=not is_in_values)
    entries = []
    scanned_count = 0
    for record in records:
        scanned_count += 1
        if not is_in_values and key_contains_text(record.key, text):
            entries.append(key_json(record.key))
        elif is_in_values and (excerpt := _find_excerpt(record.raw or b"", spellings)) is not None:
            entries.append({**key_json(record.key), "excerpt": excerpt})
        if len(entries) == MAX_MATCHES:
            break

    _, end_key = spans[0]
    cursor: bytes | None = None
    if has_more or scanned_count < len(records):
        cursor = key_bytes(records[scanned_count - 1].key) + b"\0"
    elif end_key is not None and len(spans) > 1:
        cursor = key_bytes(end_key)

    response = {"entries": entries, "scanned": scanned_count, "next": None if cursor is None else cursor.hex()}
    if has_more and not key_field(query, "start") and permissions.find_missing(read_prefix(prefix)) is None:
        response["total"] = store.count(prefix, consistency="session")
    return response
