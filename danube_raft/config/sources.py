"""Loads the settings of a node from a file, environment variables and flags. Later sources take precedence.

`load` merges the sources, validates the result, and raises `ConfigInvalid` with one line that lists all errors. For
each invalid value, it names the setting, the value, its source and the allowed values.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import Field, fields, replace
from pathlib import Path
from typing import Any

from danube_raft.config import values, variables
from danube_raft.config.broker_file import (
    BLOCK_NAME,
    BROKER_SECTIONS,
    Broker,
    check_required_settings,
    derive_addresses,
)
from danube_raft.config.checks import find_problems
from danube_raft.config.file import FileSettings, read_config_file
from danube_raft.config.native_ports import resolve_wildcard_seeds
from danube_raft.config.problems import Problems, collect_problems
from danube_raft.config.settings import Config, setting_descriptions
from danube_raft.config.volume import measure_volume_bytes, scale_defaults
from danube_raft.errors import ConfigInvalid

_CONSEQUENCE_OF_EMPTY_SETTING = {
    "seed_nodes": "would bootstrap a single-node cluster",
    "cluster_key_file": "would disable authentication",
    "backup_recipients_file": "would leave the backups unencrypted",
}
"""The settings whose variables must not be empty, because an unset variable in a template is the likely cause."""


def load(
    file: str | Path | None = None,
    flags: Mapping[str, Any] | None = None,
    defaults: Mapping[str, Any] | None = None,
    base_values: Mapping[str, Any] | None = None,
    file_settings: FileSettings | None = None,
    problems: Problems | None = None,
    derive_defaults: Callable[[Mapping[str, Any]], Mapping[str, Any]] = lambda _specified: {},
) -> Config:
    """Load and validate the settings from all sources.

    A flag whose value is None is treated as unset. `defaults` override the declared defaults. `base_values` are
    checked like flags, but every other source overrides them. A caller that has already read `file` passes
    `file_settings`, because a pipe can be read only once. Raises ConfigInvalid with one line that lists every error.
    With `problems`, the errors are added to it instead, and the result may be invalid.

    `derive_defaults` receives the values of all sources, and returns defaults that depend on them.
    """
    with collect_problems(problems) as found:
        earlier_error_count = len(found.messages)
        path = None
        with found.guard():
            path = None if file is None else parse_path("configuration file", file)
            if file_settings is None:
                file_settings = FileSettings({}, {}) if path is None else read_config_file(path)

        overrides, source_by_setting = _read_overrides(flags or {})
        _check_empty_variables(overrides, source_by_setting, found)
        if file_settings is None:
            # The file could not be read, and may specify any setting.
            found.doubtful_settings |= setting_descriptions().keys() - overrides.keys()
            file_settings = FileSettings({}, {})
        for name, message in file_settings.duplicates:
            found.add(message, name)
        for name in file_settings.line_numbers.keys() - overrides.keys():
            source_by_setting[name] = f"line {file_settings.line_numbers[name]} of {path}"

        raw_values = {**(base_values or {}), **file_settings.values, **overrides}
        specified = {**(defaults or {}), **_parse_values(raw_values, source_by_setting, found)}
        _check_misspelled_variables(overrides, specified, found)
        if file_settings.broker is not None:
            addresses = _derive_from_broker(file_settings.broker, specified, found)
            source_by_setting |= dict.fromkeys(addresses.keys() - specified.keys(), f"derived from {path}")
            specified = addresses | specified
        specified = {**derive_defaults(specified), **specified}
        if len(found.messages) > earlier_error_count:
            found.has_unreadable_values = True

        volume_bytes = measure_volume_bytes(Config(**specified).data_dir)
        takes_early_snapshots = "snapshot_log_bytes" not in specified
        config = Config(**(scale_defaults(volume_bytes) | specified), takes_early_snapshots=takes_early_snapshots)
        config = replace(config, seed_nodes=resolve_wildcard_seeds(config))
        _validate_and_name_sources(config, source_by_setting, found)
        if len(found.messages) > earlier_error_count:
            # An unknown environment variable may be the cause.
            found.hints = variables.unknown_variable_warnings(os.environ)
    return config


def _read_overrides(flags: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the values of the environment variables and flags, and the source of each that is a variable."""
    raw_values: dict[str, Any] = {}
    source_by_setting = {}
    for variable, value in os.environ.items():
        name = variables.setting_for_variable(variable)
        if name:
            raw_values[name] = value
            source_by_setting[name] = f"environment variable {variable}"
    for name, value in flags.items():
        if value is not None:
            raw_values[name] = value
            source_by_setting.pop(name, None)
    return raw_values, source_by_setting


def _check_misspelled_variables(overrides: Mapping[str, Any], specified: Mapping[str, Any], problems: Problems) -> None:
    """Reject the variables with which a node would silently run without a value that was meant for it.

    A deployment may pass a variable of its own on, to a flag or through a template to the file.
    """
    for variable, name in variables.find_unknown_variables(os.environ).items():
        if name is not None and name in setting_descriptions() and name not in overrides:
            intended_value = _parse_values({name: os.environ[variable]}, {}, Problems()).get(name)
            if name not in specified or specified[name] != intended_value:
                problems.add(variables.describe_misspelling(variable, name), name)


def _check_empty_variables(overrides: Mapping[str, Any], origins: Mapping[str, str], problems: Problems) -> None:
    for name, consequence in _CONSEQUENCE_OF_EMPTY_SETTING.items():
        if name in origins and not overrides[name].strip():
            problems.add(f"{origins[name]} is empty, which {consequence}: specify a value, or unset it", name)


def _derive_from_broker(broker: Broker, specified: Mapping[str, Any], problems: Problems) -> dict[str, str]:
    """Return the addresses that a broker's file implies. They are as doubtful as the settings that they follow."""
    check_required_settings(broker, specified.keys() | problems.doubtful_settings, problems)
    addresses = derive_addresses(broker, specified)
    if not problems.doubtful_settings.isdisjoint(("seed_nodes", "raft_listen", "raft_advertise")):
        problems.doubtful_settings |= {*addresses, "raft_advertise"} - specified.keys()
    return addresses


def parse_path(label: str, text: str | Path) -> Path:
    """Parse a user-supplied path such as `~/node.yaml`. Raises ConfigInvalid, which names the path as `label`."""
    try:
        return Path(values.expand_path(text))
    except ValueError as error:
        raise ConfigInvalid(f"{label} {str(text)!r}: {error}") from None


def _validate_and_name_sources(config: Config, origins: Mapping[str, str], problems: Problems) -> None:
    """Run the checks, and add to each error the source of its setting, whose name is the first word of the error."""
    first_index = len(problems.messages)
    find_problems(config, problems)
    for index, message in enumerate(problems.messages[first_index:], first_index):
        if origin := origins.get(message.partition(" ")[0]):
            problems.messages[index] = f"{message} ({origin})"


def _parse_values(raw_values: Mapping[str, Any], origins: Mapping[str, str], problems: Problems) -> dict[str, Any]:
    """Convert each value to the type of its setting. An invalid value is added to `problems` instead."""
    settings = {setting.name: setting for setting in fields(Config)}
    parsed_values: dict[str, Any] = {}
    for name, value in raw_values.items():
        origin = origins.get(name)
        setting = settings.get(name)
        if setting is None:
            location = f" in {origin}" if origin else ""
            hint = _unknown_setting_hint(name, value)
            missing_settings = _guess_intended_settings(name, value) - raw_values.keys()
            problems.add(f"unknown setting {name!r}{location}{hint}", *missing_settings)
            continue

        try:
            parsed_values[name] = _parse_value(setting, value)
        except ValueError as error:
            setting_text = f"{name} has no value" if value is None else f"{name} = {value!r}"
            description = _first_description_sentence(setting) + (f"; {origin}" if origin else "")
            # The caller may have reported this value already.
            if f"{setting_text}: {error}" not in problems.messages:
                problems.add(f"{setting_text}: {error} ({description})", name)
    return parsed_values


def _first_description_sentence(setting: Field[Any]) -> str:
    """Return the first sentence of the description of a setting, for use inside an error message."""
    sentence = str(setting.metadata["doc"]).partition(". ")[0].removesuffix(".")
    first_word = sentence.split()[0]
    if first_word.isupper() or first_word == "Raft":
        return sentence
    return sentence[0].lower() + sentence[1:]


def _unknown_setting_hint(name: str, value: Any) -> str:
    """Return a hint about what an unknown setting name may have meant."""
    if name in BROKER_SECTIONS:
        return f": a Danube broker's sections are accepted only beside {BLOCK_NAME}"
    if isinstance(value, dict):
        is_misspelled_block = name != BLOCK_NAME and variables.closest_name(name, (BLOCK_NAME,))
        return f": did you mean {BLOCK_NAME}?" if is_misspelled_block else ": settings cannot be nested"
    suggestion = variables.closest_name(name)
    return f": did you mean {suggestion}?" if suggestion else ""


def _guess_intended_settings(name: str, value: Any) -> set[str]:
    """Return the settings that may be missing only because of this unknown name."""
    names = [name]
    if isinstance(value, dict):
        # A nested key may be a setting with or without the name of its block.
        names = [f"{name}_{key}" for key in value] + list(map(str, value))
    return set(filter(None, map(variables.closest_name, names)))


def _parse_value(setting: Field[Any], value: Any) -> Any:
    """Parse a value and check its range. Raises ValueError, which describes the allowed values."""
    parsed = values.parse_setting(setting.name, str(setting.type), value)
    minimum = setting.metadata["low"]
    maximum = setting.metadata["high"]
    if (minimum is None or parsed >= minimum) and (maximum is None or parsed <= maximum):
        return parsed

    unit = setting.name.rpartition("_")[2].replace("max", "").replace("keep", "")
    allowed_range = f"at least {minimum:,} {unit}" if maximum is None else f"{minimum:,} to {maximum:,} {unit}"
    raise ValueError(f"expected {allowed_range.strip()}")
