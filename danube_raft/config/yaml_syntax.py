"""The YAML dialect of configuration files, and the explanation of its syntax errors.

PyYAML rejects most tabs. As in the YAML specification and in etcd, a tab may stand for a space anywhere except in
indentation. A tab inside a value is part of the value.

An explanation names the positions that the parser has marked. It quotes only lines that start with a setting of the
node, because the files of etcd and of Danube's brokers also contain passwords.

Importing PyYAML is slow, so import this module only to read a file.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import yaml

from danube_raft.config.settings import setting_descriptions

MAX_QUOTED_CHARACTERS = 32
"""Enough for a name and what follows it, but not for a cluster key or an S3 secret that was pasted as the value."""

_INDENTATION_PATTERN = re.compile(r"(?:\A|(?<=[\r\n\x85\u2028\u2029]))[ \t]+(?=[^ \t#\r\n\x85\u2028\u2029])")
"""A line that is blank or has only a comment has no indentation."""
_QUOTED_TEXT_PATTERN = re.compile(r""" (?!'(?:\W|\\t)'|['"]<[a-z ]+>['"])['"].*""")
"""The end of a parser message from its first quotation that is not punctuation, a tab or the name of a token."""


def _accept_tabs(scan: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method of PyYAML's scanner that expects spaces."""

    def scan_with_tabs(loader: TextLoader, *arguments: Any) -> Any:
        loader.accepts_tabs = True
        try:
            return scan(loader, *arguments)
        finally:
            loader.accepts_tabs = False

    return scan_with_tabs


class TextLoader(yaml.SafeLoader):  # type: ignore[misc]
    """Resolves only nulls and merge keys. All other scalars remain text."""

    yaml_implicit_resolvers = {  # noqa: RUF012 -- declared by the base class
        first_char: [resolver for resolver in resolvers if resolver[0].endswith((":null", ":merge"))]
        for first_char, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.accepts_tabs = False
        self._indentation_offsets = {
            offset for match in _INDENTATION_PATTERN.finditer(text) for offset in range(*match.span())
        }

    def peek(self, index: int = 0) -> str:
        """The scanner only decides by this character. It copies values from the text, so they keep their tabs."""
        character: str = super().peek(index)
        if character != "\t" or not self.accepts_tabs:
            return character
        is_indentation = not self.flow_level and self.index + index in self._indentation_offsets
        return character if is_indentation else " "

    scan_to_next_token = _accept_tabs(yaml.SafeLoader.scan_to_next_token)
    scan_plain_spaces = _accept_tabs(yaml.SafeLoader.scan_plain_spaces)
    scan_block_scalar_indicators = _accept_tabs(yaml.SafeLoader.scan_block_scalar_indicators)
    scan_block_scalar_ignored_line = _accept_tabs(yaml.SafeLoader.scan_block_scalar_ignored_line)
    scan_directive = _accept_tabs(yaml.SafeLoader.scan_directive)
    scan_tag = _accept_tabs(yaml.SafeLoader.scan_tag)


def explain_error(error: Exception) -> str:
    """Explain an error that the loader has raised: what it was reading, and where it stopped."""
    if isinstance(error, ValueError | KeyError):
        return "a value does not match its tag or has an invalid escape sequence"
    if not isinstance(error, yaml.MarkedYAMLError):
        return " ".join(str(error).split())
    explanation = ", ".join(
        _QUOTED_TEXT_PATTERN.sub("", text) + (f" (line {mark.line + 1}, column {mark.column + 1})" if mark else "")
        for text, mark in ((error.context, error.context_mark), (error.problem, error.problem_mark))
        if text
    )
    return explanation + quote_lines(error.problem_mark)


def quote_lines(mark: Any) -> str:
    """Return the end of a message: the marked line, the line before it, and how a setting is written.

    The parser often stops one line after the mistake. Blank lines and comments do not count.
    """
    lines = mark.buffer.removesuffix("\0").splitlines()[: mark.line + 1]
    content_lines = [(number, line) for number, line in enumerate(lines, 1) if line.partition("#")[0].strip()]
    text = ""
    for number, line in content_lines[-2:]:
        if line.lstrip().lower().replace("-", "_").startswith(tuple(setting_descriptions())):
            ellipsis = "..." if len(line) > MAX_QUOTED_CHARACTERS else ""
            text += f"; line {number} is {line[:MAX_QUOTED_CHARACTERS]!r}{ellipsis}"
    return f"{text}; write each line as `setting: value`, with an ordinary space after the colon"
