"""How a very large `delete_prefix` is taken apart.

A prefix with millions of keys is deleted in *pieces*, each in a transaction of its own, so that other writes get in between
(`node/kv_server/deletes.py`). Each piece covers the next keys in order by longer prefixes, each as short as the size of the piece allows:

    /many/ with a million keys of eight digits, in pieces of 10,000:   /many/0000, then /many/0001, …
"""

from __future__ import annotations

from collections.abc import Sequence

from danube_raft.kv.history import History
from danube_raft.kv.record import CREATE_REVISION
from danube_raft.kv.reserved import Reserved
from danube_raft.wire.byte_key import AnyKey, below, next_key, prefix_end
from danube_raft.wire.limits import MAX_STEPS
from danube_raft.wire.transactions import Step

Condition = tuple[str, AnyKey, int]


def deleted_count(history: History, reserved: Reserved, steps: Sequence[Step]) -> int:
    """How many keys the steps of a transaction delete at most, without those that they name one by one."""
    count = 0
    for name, *arguments in steps:
        if name == "delete_prefix":
            count += reserved.other_count(history, *below(arguments[0]))
        elif name == "delete_range":
            count += reserved.other_count(history, arguments[0], arguments[1] if arguments[1:] else None)
        elif name == "txn":
            count += max([deleted_count(history, reserved, branch) for branch in arguments[1:]])
    return count


def next_piece(
    history: History, reserved: Reserved, prefix: AnyKey, max_keys: int
) -> tuple[Condition, tuple[Step, ...]]:
    """The condition and the steps of a transaction that deletes the first keys below `prefix`. There must be some.

    The condition is that the last one of them is still the key that it is now. If it was deleted meanwhile, the whole prefix may have been,
    and what is below it now is new. (The first one may be deleted all the time, by the consumer of a queue.)
    """
    above = prefix_end(prefix)

    def first_from(start: AnyKey) -> AnyKey | None:
        """The first key from `start` on that this deletes."""
        return next((key for key in history.keys(start, above) if not reserved.covers(history, key)), None)

    key = last = first_from(prefix)
    steps: list[Step] = []
    left = max_keys
    while key is not None and left > 0 and len(steps) < MAX_STEPS:
        part = _shortest(history, reserved, key, len(prefix) + 1, left)
        if part is None:
            steps.append(("delete", key))
            left -= 1
            last = key
            key = first_from(next_key(key))
        else:
            steps.append(("delete_prefix", part))
            end = prefix_end(part)
            left -= reserved.other_count(history, part, end)
            last = next(key for key in history.keys(part, end, True) if not reserved.covers(history, key))
            key = None if end is None else first_from(end)
    assert last is not None, "there are some keys"
    return ("create_revision", last, history.records[last][CREATE_REVISION]), tuple(steps)


def _shortest(history: History, reserved: Reserved, key: AnyKey, shortest: int, max_keys: int) -> str | None:
    """The shortest beginning of `key`, with `shortest` characters or more, that covers at most `max_keys` keys. None: even the whole
    key covers more, or it is no string."""

    def fits(prefix: str) -> bool:
        return reserved.other_count(history, *below(prefix)) <= max_keys

    if not isinstance(key, str) or len(key) < shortest or not fits(key):
        return None
    longest = len(key)
    while shortest < longest:
        middle = (shortest + longest) // 2
        if fits(key[:middle]):
            longest = middle
        else:
            shortest = middle + 1
    return key[:longest]
