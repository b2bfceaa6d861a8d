"""When a full disk makes a node read-only, and for how long."""

from dataclasses import replace

from danube_raft.config import Config
from danube_raft.node.supervisor.restarts import (
    FULL_AGAIN_WINDOW_MS,
    NO_SPACE_RETRY_MS,
    READ_ONLY_HOLD_MAX_MS,
    READ_ONLY_HOLD_MS,
    FullDisk,
)

MIB = 1 << 20
CONFIG = replace(Config(), low_space_bytes=0, ballast_bytes=MIB)


def read_only_ms(disk, now):
    """How long the node stays read-only if a write fails at `now` while the disk still reports free space."""
    assert disk.enter_read_only(now) == 0
    waits = (0, *(READ_ONLY_HOLD_MS << n for n in range(20)), READ_ONLY_HOLD_MAX_MS)
    lasted = min(wait for wait in waits if disk.has_space_again(now + wait))
    assert not lasted or not disk.has_space_again(now + lasted - 1)
    disk.leave_read_only(now + lasted)
    return lasted


def test_the_ballast_is_there_only_while_the_node_may_write(tmp_path):
    disk = FullDisk(CONFIG, tmp_path)
    disk.prepare()
    assert (tmp_path / "ballast").exists()
    assert disk.enter_read_only(10) == 0
    disk.prepare()
    assert not (tmp_path / "ballast").exists()
    assert disk.read_only


def test_a_node_that_cannot_even_start_read_only_tries_again_until_there_is_room(tmp_path):
    """Another program has used the space freed by the ballast file."""
    disk = FullDisk(CONFIG, tmp_path)
    assert disk.enter_read_only(10) == 0
    assert [disk.enter_read_only(now) for now in range(20, 1_000)] == [NO_SPACE_RETRY_MS] * 980
    assert disk.has_space_again(1_000)


def test_a_disk_without_room_for_the_ballast_is_still_full(tmp_path):
    disk = FullDisk(replace(CONFIG, low_space_bytes=1 << 62), tmp_path)
    assert not disk.has_space_again(10)
    assert disk.enter_read_only(10) == 0
    assert not disk.has_space_again(10 + READ_ONLY_HOLD_MAX_MS)


def test_a_disk_that_reports_space_and_refuses_writes_is_tried_less_and_less_often(tmp_path):
    """This happens when inodes or a quota are exhausted. Without the delay, the node would restart forever."""
    disk = FullDisk(CONFIG, tmp_path)
    now = 10
    lasted = []
    for _ in range(12):
        lasted.append(read_only_ms(disk, now))
        now += lasted[-1] + FULL_AGAIN_WINDOW_MS - 1
    assert lasted[:4] == [0, READ_ONLY_HOLD_MS, 2 * READ_ONLY_HOLD_MS, 4 * READ_ONLY_HOLD_MS]
    assert lasted[-2:] == [READ_ONLY_HOLD_MAX_MS, READ_ONLY_HOLD_MAX_MS]


def test_a_disk_that_took_writes_for_long_is_trusted_again(tmp_path):
    disk = FullDisk(CONFIG, tmp_path)
    now = 10
    for _ in range(3):
        now += read_only_ms(disk, now)
    assert read_only_ms(disk, now + FULL_AGAIN_WINDOW_MS) == 0
