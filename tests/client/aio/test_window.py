"""The window in virtual time, against a node that serves one queue at a fixed rate."""

import asyncio
import random
from collections import deque

import pytest

from danube_raft.client.aio import window as window_module
from danube_raft.client.aio.window import MIN_LIMIT, Window
from tests.support.suite.seeds import series

MAX_LIMIT, TIMEOUT_MS = 1_024, 5_000


def run_closed_loop(window, service_ms, delay_ms, count, now=0):
    """Keep the window full until `count` requests have completed. Returns their latencies and the duration."""
    in_flight, latencies, free_at = deque(), [], 0
    while len(latencies) < count:
        while window.try_acquire():
            free_at = max(free_at, now) + service_ms
            in_flight.append((now, free_at + delay_ms, window.load))
        sent_at, now, load = in_flight.popleft()
        latencies.append(now - sent_at)
        window.adapt(load, sent_at, now, TIMEOUT_MS, now - sent_at > TIMEOUT_MS)
        window.release()
    window.release(len(in_flight))
    return latencies, now


@pytest.mark.parametrize("seed", series(10, long=300))
def test_window_bounds_the_latency_and_keeps_the_node_busy(seed):
    rng, window = random.Random(seed), Window(MAX_LIMIT)
    service_ms, delay_ms = rng.uniform(2, 100), rng.uniform(0, 1_500)
    latencies, duration_ms = run_closed_loop(window, service_ms, delay_ms, 5_000)
    assert max(latencies[3_000:]) <= max(TIMEOUT_MS / 2, 2.1 * (service_ms + delay_ms))
    assert duration_ms <= 1.05 * (5_000 * service_ms + delay_ms)
    assert window.load == 0


@pytest.mark.parametrize("delay_ms", [1_900, 2_600, 4_500])
@pytest.mark.parametrize("was_fast", [False, True])
def test_slow_disks_leave_the_window_open(delay_ms, was_fast):
    window = Window(MAX_LIMIT)
    _, now = run_closed_loop(window, 0.01, 5, 2_000 * was_fast)
    run_closed_loop(window, 0.01, delay_ms, 5_000, now)
    assert window.limit == MAX_LIMIT


def test_window_closes_before_a_spike_reaches_the_target_latency():
    window = Window(MAX_LIMIT)
    for load in range(1, 151):
        window.adapt(load, 2 * load, 12 * load, TIMEOUT_MS)
    assert window.limit == 200


@pytest.mark.parametrize("is_load_light", [False, True])
def test_window_opens_after_an_overload(is_load_light):
    window = Window(MAX_LIMIT)
    _, now = run_closed_loop(window, 1_000, 0, 2_000)
    assert window.limit == MIN_LIMIT
    if is_load_light:
        window.adapt(1, now, now + 5, TIMEOUT_MS)
    else:
        run_closed_loop(window, 0.1, 5, 1_500, now)
    assert window.limit == MAX_LIMIT


@pytest.mark.parametrize(
    ("base_ms", "waited_ms", "is_admitted"), [(5, 1_000, True), (5, 2_500, False), (2_000, 2_500, True)]
)
def test_request_without_time_for_its_response_is_not_sent(monkeypatch, base_ms, waited_ms, is_admitted):
    monkeypatch.setattr(window_module, "now_ms", iter([0, waited_ms]).__next__)
    window = Window(MAX_LIMIT)
    for sent_at in (2_000 - base_ms, 0):
        window.adapt(MAX_LIMIT, sent_at, 2_000, TIMEOUT_MS)
    assert asyncio.run(window.acquire_in_time(TIMEOUT_MS, 1)) == is_admitted
    assert window.load == is_admitted
