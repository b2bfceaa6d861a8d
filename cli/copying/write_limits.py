"""Which keys and values a cluster accepts from a copy."""

from __future__ import annotations

from typing import TYPE_CHECKING

from danube_raft.errors import Rejected
from danube_raft.wire import arguments
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES

if TYPE_CHECKING:
    from danube_raft.wire.status import NodeStatus

REQUEST_OVERHEAD_BYTES = 160
"""The size of a guarded write besides its value and its key, which the guard repeats."""


def rejection_reason(key: str | bytes) -> str | None:
    """Return the reason why this key cannot be written, or None if it can."""
    try:
        arguments.check_key("the key", key)
    except Rejected as error:
        return error.message
    return None


def fits_request(key: bytes, value: bytes, max_request_bytes: int) -> bool:
    """Whether a node with this limit accepts a guarded write of the value."""
    return REQUEST_OVERHEAD_BYTES + 2 * len(key) + len(value) <= max_request_bytes


def read_request_limit(status: NodeStatus) -> int:
    """A node's `max_request_bytes`. Releases that do not report it have the default."""
    return status.get("max_request_bytes", DEFAULT_MAX_REQUEST_BYTES)
