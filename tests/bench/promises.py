"""What the scenarios raise that check promises."""

from __future__ import annotations


class BrokenPromise(Exception):
    """Something does not hold that a client may rely on; the message says what was seen."""
