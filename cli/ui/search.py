"""Search for a substring in key names.

The store has no index for substrings, so a search scans key names. One request scans at most SCAN_KEYS of them and
returns a cursor. The browser sends the next request, so the server keeps no state, and a search is cancelled by not
continuing it. Only ranges that the user may read are scanned. The nodes enforce the permissions in any case.
"""

from __future__ import annotations

from typing import Any

from danube_raft.client.sync.store import MetadataStore
from danube_raft.kv.permissions import EffectivePermissions, permission_span
from danube_raft.kv.spans import Span, intersect, prefix_span
from danube_raft.wire.arguments import WRITE_ACCESS
from danube_raft.wire.byte_key import key_bytes, next_key, to_key

from ..output import format_key
from .fields import Query, key_field, key_json

SCAN_KEYS = 5_000
"""The most key names that one request reads."""
MAX_MATCHES = 100
"""The most keys that one request returns."""


def key_contains_text(key: str | bytes, text: str) -> bool:
    """Whether the key, as it is displayed, contains the text. Case is ignored."""
    return text.casefold() in format_key(key_bytes(key)).casefold()


def _permitted_key_ranges(permissions: EffectivePermissions, search_span: Span) -> list[Span]:
    """The readable parts of a span, sorted by start. They may overlap."""
    grants = [grant for role in (permissions.roles or {}).values() for grant in role if grant.access != WRITE_ACCESS]
    spans = [search_span] if permissions.admin else [*permissions.read.spans(), *map(permission_span, grants)]
    return sorted((part for span in spans for part in intersect([span], search_span)), key=lambda span: span[0])


def search_page(store: MetadataStore, permissions: EffectivePermissions, query: Query) -> dict[str, Any]:
    """The next keys below `prefix` that contain `text`, from `start` on.

    `next` is the following `start`, or None at the end.
    """
    search_span = prefix_span(to_key(key_field(query, "prefix")), to_key(key_field(query, "start")))
    spans = _permitted_key_ranges(permissions, search_span)
    if not spans:
        return {"entries": [], "scanned": 0, "next": None}

    start_key, end_key = spans[0]
    if end_key == next_key(start_key):
        record = store.get(start_key)
        records = [] if record is None else [record]
    else:
        records = store.range(start_key, end_key, limit=SCAN_KEYS, keys_only=True)

    entries = []
    scanned_count = 0
    for record in records:
        scanned_count += 1
        if key_contains_text(record.key, query.get("text", "")):
            entries.append(key_json(record.key))
            if len(entries) == MAX_MATCHES:
                break

    cursor: bytes | None = None
    if scanned_count < len(records) or scanned_count == SCAN_KEYS:
        cursor = key_bytes(records[scanned_count - 1].key) + b"\0"
    elif end_key is not None and len(spans) > 1:
        cursor = key_bytes(end_key)
    return {"entries": entries, "scanned": scanned_count, "next": None if cursor is None else cursor.hex()}
