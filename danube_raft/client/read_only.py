"""Read-only JSON objects and arrays, which `Record.value` returns.

They are subclasses of dict and list, so that code which reads them keeps working. Deep copies and pickles are plain at
every depth. Code that bypasses a subclass's methods, as `heapq` and `dict.clear(value)` do, is not stopped.

The JSON parser builds only plain lists, and converting all of them would double the time of a large value. Each level
is therefore converted when it is first read: a *lazy* container makes its direct children read-only, and then becomes
an instance of its base class, whose reads run at native speed. Threads may do so concurrently, because a child is only
replaced with an equal one.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, Final, NoReturn


def _reject_edit(*_args: Any, **_kwargs: Any) -> NoReturn:
    raise TypeError(
        "cannot edit a record's value, because it is read-only. Edit a copy: value = record.decode(); "
        "value[name] = 6; store.put(record.key, value). To make that atomic, use store.update(record.key, function)"
    )


class ReadOnlyDict(dict[str, Any]):
    """A JSON object that rejects edits."""

    __slots__ = ()
    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _reject_edit

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())


class ReadOnlyList(list[Any]):
    """A JSON array that rejects edits."""

    __slots__ = ()
    __setitem__ = __delitem__ = __iadd__ = __imul__ = _reject_edit
    append = clear = extend = insert = pop = remove = reverse = sort = _reject_edit

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (), None, iter(self)


def _read_dict(method: Callable[..., Any]) -> Callable[..., Any]:
    def convert_and_read(self: Any, *args: Any) -> Any:
        for name, child in dict.items(self):
            if type(child) in READ_ONLY_TYPES:
                dict.__setitem__(self, name, READ_ONLY_TYPES[type(child)](child))
        self.__class__ = ReadOnlyDict
        return method(self, *args)

    return convert_and_read


def _read_list(method: Callable[..., Any]) -> Callable[..., Any]:
    def convert_and_read(self: Any, *args: Any) -> Any:
        for index, child in enumerate(list.__iter__(self)):
            if type(child) in READ_ONLY_TYPES:
                list.__setitem__(self, index, READ_ONLY_TYPES[type(child)](child))
        self.__class__ = ReadOnlyList
        return method(self, *args)

    return convert_and_read


class _LazyDict(ReadOnlyDict):
    __slots__ = ()
    items = _read_dict(dict.items)
    values = _read_dict(dict.values)
    # With its own `__iter__`, a dict is copied through `__getitem__`, as in `{**value}`, `copy` and `|`.
    __iter__ = _read_dict(dict.__iter__)

    def __getitem__(self, name: str) -> Any:
        """Convert only this child, because most readers need only a few members of an object."""
        child = dict.__getitem__(self, name)
        if type(child) in READ_ONLY_TYPES:
            child = READ_ONLY_TYPES[type(child)](child)
            dict.__setitem__(self, name, child)
        return child

    def get(self, name: str, default: Any = None, /) -> Any:
        return self[name] if name in self else default  # noqa: SIM401 -- this is `get`


class _LazyList(ReadOnlyList):
    __slots__ = ()
    __getitem__ = _read_list(list.__getitem__)
    __iter__ = _read_list(list.__iter__)
    __reversed__ = _read_list(list.__reversed__)
    # A concatenation reads both lists directly. Python first calls `__radd__` of a lazy list on the right.
    __add__ = _read_list(operator.add)
    __radd__ = _read_list(lambda _self, _other: NotImplemented)
    __mul__ = __rmul__ = _read_list(list.__mul__)
    copy = _read_list(list.copy)


READ_ONLY_TYPES: Final[dict[type, Callable[[Any], Any]]] = {dict: _LazyDict, list: _LazyList}
"""Converts each mutable type of a decoded JSON value."""
