"""A stuck process is killed after its timeout, and a process that waits for the disk never is, with any settings."""

import random
from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.node.handler import KV
from danube_raft.node.supervisor.health import check_health
from danube_raft.node.supervisor.self_watch import SelfWatch
from danube_raft.node.supervisor.view import NodeView, ProcessView, Restart
from danube_raft.node.supervisor.watchdog import Watchdog

CASES = pytest.mark.parametrize(
    ("thread_states", "is_disk_test_hung", "is_stuck"),
    [
        pytest.param("DS", False, False, id="hung read"),
        pytest.param("SD", False, False, id="waits for a thread in disk sleep"),
        pytest.param("SS", True, False, id="hung FUSE file system"),
        pytest.param("", True, False, id="states unknown"),
        pytest.param("SS", False, True, id="deadlock"),
        pytest.param("RD", True, True, id="endless loop"),
        pytest.param("TT", True, True, id="stopped"),
    ],
)


def fake_inspector(thread_states, is_disk_test_hung):
    disk_test_times = []

    def run_disk_test(now):
        disk_test_times.append(now)
        return is_disk_test_hung * (now - disk_test_times[0])

    return SimpleNamespace(
        read_cpu_ms=lambda _: 0, read_thread_states=lambda _: thread_states, run_disk_test=run_disk_test
    )


@CASES
def test_silent_process_is_stuck_unless_it_waits_for_the_disk(thread_states, is_disk_test_hung, is_stuck):
    for seed in range(50):
        rng = random.Random(seed)
        progress_ms = rng.randint(200, 1_500)
        timeout_ms = progress_ms * rng.choice((3, 3, 15))
        watchdog = Watchdog(Config(progress_ms=progress_ms), fake_inspector(thread_states, is_disk_test_hung), 0)
        process, now = ProcessView(KV, 1, timeout_ms, 0), 0
        process.record_progress(now)
        process.ready = rng.random() < 0.5
        while now < 4 * timeout_ms:
            now += rng.choice((progress_ms, rng.randint(1, progress_ms)))
            watchdog.check([process], now)
            assert process.is_stuck(now) == (is_stuck and now > timeout_ms), seed


@CASES
def test_silent_supervisor_is_kept_alive_only_for_the_disk(thread_states, is_disk_test_hung, is_stuck):
    view, ping_times = NodeView(), []
    view.record_exit(Restart("kv-server has exited"))
    systemd = SimpleNamespace(ping_watchdog=ping_times.append)
    self_watch = SelfWatch(view, systemd, fake_inspector(thread_states, is_disk_test_hung), lambda: [1])
    self_watch.record_progress(0)
    for now in range(0, 60_001, 1_000):
        self_watch.check(now)
    assert ping_times[-1] == (0 if is_stuck else now)
    assert check_health(view, now)["status"] == ("failing" if is_stuck else "ok")


class SlowDisk:
    """An inspector whose disk tests take `disk_test_ms` each."""

    def __init__(self, thread_states, disk_test_ms):
        self._thread_states, self._disk_test_ms, self._started_at = thread_states, disk_test_ms, -disk_test_ms

    def read_thread_states(self, _pid):
        return self._thread_states

    def run_disk_test(self, now):
        if now - self._started_at >= self._disk_test_ms:
            self._started_at = now
        return now - self._started_at


SLOW_DISK_CASES = pytest.mark.parametrize(
    ("thread_states", "disk_tests_per_report", "is_stuck"),
    [
        pytest.param("SS", 200, True, id="deadlock"),
        pytest.param("SS", 50, False, id="slow FUSE file system"),
        pytest.param("SD", 200, False, id="disk sleep"),
    ],
)


@SLOW_DISK_CASES
@pytest.mark.parametrize("disk_test_ms", [1_200, 7_000, 60_000])
def test_slow_disk_excuses_no_deadlock(disk_test_ms, thread_states, disk_tests_per_report, is_stuck):
    watchdog, process = Watchdog(Config(), SlowDisk(thread_states, disk_test_ms), 0), ProcessView(KV, 1, 5_000, 0)
    process.ready, was_stuck = True, False
    for now in range(0, 400 * disk_test_ms, 1_000):
        if now % (disk_tests_per_report * disk_test_ms) == 0:
            process.record_progress(now)
        watchdog.check([process], now)
        was_stuck |= process.is_stuck(now)
    assert was_stuck == is_stuck


@SLOW_DISK_CASES
def test_slow_disk_excuses_no_deadlock_of_the_supervisor(thread_states, disk_tests_per_report, is_stuck):
    ping_times, disk_test_ms = [], 3_000
    systemd = SimpleNamespace(ping_watchdog=ping_times.append)
    self_watch = SelfWatch(NodeView(), systemd, SlowDisk(thread_states, disk_test_ms), lambda: [1, 2])
    for now in range(0, 400 * disk_test_ms, 1_000):
        if now % (disk_tests_per_report * disk_test_ms) == 0:
            self_watch.record_progress(now)
        self_watch.check(now)
    assert (now - ping_times[-1] > 10_000) == is_stuck
