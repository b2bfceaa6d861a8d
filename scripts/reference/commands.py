"""The reference page of the command line, from the same texts as `--help`."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Iterator
from typing import Any

from danube_raft_cli import main
from danube_raft_cli.options import hide_env_variables
from scripts.reference.markdown import escape, render_code, render_table

INTRODUCTION = """\
This page lists every command with its arguments and options. The options of `danube-raft` itself can also follow a
command that accepts them; such a command names them under "Shared options". See the [command-line
guide](../guides/command-line.md) for examples and exit codes."""


def render_blocks() -> Iterator[str]:
    """The blocks of the page."""
    root = hide_env_variables(main.get_command(main.app))
    contexts = list(_walk_contexts(root, None, main.NAME))
    shared_options = {tuple(option.opts): option.help for option in root.params}
    yield from ("# Command reference", INTRODUCTION)
    top_level = (context for context in contexts if context.parent is contexts[0])
    yield render_table(("Command", "Description"), map(_summary_row, top_level))
    for context in contexts:
        yield from _render_command(context, shared_options if context.parent else {})


def _walk_contexts(command: Any, parent: Any, name: str) -> Iterator[Any]:
    context = command.context_class(command, parent=parent, info_name=name, **command.context_settings)
    yield context
    for child_name, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from _walk_contexts(child, context, child_name)


def _summary_row(context: Any) -> tuple[str, str]:
    anchor = context.command_path.replace(" ", "-")
    return f"[`{context.info_name}`](#{anchor})", context.command.get_short_help_str(200)


def _render_command(context: Any, shared_options: dict[tuple[str, ...], str]) -> Iterator[str]:
    command, path = context.command, context.command_path
    yield f"{'###' if path.count(' ') > 1 else '##'} {path}"
    yield render_code(" ".join([path, *command.collect_usage_pieces(context)]))
    yield from _render_paragraphs(command.help or "")
    rows, shared_names = [], []
    for parameter in command.params:
        if record := parameter.get_help_record(context):
            if shared_options.get(tuple(parameter.opts), ...) == parameter.help:
                shared_names.append(f"`{max(parameter.opts, key=len)}`")
            else:
                rows.append((f"`{record[0].removesuffix(' <str>')}`", record[1]))
    yield render_table(("Argument or option", "Description"), rows)
    if shared_names:
        yield f"Shared options: {', '.join(shared_names)}."
    yield from _render_paragraphs(command.epilog or "")


def _render_paragraphs(text: str) -> Iterator[str]:
    """A paragraph that starts with a backspace character is preformatted, as in `--help`."""
    for paragraph in inspect.cleandoc(text).partition("\f")[0].split("\n\n"):
        if paragraph.lstrip(" ").startswith("\b"):
            yield render_code(textwrap.dedent(paragraph.partition("\n")[2]))
        else:
            yield escape(" ".join(paragraph.split()))
