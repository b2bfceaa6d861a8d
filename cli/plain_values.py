"""Keeps typer from importing pydantic for values that need no validation, which takes a quarter of a command's time.

Those values are omitted options, defaults and text. All other values go to typer, as do all values if its version does
not describe a parameter as this module expects.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

_NEEDS_VALIDATION = object()


def accept_plain_values(command: Any) -> None:
    """Make the parameters of a command accept plain values without pydantic."""
    # Unlike `params`, this method includes --help.
    command.get_params = partial(_get_parameters, command)


def _get_parameters(command: Any, context: Any) -> Any:
    parameters = type(command).get_params(command, context)
    for parameter in parameters:
        parameter.process_value = partial(_process_value, parameter)
    return parameters


def _process_value(parameter: Any, context: Any, value: Any) -> Any:
    plain_value = _NEEDS_VALIDATION
    # Typer reports the ValueError of a parser.
    with suppress(AttributeError, ValueError):
        plain_value = _convert_plain_value(parameter, value)

    if plain_value is _NEEDS_VALIDATION:
        return type(parameter).process_value(parameter, context, value)
    if parameter.callback is None:
        return plain_value
    return parameter.callback(context, parameter, plain_value)


def _convert_plain_value(parameter: Any, value: Any) -> Any:
    descriptor = parameter.type_descriptor
    if value is None and not parameter.required:
        has_many_values = parameter.multiple or parameter.nargs == -1
        return () if has_many_values else None

    # The command line and the environment yield text, so a value of any other declared type is a default.
    if type(value) is not descriptor.annotation or descriptor.is_path:
        return _NEEDS_VALIDATION
    parser = descriptor.parameter_info.parser
    return value if parser is None else parser(value)
