"""Markdown building blocks for the reference pages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def escape(text: str) -> str:
    """Protect `<` and `*` outside code spans, where a renderer would treat them as HTML or emphasis."""
    return re.sub(r"(`[^`]*`)|([<*])", lambda match: match[1] or f"\\{match[2]}", text)


def render_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Render a table. Returns an empty string if there are no rows."""
    lines = [_render_row(row) for row in rows]
    return "\n".join([_render_row(header), "|---" * len(header) + "|", *lines]) if lines else ""


def _render_row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(escape(" ".join(cell.split())).replace("|", "\\|") for cell in cells) + " |"


def render_code(text: str) -> str:
    """Render a code block.

    It has no language, because the tests run every `sh` and `python` block of the documentation.
    """
    return f"```\n{text}\n```"


def ensure_period(text: str) -> str:
    """End the text with a period."""
    return text if text.endswith(".") else f"{text}."
