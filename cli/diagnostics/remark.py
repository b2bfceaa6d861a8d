"""One line of a `doctor` check: its level, the finding and the advice."""

from __future__ import annotations

from typing import NamedTuple

PROBLEM, WARNING, NOTE, OK = LEVELS = ("problem", "warning", "note", "ok")


class Remark(NamedTuple):
    """One line of a check."""

    level: str
    text: str
    step: str = ""


def or_else(found: list[Remark], fine: str) -> list[Remark]:
    """The findings, or one OK line with the text `fine` if there are none."""
    return found or [Remark(OK, fine)]
