"""Records and events, as they appear in results and watch frames.

Both are plain tuples, because a node stores millions of records and a page returns thousands (`kv/gc_tuning.py`). Index
them with the constants of this module, as in `record[MOD_REVISION]`: mypy infers the type of each field.
"""

from __future__ import annotations

from typing import Final, TypeAlias

WireRecord: TypeAlias = tuple[str | bytes, bytes | None, int, int, int, int, int]
"""One version of a key. The value is nil in a tombstone, and if only keys were requested."""

KEY: Final = 0
VALUE: Final = 1
CREATE_REVISION: Final = 2
MOD_REVISION: Final = 3
VERSION: Final = 4
LEASE: Final = 5
CREATED_AT_MS: Final = 6

RECORD_FIELDS: Final = {
    "key": KEY,
    "value": VALUE,
    "version": VERSION,
    "mod_revision": MOD_REVISION,
    "create_revision": CREATE_REVISION,
    "lease": LEASE,
}
"""The index of each field that conditions and sort targets can name."""

WireEvent: TypeAlias = tuple[int, WireRecord, WireRecord | None]
"""A change of one key. The record of a delete has no value, and the delete's revision as its mod_revision."""

EVENT_KIND: Final = 0
"""`client.PUT_EVENT` or `client.DELETE_EVENT`."""
EVENT_RECORD: Final = 1
EVENT_PREVIOUS: Final = 2
