"""Reads from a TLS ClientHello (RFC 8446, section 4.1.2) whether a session ticket would be wasted.

OpenSSL 3.0 sends a ticket to every client, and decodes the client's certificate again to build it. etcd's Go client
never resumes a session. Only OpenSSL validates the hello.
"""

from __future__ import annotations

_RECORD_HEADER_BYTES = 5
_SESSION_ID_OFFSET = 43
_PSK_KEY_EXCHANGE_MODES = b"\x00\x2d"


def may_resume(data: bytes) -> bool:
    """False if the first record holds a complete hello without the extension that TLS 1.3 requires for resumption."""
    record = data[: _skip_vector(data, _RECORD_HEADER_BYTES - 2, 2)]
    offset = _SESSION_ID_OFFSET
    for length_bytes in (1, 2, 1):  # The session ID, the cipher suites and the compression methods.
        offset = _skip_vector(record, offset, length_bytes)

    end = _skip_vector(record, offset, 2)
    if end > len(record):
        return True
    offset += 2
    while offset < end:
        if record.startswith(_PSK_KEY_EXCHANGE_MODES, offset):
            return True
        offset = _skip_vector(record, offset + 2, 2)
    return False


def _skip_vector(data: bytes, offset: int, length_bytes: int) -> int:
    return offset + length_bytes + int.from_bytes(data[offset : offset + length_bytes])
