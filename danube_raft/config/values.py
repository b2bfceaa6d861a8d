"""Parses the value of a setting from a file, an environment variable or a flag.

    10s, 64MiB, 1_000        see `quantity.py`; a bare number has the unit in the name of the setting
    "debug"                  surrounding quotes are removed
    ~/data                   a path in the home directory

Each parser raises ValueError with the text that follows the setting and its value in the error message. Python callers
may also pass numbers, paths and lists.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from danube_raft import quantity
from danube_raft.config.settings import setting_descriptions
from danube_raft.quantity import strip_quotes

_TEMPLATE_VARIABLE_PATTERN = re.compile(r"\$\{\w|\$\(\w|\{\{|(^|/)(\$[A-Z_][A-Z0-9_]*|%[A-Z_]+%)(?=[/:]|$)")
"""`${DIR}`, `$(POD)`, `{{ dir }}`, `$HOME/data`, `%TEMP%/data`."""
_TYPOGRAPHIC_QUOTES_PATTERN = re.compile("[“”„‘’«].*[“”’»]")
"""They would silently become part of a path or a name."""
_TRUE_WORDS = frozenset(("true", "yes", "on", "t", "y", "1"))
_FALSE_WORDS = frozenset(("false", "no", "off", "f", "n", "0"))
PATH_SETTINGS = tuple(name for name in setting_descriptions() if name.endswith(("_dir", "_file")))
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


def split_names(text: str) -> list[str]:
    """Split a comma-separated setting, such as `raft_allowed_cns`, and drop its empty elements."""
    return [name.strip() for name in text.split(",") if name.strip()]


def is_url(address: str) -> bool:
    """Whether the address of a backup is a URL instead of a path."""
    return re.match(r"[a-zA-Z][a-zA-Z0-9+]*://", address) is not None


def expand_path(value: Any) -> str:
    """Parse a path. `~` expands to the home directory, unless the literal path exists."""
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    # Data stored by release 0.1.0 may be in a directory named `~`, and the node must not start empty elsewhere.
    if isinstance(value, str) and os.path.exists(value):  # noqa: PTH110 -- Path.exists raises for invalid names
        return value
    text = _parse_text(value)
    if not text.startswith("~"):
        return text
    try:
        return str(Path(text).expanduser())
    except RuntimeError:
        raise ValueError("cannot determine the home directory: specify an absolute path") from None


def _parse_text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError("expected text")  # noqa: TRY004 -- `sources.py` explains every ValueError
    text = strip_quotes(value)
    if _TYPOGRAPHIC_QUOTES_PATTERN.fullmatch(text):
        raise ValueError('expected straight quotes ("), or none')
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
    parse: Callable[[str], int]
    if name.endswith("_ms"):
        parse = quantity.parse_duration_ms
        expectation = quantity.EXPECTED_DURATION
    elif name.endswith("_bytes"):
        parse = quantity.parse_size_bytes
        expectation = quantity.EXPECTED_SIZE
    else:
        parse = quantity.parse_count
        expectation = quantity.EXPECTED_COUNT

    if isinstance(value, str):
        return parse(value)
    with suppress(TypeError, ValueError, OverflowError):
        if int(value) == value:
            return int(value)
    raise ValueError(expectation)
