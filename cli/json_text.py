"""JSON that preserves the digits of numbers: 1.10 does not become 1.1, and 12345e6 does not become 12345000000.0.

`parse_input_json` parses what a user supplies: files, stdin and arguments. `parse_json` parses stored values, and
`dump_json` serializes. A number that Python would format differently is represented as a `NumberLiteral`.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any

from danube_raft.text_encoding import decode_text


@dataclass(frozen=True, slots=True)
class NumberLiteral:
    """A number as it was typed."""

    text: str


class NonFiniteNumberError(ValueError):
    """NaN or Infinity: Python accepts them, JSON does not."""


class RepeatedNameError(ValueError):
    """An object has two members of the same name, so one of them would be lost."""


def parse_float_literal(text: str) -> Any:
    """Parse a number that has a decimal point or an exponent."""
    value = float(text)
    return value if repr(value) == text else NumberLiteral(text)


def _parse_integer(text: str) -> Any:
    return NumberLiteral(text) if text == "-0" else int(text)


def _reject_non_finite(name: str) -> Any:
    raise NonFiniteNumberError(f"JSON does not allow {name}")


def _build_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    json_object = dict(members)
    if len(json_object) < len(members):
        ((name, _),) = Counter(name for name, _ in members).most_common(1)
        raise RepeatedNameError(f"an object repeats the name {json.dumps(name)}")
    return json_object


_NUMBER_HOOKS: dict[str, Any] = {"parse_int": _parse_integer, "parse_constant": _reject_non_finite}
# Creating a decoder takes longer than decoding a small value.
_decode_stored_value = json.JSONDecoder(parse_float=parse_float_literal, **_NUMBER_HOOKS).decode


def parse_json(text: str | bytes) -> Any:
    """Parse a stored value. Raises ValueError if it is invalid, and RecursionError if it is nested too deeply."""
    if isinstance(text, bytes):
        text = decode_text(text)
    return _decode_stored_value(text)


def parse_input_json(text: str | bytes, parse_float: Callable[[str], Any] = parse_float_literal) -> Any:
    """Parse a user's input. Raises the errors of `parse_json`, and RepeatedNameError."""
    return json.loads(text, parse_float=parse_float, object_pairs_hook=_build_object, **_NUMBER_HOOKS)


def is_json(raw: bytes) -> bool:
    """Whether a stored value is valid JSON."""
    try:
        parse_json(raw)
    except (ValueError, RecursionError):
        return False
    return True


@cache
def _create_encoder(sort_keys: bool, ensure_ascii: bool) -> json.JSONEncoder:
    return json.JSONEncoder(sort_keys=sort_keys, ensure_ascii=ensure_ascii, separators=(",", ":"))


def dump_json(value: Any, *, sort_keys: bool = False, ensure_ascii: bool = False) -> str:
    """Serialize a value as JSON without whitespace."""
    encode = _create_encoder(sort_keys, ensure_ascii).encode

    def dump(value: Any) -> str:
        if isinstance(value, NumberLiteral):
            return value.text
        # Loops, since a comprehension or `map` would halve the depth that Python allows.
        parts = []
        if isinstance(value, dict):
            for name in sorted(value) if sort_keys else value:
                parts.append(f"{encode(name)}:{dump(value[name])}")  # noqa: PERF401
            return "{" + ",".join(parts) + "}"
        if isinstance(value, list | tuple):
            for item in value:
                parts.append(dump(item))  # noqa: PERF401
            return "[" + ",".join(parts) + "]"
        return encode(value)

    try:
        return encode(value)
    except TypeError:
        # The value contains a NumberLiteral.
        return dump(value)
