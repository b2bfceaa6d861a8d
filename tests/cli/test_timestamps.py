"""Dates and times on the command line."""

import random
import time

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


@pytest.mark.parametrize("text", ["2026-07-01 12:00", "2026-07-01 10:00:00 UTC", "2026-07-01 5:00:00.000-05:00"])
def test_time_is_local_unless_it_has_an_offset(text):
    assert format_time(parse_time_ms("--before", text)) == "2026-07-01T10:00:00.000Z"


@pytest.mark.parametrize("text", ["2026-03-29 02:30", "2026-10-25 02:30"])
def test_skipped_or_repeated_local_time_is_rejected(text):
    with pytest.raises(typer.BadParameter, match="add the UTC offset"):
        parse_time_ms("--before", text)


@pytest.mark.parametrize("text", ["", "10m", "09:30", "2026-07-01", "0001-01-01 00:00", "9999-12-31 23:59-05:00"])
def test_incomplete_or_out_of_range_time_is_rejected(text):
    with pytest.raises(typer.BadParameter, match="expected a date and time"):
        parse_time_ms("--before", text)
