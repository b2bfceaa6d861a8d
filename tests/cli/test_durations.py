"""Settings and options share one syntax for durations, which includes what the releases accepted."""

import random

import pytest
import typer

from danube_raft.config import load
from danube_raft_cli.options import parse_duration_ms

RELEASED_OPTION_UNITS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "": 1_000}


def parse_setting_ms(text):
    return load(flags={"etcd_token_ttl_ms": text}).etcd_token_ttl_ms


@pytest.mark.parametrize(
    ("text", "ms"),
    [("5min", 300_000), ("5 MIN", 300_000), ("30sec", 30_000), (".5s", 500), ("'2h'", 7_200_000), ("1e3 ms", 1_000),
     ("1_0.2_5s", 10_250), ("7d", 604_800_000), ("\uff15s", 5_000)],
)  # fmt: skip
def test_duration_with_unit_is_the_same_in_setting_and_option(text, ms):
    assert (parse_setting_ms(text), parse_duration_ms("--ttl", text)) == (ms, ms)


def test_bare_number_is_ms_in_setting_and_seconds_in_option():
    assert (parse_setting_ms("10"), parse_duration_ms("--ttl", "10")) == (10, 10_000)


@pytest.mark.parametrize(("text", "ms"), [("1.500s", 1_500), ("2.250", 2_250), ("0.33333333", 333), ("1.7ms", 2)])
def test_option_reads_a_decimal_point_and_rounds(text, ms):
    assert parse_duration_ms("--ttl", text) == ms


@pytest.mark.parametrize(
    "text", ["", ".", "0", "off", "-1s", "0.1ms", "inf", "nan", "1e999999999", "1,5s", "5 minutes", "1h30m", "5MiB"]
)
def test_option_rejects_what_is_no_positive_duration(text):
    with pytest.raises(typer.BadParameter, match="expected a positive duration"):
        parse_duration_ms("--ttl", text)


def test_option_accepts_the_floats_that_releases_accepted():
    rng, accepted_count = random.Random(77), 0
    for _ in range(5_000):
        number = "".join(rng.choices("0011257.._e+- ", k=rng.randint(1, 6)))
        unit, factor = rng.choice(list(RELEASED_OPTION_UNITS.items()))
        try:
            released_ms = float(number) * factor
        except ValueError:
            continue
        if 1 <= released_ms < 1 << 50:
            accepted_count += 1
            assert parse_duration_ms("--ttl", number + unit) == pytest.approx(released_ms, abs=0.501), number + unit
    assert accepted_count > 1_000


def test_put_accepts_the_units_of_the_settings(run_live):
    assert run_live("put", "/durations/k", "1", "--ttl", "5min", "--timeout", "30sec").code == 0
