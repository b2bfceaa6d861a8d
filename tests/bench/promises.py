"""The exception that a scenario raises when a guarantee is violated."""

from __future__ import annotations


class BrokenPromise(Exception):
    """Something does not hold that a client may rely on; the message says what was seen."""
