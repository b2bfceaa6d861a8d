"""Parses the value of a setting from a file, an environment variable or a flag.

    10s, 500ms, 5m, 1h       durations; a bare number has the unit in the name of the setting
    64MiB, 64Mi, 64MB        sizes: binary (powers of 1024) or decimal (powers of 1000)
    1,000  1_000  1 000      the number 1000
    no, off, false           the number 0, which disables many features
    "debug", “debug”         surrounding quotes are removed
    ~/data                   a path in the home directory

An ambiguous value is rejected, and the error offers both readings: `1.000` is one or a thousand, `64M` is 64 MiB or
64 MB. Each parser raises ValueError with the text that follows the setting and its value in the error message. Python
callers may also pass numbers, paths and lists.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Any

DURATION_UNITS = {"ms": 1, "s": 1_000, "sec": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
SIZE_UNITS = {"b": 1} | {
    f"{letter}{suffix}": base**power
    for power, letter in enumerate("kmgt", 1)
    for suffix, base in (("b", 1_000), ("i", 1_024), ("ib", 1_024))
}

_NUMBER_WITH_UNIT_PATTERN = re.compile(r"([+-]?[0-9][0-9.,_'’\s]*(?:[eE][+-]?[0-9]{1,2})?)([a-zA-Z]*)")
_DECIMAL_PATTERN = re.compile(r"[+-]?[0-9]+(_[0-9]+)*(\.[0-9]*)?([eE][+-]?[0-9]+)?")
_GROUPED_DIGITS_PATTERN = re.compile(r"[+-]?[1-9][0-9]{0,2}(?:([.,'’\s])[0-9]{3})(?:\1[0-9]{3})*")
_AMBIGUOUS_NUMBER_PATTERN = re.compile(r"[+-]?[1-9][0-9]{0,2}\.[0-9]{3}")
_QUOTE_PAIRS = ("''", '""', "“”", "„“", "””", "‘’", "’’", "«»")
_INVISIBLE_CHARACTERS = "\ufeff\u200b\u200c\u200d\u200e\u200f\u2060"
_TEMPLATE_VARIABLE_PATTERN = re.compile(r"\$\{\w|\$\(\w|\{\{|(^|/)(\$[A-Z_][A-Z0-9_]*|%[A-Z_]+%)(?=[/:]|$)")
"""`${DIR}`, `$(POD)`, `{{ dir }}`, `$HOME/data`, `%TEMP%/data`."""
_TRUE_WORDS, _FALSE_WORDS = (
    frozenset(("true", "yes", "on", "t", "y", "1")),
    frozenset(("false", "no", "off", "f", "n", "0")),
)
PATH_SETTINGS = (
    "data_dir",
    "etcd_wal_dir",
    "cluster_key_file",
    "raft_cert_file",
    "raft_key_file",
    "raft_ca_file",
    "raft_client_cert_file",
    "raft_client_key_file",
    "raft_crl_file",
    "backup_dir",
    "backup_recipients_file",
    "etcd_cert_file",
    "etcd_key_file",
    "etcd_client_ca_file",
    "etcd_client_crl_file",
)
"""The settings that name a file or a directory."""
_LOG_LEVEL_ALIASES = {"warn": "warning", "err": "error"}


def parse_setting(name: str, type_name: str, value: Any) -> Any:
    """Read a value of the setting `name`, whose declared type is `type_name`. None is an empty value in a file."""
    if value is None:
        return _parse_missing_value(name)
    if type_name == "int":
        return _parse_int(name, value)
    if type_name == "bool":
        return _parse_bool(value)
    if name in PATH_SETTINGS:
        return expand_path(value)
    if name in ("log_level", "log_format"):
        text = _parse_text(value).lower()
        return _LOG_LEVEL_ALIASES.get(text, text)
    return _parse_addresses(value) if type_name.startswith("tuple") else _parse_text(value)


def _parse_missing_value(name: str) -> str:
    """Parse `name:` without a value. Most settings reject it, because a template may have dropped the value."""
    if name in ("health_listen", "raft_advertise", "client_advertise"):
        return ""
    remedy_by_setting = {
        "seed_nodes": "use [] for a single-node cluster",
        "cluster_key_file": 'use "" to run without a cluster key',
        "backup_dir": 'use "" to disable backups',
        "backup_recipients_file": 'use "" to disable encryption',
    }
    raise ValueError(remedy_by_setting.get(name, "specify a value, or remove the setting"))


def is_url(address: str) -> bool:
    """Whether the address of a backup is a URL instead of a path."""
    return re.match(r"[a-zA-Z][a-zA-Z0-9+]*://", address) is not None


def expand_path(value: Any) -> str:
    """Parse a path. `~` expands to the home directory, unless the literal path exists."""
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    # Release 0.1.0 did not expand `~`, so a node may have its data in a directory with that name.
    if isinstance(value, str) and os.path.exists(value):  # noqa: PTH110 -- Path.exists raises for invalid names
        return value
    text = _parse_text(value)
    if not text.startswith("~"):
        return text
    try:
        return str(Path(text).expanduser())
    except RuntimeError:
        raise ValueError("cannot determine the home directory: specify an absolute path") from None


def strip_quotes(text: str) -> str:
    """Strip surrounding whitespace, invisible characters and quotes."""
    text = text.strip().strip(_INVISIBLE_CHARACTERS).strip()
    return text[1:-1].strip() if len(text) > 1 and text[0] + text[-1] in _QUOTE_PAIRS else text


def _parse_text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError("expected text")  # noqa: TRY004 -- `sources.py` explains every ValueError
    text = strip_quotes(value)
    if _TEMPLATE_VARIABLE_PATTERN.search(text):
        raise ValueError("contains an unexpanded placeholder: specify the actual value")
    return text


def _parse_bool(value: Any) -> bool:
    # Some templates write 1.0 for 1.
    text = strip_quotes(str(value)).lower().removesuffix(".0")
    if text not in _TRUE_WORDS | _FALSE_WORDS:
        raise ValueError("expected true or false")
    return text in _TRUE_WORDS


def _parse_addresses(value: Any) -> tuple[str, ...]:
    """Parse a list, or a comma-separated string."""
    if isinstance(value, str):
        text = _parse_text(value)
        return tuple(map(_parse_text, text.split(","))) if text else ()
    if not isinstance(value, Collection) or isinstance(value, Mapping | bytes):
        raise ValueError("expected a list of host:port")  # noqa: TRY004 -- see above
    if any(isinstance(item, dict) for item in value):
        raise ValueError("write host:port without a space after the colon")
    return tuple(map(_parse_text, value))


def _parse_int(name: str, value: Any) -> int:
    units, example = _accepted_units(name)
    if not isinstance(value, str):
        with suppress(TypeError, ValueError, OverflowError):
            if int(value) == value:
                return int(value)
        raise ValueError(f"expected {example}")
    text = strip_quotes(value)
    # Release 0.1.0 read these words as 0 in files, because YAML treats them as false.
    if text.lower() in ("no", "off", "false"):
        return 0
    if re.fullmatch(r"0x[0-9a-fA-F]+|0b[01]+", text.replace("_", "")):
        return int(text.replace("_", ""), 0)
    match = _NUMBER_WITH_UNIT_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(f"expected {example}")
    digits, unit = match[1].strip(), match[2]
    if units is SIZE_UNITS and f"{unit}ib".lower() in units:
        unit_prefix = unit.upper()
        raise ValueError(f"ambiguous unit: use {digits}{unit_prefix}iB (binary) or {digits}{unit_prefix}B (decimal)")
    if unit and unit.lower() not in units:
        raise ValueError(f"expected {example}")
    if _AMBIGUOUS_NUMBER_PATTERN.fullmatch(digits):
        decimal_point_reading, thousands_separator_reading = f"{Decimal(digits).normalize():f}", digits.replace(".", "")
        raise ValueError(f"ambiguous number: use {decimal_point_reading}{unit} or {thousands_separator_reading}{unit}")
    if not unit and _GROUPED_DIGITS_PATTERN.fullmatch(digits):
        digits = re.sub(r"[^0-9+-]", "", digits)
    if not _DECIMAL_PATTERN.fullmatch(digits):
        raise ValueError(f"expected {example}")
    number = Decimal(digits.replace("_", "")) * units.get(unit.lower(), 1)
    # A fraction of a byte can be dropped. A duration is never rounded, because 0 often has a special meaning.
    if number != int(number) and not (units is SIZE_UNITS and number > 1):
        raise ValueError(f"expected {example}")
    return int(number)


def _accepted_units(name: str) -> tuple[dict[str, int], str]:
    """Return the units that a setting accepts, and a description of valid values for error messages."""
    if name.endswith("_ms"):
        return DURATION_UNITS, "a duration such as 500ms, 10s or 5m, or a whole number of milliseconds"
    if name.endswith("_bytes"):
        return SIZE_UNITS, "a size such as 64MiB, or a whole number of bytes"
    return {}, "a whole number"
