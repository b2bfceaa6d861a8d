"""The host's clocks.

Ages and durations come from the monotonic clock, because the wall clock can be set to any time. Where a report needs
the Unix time of a past event, `Instant` keeps the difference to the current Unix time equal to the event's age.
"""

from __future__ import annotations

import time
from typing import NamedTuple

# CLOCK_BOOTTIME counts the time while the machine is suspended. Not every system has it.
_CLOCK_ID = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def monotonic_ms() -> int:
    """Return the handlers' clock, in ms.

    It keeps running while the machine is suspended, so that the last heartbeat correctly appears old after a resume.
    """
    return time.clock_gettime_ns(_CLOCK_ID) // 1_000_000


def wall_clock_ms() -> int:
    """Return the Unix time in ms. It can jump, so it is only for timestamps."""
    return time.time_ns() // 1_000_000


class Instant(NamedTuple):
    """When an event happened, by both clocks."""

    monotonic_ms: int
    wall_ms: int

    @classmethod
    def now(cls) -> Instant:
        return cls(monotonic_ms(), wall_clock_ms())

    def to_unix_ms(self) -> int:
        """Return the time of the event by the wall clock as it is set now."""
        return self.wall_ms + self.measure_clock_step_ms()

    def measure_clock_step_ms(self) -> int:
        """Return how far the wall clock has been set forward since the event; negative if it was set back."""
        now = Instant.now()
        clock_step_ms = (now.wall_ms - self.wall_ms) - (now.monotonic_ms - self.monotonic_ms)
        # Whole seconds keep the result constant, although the two clocks are not read at the same moment.
        return round(clock_step_ms, -3)
