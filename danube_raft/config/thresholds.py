"""The thresholds at which the detectors report a fault (`node/condition.py`), other than the settings.

A disk has stalled when a write has waited too long. The more drastic the reaction, the longer the wait.
"""

from __future__ import annotations

from danube_raft.config.settings import Config

MIN_DISK_BYTES_PER_MS = 4_000
"""A disk that writes a large entry at this rate does not count as stalled."""
MIN_DISK_LATENCY_RATIO = 4
"""A stalled disk is this many times slower than the leader's. On equal disks, writes take 1 to 3 fsyncs."""
FSYNC_STALL_MS = 1_000
"""`doctor` and the web UI report an fsync that has taken this long."""
FSYNC_STUCK_MS = 5_000
"""`doctor` does not count a voter towards the quorum if its fsync has taken this long."""
AMPLE_SPACE_FACTOR = 16
"""Disk space is ample from this multiple of the space that the node requires."""


def short_stall_ms(config: Config) -> int:
    """After this wait for its disk, a node that lags behind the leader moves its clients to other nodes."""
    return config.election_min_ms


def long_stall_ms(config: Config) -> int:
    """After this wait for its disk, a node does not campaign, gives up leadership, and reports stalled writes."""
    return config.election_max_ms


def peer_stall_ms(config: Config, leader_latency_ms: int) -> int:
    """Above this disk latency, a membership change does not rely on a peer that lags."""
    return max(long_stall_ms(config), MIN_DISK_LATENCY_RATIO * leader_latency_ms)


def disk_probe_interval_ms(config: Config) -> int:
    """After this time without a write, a node tests its disk with an fsync."""
    return 2 * config.election_max_ms
