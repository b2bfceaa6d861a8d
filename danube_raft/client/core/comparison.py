"""Writes that depend on a value: compare_and_swap and transactions. No I/O.

The nodes compare values as bytes, and other programs may write equal JSON with other bytes. So if a comparison fails, the client
looks at what is stored and compares the values itself. If they are equal, it repeats the write and expects the stored bytes. Each
attempt is atomic, and only the last one has an effect.

A `RequestSequence` yields its requests one after the other. For each it gets the result, and the revision at which it was applied. A read of
that revision raises Compacted in the plan if the nodes have dropped it meanwhile: then the plan begins again.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, TypeVar

from danube_raft.client.core import operation
from danube_raft.client.core.operation import Range, Request
from danube_raft.client.record import Swapped
from danube_raft.client.transaction import Condition, Nested, Outcome, Txn
from danube_raft.client.value import Codec, are_equal, stores_json
from danube_raft.errors import Compacted, InvalidArgument, Timeout
from danube_raft.wire.client import check_call
from danube_raft.wire.transactions import EMPTY, EXISTS, RELATIONS

T = TypeVar("T")
RequestSequence = Generator[Request[Any], tuple[Any, int], T]

ROUNDS = 10
"""How often `_in_rounds` tries to be faster than those who change the same records."""


def contended(timeout_ms: int) -> Timeout:
    """The error of a plan that has not finished by its deadline."""
    return Timeout(f"others changed the same keys for {timeout_ms} ms; nothing was written")


def compare_and_swap(
    codec: Codec, key: str | bytes, expected: Any, new: Any, ttl_ms: int | None
) -> RequestSequence[Swapped]:
    """Store `new` if the key is as expected."""
    request = operation.compare_and_swap(codec, key, expected, new, ttl_ms)
    while True:
        swapped: Swapped
        swapped, revision = yield request
        if not swapped and swapped.current is None and swapped.version:
            # The first answer was lost, and the record was too large to be kept for the second.
            try:
                record, _ = yield operation.get(codec, key, revision)
            except Compacted:
                continue
            swapped = swapped._replace(current=record)
        wanted = request.args[1]
        if swapped or swapped.current is None or type(wanted) is not bytes:
            return swapped
        stored = swapped.current.raw
        assert stored is not None, "only listings leave values out"
        if not are_equal(codec, wanted, stored):
            return swapped
        request = request._replace(args=(key, stored, *request.args[2:]))


def transact(codec: Codec, what: Txn) -> RequestSequence[Outcome]:
    """Do one branch of a transaction."""
    request = operation.txn(codec, what)
    if not stores_json(codec):
        return (yield from _at_once(request))
    _check_comparable(what)
    conditions = tuple(
        [
            each._replace(expected=wire[-1])
            for each, wire in zip(what.conditions, request.args[0], strict=True)
        ]
    )
    if all(each.field != "value" for each in conditions):
        return (yield from _at_once(request))
    if any(step.name not in ("get", "range") for step in what.others):
        # The nodes must not take the other branch only because of another spelling.
        check_call(request.op, request.args)
        return (yield from _in_rounds(codec, what, conditions))
    while True:
        outcome = yield from _at_once(request)
        if outcome:
            return outcome
        try:
            held, conditions = yield from _look(codec, conditions, outcome.revision)
        except Compacted:
            continue
        if not held:
            return outcome
        request = operation.txn(codec, what._replace(conditions=conditions))


def _check_comparable(what: Txn, *, is_nested: bool = False) -> None:
    """Raise InvalidArgument if the nodes would compare values in another way than this program."""
    for condition in what.conditions:
        if condition.field == "value" and (is_nested or not condition.is_simple):
            raise InvalidArgument(
                "equal JSON can have different bytes, so only has(value=…) compares it, and not in a transaction in another: for the rest, "
                "open the store with raw=True, or use `txn --compare-bytes`"
            )
    for step in (*what.steps, *what.others):
        if isinstance(step, Nested):
            _check_comparable(step.txn, is_nested=True)


def _at_once(request: Request[Outcome]) -> RequestSequence[Outcome]:
    outcome: Outcome
    outcome, outcome.revision = yield request
    return outcome


def _in_rounds(codec: Codec, what: Txn, conditions: tuple[Condition, ...]) -> RequestSequence[Outcome]:
    """Expect that the conditions hold. If not, look which branch is to be taken, and take it if nothing has changed meanwhile."""
    held, reasons = True, conditions
    for _ in range(ROUNDS):
        chosen = Txn(reasons, what.steps if held else what.others)
        result, revision = yield Request("txn", chosen.arguments(codec), tuple)
        if result[0]:
            outcome = what.outcome((held, result[1]), codec)
            outcome.revision = revision
            return outcome
        held, reasons = yield from _look(codec, conditions, None)
    # Somebody changes the records all the time. Then let the nodes decide: they compare bytes, but always come to an end.
    return (yield from _at_once(operation.txn(codec, what)))


def _look(
    codec: Codec, conditions: tuple[Condition, ...], revision: int | None
) -> RequestSequence[tuple[bool, tuple[Condition, ...]]]:
    """Whether all conditions hold, and why: the nodes can check the reasons, which compare no values but the stored bytes."""
    reasons = []
    for condition in conditions:
        held, reason = yield from _look_at(codec, condition, revision)
        if not held:
            return False, (reason,)
        reasons.append(reason)
    return True, tuple(reasons)


def _look_at(
    codec: Codec, condition: Condition, revision: int | None
) -> RequestSequence[tuple[bool, Condition]]:
    field, key, expected, *_ = condition
    if not condition.is_simple:
        return (yield from _look_at_all(codec, condition, revision))
    if field == EMPTY:
        page, _ = yield operation.records(codec, Range(key, 1, revision=revision, keys_only=True))
        is_empty = not page.items
        return is_empty == expected, Condition(EMPTY, key, is_empty)
    record, _ = yield operation.get(codec, key, revision)
    if field == EXISTS:
        return (record is not None) == expected, Condition(EXISTS, key, record is not None)
    if field != "value":
        number = 0 if record is None else getattr(record, field)
        return number == expected, Condition(field, key, number)
    if record is not None and are_equal(codec, expected, record.raw):
        return True, Condition(field, key, record.raw)
    # The revision is shorter than the value.
    return False, Condition("mod_revision", key, 0 if record is None else record.mod_revision)


def _look_at_all(
    codec: Codec, condition: Condition, revision: int | None
) -> RequestSequence[tuple[bool, Condition]]:
    """The same for a condition with a relation or an end."""
    field, key, expected, relation, end = condition
    if end is None:
        record, _ = yield operation.get(codec, key, revision)
        records = [] if record is None else [record]
    else:
        page, _ = yield operation.records(
            codec, Range("", start=key, end=end or None, revision=revision, keys_only=True)
        )
        records = page.items
    for record in records:
        number = getattr(record, field)
        if not RELATIONS[relation](number, expected):
            return False, Condition(field, record.key, number)
    if not records and not RELATIONS[relation](0, expected):
        return False, Condition("create_revision", key, 0, end=end)
    return True, condition
