"""The exception that a scenario raises when a guarantee is violated."""

from __future__ import annotations


class GuaranteeViolation(Exception):
    """A guarantee to clients does not hold. The message describes the observed violation."""
