"""Detects an edit of a record's value that the application cannot reach any more.

Each access to `record.value` decodes a new copy, so no edit shows to another reader. After `record.value["n"] = 6`,
the next access would therefore return the old value, which the application would write back. That access raises
TypeError instead, because the record remembers its latest copies, and finds one that is edited and has no other
reference. A copy in a variable belongs to the application, which may edit it freely.

The copies are the codec's own objects. Read-only subclasses of dict and list would reject the edit itself, but also
every read-modify-write and libraries such as PyYAML, and they could not cover custom codecs. As with pandas' chained
assignment, reference counts only decide whether to raise an error, and never which value is returned.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final

IMMUTABLE_TYPES: Final = frozenset([str, bytes, int, float, bool, type(None)])
MAX_COPIES: Final = 3
"""The edited copy need not be the latest, as in `record.value["ids"].append(record.value["next"])`."""
LOST_EDIT_MESSAGE: Final = (
    "each access to `value` returns a new copy, and an edit of an earlier copy is lost. Assign the copy to a variable, "
    "edit it, and write that variable: value = record.value; value[name] = 6; store.put(record.key, value). To discard "
    "an edit deliberately, edit copy.deepcopy(record.value)"
)


def _count_references(copies: tuple[Any, ...], index: int) -> int:
    return sys.getrefcount(copies[index])


_OWN_REFERENCE_COUNT: Final = _count_references(([],), 0)


def add_copy(copies: tuple[Any, ...], new_copy: Any, decode: Callable[[], Any]) -> tuple[Any, ...] | None:
    """Return the copies to remember, or None if an edit is lost. `decode` returns one more copy."""
    edited_indexes = [index for index in range(len(copies)) if _is_edited(copies[index], new_copy, decode)]
    if any(_count_references(copies, index) <= _OWN_REFERENCE_COUNT for index in edited_indexes):
        return None
    unedited_copies = [copy for index, copy in enumerate(copies) if index not in edited_indexes]
    return (*unedited_copies, new_copy)[-MAX_COPIES:]


def _is_edited(copy: Any, new_copy: Any, decode: Callable[[], Any]) -> bool:
    try:
        # Two unedited copies differ too if their class does not define equality.
        return bool(copy != new_copy and new_copy == decode())
    except Exception:  # noqa: BLE001 -- a codec's objects may reject a comparison, as NumPy's arrays do
        return False
