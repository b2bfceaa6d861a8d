"""Decodes the text files that users supply: configuration, keys, dumps and standard input."""

from __future__ import annotations

import json


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, and drop the byte order mark. Raises UnicodeDecodeError.

    Text without a mark is UTF-8, unless one of its first two bytes is NUL. No code page is ever assumed.
    """
    return data.decode(json.detect_encoding(data), errors)
