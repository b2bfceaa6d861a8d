"""Scales the defaults that cost disk space to the volume that holds the data directory.

A node stores two snapshots and writes a third, keeps the log since the older one, and leaves a reserve free. The
declared defaults suit a volume of 4 GiB or more. A setting that is specified is never scaled.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from danube_raft.config.settings import MIB, Config

VOLUME_DIVISORS = {
    "low_space_bytes": 8,
    "ballast_bytes": 32,
    "snapshot_log_bytes": 16,
    "snapshot_tail_bytes": 64,
    "snapshot_pin_bytes": 4,
    "history_max_bytes": 16,
}
"""The default of each of these settings is at most this fraction of the volume, but at least 1 MiB."""


def scale_defaults(volume_bytes: int) -> dict[str, int]:
    """Return the defaults for a volume of this size. 0 means that the size is unknown."""
    declared = Config()
    return {
        name: min(getattr(declared, name), max(volume_bytes // divisor // MIB, 1) * MIB)
        for name, divisor in VOLUME_DIVISORS.items()
        if volume_bytes
    }


def measure_volume_bytes(data_dir: str) -> int:
    """Return the size of the file system that holds `data_dir`, or will hold it once it exists; 0 if it is unknown."""
    for directory in (Path(data_dir), *Path(data_dir).parents):
        with suppress(OSError, ValueError):
            return shutil.disk_usage(directory).total
    return 0
