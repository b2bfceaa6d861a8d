"""The disk space that backups in a directory may use.

On a volume of their own, they may use all of it. On the volume of the data directory, they leave the node its reserve,
below which it rejects writes. With a snapshot of size S, a backup is written there only if

    free - S >= reserve        if retention then deletes another backup
    free - S >= reserve + S    otherwise, because the node's next snapshot needs S too

The reserve includes a margin for the growth of the log. It is checked again for each chunk, because other programs
use the volume too.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from danube_raft.config import MIB
from danube_raft.config.thresholds import required_disk_bytes
from danube_raft.errors import DiskFull
from danube_raft.storage.disk_space import free_bytes

LOG_MARGIN_DIVISOR = 8
"""Backups leave the log this fraction of the space that the node requires, in addition to that space."""
MAX_LOG_MARGIN_BYTES = 64 * MIB
"""By default, this much log triggers a snapshot, which frees older log."""


class BackupVolume:
    """The volume of `backup_dir`, for backups of `snapshot_bytes` each. Every method raises DiskFailed."""

    def __init__(self, backup_dir: Path, data_dir: Path, low_space_bytes: int, snapshot_bytes: int) -> None:
        self._backup_dir = backup_dir
        self._snapshot_bytes = snapshot_bytes
        try:
            self._has_size = shutil.disk_usage(backup_dir).total > 0
            self.holds_data_dir = self._has_size and _is_same_volume(backup_dir, data_dir)
        except OSError:
            # Some network file systems cannot report their space, but can store backups.
            self._has_size = False
            self.holds_data_dir = False

        required_bytes = required_disk_bytes(low_space_bytes, snapshot_bytes) if self.holds_data_dir else 0
        self._reserve_bytes = required_bytes + min(required_bytes // LOG_MARGIN_DIVISOR, MAX_LOG_MARGIN_BYTES)

    def max_keep_count(self, stored_bytes: int) -> int | None:
        """The highest `backup_keep` that fits, if the present backups use `stored_bytes`; None if it is unknown."""
        if not self._has_size or not self._snapshot_bytes:
            return None
        usable_bytes = stored_bytes + free_bytes(self._backup_dir) - self._reserve_bytes
        # A new backup is written before the oldest is deleted.
        return max(0, usable_bytes // self._snapshot_bytes - 1)

    def check_space(self, *, replaces_backup: bool) -> None:
        """Raise DiskFull if a backup would take space that the node needs."""
        self._require_spare_bytes(self._snapshot_bytes if replaces_backup else 2 * self._snapshot_bytes)

    def guard_reserve(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks of a backup. Raises DiskFull instead of a chunk that would take the node's reserve."""
        for chunk in chunks:
            self._require_spare_bytes(len(chunk))
            yield chunk

    def _require_spare_bytes(self, spare_bytes: int) -> None:
        if not self.holds_data_dir:
            return
        available_bytes = free_bytes(self._backup_dir)
        needed_bytes = self._reserve_bytes + spare_bytes
        if available_bytes < needed_bytes:
            raise DiskFull(
                f"backup_dir {self._backup_dir} is on the volume of data_dir, and another backup would take the space "
                f"that writes need ({available_bytes / MIB:.1f} MiB free, {needed_bytes / MIB:.1f} MiB needed)"
            )


def _is_same_volume(first: Path, second: Path) -> bool:
    """Whether a file in one directory takes free space from the other. Raises OSError."""
    first_usage = shutil.disk_usage(first)
    second_usage = shutil.disk_usage(second)
    if first.stat().st_dev == second.stat().st_dev:
        # A directory with a project quota reports that quota as its size.
        return first_usage.total == second_usage.total
    # Btrfs subvolumes, ZFS datasets and overlays are different devices, but report the free space of their pool.
    return second_usage.free in (first_usage.free, shutil.disk_usage(first).free)
