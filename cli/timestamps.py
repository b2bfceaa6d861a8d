"""Points in time on the command line. `parse_time_ms` accepts every time that danube-raft displays."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone

import typer

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_ISO_PATTERN = re.compile(
    r"(\d{4}-\d\d-\d\d(?:[Tt ]\d\d:\d\d[\d:.,]*|(?= |$))|\d{8}T\d{6}) ?([+-][\d:.]+|[A-Za-z]\S*|)"
)
"""The time and its zone. ISO 8601 alone would also accept some revision numbers as dates."""
_DATE_OUTPUT_PATTERN = re.compile(r"[A-Z][a-z]{2},? (.+?) (\d\d:\d\d:\d\d)( [AP]M|) (\S+)( \d{4}|)")
"""The output of `date` in English locales. The year either follows the day and month, or comes last."""
_MINUTE_FRACTION_PATTERN = re.compile(r"[Tt ]\d\d:\d\d[.,]0*[1-9]")
_OFFSET_PATTERN = re.compile(
    r"(?P<sign>[+-])(?P<hours>[01]\d|2[0-3])"
    r"(?:(?P<colon>:?)(?P<minutes>[0-5]\d)(?:(?P=colon)(?P<seconds>[0-5]\d(?:\.\d+)?))?)?"
    r"(?:[.:]0+)?"
)
"""A UTC offset. Only seconds may have a fraction other than 0, because +05.30 can mean +05:30 or 5.3 hours."""


class _MalformedFieldError(ValueError):
    """A part of a time has no evident meaning. The message names the part and the remedy."""


def format_time(time_ms: int) -> str:
    """Format a Unix time as RFC 3339, in UTC."""
    return (_EPOCH + time_ms * _MILLISECOND).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def parse_time_ms(option_name: str, text: str) -> int:
    """Parse a time into Unix milliseconds. Without a zone, the time is local. Raises typer.BadParameter."""
    if re.fullmatch(r"[1-9]\d{12}", text.strip()):
        return int(text)
    try:
        times_ms = {(candidate.astimezone(UTC) - _EPOCH) // _MILLISECOND for candidate in _list_candidates(text)}
    except _MalformedFieldError as error:
        raise typer.BadParameter(f"{option_name} {text!r}: {error}") from None
    except (ValueError, OverflowError, OSError):
        times_ms = {0}  # rejected below, like a time before 1970

    if len(times_ms) != 1:
        cause = "daylight saving time skips or repeats this time" if times_ms else "the zone is unknown or ambiguous"
        raise typer.BadParameter(f"{option_name} {text!r}: {cause}; add the UTC offset, such as +01:00, as its zone")
    if min(times_ms) <= 0:
        raise typer.BadParameter(
            f"{option_name} {text!r}: expected a date and time since 1970, such as '2026-03-14 09:30' (local time), "
            "2026-03-14T08:30:00Z or 1773477000000 (milliseconds)"
        )
    return times_ms.pop()


def _list_candidates(text: str) -> list[datetime]:
    """The times that `text` can denote. A naive result is local."""
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

    text = re.sub(r" (\d:)", r" 0\1", " ".join(text.split()))
    # systemd starts with the weekday, and Go follows the offset with the zone's name.
    text = re.sub(r"^[A-Z][a-z]{2} (?=\d{4}-)|(?<= [+-]\d{4}) [A-Z]+$", "", text)
    if date_match := _DATE_OUTPUT_PATTERN.fullmatch(text):
        text = _convert_date_output(date_match)

    match = _ISO_PATTERN.fullmatch(text)
    if not match:
        raise ValueError(text)
    naive_time = _parse_naive_time(match[1])
    zone = re.sub(r"(?i)^(Z|UTC|GMT)$", "+00", match[2])
    if zone.startswith(("+", "-")):
        return [naive_time.replace(tzinfo=_parse_offset(zone))]

    folds = [naive_time.replace(fold=fold) for fold in (0, 1)]
    if "/" in zone:
        with suppress(ZoneInfoNotFoundError):
            return [fold.replace(tzinfo=ZoneInfo(zone)) for fold in folds]
    zone = zone.upper()
    local_times = [fold for fold in folds if not zone or f"{fold.astimezone():%H%M%Z}" == f"{fold:%H%M}{zone}"]
    if local_times:
        return local_times

    # Another host's abbreviation must have one meaning, unlike CST, and no zone may have left it for that season.
    zones = list(map(ZoneInfo, available_timezones()))
    seasons = [datetime(naive_time.year, month, 1, tzinfo=each) for each in zones for month in (1, 7)]
    times = [fold.replace(tzinfo=season.tzinfo) for season in seasons if season.tzname() == zone for fold in folds]
    has_one_offset = len({time.utcoffset() for time in times}) == 1
    if has_one_offset and times[0].tzname() == zone:
        return times[:1]
    return []


def _convert_date_output(match: re.Match[str]) -> str:
    """Rewrite a match of `_DATE_OUTPUT_PATTERN` in the form of `_ISO_PATTERN`."""
    day, clock, half_day, zone, year = match.groups()
    day_layout = "%d %b" if day[0].isdigit() else "%b %d"
    clock_layout = "%I:%M:%S %p" if half_day else "%H:%M:%S"
    layout = f"{day_layout} %Y {clock_layout}"
    naive_time = datetime.strptime(f"{day}{year} {clock}{half_day}", layout)  # noqa: DTZ007 - the zone follows
    return f"{naive_time} {zone}"


def _parse_naive_time(text: str) -> datetime:
    """Parse a date and time without a zone. `fromisoformat` alone takes any extra digits for a fraction of a second."""
    if _MINUTE_FRACTION_PATTERN.search(text):
        raise _MalformedFieldError("the minutes have a fraction; write the seconds after a colon, such as 09:30:15")
    # Python 3.14 rejects these two forms: 09:30.00, and 09:30:15:250 with a colon before the milliseconds.
    text = re.sub(r"([Tt ]\d\d:\d\d)[.,]0+$", r"\1", text)
    text = re.sub(r"(:\d\d:\d\d):", r"\1.", text)
    return datetime.fromisoformat(text)


def _parse_offset(text: str) -> timezone:
    """Parse a UTC offset. `fromisoformat` would misread fractions, and accept 60 minutes or more."""
    match = _OFFSET_PATTERN.fullmatch(text)
    if match is None:
        raise _MalformedFieldError(
            f"the UTC offset {text} is invalid; write hours up to 23 and minutes up to 59, such as +05:30 or -0800"
        )
    offset = timedelta(
        hours=int(match["hours"]), minutes=int(match["minutes"] or 0), seconds=float(match["seconds"] or 0)
    )
    return timezone(-offset if match["sign"] == "-" else offset)
