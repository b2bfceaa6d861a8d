"""Parses durations, sizes and counts, for both the settings and the options of the command line.

    10s, 500ms, 5min, 1h     durations
    64MiB, 64Mi, 64MB        sizes: binary (powers of 1024) or decimal (powers of 1000)
    1000, 1_000              the number 1000
    no, off, false           the number 0, which disables many features
    "10s"                    surrounding quotes are removed

An ambiguous value is rejected, and the error offers both readings: `1.000` is one or a thousand, `64M` is 64 MiB or
64 MB. Each parser raises ValueError with the text that follows the name and its value in the error message.

This module is outside `config/`, because every command parses `--timeout` and that package is slow to import. etcd's
flags follow Go's syntax instead (`cli/etcd_command/values.py`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal

DURATION_UNITS = {"ms": 1, "s": 1_000, "sec": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
SIZE_UNITS = {"b": 1} | {
    f"{letter}{suffix}": base**power
    for power, letter in enumerate("kmgt", 1)
    for suffix, base in (("b", 1_000), ("i", 1_024), ("ib", 1_024))
}

EXPECTED_DURATION = "expected a duration such as 500ms, 10s or 5m, or a whole number of milliseconds such as 1500"
EXPECTED_SIZE = "expected a size such as 64MiB, or a whole number of bytes such as 1500"
EXPECTED_COUNT = "expected a whole number such as 1500"

_DIGITS = r"\d+(?:_\d+)*"
_NUMBER_WITH_UNIT_PATTERN = re.compile(r"([+-]?[\d.][\d._]*(?:[eE][+-]?[\d_]+)?)\s*([a-zA-Z]*)")
_DECIMAL_PATTERN = re.compile(rf"[+-]?(?:{_DIGITS}(?:\.(?:{_DIGITS})?)?|\.{_DIGITS})(?:[eE][+-]?(?:0_?)*\d(?:_?\d)?)?")
_AMBIGUOUS_NUMBER_PATTERN = re.compile(r"[+-]?[1-9][0-9]{0,2}\.[0-9]{3}")
_QUOTE_PAIRS = ("''", '""')
_INVISIBLE_CHARACTERS = "\ufeff\u200b\u200c\u200d\u200e\u200f\u2060"


def strip_quotes(text: str) -> str:
    """Strip surrounding whitespace, invisible characters and quotes."""
    text = text.strip().strip(_INVISIBLE_CHARACTERS).strip()
    return text[1:-1].strip() if len(text) > 1 and text[0] + text[-1] in _QUOTE_PAIRS else text


def parse_duration_ms(text: str, *, bare_unit: str = "ms", is_exact: bool = True) -> int:
    """Parse a duration into milliseconds. A number without a unit has `bare_unit`.

    A setting is exact, because rounding could yield 0, which often has a special meaning. An option is not, because
    scripts pass computed values: its dot is always a decimal point, and it is rounded to milliseconds.
    """
    units = DURATION_UNITS | {"": DURATION_UNITS[bare_unit]}
    duration_ms = _parse_number(text, units, EXPECTED_DURATION, is_dot_decimal=not is_exact)
    return _require_whole(duration_ms, EXPECTED_DURATION) if is_exact else round(duration_ms)


def parse_size_bytes(text: str) -> int:
    """Parse a size into bytes. A fraction of a byte is dropped."""
    size_bytes = _parse_number(text, SIZE_UNITS | {"": 1}, EXPECTED_SIZE)
    return int(size_bytes) if size_bytes > 1 else _require_whole(size_bytes, EXPECTED_SIZE)


def parse_count(text: str) -> int:
    """Parse a whole number without a unit."""
    return _require_whole(_parse_number(text, {"": 1}, EXPECTED_COUNT), EXPECTED_COUNT)


def _require_whole(number: Decimal, expectation: str) -> int:
    if number != int(number):
        raise ValueError(expectation)
    return int(number)


def _parse_number(text: str, units: Mapping[str, int], expectation: str, *, is_dot_decimal: bool = False) -> Decimal:
    """Return the number times the factor of its unit. `units[""]` is the factor of a bare number."""
    text = strip_quotes(text)
    # A configuration file may disable a setting with these words, which YAML treats as false.
    if text.lower() in ("no", "off", "false"):
        return Decimal(0)
    if re.fullmatch(r"0x[0-9a-fA-F]+|0b[01]+", text.replace("_", "")):
        return Decimal(int(text.replace("_", ""), 0) * units[""])

    match = _NUMBER_WITH_UNIT_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(expectation)
    digits = match[1]
    unit = match[2]

    if f"{unit}ib".lower() in units:
        unit_prefix = unit.upper()
        raise ValueError(f"ambiguous unit: use {digits}{unit_prefix}iB (binary) or {digits}{unit_prefix}B (decimal)")
    if unit.lower() not in units:
        raise ValueError(expectation)

    if not is_dot_decimal and _AMBIGUOUS_NUMBER_PATTERN.fullmatch(digits):
        decimal_point_reading = f"{Decimal(digits).normalize():f}"
        thousands_separator_reading = digits.replace(".", "")
        raise ValueError(f"ambiguous number: use {decimal_point_reading}{unit} or {thousands_separator_reading}{unit}")
    if not _DECIMAL_PATTERN.fullmatch(digits):
        raise ValueError(expectation)
    return Decimal(digits.replace("_", "")) * units[unit.lower()]
