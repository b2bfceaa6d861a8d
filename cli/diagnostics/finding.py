"""One line of a `doctor` check: its level, the finding and the advice."""

from __future__ import annotations

from typing import NamedTuple

PROBLEM = "problem"
WARNING = "warning"
NOTE = "note"
OK = "ok"
LEVELS = (PROBLEM, WARNING, NOTE, OK)
"""The levels, most severe first."""


class Finding(NamedTuple):
    """One line of a check."""

    level: str
    text: str
    advice: str = ""


def findings_or_ok(findings: list[Finding], ok_text: str) -> list[Finding]:
    """The findings, or one OK line with the text `ok_text` if there are none."""
    return findings or [Finding(OK, ok_text)]
