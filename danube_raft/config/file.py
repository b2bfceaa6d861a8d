"""Parses the configuration file: YAML with one `setting: value` per line. It is read once, so it may be a pipe.

YAML would read an unquoted `0150` as octal, `10:00` as 600, `no` as false and `2026-01-01` as a date. This parser keeps
every such scalar as text, and `values.py` converts it to the type of its setting.

Setting names may contain uppercase letters and hyphens. A file that specifies a setting twice is rejected, because the
intended value is ambiguous. A syntax error never quotes the file, because the line may contain a password.

The only nested settings are those in `meta_store`, the block of a Danube broker's file (`broker_file.py`).
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from danube_raft.config.broker_file import BLOCK_NAME, BROKER_SECTIONS, Broker, read_broker
from danube_raft.errors import ConfigInvalid
from danube_raft.quantity import strip_quotes

log = logging.getLogger("danube_raft.config")

_VALID_LINE_PATTERN = re.compile(r"\s*(?:([\w-]+|'[\w-]+'|\"[\w-]+\") *:(?: .*)?|(?:-|#|%).*)?")
_SYNTAX_ERROR_CAUSES = (
    (re.compile("\t"), "contains a tab, but YAML allows only spaces"),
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
    (re.compile(r"^\s*[\w-]+ *(=|:\S)"), "needs a colon and a space between the name and the value"),
)
_QUOTED_TEXT_PATTERN = re.compile(r""" (?!'\W'|['"]<[a-z ]+>['"])['"].*""")
"""The end of a parser message from its first quotation that is neither punctuation nor the name of a token."""


class FileSettings(NamedTuple):
    """The values in a file and their line numbers, both by setting name."""

    values: dict[str, Any]
    line_numbers: dict[str, int]
    broker: Broker | None = None
    """Set if the file has the block `meta_store`."""
    duplicates: tuple[tuple[str, str], ...] = ()
    """The name and the error message of each setting that is specified twice. `load` reports them."""


def read_config_file(file: Path) -> FileSettings:
    """Read the file. Names and values are checked later. Raises ConfigInvalid."""
    line_numbers: dict[str, int] = {}
    block_line_numbers: dict[str, int] = {}
    duplicates: dict[str, str] = {}

    def record_line_numbers(text: str, root_node: Any) -> None:
        line_numbers.update(_setting_line_numbers(file, text, root_node, duplicates))
        for key, value in root_node.value:
            if value.id == "mapping" and key.id == "scalar" and normalize_setting_name(key.value) == BLOCK_NAME:
                block_line_numbers.update(_setting_line_numbers(file, text, value, duplicates))

    values = _normalize_names(read_yaml(file, record_line_numbers) or {})
    if BLOCK_NAME in duplicates:
        raise ConfigInvalid(duplicates[BLOCK_NAME])
    settings = FileSettings(values, line_numbers, duplicates=tuple(duplicates.items()))
    return _merge_block(file, settings, block_line_numbers) if BLOCK_NAME in settings.values else settings


def _normalize_names(content: dict[Any, Any]) -> dict[str, Any]:
    return {normalize_setting_name(str(name)): value for name, value in content.items()}


def _merge_block(file: Path, top_level: FileSettings, block_line_numbers: dict[str, int]) -> FileSettings:
    """Move the settings in `meta_store` to the top level, and drop what belongs to the broker."""
    if not isinstance(top_level.values[BLOCK_NAME], dict):
        raise ConfigInvalid(
            f"configuration file {file} must have indented lines of the form `setting: value` below `{BLOCK_NAME}:`"
        )

    block = _normalize_names(top_level.values[BLOCK_NAME])
    broker = read_broker(top_level.values.get("broker"), block.pop("endpoints", None))
    if broker.endpoint_count:
        block.pop("key_file", None)
        block.pop("data_dir", None)

    values = {name: value for name, value in top_level.values.items() if name not in {BLOCK_NAME, *BROKER_SECTIONS}}
    line_numbers = {name: number for name, number in top_level.line_numbers.items() if name in values}
    duplicates = dict(top_level.duplicates)
    for name, value in block.items():
        if name in values:
            # A value that a merge key provides has no line.
            first, second = (
                f" (line {lines[name]})" if name in lines else "" for lines in (line_numbers, block_line_numbers)
            )
            duplicates[name] = (
                f"configuration file {file} sets {name} both at the top level{first} and in {BLOCK_NAME}{second}: "
                "remove one of them"
            )
        values[name] = value
    line_numbers |= {name: number for name, number in block_line_numbers.items() if name in block}
    return FileSettings(values, line_numbers, broker, tuple(duplicates.items()))


def read_yaml(
    file: Path, inspect_root: Callable[[str, Any], None] = lambda _text, _root_node: None, *, like_etcd: bool = False
) -> Any:
    """Read a YAML file whose scalars remain text, or return None if it has no content. Raises ConfigInvalid.

    `inspect_root` receives the text and the root of its syntax tree, which still contains duplicate keys. With
    `like_etcd`, tabs may separate tokens, and only the first document is read.
    """
    try:
        data = file.read_bytes()
        # Tools that extract a section of a file print `null` if the section is missing.
        is_empty = data.strip() in (b"", b"null")
        is_file = file.is_file()
        is_pipe = file.is_fifo()
    except OSError as error:
        raise ConfigInvalid(f"configuration file {file} cannot be read: {error.strerror or error}") from None

    if is_empty and is_pipe:
        raise ConfigInvalid(f"configuration file {file} is an empty pipe: check the command that writes to it")
    if is_empty and is_file:
        log.warning("configuration file %s is empty and specifies no settings", file)

    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError:
        raise ConfigInvalid(f"configuration file {file} is not valid YAML: save it as UTF-8 text") from None
    return _parse_yaml(file, text, inspect_root, like_etcd)


def _parse_yaml(file: Path, text: str, inspect_root: Callable[[str, Any], None], like_etcd: bool) -> Any:
    import yaml  # noqa: PLC0415 -- only the supervisor reads files

    class TextLoader(yaml.SafeLoader):  # type: ignore[misc]
        """Resolves only nulls and merge keys. All other scalars remain text."""

        yaml_implicit_resolvers = {  # noqa: RUF012 -- declared by the base class
            first_char: [resolver for resolver in resolvers if resolver[0].endswith((":null", ":merge"))]
            for first_char, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
        }

        def scan_to_next_token(self) -> None:
            """Unlike PyYAML, Go's parser skips a tab wherever it cannot be indentation."""
            super().scan_to_next_token()
            while like_etcd and self.peek() == "\t" and (self.flow_level or not self.allow_simple_key):
                self.forward()
                super().scan_to_next_token()

    try:
        loader = TextLoader(text)
        if not like_etcd:
            root_node = loader.get_single_node()
        elif loader.check_node():
            root_node = loader.get_node()
        else:
            root_node = None
        if root_node is None or root_node.tag.endswith(":null"):
            return None
        inspect_root(text, root_node)
        return loader.construct_document(root_node)
    except (yaml.YAMLError, ValueError, KeyError, RecursionError) as error:
        error_mark = getattr(error, "problem_mark", None)
        if not isinstance(error, yaml.composer.ComposerError):
            # The start of the unterminated construct.
            error_mark = getattr(error, "context_mark", None) or error_mark
        line_number = None if error_mark is None else error_mark.line + 1

        problem = (getattr(error, "problem", None) or " ".join(str(error).split())).removeprefix("but ")
        if isinstance(error, ValueError | KeyError):
            problem = "a value does not match its tag or has an invalid escape sequence"
        cause = _explain_syntax_error(text, _QUOTED_TEXT_PATTERN.sub("", problem), line_number)
        raise ConfigInvalid(f"configuration file {file} is not valid YAML: {cause}") from None


def normalize_setting_name(raw_name: str) -> str:
    """Normalize a setting name to lowercase with underscores."""
    return strip_quotes(raw_name).lower().replace("-", "_")


def _setting_line_numbers(file: Path, text: str, root_node: Any, duplicates: dict[str, str]) -> dict[str, int]:
    """Return the line of each setting, and add to `duplicates`. Raises ConfigInvalid if the root is not a mapping."""
    pairs = root_node.value if root_node.id == "mapping" else [(root_node, root_node)]
    line_numbers: dict[str, int] = {}
    for key, _ in pairs:
        if key.tag.endswith(":merge"):
            continue

        name = normalize_setting_name(key.value) if key.id == "scalar" else ""
        line_number = key.start_mark.line + 1
        if root_node.id != "mapping" or not name.isidentifier():
            cause = _explain_syntax_error(text, "unexpected syntax", line_number)
            raise ConfigInvalid(f"configuration file {file} must contain lines of the form `setting: value`: {cause}")

        if name in line_numbers:
            duplicates.setdefault(
                name,
                f"configuration file {file} sets {name} twice, in lines {line_numbers[name]} and {line_number}: "
                "remove one of them",
            )
        line_numbers[name] = line_number
    return line_numbers


def _explain_syntax_error(text: str, problem: str, line_number: int | None) -> str:
    """Explain a syntax error at `line_number`, where the parser stopped, or in the first malformed line before it."""
    lines = text.splitlines()[:line_number]
    malformed_numbers = (number for number, line in enumerate(lines, 1) if not _VALID_LINE_PATTERN.fullmatch(line))
    faulty_number = next(malformed_numbers, line_number)
    if not faulty_number or not lines:
        return problem

    faulty_line = lines[min(faulty_number, len(lines)) - 1]
    for pattern, cause in _SYNTAX_ERROR_CAUSES:
        if pattern.search(faulty_line):
            return f"line {faulty_number} {cause}"
    return f"line {faulty_number} cannot be parsed: {problem}"
