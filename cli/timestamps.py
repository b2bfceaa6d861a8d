"""Points in time on the command line. Every time that `format_time` prints is accepted by `parse_time_ms`."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

import typer

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_DATE_AND_TIME_PATTERN = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d")
"""ISO 8601 alone would also accept some revision numbers as dates."""


def format_time(time_ms: int) -> str:
    """Format a Unix time as RFC 3339, in UTC."""
    return (_EPOCH + time_ms * _MILLISECOND).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def parse_time_ms(option_name: str, text: str) -> int:
    """Parse a date and time into Unix milliseconds. Without an offset, the time is local. Raises typer.BadParameter."""
    iso_text = re.sub(r" (\d:)", r" 0\1", text.strip()).replace(" UTC", "Z")
    try:
        parsed_time = datetime.fromisoformat(iso_text)
        times_ms = {(parsed_time.replace(fold=fold).astimezone(UTC) - _EPOCH) // _MILLISECOND for fold in (0, 1)}
    except (ValueError, OverflowError, OSError):
        times_ms = set()
    if not _DATE_AND_TIME_PATTERN.match(iso_text) or min(times_ms, default=0) <= 0:
        raise typer.BadParameter(
            f"{option_name} {text!r}: expected a date and time since 1970, such as '2026-03-14 09:30' (local time) or "
            "2026-03-14T08:30:00Z"
        )
    if len(times_ms) > 1:
        raise typer.BadParameter(
            f"{option_name} {text!r}: daylight saving time skips or repeats this local time; add the UTC offset, such "
            "as +01:00"
        )
    return times_ms.pop()
