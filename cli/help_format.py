"""Gives the help of all commands the usual notation: `get [OPTIONS] KEY`, `ls [PATH]`, `keep-alive LEASE...`.

Typer's own notation shows Python types and inequalities, and differs between its versions. This module changes only
how parameters are displayed, never how they are parsed.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any

_TRAILING_NOTES = re.compile(r"  \[([^\[\]]*)\]$")
"""What typer appends to a description, such as `[default: 1; x>=1]`."""


def apply_help_format(command: Any) -> None:
    """Format the parameters of a command."""
    for parameter in command.params:
        # The epilog of `danube-raft --help` explains how the environment variables are named.
        parameter.show_envvar = False
        parameter.get_help_record = partial(_format_help_row, parameter, type(parameter).get_help_record)
        if parameter.param_type_name == "argument":
            parameter.get_usage_pieces = partial(_format_usage, parameter)


def _format_argument_name(argument: Any) -> str:
    return re.sub(r"^\[(\w+)\]$", r"\1", argument.metavar or argument.name.upper())


def _format_usage(argument: Any, _context: Any) -> list[str]:
    name = _format_argument_name(argument)
    # A name of several words, such as `[EXPECTED] NEW`, already shows how many values there are.
    ellipsis = "..." if argument.nargs != 1 and " " not in name else ""
    return [(name if argument.required else f"[{name}]") + ellipsis]


def _format_help_row(
    parameter: Any, get_typer_row: Callable[[Any, Any], tuple[str, str] | None], context: Any
) -> tuple[str, str] | None:
    row = get_typer_row(parameter, context)
    if row is None:
        return None
    name, description = row
    is_argument = parameter.param_type_name == "argument"

    if match := _TRAILING_NOTES.search(description):
        notes = [
            note.replace("<=x<=", " to ").replace("x>=", "at least ").replace("x<=", "at most ")
            for note in match[1].split("; ")
            if note not in ("x>=0", "x>=1") and not (is_argument and note == "required")
        ]
        description = description[: match.start()] + "".join(f" [{note}]" for note in notes)

    if is_argument:
        return _format_argument_name(parameter), description
    return re.sub(r"[<\[](\S+)[>\]]$", r"\1", name), description
