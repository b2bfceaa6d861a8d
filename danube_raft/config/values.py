"""What a value means that somebody has written into a file, a variable or an option.

    10s, 500ms, 5m, 1h       times; a bare number has the unit in the name of the setting
    64MiB, 64Mi, 64MB        sizes: 1024 or 1000 bytes per step, as the standards say
    1,000  1_000  1 000      the number 1000
    no, off, false           the number 0, which turns many things off
    "debug", “debug”         the quotes do not belong to the value
    ~/data                   a path in the home directory

A value that has two usual meanings is refused with both of them: `1.000` is one or a thousand, `64M` is 64 MiB or 64 MB.
Each reader raises ValueError with the text that follows the setting and its value in an error. Programs may also pass numbers,
paths and lists.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Any

TIMES = {"ms": 1, "s": 1_000, "sec": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
SIZES = {"b": 1} | {
    f"{letter}{ending}": base**power
    for power, letter in enumerate("kmgt", 1)
    for ending, base in (("b", 1_000), ("i", 1_024), ("ib", 1_024))
}

_NUMBER = re.compile(r"([+-]?[0-9][0-9.,_'’\s]*(?:[eE][+-]?[0-9]{1,2})?)([a-zA-Z]*)")
_DECIMAL = re.compile(r"[+-]?[0-9]+(_[0-9]+)*(\.[0-9]*)?([eE][+-]?[0-9]+)?")
_IN_GROUPS = re.compile(r"[+-]?[1-9][0-9]{0,2}(?:([.,'’\s])[0-9]{3})(?:\1[0-9]{3})*")
_AMBIGUOUS = re.compile(r"[+-]?[1-9][0-9]{0,2}\.[0-9]{3}")
_QUOTES = ("''", '""', "“”", "„“", "””", "‘’", "’’", "«»")
_INVISIBLE = "\ufeff\u200b\u200c\u200d\u200e\u200f\u2060"
_PLACEHOLDER = re.compile(r"\$\{\w|\$\(\w|\{\{|(^|/)(\$[A-Z_][A-Z0-9_]*|%[A-Z_]+%)(?=[/:]|$)")
"""`${DIR}`, `$(POD)`, `{{ dir }}`, `$HOME/data`, `%TEMP%/data`."""
_TRUE, _FALSE = (
    frozenset(("true", "yes", "on", "t", "y", "1")),
    frozenset(("false", "no", "off", "f", "n", "0")),
)
PATHS = (
    "data_dir",
    "cluster_key_file",
    "backup_dir",
    "etcd_cert_file",
    "etcd_key_file",
    "etcd_client_ca_file",
)
"""The settings that name a file or a directory."""
_LEVELS = {"warn": "warning", "err": "error"}


def read(name: str, kind: str, value: Any) -> Any:
    """Read a value of the setting `name`, whose declared type is `kind`. None is an empty value in a file."""
    if value is None:
        return _empty(name)
    if kind == "int":
        return _whole_number(name, value)
    if kind == "bool":
        return _truth(value)
    if name in PATHS:
        return path(value)
    if name in ("log_level", "log_format"):
        text = _text(value).lower()
        return _LEVELS.get(text, text)
    return _addresses(value) if kind.startswith("tuple") else _text(value)


def _empty(name: str) -> str:
    """What `name:` with nothing behind it means. Where it would change what a node is, a template may have lost the value."""
    if name in ("health_listen", "raft_advertise", "client_advertise"):
        return ""
    fixes = {
        "seed_nodes": "write [] for a cluster of its own",
        "cluster_key_file": 'write "" for no keys',
        "backup_dir": 'write "" for no backups',
    }
    raise ValueError(fixes.get(name, "write one, or remove the setting"))


def path(value: Any) -> str:
    """A path. `~` is the home directory, unless the path exists as it is written."""
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    # Release 0.1.0 took every path literally. Where a node has its data in a directory named `~`, it stays there.
    if isinstance(value, str) and os.path.exists(value):  # noqa: PTH110 -- Path.exists raises for odd names
        return value
    text = _text(value)
    if not text.startswith("~"):
        return text
    try:
        return str(Path(text).expanduser())
    except RuntimeError:
        raise ValueError("there is no such home directory: write the whole path") from None


def plain(text: str) -> str:
    """The text without blanks, invisible marks and quotes around it."""
    text = text.strip().strip(_INVISIBLE).strip()
    return text[1:-1].strip() if len(text) > 1 and text[0] + text[-1] in _QUOTES else text


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError("expected text")  # noqa: TRY004 -- `sources.py` explains every ValueError
    text = plain(value)
    if _PLACEHOLDER.search(text):
        raise ValueError("a placeholder that nothing has replaced: write the value itself")
    return text


def _truth(value: Any) -> bool:
    # Some templates write 1.0 for 1.
    text = plain(str(value)).lower().removesuffix(".0")
    if text not in _TRUE | _FALSE:
        raise ValueError("expected true or false")
    return text in _TRUE


def _addresses(value: Any) -> tuple[str, ...]:
    """The items of a list, or of one text with commas."""
    if isinstance(value, str):
        text = _text(value)
        return tuple(map(_text, text.split(","))) if text else ()
    if not isinstance(value, Collection) or isinstance(value, Mapping | bytes):
        raise ValueError("expected a list of host:port")  # noqa: TRY004 -- see above
    if any(isinstance(item, dict) for item in value):
        raise ValueError("write host:port without a blank after the colon")
    return tuple(map(_text, value))


def _whole_number(name: str, value: Any) -> int:
    units, example = _units(name)
    if not isinstance(value, str):
        with suppress(TypeError, ValueError, OverflowError):
            if int(value) == value:
                return int(value)
        raise ValueError(f"expected {example}")
    text = plain(value)
    # Release 0.1.0 read them so in files, as YAML does.
    if text.lower() in ("no", "off", "false"):
        return 0
    if re.fullmatch(r"0x[0-9a-fA-F]+|0b[01]+", text.replace("_", "")):
        return int(text.replace("_", ""), 0)
    found = _NUMBER.fullmatch(text)
    if found is None:
        raise ValueError(f"expected {example}")
    digits, unit = found[1].strip(), found[2]
    if units is SIZES and f"{unit}ib".lower() in units:
        step = unit.upper()
        raise ValueError(f"write {digits}{step}iB, or {digits}{step}B for steps of 1000")
    if unit and unit.lower() not in units:
        raise ValueError(f"expected {example}")
    if _AMBIGUOUS.fullmatch(digits):
        one, thousand = f"{Decimal(digits).normalize():f}", digits.replace(".", "")
        raise ValueError(f"write {one}{unit} or {thousand}{unit}")
    if not unit and _IN_GROUPS.fullmatch(digits):
        digits = re.sub(r"[^0-9+-]", "", digits)
    if not _DECIMAL.fullmatch(digits):
        raise ValueError(f"expected {example}")
    number = Decimal(digits.replace("_", "")) * units.get(unit.lower(), 1)
    # Part of a byte is no loss, but a time of 0 often has a meaning of its own.
    if number != int(number) and not (units is SIZES and number > 1):
        raise ValueError(f"expected {example}")
    return int(number)


def _units(name: str) -> tuple[dict[str, int], str]:
    """The units that a setting may have, and what is expected of its value."""
    if name.endswith("_ms"):
        return TIMES, "a time such as 500ms, 10s or 5m, or a whole number of milliseconds"
    if name.endswith("_bytes"):
        return SIZES, "a size such as 64MiB, or a whole number of bytes"
    return {}, "a whole number"
