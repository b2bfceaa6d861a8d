"""The reference page of the command line, from the same texts as `--help`."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Iterator
from itertools import chain
from typing import Any

from danube_raft_cli import main
from danube_raft_cli.help_format import apply_help_format
from danube_raft_cli.tasks import COMMANDS_BY_TASK
from scripts.reference.markdown import escape, render_code, render_table

INTRODUCTION = """\
This page lists the commands by task, with their arguments and options. The options of `danube-raft` itself can also
follow a command that accepts them; such a command names them under "Shared options". See the
[command-line guide](../build/command-line.md) for examples and exit codes."""


def render_blocks() -> Iterator[str]:
    """The blocks of the page."""
    root = main.get_command(main.app)
    apply_help_format(root)
    root_context = _make_context(root, None, main.NAME)
    contexts_by_task = {
        task: [_make_context(root.commands[name], root_context, name) for name in names]
        for task, names in COMMANDS_BY_TASK.items()
    }
    shared_options = {tuple(option.opts): option.help for option in root.params}
    yield from ("# Command reference", INTRODUCTION)
    for task, contexts in contexts_by_task.items():
        yield render_table((task, "Description"), map(_summary_row, contexts))
    yield from _render_command(root_context, {})
    for task, contexts in contexts_by_task.items():
        yield f"## {task}"
        for context in chain.from_iterable(map(_walk_contexts, contexts)):
            yield from _render_command(context, shared_options)


def _make_context(command: Any, parent: Any, name: str) -> Any:
    return command.context_class(command, parent=parent, info_name=name, **command.context_settings)


def _walk_contexts(context: Any) -> Iterator[Any]:
    yield context
    for name, child in getattr(context.command, "commands", {}).items():
        if not child.hidden:
            yield from _walk_contexts(_make_context(child, context, name))


def _summary_row(context: Any) -> tuple[str, str]:
    anchor = context.command_path.replace(" ", "-")
    return f"[`{context.info_name}`](#{anchor})", context.command.get_short_help_str(200)


def _render_command(context: Any, shared_options: dict[tuple[str, ...], str]) -> Iterator[str]:
    command, path = context.command, context.command_path
    yield f"{'#' * min(2 + path.count(' '), 4)} {path}"
    yield render_code(" ".join([path, *command.collect_usage_pieces(context)]))
    yield from _render_paragraphs(command.help or "")
    rows = []
    shared_names = []
    timeouts = []
    for parameter in command.params:
        if record := parameter.get_help_record(context):
            if shared_options.get(tuple(parameter.opts), ...) == parameter.help:
                shared_names.append(f"`{max(parameter.opts, key=len)}`")
            elif shared_options and "--timeout" in parameter.opts:
                timeouts.append(f"`--timeout` (default: {record[1].split()[-1].rstrip(']')})")
            else:
                rows.append((f"`{record[0]}`", record[1]))
    yield render_table(("Argument or option", "Description"), rows)
    if shared_names or timeouts:
        yield f"Shared options: {', '.join(shared_names + timeouts)}."
    yield from _render_paragraphs(command.epilog or "")


def _render_paragraphs(text: str) -> Iterator[str]:
    """A paragraph that starts with a backspace character is preformatted, as in `--help`."""
    for paragraph in inspect.cleandoc(text).partition("\f")[0].split("\n\n"):
        if paragraph.lstrip(" ").startswith("\b"):
            yield render_code(textwrap.dedent(paragraph.partition("\n")[2]))
        else:
            yield escape(" ".join(paragraph.split()))
