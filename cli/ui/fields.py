"""The fields of the web UI's requests and responses.

- Keys and values are arbitrary bytes. A key is sent as `text` for display, and as `id`, its hexadecimal digits, for
  later requests.
- A value is sent as text or in base64. Both forms are lossless.
- Lease IDs are strings, because JavaScript would round them.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from typing import Any

from danube_raft.client.record import Record
from danube_raft.errors import InvalidArgument
from danube_raft.wire.byte_key import key_bytes

from ..output import format_key

Query = Mapping[str, str]

_CONTROL_BYTE_PATTERN = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Control characters other than whitespace and ESC. They reveal binary formats that are also valid UTF-8."""


def key_field(query: Query, name: str) -> bytes:
    """The key in the field `NAME_id`, or else the typed text in the field `NAME`."""
    try:
        return bytes.fromhex(query[f"{name}_id"]) if f"{name}_id" in query else query.get(name, "").encode()
    except ValueError:
        raise InvalidArgument(f"{name} is not valid text or a valid id") from None


def parse_number(text: str) -> int:
    """The number in a field, or 0 if the field holds none."""
    return int(text) if text.isascii() and text.isdigit() and len(text) < 19 else 0


def key_json(key: str | bytes) -> dict[str, str]:
    """A key's id and display text."""
    return {"id": key_bytes(key).hex(), "text": format_key(key_bytes(key))}


def value_json(raw: bytes | None, max_characters: int | None = None) -> dict[str, Any]:
    """A value as text, or in base64 if it is binary, cut to `max_characters` characters."""
    raw = raw or b""
    encoding = "text"
    try:
        text = None if _CONTROL_BYTE_PATTERN.search(raw) else raw.decode()
    except UnicodeDecodeError:
        text = None
    if text is None:
        encoding = "base64"
        text = base64.b64encode(raw[:max_characters]).decode()

    return {
        "text": text[:max_characters],
        "encoding": encoding,
        "bytes": len(raw),
        "is_cut": max_characters is not None and len(text) > max_characters,
    }


def record_json(record: Record, max_characters: int | None) -> dict[str, Any]:
    """A record, with its value cut to `max_characters` characters."""
    numeric_fields = {
        name: getattr(record, name) for name in ("create_revision", "mod_revision", "version", "created_at_ms")
    }
    return {
        "key": key_json(record.key),
        "value": value_json(record.raw, max_characters),
        "lease": str(record.lease or ""),
        **numeric_fields,
    }
