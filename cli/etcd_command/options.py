"""Reads etcd's options from the command line and the `ETCD_*` environment variables, by etcd's rules.

- A flag has one or two dashes. Its value follows `=` or a space, but the value of a boolean flag only follows `=`.
- The last occurrence of a flag wins. `--` ends the flags, and any other argument is an error.
- An empty variable counts as unset. A variable whose flag is also on the command line is an error.
- With a configuration file, no other flag or variable applies (`config_file.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from danube_raft.config.problems import Problems, Undecidable, collect_problems
from danube_raft.config.variables import closest_name
from danube_raft.errors import ConfigInvalid

from .flags import FLAGS, Flag

VARIABLE_PREFIX = "ETCD_"
CONFIG_FILE_VARIABLE = "ETCD_CONFIG_FILE"
FLAGS_CHECKED_AFTER_PARSING = ("auto-compaction-mode", "log-format", "log-level")
"""etcd checks only the last occurrence of these flags."""


class FlagSyntaxError(Exception):
    """The command line is malformed. etcd reports this with another exit code than an invalid configuration."""


class HelpRequested(Exception):
    """The command line contains `--help` before any malformed flag."""


@dataclass
class EtcdOptions:
    """The values of etcd's flags, from any source. A former name of a flag is stored under its current name."""

    values: dict[str, Any] = field(default_factory=dict)
    origins: dict[str, str] = field(default_factory=dict)
    """By flag name: the flag, variable or key that specified the value, as the user wrote it."""
    is_from_file: bool = False
    notices: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """The notices and warnings are logged once logging is configured."""
    doubtful_flags: set[str] = field(default_factory=set)
    """The flags whose values could not be read. A check that needs one is abandoned (see `config/problems.py`)."""

    def __getitem__(self, name: str) -> Any:
        """Return the value of a flag, or etcd's default. Raises Undecidable."""
        if name in self.doubtful_flags:
            raise Undecidable(name)
        flag = FLAGS[name]
        return self.values[name] if name in self.values else flag.type.parse(flag.default)

    def origin(self, name: str) -> str:
        """Return how to refer to a flag in a message."""
        return self.origins.get(name, f"--{name}")

    def assign(self, flag: Flag, text: str, origin: str, problems: Problems) -> None:
        """Parse and store a value, or reject it."""
        name = flag.current_name or flag.name
        try:
            self.values[name] = flag.type.parse(text)
            self.origins[name] = origin
        except ValueError as error:
            self.reject(flag, f"invalid value {text!r} for {origin}: {error}", problems)

    def reject(self, flag: Flag | None, message: str, problems: Problems) -> None:
        """Record an error. The flag that it is about, if known, counts as specified with an unknown value."""
        problems.add(message)
        if flag is not None:
            flag = FLAGS[flag.current_name or flag.name]
            self.doubtful_flags.add(flag.name)
            # An ignored flag may have no default.
            with suppress(ValueError):
                self.values.setdefault(flag.name, flag.type.parse(flag.default))
            if flag.is_copied:
                problems.doubtful_settings.add(flag.setting)


def parse_command_line(arguments: Sequence[str], problems: Problems | None = None) -> EtcdOptions:
    """Parse the arguments. Raises HelpRequested, FlagSyntaxError, or ConfigInvalid for an argument that is no flag.

    If given, `problems` receives the errors of malformed flags, unless they leave the later flags unread.
    """
    options = EtcdOptions()
    remaining = list(arguments)
    found = problems or Problems()
    unchecked_texts: dict[str, str] = {}
    while remaining and remaining[0].startswith("-") and remaining[0] != "-":
        argument = remaining.pop(0)
        if argument == "--":
            break
        name, equals_sign, text = argument[1:].removeprefix("-").partition("=")
        flag = FLAGS.get(name)
        if name in ("h", "help"):
            if not found.messages:
                raise HelpRequested
        elif flag is None:
            _reject_unknown_flag(options, argument, name, found)
            if not equals_sign and remaining and not remaining[0].startswith("-"):
                # This is probably its value.
                remaining.pop(0)
        elif not equals_sign and not flag.type.is_switch and not remaining:
            options.reject(flag, f"flag needs an argument: -{name}", found)
        else:
            if not equals_sign:
                text = "true" if flag.type.is_switch else remaining.pop(0)
            if name in FLAGS_CHECKED_AFTER_PARSING:
                unchecked_texts[name] = text
            else:
                options.assign(flag, text, f"--{name}", found)

    for name, text in unchecked_texts.items():
        options.assign(FLAGS[name], text, f"--{name}", found)

    # A flag whose value is missing takes the next flag as its value, and leaves the value of that flag behind.
    if found.messages and (problems is None or remaining):
        raise FlagSyntaxError(found.describe())
    if remaining:
        is_boolean = remaining[0].lower() in ("true", "false")
        hint = f": the value of a boolean flag needs an equals sign, as in --flag={remaining[0]}" if is_boolean else ""
        raise ConfigInvalid(f"{remaining[0]!r} is not a valid flag{hint}")
    return options


def _reject_unknown_flag(options: EtcdOptions, argument: str, name: str, problems: Problems) -> None:
    suggestion = closest_name(name, FLAGS, 0.8)
    if not name or name.startswith("-"):
        message = f"bad flag syntax: {argument}"
    else:
        message = f"flag provided but not defined: -{name}"
        if suggestion:
            message += f"; did you mean --{suggestion}?"
    options.reject(FLAGS.get(suggestion or ""), message, problems)


def variable_name(flag_name: str) -> str:
    """Return the environment variable that specifies a flag."""
    return VARIABLE_PREFIX + flag_name.upper().replace("-", "_")


def apply_variables(options: EtcdOptions, environment: Mapping[str, str], problems: Problems | None = None) -> None:
    """Add the `ETCD_*` variables to the options. Raises ConfigInvalid, unless `problems` receives the errors."""
    flag_by_variable = {variable_name(name): flag for name, flag in FLAGS.items() if name != "version"}
    command_line_flags = set(options.origins.values())
    unrecognized_variables = []
    with collect_problems(problems) as found:
        for variable, text in sorted(environment.items()):
            flag = flag_by_variable.get(variable)
            if flag is None:
                if variable.startswith(VARIABLE_PREFIX):
                    unrecognized_variables.append(variable)
            elif f"--{flag.name}" in command_line_flags:
                conflict = f"conflicting environment variable {variable} is shadowed by the flag --{flag.name}"
                options.reject(flag, f"{conflict}: remove one of them", found)
            elif text and options.origins.get(flag.current_name or flag.name) not in command_line_flags:
                options.assign(flag, text, variable, found)

    if unrecognized_variables:
        # The values are not logged, because some images keep passwords in such variables.
        options.warnings.append(
            f"unrecognized environment variables have no effect: {', '.join(unrecognized_variables)}"
        )
