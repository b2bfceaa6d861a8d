"""Loads the settings of a node from a file, environment variables and flags. Later sources take precedence.

`load` merges the sources, validates the result, and raises `ConfigInvalid` with a one-line message. For each invalid
value, the message names the setting, the value, its source and the allowed values.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import Field, fields, replace
from pathlib import Path
from typing import Any

from danube_raft.config import values, variables
from danube_raft.config.broker_file import BLOCK_NAME, BROKER_SECTIONS, check_required_settings, derive_addresses
from danube_raft.config.checks import Guard, validate_config
from danube_raft.config.file import FileSettings, read_config_file
from danube_raft.config.native_ports import resolve_wildcard_seeds
from danube_raft.config.settings import Config
from danube_raft.config.volume import measure_volume_bytes, scale_defaults
from danube_raft.errors import ConfigInvalid


def load(
    file: str | Path | None = None,
    flags: Mapping[str, Any] | None = None,
    defaults: Mapping[str, Any] | None = None,
    base_values: Mapping[str, Any] | None = None,
    file_settings: FileSettings | None = None,
    guard: Guard = nullcontext,
    derive_defaults: Callable[[Mapping[str, Any]], Mapping[str, Any]] = lambda _specified: {},
) -> Config:
    """Load and validate the settings from all sources.

    A flag whose value is None is treated as unset. `defaults` override the declared defaults. `base_values` are
    checked like flags, but every other source overrides them. A caller that has already read `file` passes
    `file_settings`, because a pipe can be read only once. Raises ConfigInvalid with one line that names the setting,
    its value and the allowed values.

    `derive_defaults` receives the values of all sources, and returns defaults that depend on them.
    """
    path = None if file is None else parse_path("configuration file", file)
    if file_settings is None:
        file_settings = FileSettings({}, {}) if path is None else read_config_file(path)
    raw_values = {**(base_values or {}), **file_settings.values}
    source_by_setting = {
        name: f"line {line_number} of {path}" for name, line_number in file_settings.line_numbers.items()
    }
    for variable, value in os.environ.items():
        name = variables.setting_for_variable(variable)
        if name:
            raw_values[name], source_by_setting[name] = value, f"environment variable {variable}"
    for name, value in (flags or {}).items():
        if value is not None:
            raw_values[name] = value
            source_by_setting.pop(name, None)
    try:
        specified = {**(defaults or {}), **_parse_values(raw_values, source_by_setting)}
        if file_settings.broker is not None:
            check_required_settings(file_settings.broker, specified)
            addresses = derive_addresses(file_settings.broker, specified)
            source_by_setting |= dict.fromkeys(addresses.keys() - specified.keys(), f"derived from {path}")
            specified = addresses | specified
        specified = {**derive_defaults(specified), **specified}
        config = Config(**(scale_defaults(measure_volume_bytes(Config(**specified).data_dir)) | specified))
        config = replace(config, seed_nodes=resolve_wildcard_seeds(config))
        with guard():
            _validate_and_name_source(config, source_by_setting, guard)
    except ConfigInvalid as error:
        # A misspelled environment variable may be the cause.
        raise ConfigInvalid("; ".join([error.message, *variables.unknown_variable_warnings(os.environ)])) from None
    return config


def parse_path(label: str, text: str | Path) -> Path:
    """Parse a user-supplied path such as `~/node.yaml`. Raises ConfigInvalid, which names the path as `label`."""
    try:
        return Path(values.expand_path(text))
    except ValueError as error:
        raise ConfigInvalid(f"{label} {str(text)!r}: {error}") from None


def _validate_and_name_source(config: Config, origins: Mapping[str, str], guard: Guard) -> None:
    """Run `validate_config` and add the source of the offending setting, whose name is the first word of the error."""
    try:
        validate_config(config, guard)
    except ConfigInvalid as error:
        origin = origins.get(error.message.partition(" ")[0])
        raise ConfigInvalid(f"{error.message} ({origin})" if origin else error.message) from None


def _parse_values(raw_values: Mapping[str, Any], origins: Mapping[str, str]) -> dict[str, Any]:
    """Convert each value to the type of its setting. Raises ConfigInvalid, which lists every invalid value."""
    settings = {setting.name: setting for setting in fields(Config)}
    parsed_values: dict[str, Any] = {}
    problems = []
    for name, value in raw_values.items():
        origin = origins.get(name)
        setting = settings.get(name)
        if setting is None:
            problems.append(
                f"unknown setting {name!r}" + (f" in {origin}" if origin else "") + _unknown_setting_hint(name, value)
            )
            continue
        try:
            parsed_values[name] = _parse_value(setting, value)
        except ValueError as error:
            setting_text = f"{name} has no value" if value is None else f"{name} = {value!r}"
            description = _first_description_sentence(setting) + (f"; {origin}" if origin else "")
            problems.append(f"{setting_text}: {error} ({description})")
    if problems:
        raise ConfigInvalid("; ".join(problems))
    return parsed_values


def _first_description_sentence(setting: Field[Any]) -> str:
    """Return the first sentence of the description of a setting, for use inside an error message."""
    sentence = str(setting.metadata["doc"]).partition(". ")[0].removesuffix(".")
    first_word = sentence.split()[0]
    return sentence if first_word.isupper() or first_word == "Raft" else sentence[0].lower() + sentence[1:]


def _unknown_setting_hint(name: str, value: Any) -> str:
    """Return a hint about what an unknown setting name may have meant."""
    if name in BROKER_SECTIONS:
        return f": a Danube broker's sections are accepted only beside {BLOCK_NAME}"
    if isinstance(value, dict):
        is_misspelled_block = name != BLOCK_NAME and variables.closest_name(name, (BLOCK_NAME,))
        return f": did you mean {BLOCK_NAME}?" if is_misspelled_block else ": settings cannot be nested"
    suggestion = variables.closest_name(name)
    return f": did you mean {suggestion}?" if suggestion else ""


def _parse_value(setting: Field[Any], value: Any) -> Any:
    """Parse a value and check its range. Raises ValueError, which describes the allowed values."""
    parsed = values.parse_setting(setting.name, str(setting.type), value)
    minimum, maximum = setting.metadata["low"], setting.metadata["high"]
    if (minimum is None or parsed >= minimum) and (maximum is None or parsed <= maximum):
        return parsed
    unit = setting.name.rpartition("_")[2].replace("max", "").replace("keep", "")
    allowed_range = f"at least {minimum:,} {unit}" if maximum is None else f"{minimum:,} to {maximum:,} {unit}"
    raise ValueError(f"expected {allowed_range.strip()}")
