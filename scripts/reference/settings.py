"""The reference page of the node settings, from the fields of `Config`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import Field, fields
from typing import Any

from danube_raft.config import MIB, Config
from scripts.reference.markdown import ensure_period, render_table

TABLE_HEADER = ("Setting", "Default", "Range", "Description")
INTRODUCTION = """\
A setting can be specified in the YAML file, in the environment variable `DANUBE_RAFT_` followed by its name in
upper case, or with `--set NAME=VALUE`. [Configuration](../operate/configure.md) describes the syntax and the
precedence. The suffix of a name is its unit."""
UNSTABLE_NOTICE = """\
These settings exist for tests and internal tuning. Later releases keep accepting them, but their effect may change.
Leave them at their defaults in production, unless an error message or a guide tells you to change one."""


def render_blocks() -> Iterator[str]:
    """The blocks of the page."""
    sections: dict[str, list[tuple[str, ...]]] = defaultdict(list)
    unstable_rows: list[tuple[str, ...]] = []
    for setting in fields(Config):
        rows = unstable_rows if setting.metadata["unstable"] else sections[setting.metadata["section"]]
        rows.append(_setting_row(setting))
    yield from ("# Settings reference", INTRODUCTION)
    for title, rows in sections.items():
        yield from (f"## {title}", render_table(TABLE_HEADER, rows))
    yield from ("## Unstable settings", UNSTABLE_NOTICE, render_table(TABLE_HEADER, unstable_rows))


def _setting_row(setting: Field[Any]) -> tuple[str, ...]:
    name, low, high = setting.name, setting.metadata["low"], setting.metadata["high"]
    allowed_range = ""
    if low is not None:
        allowed_range = (
            f"at least {_format_value(name, low)}"
            if high is None
            else f"{_format_value(name, low)} to {_format_value(name, high)}"
        )
    return f"`{name}`", _format_value(name, setting.default), allowed_range, ensure_period(setting.metadata["doc"])


def _format_value(name: str, value: object) -> str:
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, int):
        is_mib = name.endswith("_bytes") and value and value % MIB == 0
        return f"{value // MIB:,} MiB" if is_mib else f"{value:,}"
    return f"`{value}`" if value else "empty"
