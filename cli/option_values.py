"""Rejects the option values that a command would silently drop.

- Of `--config A --config B`, typer keeps only B. The values are not merged either, because a merged list could write to
  the wrong cluster, open a port, or let the wrong key decrypt a backup.
- `--endpoints "$UNSET"` is empty, and would select the default.

Both rules apply to every option of every command, so that a new option cannot miss them.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import typer

OVERRIDABLE_OPTIONS = frozenset(("--output", "--timeout", "--log-level", "--log-format"))
"""The last value wins, because these options change neither what is read or written, nor who has access."""
OPTIONS_WITH_EMPTY_VALUE = frozenset(
    (
        "--key-file", "--value", "--health-listen", "--etcd-listen", "--raft-advertise", "--client-advertise",
        "--etcd-advertise", "--yes",
    )
)  # fmt: skip
"""An empty value is data, confirms nothing, or turns off an access key, a port or an advertised address."""


def check_option_values(command: Any) -> None:
    """Apply the rules to the options of a command."""
    for option in command.params:
        has_values = option.param_type_name == "option" and (option.secondary_opts or not option.is_flag)
        if has_values and option.opts[0] not in OVERRIDABLE_OPTIONS:
            option.add_to_parser = partial(_collect_every_occurrence, option)
            option.handle_parse_result = partial(_handle_occurrences, option)


def _collect_every_occurrence(option: Any, parser: Any, _context: Any) -> None:
    add_option = partial(parser.add_option, obj=option, dest=option.name)
    if option.is_flag:
        add_option(opts=option.opts, action="append_const", const=True)
        add_option(opts=option.secondary_opts, action="append_const", const=False)
    else:
        add_option(opts=option.opts, action="append", nargs=option.nargs)


def _handle_occurrences(option: Any, context: Any, parsed: Mapping[str, Any], arguments: list[str]) -> Any:
    values = parsed.get(option.name)
    if isinstance(values, list):
        # Shell completion parses incomplete command lines.
        if not context.resilient_parsing:
            _check_values(option, values, context)
        if not option.multiple:
            parsed = {**parsed, option.name: values[-1]}
    return type(option).handle_parse_result(option, context, parsed, arguments)


def _check_values(option: Any, values: list[Any], context: Any) -> None:
    """Raise typer.BadParameter, which quotes no value, because it may be a secret."""
    flag = option.opts[0]
    if option.is_flag:
        if len(set(values)) > 1:
            raise typer.BadParameter(f"{flag} and {option.secondary_opts[0]} are mutually exclusive", context)
        return
    if flag not in OPTIONS_WITH_EMPTY_VALUE and not all(map(str.strip, values)):
        raise typer.BadParameter(f"{flag} is empty: specify a value, or omit the option", context)
    if not option.multiple and len(set(values)) > 1:
        is_list = (option.metavar or "").endswith(",...")
        advice = "separate the addresses with commas" if is_list else "specify it once"
        raise typer.BadParameter(f"{flag} is given more than once: {advice}", context)
