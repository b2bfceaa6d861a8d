"""The entry point of `danube-raft` and `python -m danube_raft_cli`: what must precede the slow imports of `main.py`."""

from __future__ import annotations

import sys

from danube_raft.node.system.unused_signals import ignore_unused_signals


def _starts_nodes(arguments: list[str]) -> bool:
    # Each global option that can precede a command has a value.
    while arguments and arguments[0].startswith("-"):
        has_separate_value = "=" not in arguments[0] and (arguments[0].startswith("--") or len(arguments[0]) == 2)
        arguments = arguments[2:] if has_separate_value else arguments[1:]
    return arguments[:2] in (["node", "start"], ["cluster", "start"])


def main() -> None:
    """Run the command line and exit."""
    if _starts_nodes(sys.argv[1:]):
        ignore_unused_signals()

    from .main import main as run_command_line

    run_command_line()


if __name__ == "__main__":
    main()
