"""The table of operations in docs/reference/protocol.md, generated from their declarations."""

from __future__ import annotations

import re

from danube_raft.wire.declarations import INTERNAL, OMITTED, REQUIRED, Argument
from danube_raft.wire.operations import OPERATIONS

_TABLE = re.compile(r"(?<=<!-- operations -->\n).*?(?=\n<!-- /operations -->)", re.DOTALL)
_DEFAULTS = {None: "nil", True: "true", False: "false", "": '""', b"": '""', (): "[]"}


def operations_table() -> str:
    """Return the Markdown table of all client operations."""
    lines = ["| Operation | Arguments | Result |", "|---|---|---|"]
    for name, declaration in OPERATIONS.items():
        if declaration.kind != INTERNAL:
            arguments = ", ".join(map(_format_argument, declaration.arguments))
            lines.append(f"| {name} | {arguments} | {declaration.result_description} |")
    return "\n".join(lines)


def _format_argument(argument: Argument) -> str:
    if argument.default is REQUIRED:
        return argument.name
    if argument.default is OMITTED:
        return f"[{argument.name}]"
    return f"{argument.name}={argument.default if type(argument.default) is int else _DEFAULTS[argument.default]}"


def update_table(page: str) -> str:
    """Return the text of the page with the current table."""
    return _TABLE.sub(lambda _: operations_table(), page)
