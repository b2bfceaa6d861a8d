"""The prompt that confirms a destructive change, the option that skips it, and `--dry-run`."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from .exit_codes import FAILED
from .options import option_without_env
from .output import fail

YesOption = Annotated[bool, option_without_env(None, "Do not ask for confirmation.", "--yes", "-y")]
DryRunOption = Annotated[bool, option_without_env(None, "List every change and write nothing.", "--dry-run")]


def confirm_changes(refusal: str) -> None:
    """Return if standard input confirms the changes. Otherwise print `refusal` and exit."""
    print("Apply these changes? [y/N] ", end="", file=sys.stderr, flush=True)
    response = b"" if sys.stdin is None or sys.stdin.closed else sys.stdin.buffer.readline()
    if not response:
        print(file=sys.stderr)
        fail(f"{refusal}: stdin has no confirmation. Pass --yes to skip the prompt", FAILED)
    if response.strip().lower() not in (b"y", b"yes"):
        print(refusal, file=sys.stderr)
        raise typer.Exit(FAILED)
