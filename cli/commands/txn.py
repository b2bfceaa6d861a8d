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
import re
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from danube_raft.errors import Rejected

from ..exit_codes import FAILED
from ..json_text import RepeatedNameError, dump_json
from ..options import Settings, read_stdin, with_settings
from ..output import escape_controls, format_key, format_value, key_to_json, record_to_json, show
from .kv import encode_json, parse_user_json

if TYPE_CHECKING:
    from danube_raft.client.transaction import Condition, Outcome, Step, Txn
    from danube_raft.client.value import Codec
    from danube_raft.wire.codec import WireArray

JsonObject = dict[str, Any]
_KEY_FIELDS = ("key", "prefix", "start", "end", "put", "get", "range", "delete", "delete_prefix", "delete_range")
"""The fields of an item whose value is a key or a prefix."""
_OPERATOR_PATTERN = re.compile(r"[<>=!]{1,3}|\$(eq|ne|[lg]te?)")
"""The relations, and the spellings of other languages."""


class _StepOutput(NamedTuple):
    """The result of one step, formatted for printing."""

    key: str | bytes
    fields: JsonObject
    """The result as JSON."""
    rows: list[tuple[str, str]]
    """The result as pairs of key and text."""


@with_settings()
def txn(
    settings: Settings,
    compare_bytes: Annotated[
        bool,
        typer.Option(
            "--compare-bytes",
            help='Compare values as stored bytes. Required to compare values with a "relation", across several keys, '
            "or in a nested txn.",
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
      {"get": K}                       {"range": P}  [limit, keys_only, start, end, order, descending,
                                                      revision, total, …]
      {"allocate_id": COUNTER}         [count]
      {"txn": {"then": [...]}}         a nested transaction with its own compare, then and else

    A put on a key that has a lease or TTL needs "lease", or "keep_lease": true or false.

    Write a key that is not valid UTF-8 as {"base64": "…"}.
    """
    transaction = parse_txn(read_stdin())
    with settings.store(raw=compare_bytes) as store:
        outcome = store.txn(transaction)
    fields, rows = _format_outcome(transaction, outcome)
    headline = "the conditions held" if outcome else "the conditions did not hold"
    lines = ["\t".join(escape_controls(cell) for cell in row if cell) for row in rows]
    show(settings.format(), fields, ("STEP", "KEY", "RESULT"), rows, [headline, *lines])
    if not outcome:
        raise typer.Exit(FAILED)


def parse_txn(text: bytes) -> Txn:
    """Parse a transaction from JSON. Raises typer.BadParameter, which identifies the invalid item."""
    try:
        document = parse_user_json(text)
    except RepeatedNameError as error:
        raise typer.BadParameter(f"on stdin, {error}: use each name once, and merge lists of the same name") from None
    except (ValueError, RecursionError) as error:
        raise typer.BadParameter(f"stdin is not valid JSON: {error}") from None
    return _build_txn(document, "on stdin")


def _build_txn(document: Any, location: str) -> Txn:
    from danube_raft.client.transaction import Txn

    if not isinstance(document, dict) or not document.keys() <= {"compare", "then", "else"}:
        raise typer.BadParameter(f'expected one object with "compare", "then" and "else" {location}')
    conditions = tuple(chain.from_iterable(_parse_items(document, "compare", _parse_conditions)))
    return Txn(conditions, _parse_items(document, "then", _parse_step), _parse_items(document, "else", _parse_step))


def _parse_items(document: JsonObject, list_name: str, parse_item: Callable[[JsonObject], Any]) -> tuple[Any, ...]:
    """Read the items of one list."""
    items = document.get(list_name, [])
    if not isinstance(items, list):
        raise typer.BadParameter(f"{list_name} must be a list")

    parsed_items = []
    for index, item in enumerate(items):
        if not isinstance(item, dict):
            raise typer.BadParameter(f"{list_name}[{index}] must be an object")
        try:
            decoded_keys = {field: _decode_key(item[field]) for field in _KEY_FIELDS if field in item}
            parsed_items.append(parse_item({**item, **decoded_keys}))
        except (typer.BadParameter, Rejected) as error:
            raise typer.BadParameter(f"{list_name}[{index}]: {error.message}") from None
    return tuple(parsed_items)


def _decode_key(value: Any) -> Any:
    """Decode a key in the base64 form of `key_to_json`. Other values are left for the wire validation to check."""
    from danube_raft.wire.byte_key import to_key

    if not isinstance(value, dict) or value.keys() != {"base64"}:
        return value
    try:
        return to_key(base64.b64decode(value["base64"], validate=True))
    except (TypeError, ValueError):
        raise typer.BadParameter("a key is not valid base64") from None


def _parse_conditions(item: JsonObject) -> list[Condition]:
    """The conditions of one item, one for each field."""
    from danube_raft.client.transaction import Condition
    from danube_raft.client.value import RAW
    from danube_raft.wire import arguments, transactions
    from danube_raft.wire.byte_key import prefix_end

    key_field = next((name for name in ("prefix", "start") if name in item), "key")
    selectors = {key_field, "relation", "end"} if key_field == "start" else {key_field, "relation"}
    expected_fields = {name: value for name, value in item.items() if name not in selectors}
    known_fields = transactions.FIELDS.keys() - {transactions.EXISTS if key_field != "key" else transactions.EMPTY}
    if key_field == "start":
        known_fields.remove(transactions.EMPTY)
    if key_field not in item or not expected_fields or not expected_fields.keys() <= known_fields:
        raise typer.BadParameter(
            'expected {"prefix": P, "empty": true}, or {"key": K} with any of '
            + ", ".join(name for name in transactions.FIELDS if name != transactions.EMPTY)
        )

    key = item[key_field]
    end = None
    if key_field == "start":
        end = "" if item.get("end") is None else item["end"]
    elif key_field == "prefix":
        arguments.check_prefix("the prefix", key)
        end = prefix_end(key) or ""

    conditions = []
    for field, value in expected_fields.items():
        relation = item.get("relation", transactions.EQUAL)
        if field == "value":
            if "relation" not in item:
                _reject_operator_in_value(value)
            value = encode_json(value)
        elif isinstance(value, dict) and len(value) == 1:
            ((relation, value),) = value.items()
        conditions.append(Condition(field, key, value, relation, None if field == transactions.EMPTY else end))
    transactions.check_conditions("this condition", tuple([condition.to_wire(RAW) for condition in conditions]))
    return conditions


def _reject_operator_in_value(value: Any) -> None:
    """A value may be any object, so the form `{"!=": 99}` of the numeric fields would be compared as a literal."""
    from danube_raft.wire.transactions import RELATIONS

    if not isinstance(value, dict) or not value:
        return
    if value.keys() == {"relation", "value"} and _OPERATOR_PATTERN.fullmatch(str(value["relation"])):
        operator, operand = value["relation"], value["value"]
    elif all(map(_OPERATOR_PATTERN.fullmatch, value)):
        operator, operand = next(iter(value.items()))
    else:
        return

    relation = f'"{operator}"' if operator in RELATIONS else f"R, where R is one of {' '.join(RELATIONS)},"
    raise typer.BadParameter(
        f'"value" takes no operator: write "value": {dump_json(operand)}, "relation": {relation} and pass '
        '--compare-bytes. To compare with this object itself, add "relation": "="'
    )


def _parse_step(item: JsonObject) -> Step[Any]:
    """Parse one step. The field that is named after the operation holds its first argument."""
    from danube_raft.client.transaction import Nested, Step
    from danube_raft.client.value import RAW
    from danube_raft.wire import transactions

    if item.keys() == {transactions.TXN}:
        return Nested(_build_txn(item[transactions.TXN], f"in {transactions.TXN}"))
    step_name = next((step_name for step_name in transactions.STEPS if step_name in item), None)
    if step_name is None:
        raise typer.BadParameter(f"expected a step: one of {', '.join((*transactions.STEPS, transactions.TXN))}")

    _, *parameters = transactions.STEPS[step_name].arguments
    named_arguments = {key: value for key, value in item.items() if key != step_name}
    unknown_names = named_arguments.keys() - {argument.name for argument in parameters}
    if unknown_names:
        accepted_names = ", ".join(sorted(argument.name for argument in parameters)) or "no other arguments"
        raise typer.BadParameter(
            f"{step_name} does not accept {', '.join(sorted(unknown_names))}: it takes {accepted_names}"
        )

    if step_name == "put":
        if "value" not in named_arguments and not named_arguments.get("keep_value"):
            raise typer.BadParameter("put needs a value")
        named_arguments["value"] = encode_json(named_arguments["value"]) if "value" in named_arguments else b""
        if "keep_lease" in named_arguments:
            named_arguments.setdefault("lease", 0)
        elif named_arguments.get("keep_value") and "lease" not in named_arguments:
            raise typer.BadParameter('put with keep_value needs "lease", or "keep_lease": true or false')

    step: Step[Any] = Step(
        step_name,
        (item[step_name], *[named_arguments.get(argument.name, argument.default) for argument in parameters]),
        partial(_format_result, step_name, item[step_name]),
    )
    transactions.check_branch("this step", (step.to_wire(RAW),))
    return step


def _format_outcome(transaction: Txn, outcome: Outcome) -> tuple[JsonObject, list[tuple[str, str, str]]]:
    """Format an outcome as JSON, and as table rows of step, key and result."""
    results: list[JsonObject] = []
    rows: list[tuple[str, str, str]] = []
    for step, result in zip(transaction.steps if outcome else transaction.else_steps, outcome.results, strict=True):
        if isinstance(result, _StepOutput):
            results.append({step.name: key_to_json(result.key), **result.fields})
            rows += [(step.name, key, text) for key, text in result.rows]
        else:
            # Only a Nested returns an Outcome.
            nested_fields, nested_rows = _format_outcome(step.txn, result)  # type: ignore[attr-defined]
            results.append({step.name: nested_fields})
            rows += [(step.name, "", "held" if result else "did not hold"), *nested_rows]
    return {"held": outcome.held, "results": results}, rows


def _format_result(step_name: str, key: str | bytes, wire_result: WireArray, codec: Codec) -> _StepOutput:
    """Format the wire result of the step `step_name`, whose first argument is `key`."""
    from danube_raft.client.record import Record
    from danube_raft.wire.key_operations import AllocateIdOp, DeleteOp, DeletePrefixOp
    from danube_raft.wire.transactions import DeleteRangeStep, GetStep, PutStep, RangeStep

    def step_output(fields: JsonObject, text: str) -> _StepOutput:
        return _StepOutput(key, fields, [(key if isinstance(key, str) else format_key(key), text)])

    fields: JsonObject
    if step_name == "put":
        put_result = PutStep.read_result(wire_result)
        fields = {"revision": put_result.mod_revision, "version": put_result.version}
        if put_result.previous is not None:
            fields["previous"] = record_to_json(Record.of(put_result.previous, codec))
        return step_output(fields, f"version {put_result.version}")
    if step_name == "get":
        if (wire_record := GetStep.read_result(wire_result).record) is None:
            return step_output({"record": None}, "absent")
        record = Record.of(wire_record, codec)
        return step_output({"record": record_to_json(record)}, format_value(record.raw))
    if step_name == "range":
        page = RangeStep.read_result(wire_result)
        records = [Record.of(wire_record, codec) for wire_record in page.records]
        fields = {"records": list(map(record_to_json, records)), "more": page.has_more}
        if page.total is not None:
            fields["total"] = page.total
        return _StepOutput(key, fields, [(format_key(record.key), format_value(record.raw)) for record in records])
    if step_name == "allocate_id":
        first_id = AllocateIdOp.read_result(wire_result).first_id
        return step_output({"first": first_id}, str(first_id))
    if step_name == "delete":
        result = DeleteOp.read_result(wire_result)
        fields = {"removed": result.removed_count}
        if result.previous is not None:
            fields["previous"] = record_to_json(Record.of(result.previous, codec))
    elif step_name == "delete_range":
        range_result = DeleteRangeStep.read_result(wire_result)
        fields = {"removed": range_result.removed_count}
        if range_result.previous_records is not None:
            fields["previous"] = [record_to_json(Record.of(each, codec)) for each in range_result.previous_records]
    else:
        fields = {"removed": DeletePrefixOp.read_result(wire_result).removed_count}
    return step_output(fields, f"{fields['removed']} removed")
