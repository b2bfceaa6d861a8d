"""A window holds what completes within its target latency."""

import pytest

from danube_raft.flow.window import MAX_GROWTH_FACTOR, Window


@pytest.mark.parametrize("initial", [10, 1_000_000])
def test_full_window_converges_on_what_a_bottleneck_completes_in_time(initial):
    window, base_latency, rate, target = Window(initial, minimum=1), 5, 100, 50
    for _ in range(20):
        window.adapt(window.limit, max(base_latency, window.limit / rate), target)
    assert window.limit == pytest.approx(rate * target)


def test_light_load_does_not_shrink_the_window():
    window = Window(1_000, minimum=1)
    window.adapt(1, latency=49, target=50)
    assert window.limit == 1_000


def test_quick_burst_grows_the_window_only_by_a_factor():
    window = Window(1_000, minimum=1)
    window.adapt(1_000, latency=1, target=50)
    assert window.limit == MAX_GROWTH_FACTOR * 1_000


@pytest.mark.parametrize(("latency", "limit"), [(1, 200), (1_000_000, 10)])
def test_window_stays_within_its_bounds(latency, limit):
    window = Window(100, minimum=10, maximum=200)
    window.adapt(100, latency, target=50)
    assert window.limit == limit
