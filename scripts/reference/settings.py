"""The reference page of the node settings, from the fields of `Config`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import Field, fields
from typing import Any

from danube_raft.config import MIB, Config
from scripts.reference.markdown import sentence, table

HEADER = ("Setting", "Default", "Range", "Description")
INTRODUCTION = """\
A setting can be specified in the YAML file, in the environment variable `DANUBE_RAFT_` followed by its name in upper case, or with
`--set NAME=VALUE`. [Configuration](../guides/configuration.md) describes the syntax and the precedence. The suffix of a name is its unit."""
UNSTABLE = """\
These settings exist for tests and internal tuning. Later releases keep accepting them, but their effect may change. Leave them at their
defaults in production, unless an error message or a guide tells you to change one."""


def blocks() -> Iterator[str]:
    """The blocks of the page."""
    sections: dict[str, list[tuple[str, ...]]] = defaultdict(list)
    unstable: list[tuple[str, ...]] = []
    for setting in fields(Config):
        rows = unstable if setting.metadata["unstable"] else sections[setting.metadata["section"]]
        rows.append(_row(setting))
    yield from ("# Settings reference", INTRODUCTION)
    for title, rows in sections.items():
        yield from (f"## {title}", table(HEADER, rows))
    yield from ("## Unstable settings", UNSTABLE, table(HEADER, unstable))


def _row(setting: Field[Any]) -> tuple[str, ...]:
    name, low, high = setting.name, setting.metadata["low"], setting.metadata["high"]
    allowed = ""
    if low is not None:
        allowed = f"at least {_value(name, low)}" if high is None else f"{_value(name, low)} to {_value(name, high)}"
    return f"`{name}`", _value(name, setting.default), allowed, sentence(setting.metadata["doc"])


def _value(name: str, value: object) -> str:
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, int):
        is_mib = name.endswith("_bytes") and value and value % MIB == 0
        return f"{value // MIB:,} MiB" if is_mib else f"{value:,}"
    return f"`{value}`" if value else "empty"
