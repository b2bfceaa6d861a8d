"""Groups the commands by task, for `danube-raft --help` and the command reference."""

from __future__ import annotations

from typing import Any

from .command_table import CommandTable
from .suggestions import SuggestingGroup

COMMANDS_BY_TASK = {
    "Run nodes": ("node", "cluster", "members"),
    "Read and write keys": ("get", "ls", "put", "delete", "cas", "txn", "watch", "history", "ui"),
    "Coordinate clients": ("lock", "elect", "lease", "next-id"),
    "Monitor and maintain a cluster": ("doctor", "top", "digest", "quota", "compact", "bench"),
    "Back up and move data": ("snapshot", "restore", "import", "export"),
    "Control access": ("key", "user", "role", "auth"),
}
"""Every top-level command appears exactly once."""


class TaskGroup(SuggestingGroup):
    """The root command, whose help has one list of commands per task."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.commands = CommandTable()  # type: ignore[assignment]  # no command is added later

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Override click's single list."""
        del ctx
        name_width = max(map(len, self.commands))
        # Click reserves 6 columns for the indentation and the gap.
        summary_width = formatter.width - 6 - name_width
        for task, names in COMMANDS_BY_TASK.items():
            with formatter.section(task):
                formatter.write_dl(
                    [(name.ljust(name_width), self.commands[name].get_short_help_str(summary_width)) for name in names]
                )
