"""`danube-raft txn`: run a transaction that is given as JSON on standard input.

    {"compare": [{"key": "/owner", "value": "b1"}, {"prefix": "/b2/", "empty": true}],
     "then":    [{"put": "/owner", "value": "b2"}, {"delete": "/b1"}],
     "else":    [{"get": "/owner"}]}

A condition specifies a key and the expected fields of its record. A step specifies an operation and its arguments. Both
use the names of the wire protocol (`danube_raft/wire/transactions.py`). Items are validated one at a time, so that an
error can identify the invalid item.
"""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..exit_codes import FAILED
from ..options import Settings, with_settings
from ..output import plain_key, plain_record, printable, show, shown_key, text_value
from .kv import encoded, read_stdin, typed

if TYPE_CHECKING:
    from danube_raft.client.transaction import Condition, Outcome, Step, Txn
    from danube_raft.client.value import Codec

Item = dict[str, Any]
_KEYS = ("key", "prefix", "start", "end", "put", "get", "range", "delete", "delete_prefix", "delete_range")
"""The fields of an item whose value is a key or a prefix."""


@with_settings()
def txn(
    settings: Settings,
    compare_bytes: Annotated[
        bool,
        typer.Option(
            "--compare-bytes",
            help='Compare values as stored bytes. Required to compare values with a "relation", across several keys, or in a nested txn.',
        ),
    ] = False,
) -> None:
    """Run an atomic transaction read from stdin.

    If all conditions in `compare` hold, the steps in `then` are applied. Otherwise, the steps in `else` are applied and
    the exit code is 1.

    \b
      danube-raft txn <<END
      {"compare": [{"key": "/topics/orders", "exists": true}],
       "then": [{"delete": "/topics/orders"}, {"put": "/topics/bills", "value": {"partitions": 3}}],
       "else": [{"get": "/topics/bills"}]}
      END

    \b
    Conditions (one item may combine several):
      {"key": K, "exists": true}       or false
      {"key": K, "value": V}           also version, mod_revision, create_revision, lease
      {"key": K, "version": {"<": 3}}  also >, != and =, for numbers
      {"key": K, "value": V, "relation": "!="}
      {"prefix": P, "empty": true}     no key starts with P; or false
      {"prefix": P, "version": 1}      every key that starts with P; use "start" and "end" for a range

    \b
    Steps (optional arguments in brackets):
      {"put": K, "value": V}           [lease, prev, keep_lease]
      {"delete": K}                    [prev]
      {"delete_prefix": P}             {"delete_range": START}  [end, prev]
      {"get": K}                       {"range": P}  [limit, keys_only, start, end, order, descending, revision, total, …]
      {"allocate_id": COUNTER}         [count]
      {"txn": {"then": [...]}}         a nested transaction with its own compare, then and else

    Write a key that is not valid UTF-8 as {"base64": "…"}.
    """
    what = parsed(read_stdin())
    with settings.store(raw=compare_bytes) as store:
        outcome = store.txn(what)
    _show(what, outcome, settings)
    if not outcome:
        raise typer.Exit(FAILED)


def parsed(text: bytes) -> Txn:
    """Parse a transaction from JSON. Raises typer.BadParameter, which identifies the invalid item."""
    try:
        given = typed(text)
    except (ValueError, RecursionError) as error:
        raise typer.BadParameter(f"stdin is not valid JSON: {error}") from None
    return _txn(given, "on stdin")


def _txn(given: Any, where: str) -> Txn:
    from danube_raft.client.transaction import Txn

    if not isinstance(given, dict) or not given.keys() <= {"compare", "then", "else"}:
        raise typer.BadParameter(f'expected one object with "compare", "then" and "else" {where}')
    conditions: list[Condition] = []
    for found in _items(given, "compare", _conditions):
        conditions += found
    return Txn(tuple(conditions), tuple(_items(given, "then", _step)), tuple(_items(given, "else", _step)))


def _items(given: Item, name: str, read: Callable[[Item], Any]) -> list[Any]:
    """Read the items of one list."""
    from danube_raft.errors import Rejected

    items = given.get(name, [])
    if not isinstance(items, list):
        raise typer.BadParameter(f"{name} must be a list")
    found = []
    for number, item in enumerate(items):
        if not isinstance(item, dict):
            raise typer.BadParameter(f"{name}[{number}] must be an object")
        try:
            found.append(read({**item, **{each: _key(item[each]) for each in _KEYS if each in item}}))
        except (typer.BadParameter, Rejected) as error:
            raise typer.BadParameter(f"{name}[{number}]: {error.message}") from None
    return found


def _key(given: Any) -> Any:
    """Decode a key in the base64 form of `plain_key`. Other values are left for the wire validation to check."""
    from danube_raft.wire.byte_key import to_key

    if not isinstance(given, dict) or given.keys() != {"base64"}:
        return given
    try:
        return to_key(base64.b64decode(given["base64"], validate=True))
    except (TypeError, ValueError):
        raise typer.BadParameter("a key is not valid base64") from None


def _conditions(item: Item) -> list[Condition]:
    """The conditions of one item, one for each field."""
    from danube_raft.client.transaction import Condition
    from danube_raft.client.value import RAW
    from danube_raft.wire import arguments, transactions
    from danube_raft.wire.byte_key import prefix_end

    target = next((name for name in ("prefix", "start") if name in item), "key")
    expected = {
        name: value
        for name, value in item.items()
        if name not in (target, "relation", "end" if target == "start" else target)
    }
    known = transactions.FIELDS.keys() - {transactions.EXISTS if target != "key" else transactions.EMPTY}
    if target == "start":
        known.remove(transactions.EMPTY)
    if target not in item or not expected or not expected.keys() <= known:
        raise typer.BadParameter(
            'expected {"prefix": P, "empty": true}, or {"key": K} with any of '
            + ", ".join(name for name in transactions.FIELDS if name != transactions.EMPTY)
        )
    key, end = item[target], None
    if target == "start":
        end = "" if item.get("end") is None else item["end"]
    elif target == "prefix":
        arguments.check_prefix("the prefix", key)
        end = prefix_end(key) or ""
    found = []
    for field, value in expected.items():
        relation = item.get("relation", transactions.EQUAL)
        if field == "value":
            value = encoded(value)
        elif isinstance(value, dict) and len(value) == 1:
            ((relation, value),) = value.items()
        found.append(Condition(field, key, value, relation, None if field == transactions.EMPTY else end))
    transactions.conditions("this condition", tuple([condition.encoded(RAW) for condition in found]))
    return found


def _step(item: Item) -> Step[Any]:
    """Parse one step. The field that is named after the operation holds its first argument."""
    from danube_raft.client.transaction import Nested, Step
    from danube_raft.client.value import RAW
    from danube_raft.wire import transactions

    if item.keys() == {transactions.TXN}:
        return Nested(_txn(item[transactions.TXN], f"in {transactions.TXN}"))
    name = next((name for name in transactions.STEPS if name in item), None)
    if name is None:
        raise typer.BadParameter(f"expected a step: one of {', '.join((*transactions.STEPS, transactions.TXN))}")
    _, *declared = transactions.STEPS[name].arguments
    others = {key: value for key, value in item.items() if key != name}
    unknown = others.keys() - {argument.name for argument in declared}
    if unknown:
        takes = ", ".join(sorted(argument.name for argument in declared)) or "no other arguments"
        raise typer.BadParameter(f"{name} does not accept {', '.join(sorted(unknown))}: it takes {takes}")
    if name == "put":
        if "value" not in others and not others.get("keep_value"):
            raise typer.BadParameter("put needs a value")
        others["value"] = encoded(others["value"]) if "value" in others else b""
    step: Step[Any] = Step(
        name, (item[name], *[others.get(argument.name, argument.default) for argument in declared]), _returned
    )
    transactions.steps("this step", (step.encoded(RAW),))
    return step


def _returned(result: tuple[Any, ...], codec: Codec) -> tuple[Any, ...]:
    """Return the wire result of a step, with its records decoded."""
    from danube_raft.client.record import Record

    def decoded(value: Any) -> Any:
        if not isinstance(value, tuple):
            return value
        is_record = len(value) > 0 and isinstance(value[0], (str, bytes))
        return Record.of(value, codec) if is_record else tuple(map(decoded, value))

    return tuple(map(decoded, result))


def _show(what: Txn, outcome: Outcome, settings: Settings) -> None:
    """Print whether the conditions held, and what each step returned."""
    shown, rows = _outcome(what, outcome)
    held = "the conditions held" if outcome else "the conditions did not hold"
    lines = ["\t".join(printable(cell) for cell in row if cell) for row in rows]
    show(settings.format(), shown, ("STEP", "KEY", "RESULT"), rows, [held, *lines])


def _outcome(what: Txn, outcome: Outcome) -> tuple[Item, list[tuple[str, str, str]]]:
    """Format an outcome as JSON, and as table rows of step, key and result."""
    results: list[Item] = []
    rows: list[tuple[str, str, str]] = []
    for step, result in zip(what.steps if outcome else what.others, outcome.results, strict=True):
        if isinstance(result, tuple):
            key = step.arguments[0]
            plain, found = _result(step.name, key if isinstance(key, str) else shown_key(key), result)
            results.append({step.name: plain_key(key), **plain})
            rows += [(step.name, *line) for line in found]
        else:
            inner, found_rows = _outcome(step.txn, result)  # type: ignore[attr-defined]  # only a Nested returns an Outcome
            results.append({step.name: inner})
            rows += [(step.name, "", "held" if result else "did not hold"), *found_rows]
    return {"held": outcome.held, "results": results}, rows


def _result(name: str, key: str, result: tuple[Any, ...]) -> tuple[Item, list[tuple[str, str]]]:
    """Format the result of a step as JSON, and as pairs of key and text."""
    first, *others = result
    if name == "put":
        version, previous = others
        plain = {"revision": first, "version": version}
        if previous is not None:
            plain["previous"] = plain_record(previous)
        return plain, [(key, f"version {version}")]
    if name == "get":
        text = "absent" if first is None else text_value(first.raw)
        return {"record": None if first is None else plain_record(first)}, [(key, text)]
    if name == "range":
        plain = {"records": list(map(plain_record, first)), "more": others[0]}
        if others[1:]:
            plain["total"] = others[1]
        return plain, [(shown_key(record.key), text_value(record.raw)) for record in first]
    if name == "allocate_id":
        return {"first": first}, [(key, str(first))]
    plain = {"removed": first}
    if others and others[0] is not None:
        previous = others[0]
        plain["previous"] = list(map(plain_record, previous)) if isinstance(previous, tuple) else plain_record(previous)
    return plain, [(key, f"{first} removed")]
