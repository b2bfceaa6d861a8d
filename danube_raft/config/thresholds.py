"""The thresholds at which the detectors report a fault (`node/condition.py`), other than the settings.

`raft/disk.py` derives the time limits for a node's disk from the election timeouts.
"""

MIN_DISK_BYTES_PER_MS = 4_000
"""A disk that writes a large entry at this rate does not count as stalled."""
MIN_DISK_LATENCY_RATIO = 4
"""A stalled disk is this many times slower than its peers'. On equal disks, writes take 1 to 3 fsyncs."""
FSYNC_STALL_MS = 1_000
"""`doctor` and the web UI report an fsync that has taken this long."""
FSYNC_STUCK_MS = 5_000
"""`doctor` does not count a voter towards the quorum if its fsync has taken this long."""
AMPLE_SPACE_FACTOR = 16
"""Disk space is ample from this multiple of the space that the node requires."""


def required_disk_bytes(low_space_bytes: int, snapshot_bytes: int) -> int:
    """The free disk space below which a node rejects writes that need more space."""
    return max(low_space_bytes, 2 * snapshot_bytes)
