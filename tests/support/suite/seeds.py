"""A pytest plugin: `--seeds` switches every seeded search from its short series to its long one.

    scripts/test                      the short series, which are the same in every run
    scripts/test --seeds 17           the long series, each starting at seed 17, and the tests marked `nightly`
    scripts/test --seeds 17..20       likewise, but every series is 17, 18, 19

A test states both of its series with `series`. To replay a failure, pass its seed to `--seeds`.
"""

import pytest

LONG_TIMEOUT_S = 3_600

_requested = []
"""The numbers in `--seeds`: none, the first seed, or the first seed and the end."""


def series(short, *, long):
    """The seeds of this run. `short` is a number of seeds from 0, or the seeds themselves. `long` is a number."""
    match _requested:
        case [first, end]:
            return range(first, end)
        case [first]:
            return range(first, first + long)
    return range(short) if isinstance(short, int) else short


def sample(cases, stride):
    """Every `stride`-th case of an enumeration, or all of them with `--seeds`."""
    return cases if is_long_run() else cases[::stride]


def is_long_run():
    """Whether `--seeds` was given. A search that has bounds instead of seeds then uses larger bounds."""
    return bool(_requested)


def seed_range(text):
    numbers = [int(number) for number in text.split("..", 1)]
    if len(numbers) == 2 and numbers[0] >= numbers[1]:
        raise ValueError("the range is empty")
    return numbers


def pytest_addoption(parser):
    parser.addoption(
        "--seeds", type=seed_range, default=[], metavar="FIRST[..END]", help="run the long series, from this seed"
    )


def pytest_configure(config):
    config.addinivalue_line("markers", "nightly: runs only with --seeds")
    _requested[:] = config.getoption("seeds")


def pytest_collection_modifyitems(config, items):
    if is_long_run():
        for item in items:
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))
    else:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("nightly")])
        items[:] = [item for item in items if not item.get_closest_marker("nightly")]
