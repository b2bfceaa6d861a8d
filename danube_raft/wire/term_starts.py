"""The *term starts* of a log: the index, term and hash chain of the first entry of each term, and their encoding.

    index 8 | term 8 | chain 16        one row per term, oldest first, big-endian

The rows have no gaps, so they give the term of every entry from the first row to the end of the log. They outlive the
purge of their entries, like the timeline history of PostgreSQL. Two nodes can therefore compare their histories even if
their logs no longer overlap (`raft/log_comparison.py`).

The first row has `UNKNOWN_CHAIN_HASH` if the start of its term is not known. That term then starts at or before the
row's index.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from danube_raft.wire.codec import expect

MAX_TERM_STARTS = 1_024
"""Number of recent terms that a node retains and sends."""
UNKNOWN_CHAIN_HASH = bytes(16)

_TERM_START_STRUCT = struct.Struct(">QQ16s")


class TermStart(NamedTuple):
    """The first entry of a term, and the hash chain up to and including that entry."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    chain: bytes = UNKNOWN_CHAIN_HASH


def pack_term_starts(term_starts: Sequence[TermStart]) -> bytes:
    """Pack the newest `MAX_TERM_STARTS` rows."""
    return b"".join([_TERM_START_STRUCT.pack(*term_start) for term_start in term_starts[-MAX_TERM_STARTS:]])


def unpack_term_starts(packed: bytes) -> list[TermStart]:
    """Unpack at least one row. Raises `codec.Malformed`."""
    row_count, trailing_bytes = divmod(len(packed), _TERM_START_STRUCT.size)
    expect(0 < row_count <= MAX_TERM_STARTS and not trailing_bytes, "the term starts have an invalid size")
    term_starts = [TermStart(*row) for row in _TERM_START_STRUCT.iter_unpack(packed)]
    expect(
        all(earlier.index < later.index and earlier.term < later.term for earlier, later in pairwise(term_starts)),
        "the indexes and terms of the term starts must increase",
    )
    return term_starts
