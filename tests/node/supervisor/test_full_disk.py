"""When a full disk makes a node read-only, and for how long."""

from dataclasses import replace

from danube_raft.config import Config
from danube_raft.node.supervisor.restarts import (
    DISK_FULL_AGAIN_WINDOW_MS,
    MAX_READ_ONLY_BACKOFF_MS,
    NO_SPACE_RETRY_MS,
    READ_ONLY_BACKOFF_INITIAL_MS,
    FullDisk,
)

MIB = 1 << 20
FREE_BYTES = 2 * MIB
CONFIG = replace(Config(), low_space_bytes=0, ballast_bytes=MIB)


def read_only_ms(disk, now):
    """How long the node stays read-only if a write fails at `now` while the disk still reports free space."""
    assert disk.enter_read_only(now) == 0
    delays_ms = (0, *(READ_ONLY_BACKOFF_INITIAL_MS << n for n in range(20)), MAX_READ_ONLY_BACKOFF_MS)
    duration_ms = min(delay_ms for delay_ms in delays_ms if disk.has_space_again(now + delay_ms, FREE_BYTES))
    assert not duration_ms or not disk.has_space_again(now + duration_ms - 1, FREE_BYTES)
    disk.leave_read_only(now + duration_ms)
    return duration_ms


def test_ballast_file_exists_only_while_node_is_writable(tmp_path):
    disk = FullDisk(CONFIG, tmp_path)
    disk.allocate_ballast()
    assert (tmp_path / "ballast").exists()
    assert disk.enter_read_only(10) == 0
    disk.allocate_ballast()
    assert not (tmp_path / "ballast").exists()
    assert disk.read_only


def test_read_only_start_on_full_disk_is_retried(tmp_path):
    """Another process has used the space freed by the ballast file."""
    disk = FullDisk(CONFIG, tmp_path)
    assert disk.enter_read_only(10) == 0
    assert [disk.enter_read_only(now) for now in range(20, 1_000)] == [NO_SPACE_RETRY_MS] * 980
    assert disk.has_space_again(1_000, FREE_BYTES)


def test_disk_without_space_for_ballast_stays_read_only(tmp_path):
    disk = FullDisk(replace(CONFIG, low_space_bytes=1 << 62), tmp_path)
    assert not disk.has_space_again(10, FREE_BYTES)
    assert disk.enter_read_only(10) == 0
    assert not disk.has_space_again(10 + MAX_READ_ONLY_BACKOFF_MS, FREE_BYTES)


def test_repeatedly_full_disk_backs_off_exponentially(tmp_path):
    """This happens when inodes or a quota are exhausted. Without the delay, the node would restart forever."""
    disk = FullDisk(CONFIG, tmp_path)
    now = 10
    durations_ms = []
    for _ in range(12):
        durations_ms.append(read_only_ms(disk, now))
        now += durations_ms[-1] + DISK_FULL_AGAIN_WINDOW_MS - 1
    assert durations_ms[:4] == [
        0,
        READ_ONLY_BACKOFF_INITIAL_MS,
        2 * READ_ONLY_BACKOFF_INITIAL_MS,
        4 * READ_ONLY_BACKOFF_INITIAL_MS,
    ]
    assert durations_ms[-2:] == [MAX_READ_ONLY_BACKOFF_MS, MAX_READ_ONLY_BACKOFF_MS]


def test_read_only_backoff_resets_after_stable_period(tmp_path):
    disk = FullDisk(CONFIG, tmp_path)
    now = 10
    for _ in range(3):
        now += read_only_ms(disk, now)
    assert read_only_ms(disk, now + DISK_FULL_AGAIN_WINDOW_MS) == 0
