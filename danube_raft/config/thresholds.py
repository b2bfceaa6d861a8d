"""The thresholds at which the detectors report a fault (`node/condition.py`), other than the settings.

A disk has stalled when a write has waited too long. The more drastic the reaction, the longer the wait.
"""

from __future__ import annotations

FSYNC_STALL_MS = 1_000
"""`doctor` and the web UI report an fsync that has taken this long."""
FSYNC_STUCK_MS = 5_000
"""`doctor` does not count a voter towards the quorum if its fsync has taken this long."""
