"""The top-level commands, each of which is imported and built when it is first looked up.

Importing all commands and building their options would take longer than most commands run.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from typing import Any

import typer
from typer.main import get_group

from .help_format import apply_help_format
from .option_values import check_option_values
from .suggestions import SuggestingGroup

_DEFINITIONS = {
    "get": ("commands.kv", "get"),
    "ls": ("commands.kv", "ls"),
    "put": ("commands.kv", "put"),
    "delete": ("commands.kv", "delete"),
    "cas": ("commands.kv", "cas"),
    "next-id": ("commands.kv", "next_id"),
    "txn": ("commands.txn", "txn"),
    "watch": ("commands.watch", "watch"),
    "lock": ("commands.lock", "lock"),
    "elect": ("commands.lock", "elect"),
    "import": ("migrate.command", "import_"),
    "export": ("commands.export", "export"),
    "history": ("commands.history", "history"),
    "restore": ("restore.command", "restore"),
    "ui": ("ui", "ui"),
    "doctor": ("diagnostics.doctor", "doctor"),
    "top": ("diagnostics.top", "top"),
    "digest": ("commands.digest", "digest"),
    "bench": ("bench.command", "bench"),
    "compact": ("commands.compact", "compact"),
    "lease": ("commands.lease", "app"),
    "members": ("commands.members", "app"),
    "node": ("commands.node", "app"),
    "cluster": ("commands.cluster", "app"),
    "quota": ("commands.quota", "app"),
    "snapshot": ("commands.snapshot", "app"),
    "key": ("commands.key", "app"),
    "user": ("commands.user", "app"),
    "role": ("commands.role", "app"),
    "auth": ("commands.role", "auth_app"),
}
"""By command name: the module, and the name of its function or of its group of subcommands."""


class CommandTable(Mapping[str, Any]):
    """Click's commands, by name."""

    def __init__(self) -> None:
        self._built_commands: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._built_commands:
            self._built_commands[name] = _build_command(name)
        return self._built_commands[name]

    def get(self, name: str, default: Any = None) -> Any:
        """Unlike `Mapping.get`, this does not mistake a KeyError in the command's module for an unknown name."""
        return self[name] if name in _DEFINITIONS else default

    def __iter__(self) -> Iterator[str]:
        return iter(_DEFINITIONS)

    def __len__(self) -> int:
        return len(_DEFINITIONS)


def _build_command(name: str) -> Any:
    module_name, attribute = _DEFINITIONS[name]
    module = importlib.import_module(f".{module_name}", __package__)
    definition = getattr(module, attribute)

    parent = typer.Typer(rich_markup_mode=None, pretty_exceptions_enable=False)
    if isinstance(definition, typer.Typer):
        parent.add_typer(definition, cls=SuggestingGroup)
    else:
        command_class = module.LockCommand if module_name == "commands.lock" else None
        parent.command(name, cls=command_class)(definition)
    command = get_group(parent).commands[name]
    _prepare_tree(command)
    return command


def _prepare_tree(command: Any) -> None:
    prepare_parameters(command)
    for subcommand in getattr(command, "commands", {}).values():
        _prepare_tree(subcommand)


def prepare_parameters(command: Any) -> None:
    """Set how the parameters of one command are displayed and checked."""
    apply_help_format(command)
    check_option_values(command)
