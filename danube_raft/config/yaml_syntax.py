"""The YAML dialect of configuration files, and the explanation of its syntax errors.

PyYAML rejects most tabs. As in the YAML specification and in etcd, a tab may stand for a space anywhere except in
indentation. A tab inside a value is part of the value.

An explanation names the line to correct, which is not always the line where the parser stopped. It never quotes the
file, because the line may contain a password.

Importing PyYAML is slow, so import this module only to read a file.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import yaml

_INDENTATION_PATTERN = re.compile(r"(?:\A|(?<=[\r\n\x85\u2028\u2029]))[ \t]+(?=[^ \t#\r\n\x85\u2028\u2029])")
"""A line that is blank or has only a comment has no indentation."""
_NAME = r"""(?:[\w-]+|'[\w-]+'|"[\w-]+")"""
_SETTING_PATTERN = re.compile(rf"( *){_NAME}[ \t]*:(?![^ \t])")
_VALID_LINE_PATTERN = re.compile(rf"\s*(?:{_NAME}[ \t]*:(?:[ \t].*)?|[-#%].*)?")
_OPEN_QUOTE_PATTERN = re.compile(rf"""\s*(?:{_NAME}[ \t]*:|-)\s+(?:"[^"]*|'[^']*)""")
_SYNTAX_ERROR_CAUSES = (
    (re.compile(r"^ *\t"), "contains a tab in its indentation, where YAML allows only spaces"),
    (
        re.compile("[\u00a0\u2007\u202f\u3000]"),
        "contains a non-breaking space, but YAML allows only ordinary spaces",
    ),
    (re.compile(r":\s+\"[^\"]*\\"), "contains a backslash in double quotes: use single quotes"),
    (
        re.compile(r":\s+[*&!|>%@`\[{]"),
        "has a value that starts with a YAML special character: put the value in quotes",
    ),
    (re.compile(r":\s+\S+:\s"), "contains a second colon: write addresses as host:port, without a space"),
    (re.compile(r"^\s*[\w-]+[ \t]*(=|:\S)"), "needs a colon and a space between the name and the value"),
)
_QUOTED_TEXT_PATTERN = re.compile(r""" (?!'\W'|['"]<[a-z ]+>['"])['"].*""")
"""The end of a parser message from its first quotation that is neither punctuation nor the name of a token."""
_BLOCK_CONTEXTS = ("while parsing a block mapping", "while parsing a block collection")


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


class _SettingLine(NamedTuple):
    number: int
    indent: int


def explain_error(text: str, error: Exception) -> str:
    """Explain an error that loading `text` has raised."""
    if isinstance(error, ValueError | KeyError):
        return explain_line(text, "a value does not match its tag or has an invalid escape sequence", None)
    problem = (getattr(error, "problem", None) or " ".join(str(error).split())).removeprefix("but ")
    problem = _QUOTED_TEXT_PATTERN.sub("", problem)
    mark = getattr(error, "problem_mark", None)
    if mark is None:
        return explain_line(text, problem, None)
    if isinstance(error, yaml.composer.ComposerError):
        return explain_line(text, problem, mark.line + 1)

    lines = text.splitlines()[: mark.line + 1]
    context = getattr(error, "context", None)
    if context in (None, *_BLOCK_CONTEXTS) and (cause := _explain_indentation(lines, mark.column)):
        return cause
    if context in _BLOCK_CONTEXTS:
        # The start of the block, which is usually the first setting of the file, is not at fault.
        for number, line in enumerate(lines[:-1], 1):
            if _OPEN_QUOTE_PATTERN.fullmatch(line):
                return f"line {number} has no closing quote"
        return _name_cause(lines[-1], len(lines), problem)

    # The start of the unterminated construct.
    mark = getattr(error, "context_mark", None) or mark
    return explain_line(text, problem, mark.line + 1)


def explain_line(text: str, problem: str, line_number: int | None) -> str:
    """Explain a syntax error at `line_number`, where the parser stopped, or in the first malformed line before it."""
    lines = text.splitlines()[:line_number]
    malformed_numbers = (number for number, line in enumerate(lines, 1) if not _VALID_LINE_PATTERN.fullmatch(line))
    faulty_number = next(malformed_numbers, line_number)
    if not faulty_number or not lines:
        return problem
    return _name_cause(lines[min(faulty_number, len(lines)) - 1], faulty_number, problem)


def _name_cause(line: str, line_number: int, problem: str) -> str:
    for pattern, cause in _SYNTAX_ERROR_CAUSES:
        if pattern.search(line):
            return f"line {line_number} {cause}"
    return f"line {line_number} cannot be parsed: {problem}"


def describe_extra_indentation(line_number: int, aligned_line_number: int) -> str:
    """Describe a setting that should start in the same column as the setting in another line."""
    return f"line {line_number} is indented more than line {aligned_line_number}: remove the extra space at its start"


def _explain_indentation(lines: list[str], column: int) -> str:
    """Find the misaligned setting if the parser has stopped at a setting's name in the last line; otherwise empty."""
    matches = [_SETTING_PATTERN.match(line) for line in lines]
    if not matches or matches[-1] is None or column >= matches[-1].end():
        return ""
    *earlier, last = (_SettingLine(number, len(match[1])) for number, match in enumerate(matches, 1) if match)

    first_deeper = None
    while earlier and earlier[-1].indent > last.indent:
        first_deeper = earlier.pop()
    if earlier and earlier[-1].indent == last.indent:
        return ""

    # Removing the `#` of `# setting: value` leaves exactly one space.
    if earlier and (first_deeper is None or earlier[-1].indent == last.indent - 1):
        return describe_extra_indentation(last.number, earlier[-1].number)
    return describe_extra_indentation(first_deeper.number, last.number) if first_deeper else ""
