"""Loads the settings of a node from a file, environment variables and flags. Later sources take precedence.

`load` merges the sources, validates the result, and raises `ConfigInvalid` with a one-line message. For each invalid
value, the message names the setting, the value, its source and the allowed values.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import Field, fields
from pathlib import Path
from typing import Any

from danube_raft.config import values, variables
from danube_raft.config.checks import check
from danube_raft.config.file import FileSettings, read
from danube_raft.config.settings import Config
from danube_raft.errors import ConfigInvalid


def load(
    file: str | Path | None = None,
    flags: Mapping[str, Any] | None = None,
    defaults: Mapping[str, Any] | None = None,
) -> Config:
    """Load and validate the settings from all sources.

    A flag whose value is None is treated as unset. `defaults` override the declared defaults. Raises ConfigInvalid
    with one line that names the setting, its value and the allowed values.
    """
    path = None if file is None else named_path("configuration file", file)
    written = FileSettings({}, {}) if path is None else read(path)
    found = dict(written.values)
    places = {name: f"line {line} of {path}" for name, line in written.lines.items()}
    for variable, value in os.environ.items():
        name = variables.setting_of(variable)
        if name:
            found[name], places[name] = value, f"environment variable {variable}"
    for name, value in (flags or {}).items():
        if value is not None:
            found[name] = value
            places.pop(name, None)
    try:
        config = Config(**{**(defaults or {}), **_read_all(found, places)})
        _check(config, places)
    except ConfigInvalid as error:
        # A misspelled environment variable may be the cause.
        raise ConfigInvalid("; ".join([error.message, *variables.unread(os.environ)])) from None
    return config


def named_path(what: str, text: str | Path) -> Path:
    """Parse a user-supplied path such as `~/node.yaml`. Raises ConfigInvalid, which names the path as `what`."""
    try:
        return Path(values.path(text))
    except ValueError as error:
        raise ConfigInvalid(f"{what} {str(text)!r}: {error}") from None


def _check(config: Config, places: Mapping[str, str]) -> None:
    """Run `check` and add the source of the offending setting, whose name is the first word of the error."""
    try:
        check(config)
    except ConfigInvalid as error:
        place = places.get(error.message.partition(" ")[0])
        raise ConfigInvalid(f"{error.message} ({place})" if place else error.message) from None


def _read_all(found: Mapping[str, Any], places: Mapping[str, str]) -> dict[str, Any]:
    """Convert each value to the type of its setting. Raises ConfigInvalid, which lists every invalid value."""
    settings = {setting.name: setting for setting in fields(Config)}
    result: dict[str, Any] = {}
    problems = []
    for name, value in found.items():
        place = places.get(name)
        setting = settings.get(name)
        if setting is None:
            problems.append(f"unknown setting {name!r}" + (f" in {place}" if place else "") + _hint(name, value))
            continue
        try:
            result[name] = _read_one(setting, value)
        except ValueError as error:
            subject = f"{name} has no value" if value is None else f"{name} = {value!r}"
            context = _summary(setting) + (f"; {place}" if place else "")
            problems.append(f"{subject}: {error} ({context})")
    if problems:
        raise ConfigInvalid("; ".join(problems))
    return result


def _summary(setting: Field[Any]) -> str:
    """Return the first sentence of the description of a setting, for use inside an error message."""
    sentence = str(setting.metadata["doc"]).partition(". ")[0].removesuffix(".")
    first = sentence.split()[0]
    return sentence if first.isupper() or first == "Raft" else sentence[0].lower() + sentence[1:]


def _hint(name: str, value: Any) -> str:
    """Return a hint about what an unknown setting name may have meant."""
    if isinstance(value, dict):
        return ": settings cannot be nested"
    meant = variables.nearest(name)
    return f": did you mean {meant}?" if meant else ""


def _read_one(setting: Field[Any], value: Any) -> Any:
    """Parse a value and check its range. Raises ValueError, which describes the allowed values."""
    found = values.read(setting.name, str(setting.type), value)
    low, high = setting.metadata["low"], setting.metadata["high"]
    if (low is None or found >= low) and (high is None or found <= high):
        return found
    unit = setting.name.rpartition("_")[2].replace("max", "").replace("keep", "")
    allowed = f"at least {low:,} {unit}" if high is None else f"{low:,} to {high:,} {unit}"
    raise ValueError(f"expected {allowed.strip()}")
