"""Rejects a write of a record's value that lacks an edit which the application has made to that value.

Each access to `record.value` decodes a new copy, so no edit shows to another reader. After `record.value["n"] = 6`,
the next access therefore returns the old value, which the application would write back. To detect that, a record
remembers its latest copies. If one is edited and has no other reference, the next copy is *suspect*. Writing a suspect
copy raises TypeError, unless it was edited too. Reading never raises, because the application may have used the edit.

The copies are the codec's own objects. Read-only subclasses of dict and list would reject the edit itself, but also
every read-modify-write and libraries such as PyYAML, and they could not cover custom codecs. As with pandas' chained
assignment, reference counts only decide whether to raise an error, and never which value is returned.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from danube_raft.client.value import Codec

IMMUTABLE_TYPES: Final = frozenset([str, bytes, int, float, bool, type(None)])
MAX_COPIES: Final = 3
"""The edited copy need not be the latest, as in `record.value["ids"].append(record.value["next"])`."""
MAX_SUSPECT_COPIES: Final = 16

_suspect_copies: deque[tuple[Any, Callable[[], Any]]] = deque(maxlen=MAX_SUSPECT_COPIES)
"""The latest suspect copies of all records, each with the function that decodes another copy."""


def _count_references(copies: tuple[Any, ...], index: int) -> int:
    return sys.getrefcount(copies[index])


_OWN_REFERENCE_COUNT: Final = _count_references(([],), 0)


def add_copy(copies: tuple[Any, ...], new_copy: Any, decode: Callable[[], Any]) -> tuple[Any, ...]:
    """Return the copies to remember, and note whether the new one is suspect. `decode` returns one more copy."""
    edited_indexes = [index for index in range(len(copies)) if _is_edited(copies[index], new_copy, decode)]
    for index in edited_indexes:
        if _count_references(copies, index) <= _OWN_REFERENCE_COUNT:
            _suspect_copies.append((new_copy, decode))
            # The edit stays lost, so every later copy is suspect too.
            return (copies[index],)
    unedited_copies = [copy for index, copy in enumerate(copies) if index not in edited_indexes]
    return (*unedited_copies, new_copy)[-MAX_COPIES:]


def _is_edited(copy: Any, new_copy: Any, decode: Callable[[], Any]) -> bool:
    try:
        # Two unedited copies differ too if their class does not define equality.
        return bool(copy != new_copy and new_copy == decode())
    except Exception:  # noqa: BLE001 -- a codec's objects may reject a comparison, as NumPy's arrays do
        return False


def encode_new_value(codec: Codec, value: Any) -> bytes:
    """Encode the value of a write. Raises TypeError for a suspect copy that has no edit of its own."""
    if _suspect_copies:
        # Another thread may append to the deque.
        for copy, decode in tuple(_suspect_copies):
            if copy is value and value == decode():
                raise TypeError(
                    "cannot write `record.value`: each access returns a new copy, and this one lacks the edit of an "
                    "earlier copy. Write value = record.value; value[name] = 6; store.put(record.key, value). To write "
                    "the unedited value, pass copy.copy(record.value)"
                )
    return codec.encode(value)
