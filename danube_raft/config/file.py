"""Parses the configuration file: YAML with one `setting: value` per line. It is read once, so it may be a pipe.

YAML would read an unquoted `0150` as octal, `10:00` as 600, `no` as false and `2026-01-01` as a date. This parser keeps
every such scalar as text, and `values.py` converts it to the type of its setting.

Setting names may contain uppercase letters and hyphens. A file that specifies a setting twice is rejected, because the
intended value is ambiguous. `yaml_syntax.py` explains syntax errors.

The only nested settings are those in `meta_store`, the block of a Danube broker's file (`broker_file.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from danube_raft.config.broker_file import BLOCK_NAME, BROKER_SECTIONS, Broker, read_broker
from danube_raft.errors import ConfigInvalid
from danube_raft.quantity import strip_quotes
from danube_raft.text_encoding import decode_text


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

    def record_line_numbers(root_node: Any) -> None:
        line_numbers.update(_setting_line_numbers(file, root_node, duplicates))
        for key, value in root_node.value:
            if value.id == "mapping" and key.id == "scalar" and normalize_setting_name(key.value) == BLOCK_NAME:
                block_line_numbers.update(_setting_line_numbers(file, value, duplicates))

    values = _normalize_names(read_yaml(file, record_line_numbers) or {})
    if BLOCK_NAME in duplicates:
        raise ConfigInvalid(duplicates[BLOCK_NAME])
    settings = FileSettings(values, line_numbers, duplicates=tuple(duplicates.items()))
    if BLOCK_NAME in settings.values:
        settings = _merge_block(file, settings, block_line_numbers)
    return settings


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
    file: Path, inspect_root: Callable[[Any], None] = lambda _root_node: None, *, like_etcd: bool = False
) -> Any:
    """Read a YAML file whose scalars remain text, or return None if it has no content. Raises ConfigInvalid.

    `inspect_root` receives the root of the syntax tree, which still contains duplicate keys. With
    `like_etcd`, only the first document is read, and the file may be empty.
    """
    try:
        text = decode_text(file.read_bytes())
        # Tools that extract a section of a file print `null` if the section is missing.
        is_empty = text.strip() in ("", "null")
        is_file = file.is_file()
        is_pipe = file.is_fifo()
    except OSError as error:
        raise ConfigInvalid(f"configuration file {file} cannot be read: {error.strerror or error}") from None
    except UnicodeDecodeError:
        raise ConfigInvalid(f"configuration file {file} is not valid YAML: save it as UTF-8 text") from None

    if is_empty and is_pipe:
        raise ConfigInvalid(f"configuration file {file} is an empty pipe: check the command that writes to it")
    if is_empty and is_file and not like_etcd:
        raise ConfigInvalid(
            f"configuration file {file} is empty: check what has written it. To specify no settings, write `{{}}` to it"
        )

    return _parse_yaml(file, text, inspect_root, like_etcd)


def _parse_yaml(file: Path, text: str, inspect_root: Callable[[Any], None], like_etcd: bool) -> Any:
    import yaml  # noqa: PLC0415 -- only the supervisor reads files

    from danube_raft.config.yaml_syntax import TextLoader, explain_error  # noqa: PLC0415 -- imports yaml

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
        inspect_root(root_node)
        return loader.construct_document(root_node)
    except (yaml.YAMLError, ValueError, KeyError, RecursionError) as error:
        raise ConfigInvalid(f"configuration file {file} is not valid YAML: {explain_error(error)}") from None


def normalize_setting_name(raw_name: str) -> str:
    """Normalize a setting name to lowercase with underscores."""
    return strip_quotes(raw_name).lower().replace("-", "_")


def _setting_line_numbers(file: Path, root_node: Any, duplicates: dict[str, str]) -> dict[str, int]:
    """Return the line of each setting, and add to `duplicates`. Raises ConfigInvalid if the root is not a mapping."""
    pairs = root_node.value if root_node.id == "mapping" else [(root_node, root_node)]
    line_numbers: dict[str, int] = {}
    for key, _ in pairs:
        if key.tag.endswith(":merge"):
            continue

        line_number = key.start_mark.line + 1
        if root_node.id != "mapping" or key.id != "scalar":
            from danube_raft.config.yaml_syntax import quote_lines  # noqa: PLC0415 -- imports yaml

            raise ConfigInvalid(
                f"configuration file {file} has no setting in line {line_number}{quote_lines(key.start_mark)}"
            )

        name = normalize_setting_name(key.value)
        if name in line_numbers:
            duplicates.setdefault(
                name,
                f"configuration file {file} sets {name} twice, in lines {line_numbers[name]} and {line_number}: "
                "remove one of them",
            )
        line_numbers[name] = line_number
    return line_numbers
