"""A pytest plugin: `--seeds` switches every seeded search from its short series to its long one.

    scripts/test                      the short series, which are the same in every run
    scripts/test --seeds 17           the long series, each starting at seed 17, and the tests marked `nightly`
    scripts/test --seeds 17..20       likewise, but every series is 17, 18, 19
    scripts/test --seeds 17 --sample  a sample of each long series, without the tests that `--seeds` does not change

A test states both of its series with `series`. To replay a failure, pass its seed to `--seeds`.

In a sample, a series has new seeds, but only as many as the short series. Of a test function that is marked `slow`,
`process` or `nightly`, the first seed draws one case, unless the mark is `nightly(pinned=True)`.
"""

import random

import pytest

from tests.support.suite.seed_users import find_seed_users

LONG_TIMEOUT_S = 3_600
COSTLY_FILES = (
    "tests/client/sync/test_interrupts.py",
    "tests/kubernetes/test_chart_lifecycle.py",
    "tests/process/test_full_memory.py",
)
"""A sample has one case of each of these files, because a case of each function would take too long."""
LARGE_DATA_TESTS = (
    "tests/cli/commands/test_archives.py::test_snapshot_of_17_gib_is_extracted",
    "tests/cli/etcd_command/test_generated_swaps.py::test_known_setups_keep_their_outcomes",
    "tests/etcd/api/test_largest_requests.py::test_largest_value_and_revision_pass_every_path",
    "tests/etcd/api/test_read_bursts.py::test_store_of_285_mb",
    "tests/etcd/swap/test_full_etcd.py::test_150000_small_keys_fit_32_mib_as_in_etcd",
)
"""Each of these has fixed inputs, and takes minutes. A sample has one of them."""

_requested = []
"""The numbers in `--seeds`: none, the first seed, or the first seed and the end."""
_is_sample = False


def series(short, *, long):
    """The seeds of this run. `short` is a number of seeds from 0, or the seeds themselves. `long` is a number."""
    short_seeds = range(short) if isinstance(short, int) else short
    match _requested:
        case [first, end]:
            return range(first, end)
        case [first]:
            return range(first, first + (max(1, len(short_seeds)) if _is_sample else long))
    return short_seeds


def sample(cases, stride):
    """Every `stride`-th case of an enumeration, or all of them with `--seeds`. `--sample` starts at a later case."""
    if _is_sample and (offsets := range(1, min(stride, len(cases)))):
        return cases[offsets[_requested[0] % len(offsets)] :: stride]
    return cases if is_long_run() else cases[::stride]


def is_long_run():
    """Whether `--seeds` was given. A search that has bounds instead of seeds then uses larger bounds."""
    return bool(_requested)


def is_sample():
    """Whether `--sample` was given. `is_long_run` is then true too."""
    return _is_sample


def seed_range(text):
    numbers = [int(number) for number in text.split("..", 1)]
    if len(numbers) == 2 and numbers[0] >= numbers[1]:
        raise ValueError("the range is empty")
    return numbers


def pytest_addoption(parser):
    parser.addoption(
        "--seeds", type=seed_range, default=[], metavar="FIRST[..END]", help="run the long series, from this seed"
    )
    parser.addoption("--sample", action="store_true", help="with --seeds: run only a sample of each long series")


def pytest_configure(config):
    global _is_sample
    config.addinivalue_line("markers", "nightly(pinned=False): runs only with --seeds; if pinned, in every sample")
    _requested[:], _is_sample = config.getoption("seeds"), config.getoption("sample")
    if _is_sample and not _requested:
        raise pytest.UsageError("--sample requires --seeds")


def pytest_collection_modifyitems(config, items):
    if not is_long_run():
        selected = {item for item in items if not item.get_closest_marker("nightly")}
    else:
        selected = _draw_sample(items) if _is_sample else set(items)
        for item in selected:
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]


def _draw_sample(items):
    """A rank depends only on the seed and the test's name, so a run of one file draws the same cases again."""
    candidates = sorted(
        filter(_differs_from_short_series, items),
        key=lambda item: random.Random(f"{_requested[0]} {item.nodeid}").random(),
    )
    return set({_name_family(item): item for item in candidates}.values())


def _differs_from_short_series(item):
    top_level_name = item.nodeid.split("::")[1].partition("[")[0]
    return item.get_closest_marker("nightly") or find_seed_users(item.path) & {top_level_name, *item.fixturenames}


def _name_family(item):
    """A sample has one test of each family."""
    nightly = item.get_closest_marker("nightly")
    if item.nodeid.startswith(LARGE_DATA_TESTS):
        return LARGE_DATA_TESTS
    if item.nodeid.startswith(COSTLY_FILES):
        return item.path
    if nightly and nightly.kwargs.get("pinned"):
        return item.nodeid
    is_costly = nightly or item.get_closest_marker("slow") or item.get_closest_marker("process")
    return item.nodeid.partition("[")[0] if is_costly else item.nodeid
