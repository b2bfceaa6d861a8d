"""Dates and times on the command line."""

import random
import time
from datetime import UTC, datetime

import pytest
import typer

from danube_raft_cli.timestamps import format_time, parse_time_ms


@pytest.fixture(autouse=True)
def _central_european_time():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def test_formatted_time_parses_to_the_same_millisecond():
    for time_ms in random.Random(0).sample(range(1, 2**43), 200):
        assert parse_time_ms("--before", format_time(time_ms)) == time_ms


@pytest.mark.parametrize("text", [
    "2026-07-01 12:00", "2026-07-01 10:00:00 UTC", "2026-07-01 5:00:00.000-05:00", "2026-07-01 10:00 utc",
    "2026-07-01t10:00z", "2026-07-01 12:00 Europe/Paris", "2026-07-01 06:00 America/New_York", "2026-07-01 -10:00",
    "2026-07-01 Pacific/Honolulu", "2026-07-01T10:00:00,000000000+00:00", "20260701T100000Z", "1782900000000",
    "Wed Jul  1 10:00:00 UTC 2026", "Wed Jul  1 12:00:00 PM CEST 2026", "Wed 01 Jul 2026 02:00:00 PM +04",
    "Wed  1 Jul 10:00:00 GMT 2026", "Wed, 01 Jul 2026 15:30:00 +0530", "Wed 2026-07-01 10:00:00 UTC",
    "2026-07-01 05:00:00 -0500 CDT", "Wed Jul  1 19:00:00 JST 2026",
])  # fmt: skip
def test_time_is_local_unless_it_has_an_offset(text):
    assert format_time(parse_time_ms("--before", text)) == "2026-07-01T10:00:00.000Z"


@pytest.mark.parametrize(
    ("text", "utc_text"),
    [("2026-10-25", "24T22:00"), ("2026-10-25 02:30 CEST", "25T00:30"), ("2026-10-25 02:30 CET", "25T01:30")],
)
def test_date_and_abbreviation_use_the_local_zone(text, utc_text):
    assert format_time(parse_time_ms("--before", text)) == f"2026-10-{utc_text}:00.000Z"


@pytest.mark.parametrize("text", [
    "2026-03-29 02:30", "2026-10-25 02:30", "2026-11-01 01:30 America/New_York", "2026-03-29 02:30 CET",
    "2026-07-01 12:00 CST", "2026-07-01 12:00 CET", "2026-07-01 12:00 UTC+2", "2026-07-01 12:00 Europe/Nowhere",
])  # fmt: skip
def test_ambiguous_time_or_zone_is_rejected(text):
    with pytest.raises(typer.BadParameter, match="add the UTC offset"):
        parse_time_ms("--before", text)


@pytest.mark.parametrize(
    "text",
    ["", "10m", "09:30", "2026070112", "01/07/2026", "2026-07-01-10:00", "0001-01-01 00:00", "9999-12-31 23:59-05:00"],
)
def test_incomplete_or_out_of_range_time_is_rejected(text):
    with pytest.raises(typer.BadParameter, match="expected a date and time"):
        parse_time_ms("--before", text)


@pytest.mark.parametrize(("text", "cause"), [
    ("2026-07-01 12:00 +05.30", "offset"), ("2026-07-01 12:00+05.5", "offset"), ("2026-07-01 +05:30.5", "offset"),
    ("2026-07-01 12:00 +05:75", "offset"), ("2026-07-01 12:00 +0560", "offset"), ("2026-07-01 12:00 +24", "offset"),
    ("2026-07-01 12:00 +05:30:60", "offset"), ("Wed Jul  1 12:00:00 -03.30 2026", "offset"),
    ("2026-07-01 12:00.30", "minutes have a fraction"), ("2026-07-01T12:00,5Z", "minutes have a fraction"),
])  # fmt: skip
def test_field_without_evident_meaning_is_named(text, cause):
    with pytest.raises(typer.BadParameter, match=cause):
        parse_time_ms("--before", text)


def generate_clock(rng):
    """Return a time of day, and its milliseconds since midnight, or None if it has no evident meaning."""
    hours = rng.randrange(24)
    minutes = rng.choice([0, 30, 59, 60])
    number = rng.choice([0, 5, 30, 59, 75])
    start = f"{hours:02}:{minutes:02}"
    suffix, suffix_ms = rng.choice([
        ("", 0),
        (f":{number:02}", number * 1_000 if number < 60 else None),
        (f"{rng.choice('.,')}{number:02}", None if number else 0),
        (f":15{rng.choice('.,')}{number:02}", 15_000 + number * 10),
        (f":15{rng.choice('.,:')}{number:03}", 15_000 + number),
        (f":15:{number:02}", 15_000 + number * 10),
    ])  # fmt: skip
    if minutes == 60 or suffix_ms is None:
        return start + suffix, None
    return start + suffix, (hours * 60 + minutes) * 60_000 + suffix_ms


def generate_offset(rng):
    """Return a UTC offset without its sign, and its milliseconds, or None if it has no evident meaning."""
    hours = rng.choice([0, 5, 14, 23, 24])
    number = rng.choice([0, 5, 30, 59, 60, 99])
    colon = rng.choice([":", ""])
    suffix, suffix_ms = rng.choice([
        ("", 0),
        (f"{colon}{number:02}", number * 60_000 if number < 60 else None),
        (f"{colon}30{colon}{number:02}", 1_800_000 + number * 1_000 if number < 60 else None),
        (f":00:00.{number:03}", number),
        (f".{number:02}", None if number else 0),
        (f"{colon}30.{number}", None if number else 1_800_000),
    ])  # fmt: skip
    if hours == 24 or suffix_ms is None:
        return f"{hours:02}{suffix}", None
    return f"{hours:02}{suffix}", hours * 3_600_000 + suffix_ms


def test_generated_time_has_its_evident_value_or_is_rejected():
    rng = random.Random(0)
    midnight_ms = int(datetime(2026, 7, 1, tzinfo=UTC).timestamp()) * 1_000
    for _ in range(2_000):
        clock, clock_ms = generate_clock(rng)
        offset, offset_ms = generate_offset(rng)
        sign, direction = rng.choice([("+", 1), ("-", -1)])
        text = f"2026-07-01{rng.choice('Tt ')}{clock}{rng.choice(['', ' '])}{sign}{offset}"
        if clock_ms is None or offset_ms is None:
            with pytest.raises(typer.BadParameter):
                parse_time_ms("--before", text)
        else:
            assert parse_time_ms("--before", text) == midnight_ms + clock_ms - direction * offset_ms, text
